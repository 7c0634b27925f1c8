//! Ports belong to the whole cluster. One program has a port, every node finds it, and no other program gets it before
//! it is closed.

use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::harness::Run;
use dunlin_lab::{Lab, Options};
use rustix::process::Signal;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

const IN_USE: &str = "OSError: [Errno 98] Address already in use";
const PORT: u16 = 7000;

struct Scene {
    lab: Lab,
    workshop: Workshop,
}

impl Scene {
    fn new(name: &str) -> Scene {
        Scene {
            lab: Lab::up(name, &Options::default()),
            workshop: Workshop::new(name),
        }
    }

    fn on(&self, node: &str) -> (Agent, Run) {
        Agent::start_on(&self.lab, node, &self.workshop, node)
    }

    /// The nodes to which the gateway steers this port.
    fn steered(&self, port: u16) -> Vec<String> {
        let output = self.lab.dunlin(&["gateway", "--json"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let entries = json["entries"].as_array().expect("entries");
        let of_port = entries.iter().filter(|e| e["port"] == port && e["peer"].is_null());
        of_port.map(|e| e["node"].as_str().unwrap().to_owned()).collect()
    }

    /// Waits until the gateway steers this port to no node.
    #[track_caller]
    fn until_not_steered(&self, port: u16) {
        let mut command = Command::new(dunlin_lab::harness::binary_under_test());
        command.args(["--lab", self.lab.name(), "gateway", "--watch", "--json"]);
        let mut watch = command.stdout(Stdio::piped()).spawn().expect("a watch of the gateway");
        let changes = BufReader::new(watch.stdout.take().expect("its output"));
        let (sender, lines) = channel();
        let reader = std::thread::spawn(move || {
            for line in changes.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        let deadline = Instant::now() + Duration::from_secs(20);
        let mut said = Vec::new();
        // Read the table again after the watch has started, because the entry may be gone already and then there is no
        // change.
        while !self.steered(port).is_empty() {
            let left = deadline.saturating_duration_since(Instant::now());
            match lines.recv_timeout(left) {
                Ok(line) => said.push(line),
                Err(_) => break,
            }
        }
        let found = self.steered(port);
        watch.kill().expect("an end of the watch");
        watch.wait().expect("its end");
        reader.join().expect("all of its output");
        assert!(found.is_empty(), "port {port} is still steered to {found:?}: {said:?}");
    }
}

fn listen(program: &mut Agent, port: u16) -> String {
    program.ask("s = socket.socket()");
    program.ask("s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)");
    program.ask(&format!("s.bind(('', {port})) or s.listen()"))
}

#[test]
fn a_port_is_bound_on_one_node_until_it_is_closed() {
    let scene = Scene::new("one-port");
    let (mut one, _run) = scene.on("n1");
    let (mut two, _other) = scene.on("n2");
    assert_eq!(listen(&mut one, PORT), "None");
    assert_eq!(scene.steered(PORT), ["n1"], "known when listen(2) has returned");
    assert_eq!(listen(&mut two, PORT), IN_USE);
    assert_eq!(scene.steered(PORT), ["n1"]);
    one.ask("s.close()");
    // This works at once, because the arbiter asks the nodes before it refuses a claim.
    assert_eq!(listen(&mut two, PORT), "None");
    assert_eq!(scene.steered(PORT), ["n2"]);
    let inside = scene.lab.layout().inside().0;
    let connect = format!("(c := socket.create_connection(('{inside}', {PORT}))).getsockname()[1]");
    let bind = format!("socket.socket().bind(('', {}))", one.ask(&connect));
    assert_eq!(two.ask(&bind), IN_USE, "a connection has the port");
    two.ask("s.close()");
    scene.until_not_steered(PORT);
    // No report shows a port that is closed at once. A stopped thread is certainly not in bind(2) any more.
    one.ask("t = socket.socket(); t.bind(('', 7001)); t.close()");
    scene.lab.kill(one.pid, Signal::STOP.as_raw());
    scene
        .lab
        .until("it stops", |rows| rows.iter().any(|row| row.state == 'T'));
    assert_eq!(listen(&mut two, 7001), "None");
}

#[test]
fn a_failed_bind_keeps_nobody_from_the_port() {
    let scene = Scene::new("failed-bind");
    let (mut one, _run) = scene.on("n1");
    let (mut two, _other) = scene.on("n2");
    let code = "import os, socket; os.setresuid(65534, 65534, 65534); socket.socket().bind(('', 80))";
    one.ask(&format!(
        "run = subprocess.run([sys.executable, '-c', \"{code}\"], capture_output=True)"
    ));
    let denied = "b'PermissionError: [Errno 13] Permission denied'";
    assert_eq!(one.ask("run.stderr.splitlines()[-1]"), denied);
    assert_eq!(listen(&mut two, 80), "None", "a claim without the right to it was none");
    one.ask("t = socket.socket()");
    let away = "OSError: [Errno 99] Cannot assign requested address";
    assert_eq!(one.ask("t.bind(('198.51.100.1', 8080))"), away);
    two.ask("t = socket.socket()");
    let deadline = Instant::now() + Duration::from_secs(20);
    while two.ask("t.bind(('', 8080))") != "None" {
        assert!(
            Instant::now() < deadline,
            "the claim of a bind that failed stands for ever"
        );
    }
}

#[test]
fn the_nodes_own_loopback_is_not_the_clusters() {
    let scene = Scene::new("loopback-ports");
    let (mut one, _run) = scene.on("n1");
    let (mut two, _other) = scene.on("n2");
    for program in [&mut one, &mut two] {
        program.ask("s = socket.socket()");
        assert_eq!(
            program.ask(&format!("s.bind(('127.0.0.1', {PORT})) or s.listen()")),
            "None"
        );
    }
    assert_eq!(scene.steered(PORT), [""; 0]);
}

#[test]
fn datagram_ports_and_both_families_are_claimed() {
    let scene = Scene::new("datagram-ports");
    let (mut one, _run) = scene.on("n1");
    let (mut two, _other) = scene.on("n2");
    one.ask("u = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)");
    assert_eq!(one.ask("u.bind(('::', 5353))"), "None");
    assert_eq!(scene.steered(5353), ["n1", "n1"]);
    two.ask("u = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)");
    assert_eq!(two.ask("u.bind(('', 5353))"), IN_USE);
    assert_eq!(listen(&mut two, 5353), "None", "TCP is another port");
}

#[test]
fn an_arbiter_that_is_away_is_waited_for_once() {
    let scene = Scene::new("arbiter-away");
    let (mut two, _run) = scene.on("n2");
    let (mut three, _other) = scene.on("n3");
    // No packets are steered to a port that is only bound.
    assert_eq!(three.ask("t = socket.socket(); t.bind(('', 6999))"), "done");
    // The gateway is the arbiter.
    let cut = scene.lab.node("n1").exec(&["ip", "link", "set", "eth0", "down"]);
    assert!(cut.status.success(), "{}", String::from_utf8_lossy(&cut.stderr));
    assert_eq!(listen(&mut two, 6999), IN_USE);
    for port in PORT..PORT + 6 {
        assert_eq!(listen(&mut two, port), "None");
    }
    // The daemon logs each call that has waited in vain.
    let log = std::fs::read_to_string(scene.lab.layout().daemon_log("n2")).unwrap();
    let waited = log.matches("the arbiter of ports does not answer").count();
    assert_eq!(waited, 1, "{log}");
}

#[test]
fn bound_ports_are_known_after_any_daemon_was_killed() {
    let scene = Scene::new("ports-killed");
    let (mut one, _run) = scene.on("n1");
    let (mut two, _other) = scene.on("n2");
    assert_eq!(listen(&mut two, PORT), "None");
    for node in ["n1", "n2"] {
        scene.lab.signal_daemon(node, Signal::KILL.as_raw());
        scene.lab.start_daemon(node);
        assert_eq!(listen(&mut one, PORT), IN_USE, "after {node}'s daemon was killed");
    }
    two.ask("s.close()");
    assert_eq!(listen(&mut one, PORT), "None");
}

#[test]
fn a_port_that_the_kernel_chose_is_not_given_out_while_its_socket_is_away() {
    let scene = Scene::new("port-away");
    let (mut away, run) = scene.on("n1");
    let (mut other, _other) = Agent::start_on(&scene.lab, "n1", &scene.workshop, "other");
    away.ask("u = socket.socket(type=socket.SOCK_DGRAM)");
    away.ask("t = socket.socket()");
    assert_eq!(
        away.ask("u.bind(('127.0.0.1', 0)) or t.bind(('127.0.0.1', 0)) or t.listen()"),
        "None"
    );
    let ports: [u16; 2] = ["u", "t"].map(|s| away.ask(&format!("{s}.getsockname()[1]")).parse().unwrap());
    scene.lab.move_process(run.pid, "n2");
    // Binds sockets until the kernel has no port left, and returns whether it has chosen this one.
    let all = r"def all(kind):\n l = []\n try:\n  while True: l.append(socket.socket(type=kind)); l[-1].bind(('127.0.0.1', 0))\n except OSError: return [s.getsockname()[1] for s in l]";
    assert_eq!(other.ask(&format!("exec(\"{all}\", globals())")), "None");
    let mut is_chosen = |kind: &str, port: u16| match other.ask(&format!("{port} in all(socket.{kind})")).as_str() {
        "True" => true,
        "False" => false,
        error => panic!("{error}"),
    };
    assert!(!is_chosen("SOCK_DGRAM", ports[0]) && !is_chosen("SOCK_STREAM", ports[1]));
    scene.lab.move_process(run.pid, "n1");
    assert_eq!(away.ask("t.getsockname()[1]"), ports[1].to_string());
    scene.lab.move_process(run.pid, "n2");
    away.ask("u.close() or t.close()");
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_chosen("SOCK_DGRAM", ports[0]) || !is_chosen("SOCK_STREAM", ports[1]) {
        assert!(Instant::now() < deadline, "the ports of closed sockets are never free");
        std::thread::sleep(Duration::from_millis(500));
    }
}
