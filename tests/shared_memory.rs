//! Memory that several processes share, when all of them move together.

use crate::support::agent::Agent;
use crate::support::{JOURNEY, Workshop};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MoveMode, MoveRequest, WaitFor};

#[test]
fn parent_and_child_go_on_writing_to_each_other() {
    let (lab, workshop) = (
        Lab::up("shared-tree", &Options::default()),
        Workshop::new("shared-tree"),
    );
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    parent.ask("m = mmap.mmap(-1, 64 << 20)");
    parent.ask("m[5 << 20: 5 << 20 | 5] = b'begin'");
    // Make a part of the mapping read-only. The kernel then shows it as another mapping of the same memory.
    parent.ask(
        "ctypes.CDLL(None).mprotect(ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(m)) + 4096), 8192, 1)",
    );
    let mut child = parent.fork("child");
    for (n, node) in JOURNEY.into_iter().enumerate() {
        child.ask(&format!("m[0:4] = b'{n:4}'"));
        parent.ask(&format!("m[63 << 20: 63 << 20 | 4] = b'{n:4}'"));
        lab.move_tree(parent.pid, node);
        assert_eq!(child.ask("m[63 << 20: 63 << 20 | 4]"), format!("b'{n:4}'"), "on {node}");
        assert_eq!(parent.ask("m[0:4]"), format!("b'{n:4}'"), "on {node}");
        assert_eq!(child.ask("m[5 << 20: 5 << 20 | 5]"), "b'begin'", "on {node}");
        parent.ask("m[100:103] = b'now'");
        assert_eq!(child.ask("m[100:103]"), "b'now'", "on {node}");
        child.ask("m[100:103] = b'...'");
    }
}

/// Writes 8 bytes into every page of a mapping, which depend on the page and a word, or compares them.
const PAGES: &str = r#"
def fill(m, first, last, word):
    for page in range(first, last): m[page << 12: page << 12 | 8] = (page << 20 | word).to_bytes(8, 'little')

def wrong(m, first, last, word):
    return [page for page in range(first, last)
            if int.from_bytes(m[page << 12: page << 12 | 8], 'little') != page << 20 | word][:5]
"#;

const MIB: usize = 160;
const COUNT: usize = MIB << 8;

/// A process and its child with large shared memory, in which each page has the word 1.
fn family(lab: &Lab, workshop: &Workshop) -> (Agent, Agent) {
    let (mut parent, _) = Agent::start(lab, workshop, "parent");
    parent.ask(&format!("exec({PAGES:?})"));
    parent.ask(&format!("m = mmap.mmap(-1, {MIB} << 20)"));
    parent.ask(&format!("fill(m, 0, {COUNT}, 1)"));
    let child = parent.fork("child");
    (parent, child)
}

/// Moves the processes, and returns while most of their pages are still on earlier nodes.
fn resumed(lab: &Lab, root: &Agent, to: &str) {
    let asked = MoveRequest {
        tree: true,
        wait: WaitFor::Resumed,
        ..request(root.pid, to)
    };
    lab.move_as(asked).unwrap_or_else(|e| panic!("to {to}: {e:#?}"));
}

#[test]
fn large_shared_memory_follows_its_processes() {
    let (lab, workshop) = (Lab::up("shared-big", &Options::default()), Workshop::new("shared-big"));
    let (mut parent, mut child) = family(&lab, &workshop);
    for (n, node) in JOURNEY.into_iter().enumerate() {
        let (old, new) = (n + 1, n + 2);
        resumed(&lab, &parent, node);
        assert_eq!(child.ask(&format!("wrong(m, 0, 2000, {old})")), "[]", "on {node}");
        parent.ask(&format!("fill(m, 0, 2000, {new})"));
        assert_eq!(child.ask(&format!("wrong(m, 0, 2000, {new})")), "[]", "on {node}");
    }
    // Pages that one process removes must not come back when they arrive later.
    parent.ask("m.madvise(9, 30000 << 12, 5000 << 12)"); // MADV_REMOVE
    child.send(&format!("wrong(m, 35000, {COUNT}, 1)"));
    assert_eq!(parent.ask("wrong(m, 2000, 30000, 1)"), "[]");
    assert_eq!(child.answer(), "[]");
    for one in [&mut parent, &mut child] {
        assert_eq!(one.ask("any(m[30000 << 12: 35000 << 12])"), "False");
    }
}

#[test]
fn shared_memory_survives_the_daemons_that_serve_it() {
    let (lab, workshop) = (
        Lab::up("shared-kill", &Options::default()),
        Workshop::new("shared-kill"),
    );
    let (mut parent, mut child) = family(&lab, &workshop);
    for (node, killed) in [("n2", "n2"), ("n3", "n2"), ("n1", "n3"), ("n2", "n2")] {
        resumed(&lab, &parent, node);
        child.ask("fill(m, 0, 1000, 5)");
        lab.signal_daemon(killed, 9);
        parent.send("fill(m, 1000, 1100, 5)");
        lab.start_daemon(killed);
        parent.answer();
    }
    assert_eq!(
        child.ask(&format!("wrong(m, 0, 1100, 5) + wrong(m, 1100, {COUNT}, 1)")),
        "[]"
    );
    assert_eq!(
        parent.ask(&format!("wrong(m, 0, 1100, 5) + wrong(m, 1100, {COUNT}, 1)")),
        "[]"
    );
}

