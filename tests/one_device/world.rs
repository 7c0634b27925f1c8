//! A lab whose nodes have one device each, and the programs that talk to its nests from outside.

use crate::support::{Workshop, until};
use dunlin_lab::harness::{Run, binary_under_test};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{PathRow, Reply, Request};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

pub const PYTHON: &str = "/usr/bin/python3";
pub const SOCKETS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/sockets.py");
pub const TALK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/converse.py");
pub const BARE_LINK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/bare_link.py");
pub const REACH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/reach.py");
const MAKE_IMAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/make-image");
const PATIENCE: Duration = Duration::from_secs(30);

/// A lab with the network of `dunlin cluster init`, on a trusted link. Without a name in `gateway`, it has no outside address.
pub fn lab(name: &str, nodes: u16, gateway: &str) -> Lab {
    let options = Options {
        nodes,
        single_device: true,
        trusted_link: true,
        gateway: gateway.into(),
        ..Options::default()
    };
    let lab = Lab::up(name, &options);
    let all = usize::from(nodes * (nodes - 1));
    until("all paths are probed", || paths(&lab).len() == all);
    lab
}

/// Two nodes without `node_addresses`. Only the gateway, n1, has a device to the world.
pub fn two_devices(name: &str) -> Lab {
    let options = Options {
        nodes: 2,
        ..Options::default()
    };
    Lab::up(name, &options)
}

pub fn paths(lab: &Lab) -> Vec<PathRow> {
    match lab.node("n1").ask(&Request::Paths) {
        Reply::Paths(paths) => paths,
        other => panic!("{other:?}"),
    }
}

