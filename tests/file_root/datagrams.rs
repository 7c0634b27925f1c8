//! Datagram sockets with a name in the file root.

use super::sockets::{DOOR, agent};
use super::{Apart, does};
use crate::support::agent::Agent;
use crate::support::until;
use dunlin_lab::Options;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::socket::unix_name::name_of;
use std::os::unix::net::UnixDatagram;

const NEW: &str = "new = lambda: socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)";
/// connect(2) with AF_UNSPEC.
const DISSOLVE: &str = "dissolve = lambda it: ctypes.CDLL(None).connect(it.fileno(), bytes(2), 2)";

#[test]
fn the_datagrams_of_a_moved_client_name_their_sender() {
    let it = Apart::new("door-datagrams");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(
        &mut server,
        &[
            "s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.bind(door); s.setsockopt(1, socket.SO_PASSCRED, 1)",
            "def hear(): text, [(_, _, who)], *_ = s.recvmsg(9, 99); return text, *memoryview(who).cast('i')",
        ],
    );
    does(
        &mut client,
        &[
            "def call(): c = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); c.connect(door); return c",
            "become(2000); c = call(); u = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)",
        ],
    );
    for node in ["n2", "n3", "n1"] {
        it.lab.move_process(client.pid, node);
        for send in [
            "c.send(b'x')",
            "call().send(b'x')",
            "c = call(); c.send(b'x')",
            "u.sendmsg([b'x'], [], 0, door)",
        ] {
            does(&mut client, &[send]);
            assert_eq!(
                server.ask("hear()"),
                format!("(b'x', {}, 2000, 2001)", client.pid),
                "{send} on {node}"
            );
        }
    }
    it.lab.move_process(client.pid, "n2");
    client.send("sum(u.sendto(bytes([n]), door) for n in range(40))");
    assert_eq!(
        server.ask("b''.join(s.recv(9) for _ in range(40)) == bytes(range(40)), s.close()"),
        "(True, None)"
    );
    assert_eq!(client.answer(), "40");
    assert!(client.ask("u.sendto(b'x', door)").starts_with("ConnectionRefusedError"));
}

#[test]
fn a_moved_logger_gets_each_datagram_once_from_all_nodes() {
    let it = Apart::new("door-logger");
    let [mut server, mut near, mut far] = ["server", "near", "far"].map(|name| agent(&it, name));
    it.lab.move_process(far.pid, "n3");
    does(
        &mut server,
        &[
            NEW,
            "s = new(); s.bind(door); s.setsockopt(1, socket.SO_PASSCRED, 1)",
            "def hear(): text, [(_, _, who)], _, name = s.recvmsg(9, 99); return text, memoryview(who).cast('i')[1], name",
        ],
    );
    for client in [&mut near, &mut far] {
        does(client, &[NEW, "become(2000); c = new(); c.connect(door)"]);
    }
    for node in ["n2", "n3", "n1", "n2"] {
        does(&mut near, &["c.send(b'one'); c.send(b'two')"]);
        it.lab.move_process(server.pid, node);
        assert_eq!(
            server.ask("hear()[0], hear()[0], s.getsockname() == door"),
            "(b'one', b'two', True)"
        );
        for client in [&mut near, &mut far] {
            for send in ["c.send(b'x')", "new().sendto(b'x', door)"] {
                does(client, &[send]);
                assert_eq!(server.ask("hear()"), "(b'x', 2000, None)", "{send} on {node}");
            }
        }
    }
    [&mut near, &mut far]
        .into_iter()
        .for_each(|it| does(it, &["c.close()"]));
    it.lab.signal_daemon("n1", 9);
    does(&mut near, &["new().sendto(b'late', door)"]);
    it.lab.start_daemon("n1");
    assert_eq!(server.ask("hear()[0], s.close()"), "(b'late', None)");
    until("the server has gone", || {
        near.ask("new().connect(door)").starts_with("ConnectionRefusedError")
    });
}

