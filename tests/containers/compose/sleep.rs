//! A stack sleeps through a reboot of its only node, and through one of its whole cluster.

use super::Stack;
use crate::containers::{Dock, has, said};
use crate::support::commands::{must, rows};
use crate::support::outside::{Outside, addresses};
use crate::support::until;
use dunlin_lab::Options;

/// Counts the lines of all its clients in memory, in a file that it keeps open, and in shared memory.
const COUNTER: &str = r#"
import mmap, os, socket, threading
ledger, scratch = open('/data/ledger', 'w+b', buffering=0), open('/tmp/scratch', 'w+b', buffering=0)
with open('/dev/shm/count', 'w+b') as file:
    file.truncate(4096)
    shared = mmap.mmap(file.fileno(), 0)
numbers = lambda: [(it.st_dev, it.st_ino) for it in map(os.stat, ['/', '/data/ledger', '/tmp/scratch', '/etc/passwd'])]
first, count = numbers(), 0
def serve(line):
    global count
    for _ in line:
        assert numbers() == first and os.getpid() == 1
        assert count == shared[0] == os.path.getsize('/data/ledger') == scratch.tell()
        shared[0] = count = count + 1
        ledger.write(b'x'), scratch.write(b'x')
        print(count, file=line, flush=True)
door = socket.create_server((b'0.0.0.0', 80))
while True:
    threading.Thread(target=serve, args=[door.accept()[0].makefile('rw')]).start()
"#;

/// Passes its clients on to the counter, over one connection.
const FRONT: &str = r#"
import socket, threading
back = socket.create_connection((b'counter', 80)).makefile('rw')
def serve(line):
    for _ in line:
        print(file=back, flush=True)
        print(back.readline().strip(), file=line, flush=True)
door = socket.create_server((b'0.0.0.0', 80))
while True:
    threading.Thread(target=serve, args=[door.accept()[0].makefile('rw')]).start()
"#;

const CLIENT: &str = r#"
import socket, sys
line = socket.create_connection((sys.argv[1], 8080)).makefile('rw')
for _ in sys.stdin:
    print(file=line, flush=True)
    print(line.readline().strip(), flush=True)
"#;

/// A health check runs most of the time.
const STACK: &str = r#"
services:
  counter:
    image: IMAGE
    command: [/usr/bin/python3, /counter.py]
    restart: always
    volumes: ["data:/data", "./counter.py:/counter.py:ro"]
    healthcheck: {test: [CMD, /usr/bin/python3, -c, "import socket, time; socket.create_connection((b'localhost', 80)); time.sleep(0.5)"], interval: 300ms}
  front:
    image: IMAGE
    command: [/usr/bin/python3, /front.py]
    init: true
    ports: ["8080:80"]
    volumes: ["./front.py:/front.py:ro"]
    depends_on: {counter: {condition: service_healthy}}
volumes: {data: {}}
"#;

/// The stack runs, and its front listens.
struct Tally<'a> {
    stack: Stack<'a>,
    dock: &'a Dock,
    count: u32,
}

impl Tally<'_> {
    fn start<'a>(dock: &'a Dock, flags: &[&str]) -> Tally<'a> {
        let stack = Stack::new(dock, "tally", STACK);
        stack.write("counter.py", COUNTER);
        stack.write("front.py", FRONT);
        stack.up(&[&["--wait"], flags].concat());
        until("the front listens", || {
            let listeners = said(&stack.call(&["exec", "front", "cat", "/proc/net/tcp"]), 0);
            listeners.contains("00000000:0050")
        });
        Tally { stack, dock, count: 0 }
    }

    fn connect(&self) -> Outside {
        let [outside, _] = addresses(&self.dock.lab);
        Outside::start(&self.dock.lab, &["/usr/bin/python3", "-c", CLIENT, &outside])
    }

    fn ask(&mut self, client: &mut Outside, when: &str) {
        self.count += 1;
        client.say("");
        let logs = || said(&self.stack.call(&["logs"]), 0);
        assert_eq!(client.line(), self.count.to_string(), "{when}: {}", logs());
    }
}

#[test]
fn a_stack_and_its_clients_outlast_a_reboot_of_the_only_node() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    let dock = Dock::with("compose-sleep", "python", &options);
    let (lab, mut tally) = (&dock.lab, Tally::start(&dock, &[]));
    let mut client = tally.connect();
    tally.ask(&mut client, "at first");

    must(lab, &["hibernate", "--all"]);
    assert!(
        rows(lab, &["ps", "--programs"])
            .iter()
            .all(|row| row["state"] == "asleep")
    );
    must(lab, &["wake", "--all"]);
    tally.ask(&mut client, "after a sleep");
    for _ in 0..2 {
        has(must(lab, &["reboot", "n1"]), "n1 has rebooted");
        tally.ask(&mut client, "after a reboot");
        tally.ask(&mut tally.connect(), "on a new connection");
    }
    has(
        said(&tally.stack.call(&["exec", "counter", "cat", "/data/ledger"]), 0),
        "xxxxxx",
    );

    must(lab, &["hibernate", "--all"]);
    said(&tally.stack.call(&["down", "--timeout", "1"]), 0);
    assert_eq!(rows(lab, &["ps"]).len(), 0);
}

#[test]
fn a_stack_with_two_copies_outlasts_a_power_cut_of_its_sleeping_cluster() {
    let options = Options {
        gateway: "n1,n2,n3".into(),
        ..Options::default()
    };
    let dock = Dock::with("compose-sleep-all", "python", &options);
    let (lab, mut tally) = (&dock.lab, Tally::start(&dock, &["--copies", "2"]));
    let mut client = tally.connect();
    tally.ask(&mut client, "at first");
    must(lab, &["reboot", "n1"]);
    tally.ask(&mut client, "after a drain and a return");

    must(lab, &["hibernate", "--cluster"]);
    for (switch, nodes) in [("off", ["n1", "n2", "n3"]), ("on", ["n3", "n2", "n1"])] {
        nodes.iter().for_each(|node| _ = must(lab, &["lab", switch, node]));
    }
    tally.ask(&mut client, "after the power cut");
    tally.ask(&mut tally.connect(), "on a new connection");
}
