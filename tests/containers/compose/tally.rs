//! A stack that counts its clients' requests. A restart of one of its containers, or a lost write, shows in the count.

use super::Stack;
use crate::containers::{Dock, said};
use crate::support::outside::{Outside, addresses};
use crate::support::until;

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
pub struct Tally<'a> {
    pub(super) stack: Stack<'a>,
    dock: &'a Dock,
    count: u32,
}

impl Tally<'_> {
    pub fn start<'a>(dock: &'a Dock, flags: &[&str]) -> Tally<'a> {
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

    pub fn connect(&self) -> Outside {
        let [outside, _] = addresses(&self.dock.lab);
        Outside::start(&self.dock.lab, &["/usr/bin/python3", "-c", CLIENT, &outside])
    }

    pub fn ask(&mut self, client: &mut Outside, when: &str) {
        self.count += 1;
        client.say("");
        let logs = || said(&self.stack.call(&["logs"]), 0);
        assert_eq!(client.line(), self.count.to_string(), "{when}: {}", logs());
    }
}