#[test]
fn a_server_answers_the_datagrams_of_a_moved_client_at_its_name() {
    let it = Apart::new("door-answers");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(
        &mut server,
        &["become(1000); s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.bind(door)"],
    );
    does(&mut client, &["become(2000)"]);
    for name in ["door + '.client'", "''", "b'\\0client'"] {
        it.lab.move_process(client.pid, "n2");
        does(
            &mut client,
            &[&format!(
                "c = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); c.bind({name}); c.connect(door)"
            )],
        );
        for next in [Some("n3"), Some("n1"), None] {
            does(&mut client, &["c.send(b'ask')"]);
            does(
                &mut server,
                &["text, sender = s.recvfrom(9); s.sendto(text.upper(), sender)"],
            );
            assert_eq!(client.ask("c.recvfrom(9)"), format!("(b'ASK', '{DOOR}')"));
            assert_eq!(server.ask("sender"), client.ask("c.getsockname()"));
            next.inspect(|node| _ = it.lab.move_process(client.pid, node));
        }
    }
    assert_eq!(
        it.at_home("ls -A; stat -c '%a %u' door.client"),
        "door\ndoor.client\n777 2000\n"
    );
}

#[test]
fn a_moved_server_answers_each_sender_at_its_name() {
    let it = Apart::new("door-answering");
    let mut server = agent(&it, "server");
    does(&mut server, &[NEW, "become(1000); s = new(); s.bind(door)"]);
    let mut clients = ["n1", "n2"].map(|node| {
  let mut client = agent(&it, node);
  (node != "n1").then(|| it.lab.move_process(client.pid, node));
  does(&mut client, &[NEW, &format!("become(2000); every = [new() for _ in range(4)]; [c.bind(name) for c, name in zip(every, [door + '.{node}', '', door + '-{node}', ''])]")]);
  client
 });
    for node in ["n2", "n3", "n1", "n3"] {
        it.lab.move_process(server.pid, node);
        for client in &mut clients {
            if node == "n2" {
                does(client, &["[c.connect(door) for c in every[2:]]"]);
            }
            for (index, send) in ["sendto(b'', door)", "sendto(b'', door)", "send(b'')", "send(b'')"]
                .iter()
                .enumerate()
            {
                does(client, &[&format!("c = every[{index}]; c.{send}")]);
                does(
                    &mut server,
                    &["_, sender = s.recvfrom(9); [s.sendto(it, sender) for it in (b'one', b'two')]"],
                );
                assert_eq!(
                    client.ask("(c.recv(9), *c.recvfrom(9))"),
                    format!("(b'one', b'two', '{DOOR}')"),
                    "{index} on {node}"
                );
                assert_eq!(server.ask("sender"), client.ask("c.getsockname()"));
            }
        }
    }
    let [near, _] = &mut clients;
    // There are more of these than stand-ins, and they leave before their answers.
    near.send("any(c.bind('') or c.sendto(b'', door) or c.close() for c in (new() for _ in range(50)))");
    for _ in 0..50 {
        let sent = server.ask("s.sendto(*s.recvfrom(9))");
        assert!(sent == "0" || sent.starts_with("ConnectionRefusedError"), "{sent}");
    }
    assert_eq!(near.answer(), "False");
    does(near, &["os.chmod(door + '.n1', 0o700); every[2].close()"]);
    for (name, error) in [(".n1", "Permission"), ("-n1", "ConnectionRefused")] {
        assert!(
            server
                .ask(&format!("s.sendto(b'x', door + '{name}')"))
                .starts_with(error),
            "{name}"
        );
    }
    does(near, &["os.chmod(door + '.n1', 0o777); c = every[0]"]);
    does(&mut server, &["s.connect(door + '.n1')"]);
    for node in ["n2", "n1", "n3"] {
        does(&mut server, &["s.send(b'own')"]);
        does(near, &["c.sendto(*c.recvfrom(9))"]);
        assert_eq!(server.ask("s.recvfrom(9)"), format!("(b'own', '{DOOR}.n1')"));
        it.lab.move_process(server.pid, node);
    }
}

#[test]
fn a_moved_server_learns_that_an_abstract_name_is_closed() {
    let it = Apart::new("door-unsubscribed");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &[NEW, "s = new(); s.bind(door)"]);
    it.lab.move_process(server.pid, "n2");
    for _ in 0..2 {
        does(
            &mut client,
            &[NEW, r"c = new(); c.bind('\0listener'); c.sendto(b'x', door)"],
        );
        does(&mut server, &["text, name = s.recvfrom(9); s.sendto(text, name)"]);
        assert_eq!(client.ask("c.recv(9), c.close()"), "(b'x', None)");
        until("an answer fails", || {
            server.ask("s.sendto(b'y', name)").starts_with("ConnectionRefusedError")
        });
    }
}

