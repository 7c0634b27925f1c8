//! A named pipe of the file root joins the programs of all nodes.

use super::{Apart, does};
use crate::support::agent::Agent;
use crate::support::outside::Outside;
use crate::support::until;

/// `narrow` makes a 32-bit call, and `low` gives it a string. The code loads eax, ebx, ecx and edx for `int 0x80`.
pub(super) const NARROW: [&str; 4] = [
    "import ctypes, mmap; page = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE | 0x40, 7)",
    "page.write(bytes.fromhex('5389f889f387cacd805bc3')); at = ctypes.addressof(ctypes.c_char.from_buffer(page))",
    "narrow = ctypes.CFUNCTYPE(ctypes.c_int)(at)",
    "low = lambda text: (at + page.tell(), page.write(text + bytes(1)))[0]",
];

/// Two agents on these nodes, and the pipes `a` and `b`.
fn pair(name: &str, nodes: [&str; 2]) -> (Apart, [Agent; 2]) {
    let it = Apart::new(name);
    it.at_home("mkfifo -m 644 a b");
    let agents = [("one", nodes[0]), ("other", nodes[1])].map(|(name, node)| {
        let mut agent = it.agent(name);
        does(
            &mut agent,
            &["sys.dont_write_bytecode = True; import select, traffic as t; sh = subprocess.getoutput"],
        );
        if node != "n1" {
            it.lab.move_process(agent.pid, node);
        }
        agent
    });
    (it, agents)
}

#[test]
fn shells_take_turns_by_opening_two_pipes() {
    let (it, [mut asker, mut answerer]) = pair("fifo-turns", ["n1", "n2"]);
    for node in ["n1", "n3", "n2"] {
        if node != "n1" {
            it.lab.move_process(asker.pid, node);
        }
        answerer.send("sh('for i in $(seq 20); do read x <a; echo $((x + 1)) >b; done; : >a; seq 99999 >b')");
        assert_eq!(
            asker.ask("sh('x=0; for i in $(seq 20); do echo $x >a; x=$(cat b); done; echo $x $(cat a) $(wc -l <b)')"),
            "'20 99999'",
            "from {node}"
        );
        assert_eq!(answerer.answer(), "''");
    }
}

#[test]
fn a_stream_keeps_its_bytes_while_its_ends_move_and_daemons_die() {
    let (it, mut agents) = pair("fifo-stream", ["n1", "n1"]);
    agents[0].send("t.start(t.produce, os.open('a', os.O_WRONLY))");
    does(&mut agents[1], &["t.start(t.consume, os.open('a', os.O_RDONLY))"]);
    for (who, to) in [
        (1, "n2"),
        (1, "n3"),
        (0, "n2"),
        (1, "n1"),
        (0, "n3"),
        (0, "n1"),
        (1, "n2"),
        (0, "n3"),
    ] {
        it.lab.move_process(agents[who].pid, to);
        assert_eq!(agents[1].ask("t.advances()"), "True");
    }
    for node in ["n1", "n2", "n3"] {
        it.lab.signal_daemon(node, 9);
        it.lab.start_daemon(node);
        assert_eq!(agents[1].ask("t.advances()"), "True");
    }
    let [written, read] = agents.map(|mut agent| agent.ask("t.finish()"));
    assert_eq!(written, read);
    assert!(read.trim_matches(['[', ']']).parse::<u64>().is_ok(), "{read}");
}

#[test]
fn a_moved_server_gets_each_line_of_many_writers() {
    let (it, [mut server, mut clients]) = pair("fifo-server", ["n1", "n3"]);
    does(&mut server, &["f = open(os.open('a', os.O_RDWR))"]);
    server.send("sorted(int(f.readline()) for _ in range(240)) == sorted([*range(1, 21)] * 12)");
    let script = "for w in 1 2 3; do for i in $(seq 20); do echo $i >a; done & done; wait";
    for node in ["n2", "n1"] {
        it.lab.move_process(server.pid, node);
        clients.send(&format!("sh('{script}')"));
        it.at_home(script);
        assert_eq!(clients.answer(), "''");
    }
    assert_eq!(server.answer(), "True");
}

