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

/// `aio` reads by io_submit(2), after another request. `pread32` is pread64(2) by `int 0x80`.
const RAW_READS: [&str; 7] = [
    "libc, words = ctypes.CDLL(None), lambda *all: (ctypes.c_ulong * 8)(*all)",
    "address, spare = ctypes.addressof(ctypes.c_char.from_buffer(view)), words()",
    "context, events = ctypes.c_ulong(), words(); libc.syscall(206, 2, ctypes.byref(context))",
    "def submit(*all): libc.syscall(209, context, len(all), words(*map(ctypes.addressof, all))); libc.syscall(208, context, 2, 2, events, None)",
    "aio = lambda at: submit(words(0, 0, fd << 32, ctypes.addressof(spare), 1, at + size), words(0, 0, fd << 32, address, size, at)) or events[6]",
    // push rbx; mov ebx, edi; xchg esi, ecx; xor edi, edi; mov eax, 180; int 0x80; pop rbx; ret
    "code = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE, 7); code.write(bytes.fromhex('5389fb87f131ffb8b4000000cd805bc3'))",
    "pread32 = ctypes.CFUNCTYPE(*[ctypes.c_int] * 5)(ctypes.addressof(ctypes.c_char.from_buffer(code)))",
];

#[test]
fn a_read_reaches_memory_that_another_node_uses() {
    let it = Apart::new("root-buffers");
    let mut parent = it.agent("parent");
    does(
        &mut parent,
        // MAP_32BIT.
        &["memory = mmap.mmap(-1, 4 << 20, mmap.MAP_SHARED | 0x40); stop = threading.Event()"],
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
    does(&mut child, &RAW_READS);
    for read in [
        "aio(at)",
        // Two requests at one offset.
        "submit(words(0, 0, fd << 32, ctypes.addressof(spare), 1, at), words(0, 0, fd << 32, address, size, at)) or events[6]",
        "pread32(fd, address, size, at)",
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