#[test]
fn the_first_answer_to_a_name_that_was_closed_long_before_fails() {
    let it = Apart::new("door-closed-name");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &[NEW, "s = new(); s.bind(door)"]);
    it.lab.move_process(server.pid, "n2");
    does(
        &mut client,
        &[NEW, r"c = new(); c.bind('\0gone'); c.sendto(b'x', door)"],
    );
    does(&mut server, &["text, name = s.recvfrom(9)"]);
    does(&mut client, &["c.close()"]);
    until("the stand-in is closed", || stand_ins(&it, "n2", "@gone") == 0);
    assert!(server.ask("s.sendto(text, name)").starts_with("ConnectionRefusedError"));
}

/// How many sockets of a node's daemon have this name, in whichever network namespace.
fn stand_ins(it: &Apart, node: &str, name: &str) -> usize {
    let daemon = it.lab.daemon(node).unwrap().pid;
    let numbers = dunlin_sys::procfs::ProcDir::process(daemon).numbers("fd").unwrap();
    let sockets = numbers.into_iter().flat_map(|it| take_descriptor(daemon, it));
    let names = sockets.filter_map(|it| name_of(rustix::net::getsockname(it).ok()?));
    names.filter(|it| *it == name.replace('@', "\0").as_bytes()).count()
}

#[test]
fn a_moved_server_connects_to_an_abstract_name_and_lets_go_of_it() {
    let it = Apart::new("door-link");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &[NEW, DISSOLVE, "s = new(); s.bind(door)"]);
    does(
        &mut client,
        &[NEW, "a = new(); a.bind(''); b = new(); b.bind(door + '.b')"],
    );
    let talks = |server: &mut Agent, client: &mut Agent, peer: &str| {
        does(server, &["s.send(b'to')"]);
        does(client, &[&format!("{peer}.sendto(*{peer}.recvfrom(9))")]);
        assert_eq!(server.ask("s.recv(9)"), "b'to'");
        until("strangers are refused", || {
            client.ask("new().connect(door)").starts_with("PermissionError")
        });
    };
    let hears_all = |server: &mut Agent, client: &mut Agent| {
        does(server, &["dissolve(s)"]);
        until("strangers get in", || client.ask("new().connect(door)") == "None");
        does(client, &["[it.sendto(b'x', door) for it in (new(), b, a)]"]);
        assert_eq!(
            server.ask("(names := [s.recvfrom(9)[1] for _ in range(3)])"),
            client.ask("[None, b.getsockname(), a.getsockname()]")
        );
        does(server, &["s.sendto(b'answer', names[2])"]);
        assert_eq!(client.ask("a.recv(9)"), "b'answer'");
    };
    it.lab.move_process(server.pid, "n2");
    hears_all(&mut server, &mut client);
    for (index, peer) in [(2, "a"), (1, "b"), (1, "b"), (2, "a")] {
        does(&mut server, &[&format!("s.connect(names[{index}])")]);
        talks(&mut server, &mut client, peer);
        hears_all(&mut server, &mut client);
    }
    for node in ["n3", "n1"] {
        does(&mut server, &["s.connect(names[2])"]);
        it.lab.move_process(server.pid, node);
        talks(&mut server, &mut client, "a");
        hears_all(&mut server, &mut client);
    }
}

#[test]
fn no_answer_is_lost_or_doubled_by_a_move_or_a_killed_daemon() {
    let it = Apart::new("door-answer-kills");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &[NEW, "s = new(); s.bind(door)"]);
    server.send("while True: s.sendto(*s.recvfrom(9))");
    does(
        &mut client,
        &[
            NEW,
            "import itertools, threading; c = new(); c.bind(door + '.client'); got = []",
            "threading.Thread(target=lambda: any(c.sendto(b'%d' % n, door) and got.append(int(c.recv(9))) or time.sleep(.002) for n in itertools.count())).start()",
        ],
    );
    let mut goes_on = || {
        let before = client.ask("len(got)");
        until("more answers come", || {
            client.ask(&format!("len(got) > {before} + 3")) == "True"
        });
        assert_eq!(
            client.ask("[it for it in enumerate(got[:]) if it[0] != it[1]][:3]"),
            "[]"
        );
    };
    for node in ["n2", "n3", "n1", "n2"] {
        it.lab.move_process(server.pid, node);
        goes_on();
    }
    for (round, node) in (0..6).zip(["n1", "n2"].into_iter().cycle()) {
        it.lab.signal_daemon(node, 9);
        it.lab.start_daemon_with_fuse(node, 300 + 7 * round);
        it.lab.daemon(node).inspect(|daemon| daemon.until_ended());
        it.lab.start_daemon(node);
        goes_on();
    }
}

