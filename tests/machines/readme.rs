//! The main job on unlike machines, by the commands that README.md and the guide give for it.

use crate::manual::steps;
use crate::site::{Host, Machine, Site, UNLIKE};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

/// How many commands the manual may take from two bare machines to a running server.
const MOST_COMMANDS: usize = 6;
/// How long the client waits for an answer. Only a server that hangs takes longer.
const PATIENCE: Duration = Duration::from_secs(300);
/// A client without pauses would take the one emulated CPU from the moves.
const BETWEEN_WRITES: Duration = Duration::from_millis(200);

#[test]
fn redis_on_nfs_serves_a_client_while_it_moves_there_and_back() {
    let commands = commands_of_manual();
    let first_move = commands.iter().position(|(_, line)| line.starts_with("dunlin move "));
    let (setup, moves) = commands.split_at(first_move.expect("the guide moves the server"));
    assert!(setup.len() <= MOST_COMMANDS, "{setup:#?}");
    assert_eq!(moves.len(), 2, "there and back: {moves:#?}");
    let (server_host, server) = setup.last().expect("the guide starts the server");

    let site = Site::new("readme", UNLIKE);
    // The first command of each machine installs the package. They do that at the same time.
    let (installs, setup) = setup.split_at(2);
    site.both(|machine| {
        machine.mount_nfs("/mnt/nfs");
        let own = installs.iter().find(|(name, _)| *name == machine.name());
        machine.must(&own.expect("README.md begins with a command for each machine").1);
    });
    let machine = |name: &str| if name == "n1" { &site.n1 } else { &site.n2 };
    let mut printed = String::new();
    for (name, line) in setup {
        // The line that ends in an ellipsis stands for what an earlier command has printed.
        let line = match line.strip_suffix('…') {
            Some(start) => printed.lines().rfind(|printed| printed.starts_with(start)),
            None => Some(line.as_str()),
        };
        let said = machine(name).must(line.unwrap_or_else(|| panic!("no command to join in {printed}")));
        printed.push_str(&said);
    }

    let connect = |to: &Machine| Client::connect(&site.host, to, server);
    let is_ready = format!("dunlin logs {} | grep 'Ready to accept'", option(server, "--name"));
    machine(server_host).until(&is_ready);
    let client = connect(&site.n1);
    let acknowledged = std::thread::scope(|scope| {
        let (going_on, is_over) = channel::<()>();
        let (acknowledge, acknowledgements) = std::sync::mpsc::sync_channel(1);
        let writer = scope.spawn(move || {
            client.append_until(&is_over, || {
                let _ = acknowledge.try_send(());
            })
        });
        for (name, line) in moves.iter().cycle().take(2 * round_trips()) {
            machine(name).must(line);
            let to = line.rsplit(' ').next().expect("a node");
            machine(to).must("grep -qs dunlin-nest /proc/$(pgrep -x redis-server)/cgroup");
            // The first one may be from before the move.
            assert_eq!(acknowledgements.iter().take(3).count(), 3, "the client has failed");
            for node in [&site.n1, &site.n2] {
                assert_eq!(connect(node).ask("PING"), "+PONG");
            }
        }
        drop(going_on);
        writer.join().expect("the client saw no error")
    });

    // SIGKILL leaves redis no time to write anything more.
    let pid = printed.lines().last().expect("`dunlin run` has printed the PID");
    machine(server_host).must(&format!("dunlin kill -s KILL {pid}"));
    assert_eq!(machine(server_host).does(&format!("dunlin wait {pid}")).code, 128 + 9);
    site.n2.must(server);
    site.n2.until(&is_ready);
    let expected: Vec<String> = (1..=acknowledged).map(|number| number.to_string()).collect();
    assert_eq!(connect(&site.n2).list(), expected);
}

/// How often the server moves there and back. `scripts/soak` asks for more.
fn round_trips() -> usize {
    std::env::var("DUNLIN_ROUND_TRIPS").map_or(1, |number| number.parse().expect("a number of round trips"))
}

/// The commands that form a cluster and move a server on NFS, each with the name in its prompt.
fn commands_of_manual() -> Vec<(String, String)> {
    let mut all = steps("README.md", "On several machines");
    all.extend(steps("docs/guide/storage.md", "A shared file system"));
    all.into_iter().map(|step| (step.host, step.command)).collect()
}

/// The value of an option in a command line.
fn option<'a>(line: &'a str, name: &str) -> &'a str {
    let value = line.split(' ').skip_while(|word| *word != name).nth(1);
    value.unwrap_or_else(|| panic!("no {name} in {line}"))
}

/// A connection from the third host to redis.
struct Client(BufReader<TcpStream>);

impl Client {
    /// `server` is the command line, which has the port and the password.
    fn connect(host: &Host, to: &Machine, server: &str) -> Client {
        let address = format!("{}:{}", to.address(), option(server, "--port"));
        // Each connection has a port of its own. Two from one port, to a node and to the outside address, are a known fault.
        static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);
        let stream = host.within(|| {
            let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
            net::bind(
                &socket,
                &SocketAddr::from(([0; 4], NEXT_PORT.fetch_add(1, Ordering::Relaxed))),
            )?;
            net::connect(&socket, &address.parse::<SocketAddr>().expect("an address")).map(|()| TcpStream::from(socket))
        });
        let stream = stream.unwrap_or_else(|error| panic!("connecting to {address}: {error}"));
        stream.set_read_timeout(Some(PATIENCE)).expect("a time limit");
        let mut client = Client(BufReader::new(stream));
        assert_eq!(client.ask(&format!("AUTH {}", option(server, "--requirepass"))), "+OK");
        client
    }

    /// Sends a command, and returns the first line of the answer.
    fn ask(&mut self, command: &str) -> String {
        let sent = self.0.get_mut().write_all(format!("{command}\r\n").as_bytes());
        sent.expect("the connection stands");
        self.line()
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).expect("an answer");
        line.trim_end().into()
    }

    /// Appends 1, 2, 3… to a list until the sender of `is_over` is dropped. Returns the last number.
    fn append_until(mut self, is_over: &Receiver<()>, acknowledged: impl Fn()) -> usize {
        let mut length = 0;
        while is_over.recv_timeout(BETWEEN_WRITES) == Err(RecvTimeoutError::Timeout) {
            length += 1;
            assert_eq!(self.ask(&format!("RPUSH list {length}")), format!(":{length}"));
            acknowledged();
        }
        length
    }

    fn list(&mut self) -> Vec<String> {
        let head = self.ask("LRANGE list 0 -1");
        let length: usize = head.trim_start_matches('*').parse().expect("an array");
        // Each element follows a line with its length.
        (0..2 * length).map(|_| self.line()).skip(1).step_by(2).collect()
    }
}
