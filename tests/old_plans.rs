//! A tree changes during a long pre-copy.

use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MoveMode, MoveRequest};

const BYTES: u64 = 48 << 20;

/// Each worker evaluates the lines that it gets.
const WORKERS: &str = r#"
import zlib
from multiprocessing import Pipe
m = mmap.mmap(-1, 48 << 20)
for at in range(0, len(m), 4096): m[at:at + 4096] = os.urandom(4096)
whole, workers, kept = zlib.crc32(m), [], []
private = lambda: mmap.mmap(-1, 8192, mmap.MAP_PRIVATE)
marked = lambda: sum(' sr' in it for it in open('/proc/self/smaps') if it.startswith('VmFlags'))

def hire():
    ours, theirs = Pipe()
    pid = os.fork()
    while pid == 0: theirs.send(eval(theirs.recv()))
    workers.append((pid, ours))

def fire():
    pid, _ = workers.pop()
    os.kill(pid, 9)
    os.waitpid(pid, 0)

ask = lambda n, line: workers[n][1].send(line) or workers[n][1].recv()
each = lambda line: [ask(n, line) for n in range(len(workers))]

def change():
    ask(0, 'm.madvise(mmap.MADV_SEQUENTIAL)')
    ask(1, 'kept.append(private()) or kept[0].madvise(mmap.MADV_SEQUENTIAL)')
    ask(2, 'kept.extend(bytearray(b"x" * 4000) for _ in range(100))')
    ask(3, 'kept.append(mmap.mmap(os.open("/bin/sh", 0), 4096, mmap.MAP_PRIVATE))')

for _ in range(5): hire()
"#;

#[test]
fn new_mappings_flags_and_workers_arrive_and_shared_memory_is_sent_once() {
    let options = Options {
        nodes: 2,
        rate_bits: Some(400_000_000),
        ..Options::default()
    };
    let (lab, workshop) = (Lab::up("old-plans", &options), Workshop::new("old-plans"));
    let (mut program, _run) = Agent::start(&lab, &workshop, "one");
    program.ask(&format!("exec({WORKERS:?})"));
    let sent = [("n2", "change()"), ("n1", "fire(), hire()")].map(|(to, change)| {
        let asked = MoveRequest {
            tree: true,
            mode: MoveMode::Hybrid,
            ..request(program.pid, to)
        };
        let before = lab.received_bytes(to);
        std::thread::scope(|scope| {
            scope.spawn(|| lab.move_as(asked).unwrap());
            lab.until_received(to, before + BYTES / 8);
            program.ask(change);
        });
        assert_eq!(program.ask("each('marked()')"), "[1, 1, 0, 0, 0]");
        assert_eq!(
            program.ask("ask(2, 'b\"\".join(kept).count(120)'), ask(3, 'kept[0][1:4]')"),
            "(400000, b'ELF')"
        );
        assert_eq!(program.ask("sum(each('zlib.crc32(m) == whole'))"), "5");
        lab.until("all have arrived", |rows| {
            rows.len() == 6 && rows.iter().all(|row| row.node == to && row.pages_elsewhere.is_empty())
        });
        lab.received_bytes(to) - before
    });
    assert!(sent[1] < sent[0] + BYTES, "{sent:?}");
}