#[test]
fn no_datagram_is_lost_at_a_full_addressee() {
    let it = Apart::new("door-full");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &[NEW, "s = new(); s.bind(door)"]);
    it.lab.move_process(client.pid, "n2");
    does(
        &mut client,
        &[
            NEW,
            "import threading; c = new(); c.bind(door + '.client'); sent = []",
            "for mark in b'a', b'b': threading.Thread(target=lambda mark: [sent.append(c.sendto(mark + bytes([n]), door)) for n in range(60)], args=[mark]).start()",
        ],
    );
    until("the queue is full", || client.ask("len(sent) > 20") == "True");
    does(&mut server, &["s.sendto(b'early', door + '.client')"]);
    assert_eq!(client.ask("c.recv(9)"), "b'early'");
    server.send("while True: s.sendto(*s.recvfrom(9))");
    assert_eq!(
        client.ask(
            "[it[1] for it in sorted((c.recv(9) for _ in range(120)), key=lambda it: it[0])] == 2 * list(range(60))"
        ),
        "True"
    );
    does(
        &mut client,
        &[
            "local = new(); local.bind(''); local.sendto(b'near', door + '.client'); c.sendto(*c.recvfrom(9)); assert local.recv(9) == b'near'; os.chdir('/')",
        ],
    );
    let left = it.lab.dunlin(&["move", &client.pid.to_string(), "n3", "--leave-files"]);
    assert!(
        String::from_utf8_lossy(&left.stderr).contains("a relayed datagram socket"),
        "{left:?}"
    );
}

#[test]
fn a_move_waits_for_the_datagram_of_a_local_sender() {
    let it = Apart::new("door-local");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &[NEW, "s = new(); s.bind(door)"]);
    it.lab.move_process(client.pid, "n2");
    does(
        &mut client,
        &[
            NEW,
            "c = new(); c.bind(''); c.sendto(b'far', door); new().sendto(b'near', c.getsockname())",
        ],
    );
    does(&mut server, &["s.sendto(*s.recvfrom(9))"]);
    let moved = it.lab.dunlin(&["move", &client.pid.to_string(), "n3"]);
    assert!(
        String::from_utf8_lossy(&moved.stderr).contains("a sender on its own node"),
        "{moved:?}"
    );
    assert_eq!(client.ask("c.recv(9), c.recv(9, socket.MSG_PEEK)"), "(b'near', b'far')");
    let mut sender = client.fork("sender");
    does(&mut sender, &["near = new(); near.connect(c.getsockname()); c.close()"]);
    let refusal = format!("{:?}", it.lab.can_move(client.pid, None));
    assert!(refusal.contains("is connected to it directly"), "{refusal}");
    does(&mut sender, &["near.close()"]);
    it.lab.move_process(client.pid, "n3");
    assert_eq!(client.ask("c.recv(9)"), "b'far'");
}