/// Runs shell commands in a network namespace of the lab, and returns their output.
#[track_caller]
pub fn sh(lab: &Lab, host: &str, script: &str) -> String {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &lab.layout().netns(host), "sh", "-ec", script]);
    let output = command.output().expect("ip runs");
    assert!(output.status.success(), "{script} on {host}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A program on a machine, outside its nest. It is killed when this is dropped.
pub struct Host {
    child: Child,
    lines: Receiver<String>,
}

impl Host {
    pub fn start(lab: &Lab, host: &str, arguments: &[&str]) -> Host {
        let mut command = Command::new(binary_under_test());
        command.args(["--lab", lab.name(), "lab", "exec", host, "--", PYTHON]);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("a program on a host");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        let (tell, lines) = channel();
        std::thread::spawn(move || {
            output
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| tell.send(line))
        });
        Host { child, lines }
    }

    /// Starts a program that says when it is ready.
    #[track_caller]
    pub fn ready(lab: &Lab, host: &str, arguments: &[&str]) -> Host {
        let started = Host::start(lab, host, arguments);
        assert_eq!(started.line(), "ready");
        started
    }

    #[track_caller]
    pub fn line(&self) -> String {
        self.lines.recv_timeout(PATIENCE).expect("a line")
    }

    pub fn say(&mut self, word: &str) {
        let input = self.child.stdin.as_mut().expect("piped");
        input.write_all(format!("{word}\n").as_bytes()).expect("it reads");
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a server in a nest. It tells each client the word `nest`, and the client's address.
pub fn serve(lab: &Lab, node: &str, port: &str) -> Run {
    let run = lab.node(node).run(&[PYTHON, SOCKETS, "serve", port, "::", "nest"]);
    run.until_says("ready");
    run
}

/// Dials from a machine. Returns the server's name and the address at which it saw the client, or the last words of the
/// error.
pub fn dial(lab: &Lab, host: &str, address: &str, port: &str, proto: &str) -> Result<String, String> {
    let times = if proto == "tcp" { "20000" } else { "100" };
    let words = [PYTHON, SOCKETS, "dial", address, port, "word", proto, "0", times];
    let output = lab.node(host).exec(&words);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    answer(&text(&output.stdout), &text(&output.stderr))
}

/// Like [`dial`], from a nest. A datagram is larger than a packet.
pub fn dial_from_nest(lab: &Lab, node: &str, address: &str, port: &str, proto: &str) -> Result<String, String> {
    let words = [PYTHON, SOCKETS, "dial", address, port, "word", proto, "0", "1000"];
    let ended = lab.node(node).run(&words).wait();
    answer(&ended.stdout, &ended.stderr)
}

/// Makes the calls of programs/reach.py from a machine, and returns their results in one line.
#[track_caller]
pub fn from_machine(lab: &Lab, host: &str, calls: &str) -> String {
    let words = Vec::from_iter([PYTHON, REACH].into_iter().chain(calls.split(' ')));
    let output = lab.node(host).exec(&words);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).trim().replace('\n', " ")
}

/// Like [`from_machine`], from a nest.
#[track_caller]
pub fn from_nest(lab: &Lab, node: &str, calls: &str) -> String {
    let words = Vec::from_iter([PYTHON, REACH].into_iter().chain(calls.split(' ')));
    let ended = lab.node(node).run(&words).wait();
    assert_eq!(ended.stderr, "");
    ended.stdout.trim().replace('\n', " ")
}

/// Connects from a container with a private network to each server. Returns a line for each: its greeting, or the error.
#[track_caller]
pub fn from_container(lab: &Lab, node: &str, servers: &[(&str, u16)]) -> String {
    let workshop = Workshop::new(lab.name());
    let layout = workshop.path("layout");
    let made = Command::new(MAKE_IMAGE).arg(&layout).arg("shell").output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let image = format!("oci:{}:shell", layout.display());
    let call = |(address, port): &(&str, u16)| format!("echo $(nc {address} {port} 2>&1 </dev/null);");
    let script = String::from_iter(servers.iter().map(call));
    let run = ["--node", node, "run", "--rm", "--network", "private", "--image", &image];
    let output = lab.dunlin(&[&run[..], &["--", "sh", "-c", &script]].concat());
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn answer(stdout: &str, stderr: &str) -> Result<String, String> {
    match stdout.split_once(" | ") {
        Some((head, rest)) if rest.ends_with("same\n") => Ok(head.into()),
        _ => Err(format!("{stdout}{}", stderr.lines().last().unwrap_or_default())),
    }
}

/// A program in a nest and one on the outside host, which have a connection and exchange datagrams.
pub struct Talk {
    pub program: Run,
    pub client: Host,
    words: u32,
}

impl Talk {
    /// The outside host calls a program at an address.
    pub fn called(lab: &Lab, node: &str, address: &str, port: &str) -> Talk {
        let program = lab.node(node).run(&[PYTHON, TALK, "listen", port]);
        program.until_says("ready");
        let client = Host::start(lab, "client", &[TALK, "dial", address, port]);
        assert_eq!(client.line(), format!("met {address} {port}"));
        program.until_says("met");
        let words = 0;
        Talk { program, client, words }
    }

    /// A program calls the outside host at an address. Also returns from which address and port the call came.
    pub fn dialled(lab: &Lab, node: &str, address: &str, port: &str) -> (Talk, String, u16) {
        let client = Host::ready(lab, "client", &[TALK, "listen", port]);
        let program = lab.node(node).run(&[PYTHON, TALK, "dial", address, port]);
        let met = client.line();
        let [_, seen, port] = met.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{met}")
        };
        program.until_says("met");
        let words = 0;
        (Talk { program, client, words }, seen.into(), port.parse().unwrap())
    }

    /// The program speaks first, and then the client.
    #[track_caller]
    pub fn goes_on(&mut self) {
        self.words += 1;
        let word = format!("word-{}-", self.words);
        self.program.type_in(&format!("{word}\n"));
        assert_eq!(self.client.line(), format!("heard {word}"));
        self.client.say(&word);
        self.program.until_says(&format!("heard {word}"));
    }
}