#[test]
fn a_copy_of_large_shared_memory_is_like_the_original() {
    let (lab, workshop) = (
        Lab::up("shared-same", &Options::default()),
        Workshop::new("shared-same"),
    );
    let (mut program, _run) = Agent::start(&lab, &workshop, "one");
    program.ask("m = mmap.mmap(-1, 32 << 20)");
    lab.move_verified(program.pid, "n2");
    program.ask("m.write(b'x' * (17 << 20))");
    lab.move_verified(program.pid, "n3");
    assert_eq!(program.ask("m[:17 << 20] == b'x' * (17 << 20)"), "True");
    program.ask("m.madvise(9)"); // MADV_REMOVE
    lab.move_verified(program.pid, "n1");
    assert_eq!(program.ask("m[:3]"), "b'\\x00\\x00\\x00'");
}

/// Changes pages of `m` in ways that leave no trace in a page table. `sums` tells what each page must have.
const CHURN: &str = r#"
import random, threading, time, zlib
m = mmap.mmap(-1, 32 << 20)
pages, turn = range(0, len(m), 4096), threading.Lock()
for at in pages: m[at:at + 4096] = os.urandom(4096)
found = lambda: [zlib.crc32(m[at:at + 4096]) for at in pages]
sums = found()

def churn():
    while not time.sleep(0.002):
        at, new = random.choice(pages[1::41]), random.choice([os.urandom(4096), bytes(4096)])
        with turn:
            m[at:at + 4096], sums[at >> 12] = new, zlib.crc32(new)
            m.madvise(mmap.MADV_DONTNEED if any(new) else mmap.MADV_REMOVE, at, 4096)

def write_in_a_child():
    new = os.urandom(4096)
    if os.fork() == 0:
        m[:4096] = new
        os._exit(0)
    sums[0] = zlib.crc32(new)
    os.wait()

def is_right():
    with turn: return found() == sums

threading.Thread(target=churn, daemon=True).start()
"#;

#[test]
fn shared_memory_goes_ahead_once_and_no_write_is_lost() {
    const BYTES: u64 = 32 << 20;
    let options = Options {
        nodes: 2,
        rate_bits: Some(500_000_000),
        ..Options::default()
    };
    let (lab, workshop) = (Lab::up("shared-ahead", &options), Workshop::new("shared-ahead"));
    let (mut program, _run) = Agent::start(&lab, &workshop, "one");
    program.ask(&format!("exec({CHURN:?})"));
    for (to, mode, killed) in [
        ("n2", MoveMode::Hybrid, None),
        ("n1", MoveMode::Precopy, None),
        ("n2", MoveMode::Hybrid, Some("n2")),
        ("n1", MoveMode::Hybrid, Some("n2")),
    ] {
        let asked = MoveRequest {
            tree: true,
            mode,
            verify: mode == MoveMode::Precopy,
            wait: WaitFor::Resumed,
            ..request(program.pid, to)
        };
        let before = lab.received_bytes(to);
        std::thread::scope(|scope| {
            scope.spawn(|| lab.move_as(asked).unwrap());
            lab.until_received(to, before + BYTES / 2);
            program.ask("write_in_a_child()");
        });
        let at_resume = lab.received_bytes(to);
        assert!(at_resume - before > BYTES * 9 / 10, "it has not gone ahead");
        if let Some(node) = killed {
            lab.signal_daemon(node, 9);
            lab.start_daemon(node);
        }
        assert_eq!(program.ask("is_right()"), "True", "{mode:?}, killed {killed:?}");
        let later = lab.received_bytes(to) - at_resume;
        assert!(killed.is_some() || later < BYTES / 4, "{later} bytes have followed");
        lab.until("all pages have come", |rows| {
            rows.iter().all(|row| row.pages_elsewhere.is_empty())
        });
    }
}

/// Large memory with a name: a file in /dev/shm, and a System V segment.
const NAMED: &str = r#"
from multiprocessing import shared_memory
s = shared_memory.SharedMemory(create=True, size=200 << 20)
libc = ctypes.CDLL(None, use_errno=True)
libc.shmat.restype = ctypes.c_void_p
segment = libc.shmget(0, 40 << 20, 0o1600)
v = memoryview((ctypes.c_char * (40 << 20)).from_address(libc.shmat(segment, None, 0))).cast('B')
for all in s.buf, v: all[:] = bytes(range(256)) * (len(all) >> 8)
digest = lambda: [hashlib.sha256(all).hexdigest() for all in (s.buf, v)]
before = digest()
"#;

#[test]
fn large_memory_with_a_name_is_sent_before_the_freeze() {
    let (lab, workshop) = (
        Lab::up("shared-named", &Options::default()),
        Workshop::new("shared-named"),
    );
    let (mut program, _run) = Agent::start(&lab, &workshop, "one");
    program.ask(&format!("exec({NAMED:?})"));
    for node in JOURNEY {
        // Python has started a process that removes the memory if this one forgets it.
        let reports = lab.move_tree(program.pid, node);
        let report = reports.iter().find(|report| report.pid == program.pid).unwrap();
        assert!(report.essence_bytes < 4 << 20, "the memory travelled during the freeze");
        assert_eq!(program.ask("digest() == before"), "True", "on {node}");
        // It is still found by its name, and changed by another mapping.
        program.ask("t = shared_memory.SharedMemory(s.name)");
        program.ask("t.buf[77 << 20] ^= 1; v[33 << 20] ^= 1; t.close(); before = digest()");
    }
    program.ask("s.close(); s.unlink()");
}