#[test]
fn the_datagrams_that_local_senders_bring_in_a_freeze_follow() {
    let slow = Options {
        rate_bits: Some(8_000_000),
        ..Options::default()
    };
    let it = Apart::with("door-latecomers", slow);
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    let (mut sender, _run) = Agent::start_on(&it.lab, "n2", &it.workshop, "sender");
    does(&mut server, &[NEW, "s = new(); s.bind(door)"]);
    does(&mut sender, &[NEW, r"u = new(); u.bind('\0sender')"]);
    it.lab.move_process(client.pid, "n2");
    does(
        &mut client,
        &[
            NEW,
            r"c = new(); c.bind('\0client'); c.sendto(b'far', door)",
            // These bytes travel in the freeze, after the capture.
            "r, w = os.pipe(); fcntl.fcntl(w, fcntl.F_SETPIPE_SZ, 1 << 20); os.write(w, os.urandom(1 << 20))",
        ],
    );
    does(&mut server, &["_ = s.sendto(*s.recvfrom(9))"]);
    assert_eq!(client.ask("c.recv(9, socket.MSG_PEEK)"), "b'far'");
    let (process, mut before) = (client.on_machine(), it.lab.received_bytes("n3"));
    std::thread::scope(|scope| {
        scope.spawn(|| it.lab.move_process(client.pid, "n3"));
        // The plan is large too, but the process runs while that travels.
        until("the pipe's bytes travel", || {
            let received = it.lab.received_bytes("n3");
            if process.stat().is_ok_and(|it| it.state != 't') {
                before = received;
            }
            received > before + (200 << 10)
        });
        it.lab.signal_daemon("n3", 19);
        let sent = sender.ask(r"u.sendto(b'one', '\0client'), new().sendto(b'', '\0client')");
        it.lab.signal_daemon("n3", 18);
        assert_eq!(sent, "(3, 0)");
    });
    assert_eq!(
        client.ask("c.recv(9), c.recvfrom(9), c.recvfrom(9)"),
        r"(b'far', (b'one', b'\x00sender'), (b'', None))"
    );
    let late = sender.ask(r"u.sendto(b'two', '\0client')");
    assert!(late.starts_with("ConnectionRefusedError"), "{late}");
}

#[test]
fn the_next_daemon_knows_that_a_failed_move_has_seen_an_empty_datagram() {
    let it = Apart::new("door-empty");
    let mut program = agent(&it, "program");
    let pid = program.pid.to_string();
    does(
        &mut program,
        &[
            "a, b = socket.socketpair(type=socket.SOCK_DGRAM); a.send(b'x'); a.send(b'')",
            // Only the freeze refuses a pipe whose bytes have no reader, when it has read the sockets.
            "os.mkfifo('pipe'); both = os.open('pipe', os.O_RDWR); writer = os.open('pipe', os.O_WRONLY)",
            "os.write(writer, b'x'); os.close(both)",
        ],
    );
    assert!(!it.lab.dunlin(&["move", &pid, "n2"]).status.success());
    does(&mut program, &["os.close(writer)"]);
    it.lab.signal_daemon("n1", 9);
    it.lab.start_daemon("n1");
    let refusal = format!("{:?}", it.lab.dunlin(&["move", &pid, "n2"]));
    assert!(refusal.contains("an empty message may wait"), "{refusal}");
    assert_eq!(program.ask("b.recv(9), b.recv(9)"), "(b'x', b'')");
    it.lab.move_process(program.pid, "n2");
}

/// The origin does not poll a peer that it watches.
#[test]
fn the_close_of_a_server_reaches_a_moved_client_without_a_poll() {
    let it = Apart::new("door-gone");
    let mut server = agent(&it, "server");
    does(&mut server, &[NEW, "s = new(); s.bind(door)"]);
    let inode = server.ask("os.fstat(s.fileno()).st_ino").parse().unwrap();
    hears_close(&it, inode, || does(&mut server, &["s.close()"]));
}

#[test]
fn the_close_of_a_server_outside_the_nest_needs_no_poll_either() {
    let it = Apart::new("door-gone-outside");
    let server = UnixDatagram::bind(format!("/proc/{}/root{DOOR}", it.init("n1"))).unwrap();
    hears_close(&it, rustix::fs::fstat(&server).unwrap().st_ino, || drop(server));
}

fn hears_close(it: &Apart, inode: u64, close: impl FnOnce()) {
    let mut client = agent(it, "client");
    it.lab.move_process(client.pid, "n2");
    does(&mut client, &[NEW, "c = new(); c.connect(door)"]);
    let watch = format!(" ino:{inode:x} ");
    let daemon = dunlin_sys::procfs::ProcDir::process(it.lab.daemon("n1").unwrap().pid);
    until("the server is watched", || {
        let numbers = daemon.numbers("fd").unwrap().into_iter();
        let mut infos = numbers.flat_map(|number| daemon.text(&format!("fdinfo/{number}")));
        infos.any(|info| info.contains(&watch))
    });
    let relays = "sum('own/door' in it for it in open('/proc/net/unix'))";
    assert_eq!(client.ask(relays), "1");
    close();
    until("the relay has ended", || client.ask(relays) == "0");
    assert!(client.ask("c.send(b'x')").starts_with("ConnectionRefusedError"));
}