#[test]
fn openers_wait_and_fail_as_on_one_node() {
    let (it, [mut home, mut away]) = pair("fifo-openers", ["n1", "n2"]);
    let at_once = "w = os.open('a', os.O_WRONLY | os.O_NONBLOCK)";
    assert!(away.ask(at_once).contains("No such device"));
    does(&mut home, &["r = os.open('a', os.O_RDONLY | os.O_NONBLOCK)"]);
    assert!(
        away.ask("sh('setpriv --reuid 1234 sh -c \": >a\"')")
            .contains("Permission denied")
    );
    assert_eq!(home.ask("select.select([r], [], [], 0)[0]"), "[]");
    does(&mut away, &[at_once]);
    does(&mut home, &["os.close(r)"]);
    until("the pipe is broken", || {
        away.ask("os.write(w, b'x')").starts_with("BrokenPipeError")
    });

    does(&mut away, &["os.close(w)"]);
    does(&mut home, &["both = os.open('a', os.O_RDWR)"]);
    assert_eq!(
        away.ask("(r := open(os.open('a', os.O_RDONLY | os.O_NONBLOCK), 'rb', 0)).read(1)"),
        "None"
    );
    does(&mut home, &["os.write(both, b'tried')"]);
    until("a mere attempt gets them", || away.ask("r.read(9)") == "b'tried'");

    away.send("sh('head -n 1 b')");
    assert_eq!(home.ask("sh('yes >b; echo $?')"), "'141'");
    assert_eq!(away.answer(), "'y'");

    does(&mut home, &["os.mkfifo('c')"]);
    does(
        &mut away,
        &[
            "import ctypes; how = bytes([os.O_WRONLY]) + bytes(23)",
            "openat2 = lambda path: ctypes.CDLL(None).syscall(437, -100, path, how, ctypes.c_long(24))",
        ],
    );
    away.send("open(openat2(b'c'), 'wb', 0).write(b'how')");
    assert_eq!(home.ask("open('c').read()"), "'how'");
    assert_eq!(away.answer(), "3");

    does(&mut away, &NARROW);
    for (name, call) in [
        ("open", "5, low(b'open'), 1"),
        ("openat", "295, -100, low(b'openat'), 1"),
    ] {
        does(&mut home, &[&format!("os.mkfifo('{name}')")]);
        away.send(&format!("open(narrow({call}), 'wb', 0).write(b'32')"));
        assert_eq!(home.ask(&format!("open('{name}').read()")), "'32'");
        assert_eq!(away.answer(), "2");
    }

    away.send("open('b', 'w', 1).write('late')");
    it.lab.move_process(away.pid, "n3");
    until("it waits", || {
        it.lab
            .node("n3")
            .run(&["cat", &format!("/proc/{}/wchan", away.pid)])
            .wait()
            .stdout
            .contains("partner")
    });
    it.lab.signal_daemon("n3", 9);
    it.lab.start_daemon("n3");
    assert_eq!(home.ask("open('b').read()"), "'late'");
}

/// socat(1) reads so.
#[test]
fn a_reader_that_polls_before_each_read_gets_large_portions() {
    let it = Apart::new("fifo-portions");
    let [mut reader, mut writer] = ["reader", "writer"].map(|name| it.agent(name));
    does(&mut reader, &["import select; os.mkfifo('pipe')"]);
    it.lab.move_process(reader.pid, "n2");
    writer.send("open('pipe', 'wb').write(bytes(1 << 20))");
    does(
        &mut reader,
        &["r = os.open('pipe', 0); got = list(iter(lambda: select.select([r], [], []) and len(os.read(r, 8192)), 0))"],
    );
    assert_eq!(reader.ask("sum(got), max(got)"), "(1048576, 8192)");
}

#[test]
fn the_next_reader_gets_what_a_moved_one_has_fetched_and_left() {
    let (it, [mut home, mut away]) = pair("fifo-unread", ["n1", "n2"]);
    does(&mut home, &["both = os.open('a', os.O_RDWR)"]);
    // The portions of a poller grow after 64 bytes.
    let lines = "''.join(f'{n:064}\\n' for n in range(6))";
    does(&mut home, &[&format!("os.write(both, {lines}.encode())")]);
    let read_line = "int(sh('bash -c \\'read -t 50 line <a; echo $line\\''))";
    assert_eq!(away.ask(&format!("[{read_line} for _ in range(3)]")), "[0, 1, 2]");

    // A reader that does not block gets all bytes. The news of its exit waits for their return.
    let mut child = home.fork("child");
    does(&mut child, &["os.close(both)"]);
    it.lab.move_process(child.pid, "n3");
    home.send("os.wait() and [int(it) for it in os.read(both, 999).split()]");
    child.send("r = os.open('a', os.O_NONBLOCK); select.select([r], [], []); os.read(r, 65); os._exit(0)");
    assert_eq!(home.answer(), "[4, 5]");
}

