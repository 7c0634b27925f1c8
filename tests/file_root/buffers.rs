//! What a program reads from its file root arrives in its memory, also while a pager moves that memory.

use super::{Apart, does};
use dunlin_lab::harness::request;
use dunlin_proto::control::{MoveMode, MoveRequest};

/// Each of eight blocks has its own byte. `wrong` counts the reads that do not give it.
const READER: [&str; 3] = [
    "fd = os.open('blocks', os.O_RDWR | os.O_CREAT); file = open(fd, 'rb', buffering=0)",
    "blocks = [bytes([n]) * size for n in range(1, 9)]; os.write(fd, b''.join(blocks))",
    "wrong = lambda read, turns: sum(read(n % 8 * size) != size or bytes(view) != blocks[n % 8] for n in turns)",
];

#[test]
fn a_read_reaches_memory_that_another_node_uses() {
    let it = Apart::new("root-buffers");
    let mut parent = it.agent("parent");
    does(
        &mut parent,
        &["memory = mmap.mmap(-1, 4 << 20); stop = threading.Event()"],
    );
    let mut child = parent.fork("child");
    it.lab.move_process(child.pid, "n2");
    let pokes = "[memory.__setitem__(at, 1) for _ in iter(lambda: stop.wait(0.0003), True) for at in (0, 9200)]";
    does(
        &mut parent,
        &[&format!("threading.Thread(target=lambda: {pokes}).start()")],
    );
    does(&mut child, &["size = 9000; view = memoryview(memory)[100:9100]"]);
    does(&mut child, &READER);
    for read in [
        "os.preadv(fd, [view[:10], view[10:]], at)",
        "(file.seek(at), file.readinto(view))[1]",
    ] {
        assert_eq!(
            child.ask(&format!("wrong(lambda at: {read}, range(100))")),
            "0",
            "{read}"
        );
    }

    // A large read has several requests, and leaves the bytes around its buffer alone.
    does(
        &mut child,
        &["size = 5 << 19; view = memoryview(memory)[9300:9300 + size]"],
    );
    does(&mut child, &READER);
    for read in [
        "os.preadv(fd, [view], at)",
        "(file.seek(at), os.readv(fd, [view[:10], view[10:]]))[1]",
    ] {
        assert_eq!(child.ask(&format!("wrong(lambda at: {read}, range(4))")), "0", "{read}");
    }
    assert_eq!(child.ask("any(memory[9201:9300] + memory[9300 + size:])"), "False");
}

#[test]
fn a_read_reaches_memory_that_is_sent_ahead() {
    let it = Apart::new("root-buffers-ahead");
    let mut agent = it.agent("agent");
    // The buffers are checked long after their reads, so a move falls between the two.
    does(
        &mut agent,
        &["size = 1 << 16; view = None; stop = threading.Event(); bad = []"],
    );
    does(&mut agent, &READER);
    does(
        &mut agent,
        &[
            "views = [bytearray(size) for _ in range(1001)]; held = [None] * 1001; import itertools",
            "check = lambda n: held[n] is None or views[n] == blocks[held[n]] or bad.append(n)",
            "turn = lambda n, block: (check(n), os.preadv(fd, [views[n]], block * size), held.__setitem__(n, block))",
            "work = lambda: all(turn(n % 1001, n % 8) and not stop.is_set() for n in itertools.count())",
            "thread = threading.Thread(target=work); thread.start()",
        ],
    );
    for node in ["n2", "n3", "n2", "n3", "n2"] {
        let asked = MoveRequest {
            mode: MoveMode::Precopy,
            ..request(agent.pid, node)
        };
        it.lab.move_as(asked).unwrap();
    }
    does(
        &mut agent,
        &["stop.set(), thread.join(), [check(n) for n in range(1001)]"],
    );
    assert_eq!(agent.ask("bad, None in held"), "([], False)");
}