#[test]
fn a_moved_client_of_a_jobserver_returns_its_tokens() {
    let (_it, [mut make, mut job]) = pair("fifo-tokens", ["n1", "n2"]);
    does(&mut make, &["both = os.open('a', os.O_RDWR); os.write(both, b'++++')"]);
    does(
        &mut job,
        &[
            "r = os.open('a', os.O_NONBLOCK); w = os.open('a', os.O_WRONLY); select.select([r], [], [])",
            "os.write(w, os.read(r, 1)); os.close(w); os.close(r)",
        ],
    );
    assert_eq!(make.ask("os.read(both, 9)"), "b'++++'");
}

#[test]
fn a_writer_that_comes_before_the_news_of_a_close_loses_no_byte() {
    let (it, [mut home, mut away]) = pair("fifo-late", ["n1", "n2"]);
    let has_no_reader = "os.close(os.open('a', os.O_WRONLY | os.O_NONBLOCK))";
    for reader in ["n1", "n2"] {
        does(&mut away, &["r = os.open('a', os.O_NONBLOCK)"]);
        it.lab.signal_daemon("n2", 19);
        does(&mut away, &["os.close(r)"]);
        assert_eq!(home.ask("sh('echo late >a')"), "''");
        it.lab.signal_daemon("n2", 18);
        until("the close has arrived", || home.ask(has_no_reader).contains("No such"));
        let next = if reader == "n1" { &mut home } else { &mut away };
        assert_eq!(next.ask("sh('cat a')"), "'late'", "on {reader}");
    }
}

#[test]
fn the_close_of_a_reader_arrives_before_its_exit() {
    let (it, [mut parent, _]) = pair("fifo-exit", ["n1", "n1"]);
    for round in 0..3 {
        let mut child = parent.fork(&format!("child{round}"));
        it.lab.move_process(child.pid, "n2");
        child.send("os.read(os.open('a', os.O_RDONLY), 1); os._exit(0)");
        let said = parent.ask("w = os.open('a', os.O_WRONLY); os.write(w, b'x'); os.wait(); os.write(w, b'y')");
        assert!(said.starts_with("BrokenPipeError"), "{said}");
        does(&mut parent, &["os.close(w)"]);
    }
}

#[test]
fn a_moved_client_of_a_jobserver_keeps_no_token_from_those_that_wait() {
    let (it, [mut make, mut job]) = pair("fifo-jobs", ["n1", "n2"]);
    let join = [
        "import select; r = os.open('a', os.O_NONBLOCK); w = os.open('a', os.O_WRONLY)",
        "def once():\n try: return select.select([r], [], []) and os.read(r, 1)\n except BlockingIOError: return b''",
        "take = lambda count: b''.join(next(filter(None, iter(once, None))) for _ in range(count))",
    ]
    .map(|it| format!("exec({it:?}, globals())"));
    let join = join.each_ref().map(String::as_str);
    does(&mut make, &join);
    does(&mut make, &["os.write(w, b'++++')"]);
    does(&mut job, &join);
    assert_eq!(job.ask("take(1)"), "b'+'");
    assert_eq!(make.ask("take(3)"), "b'+++'");
    does(&mut job, &["os.write(w, b'+')"]);
    assert_eq!(make.ask("take(1)"), "b'+'");

    let mut third = it.agent("third");
    it.lab.move_process(third.pid, "n3");
    does(&mut third, &join);
    does(&mut job, &["os.write(w, b'++++')"]);
    assert_eq!(third.ask("take(4)"), "b'++++'");
    does(&mut third, &["os.write(w, b'++++')"]);
    assert_eq!(job.ask("take(4)"), "b'++++'");
    does(&mut make, &["os.write(w, b'.')"]);
    assert_eq!(make.ask("take(1)"), "b'.'", "no token is doubled");
}

/// Scripts open a pipe so, because that does not wait.
#[test]
fn a_reader_at_home_gets_the_bytes_of_a_moved_writer_that_could_read_too() {
    let (it, [mut home, mut away]) = pair("fifo-both", ["n1", "n2"]);
    does(
        &mut home,
        &["r = os.open('a', os.O_NONBLOCK); os.set_blocking(r, True)"],
    );
    does(&mut away, &["both = os.open('a', os.O_RDWR)"]);
    for node in ["n3", "n2"] {
        does(&mut away, &["os.write(both, b'one')"]);
        assert_eq!(home.ask("os.read(r, 9)"), "b'one'");
        it.lab.move_process(away.pid, node);
    }
    does(&mut away, &["os.write(both, b'two'); os.close(both)"]);
    assert_eq!(home.ask("open(r).read()"), "'two'");

    home.send("open('b').read()");
    until("it waits", || {
        it.at_home(&format!("cat /proc/{}/wchan", home.pid)).contains("partner")
    });
    assert_eq!(away.ask("sh('echo three 1<>b')"), "''");
    assert_eq!(home.answer(), r"'three\n'");
}

#[test]
fn a_moved_program_reads_its_own_bytes_in_order_beside_an_idle_reader() {
    let (_it, [mut home, mut away]) = pair("fifo-own", ["n1", "n2"]);
    does(&mut home, &["idle = os.open('a', os.O_RDWR | os.O_NONBLOCK)"]);
    does(&mut away, &["both = os.open('a', os.O_RDWR)"]);
    // Each open(2) waits for a look at the pipe.
    does(
        &mut away,
        &["for n in range(9): os.write(both, b'%d' % n); os.close(os.open('a', os.O_WRONLY))"],
    );
    assert_eq!(away.ask("os.read(both, 99)"), "b'012345678'");
}

#[test]
fn a_reader_outside_the_nest_gets_the_bytes_of_a_moved_writer_that_could_read_too() {
    let (it, [_, mut away]) = pair("fifo-outside", ["n1", "n2"]);
    let path = format!("/proc/{}/root{}/a", it.init("n1"), super::OWN);
    let mut reader = Outside::on(&it.lab, "n1", &["head", "-n", "1", &path]);
    does(
        &mut away,
        &["both = os.open('a', os.O_RDWR); os.write(both, b'one\\n')"],
    );
    until("the bytes have left", || {
        away.ask("select.select([both], [], [], 0)[0]") == "[]"
    });
    assert_eq!(reader.line(), "one");
}

#[test]
fn what_a_moved_writer_leaves_beside_its_reader_goes_to_one_that_waits() {
    let (_it, [mut home, mut away]) = pair("fifo-leftover", ["n1", "n2"]);
    does(
        &mut home,
        &["r = os.open('a', os.O_NONBLOCK); os.set_blocking(r, True)"],
    );
    does(
        &mut away,
        &["r = os.open('a', os.O_NONBLOCK); os.set_blocking(r, True); w = os.open('a', os.O_WRONLY)"],
    );
    does(&mut home, &["_ = open('a', 'wb', 0).write(b'fetched')"]);
    assert_eq!(away.ask("os.read(r, 7)"), "b'fetched'");
    // The open(2) waits for a look at the pipe.
    does(
        &mut away,
        &["os.write(w, b'left'); os.close(w); os.close(os.open('a', os.O_NONBLOCK))"],
    );
    assert_eq!(home.ask("open(r).read()"), "'left'");
}

#[test]
fn early_closes_of_a_full_pipe_lose_no_byte_until_a_reader_is_refused() {
    let (_it, [mut home, mut away]) = pair("fifo-crowded", ["n1", "n2"]);
    // The writer waits for its turn, because it could overtake a return within microseconds.
    does(
        &mut home,
        &[
            "both = os.open('a', os.O_RDWR | os.O_NONBLOCK); count = 0",
            "page = lambda n: b'%4095d\\n' % n",
            "exec('def fill():\\n global count\\n while select.select([], [both], [], 0)[1]: os.write(both, page(count)); count += 1')",
        ],
    );
    let mut lines = 0;
    loop {
        does(&mut home, &["fill()"]);
        let opened = away.ask("(r := os.open('a', os.O_NONBLOCK)) and 0");
        if opened != "0" {
            assert!(opened.contains("No buffer space"), "{opened}");
            break;
        }
        let line = away.ask("select.select([r], [], []) and int(os.read(r, 4096))");
        assert_eq!(line, lines.to_string());
        lines += 1;
        does(&mut home, &["fill()"]);
        // The next open(2) waits until the close has arrived.
        does(&mut away, &["os.close(r); os.close(os.open('b', os.O_NONBLOCK))"]);
    }
    assert!(lines > 2, "{lines}");
    let rest = format!("os.read(both, 1 << 24) == b''.join(map(page, range({lines}, count)))");
    assert_eq!(home.ask(&rest), "True");
    does(&mut away, &["r = os.open('a', os.O_NONBLOCK)"]);
}
