//! Datagrams, packets and descriptors between processes on different nodes.

use super::{SIGKILL, agree, pair, until_no_relay};
use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::commands::must;
use crate::support::outside::{Outside, addresses};
use crate::support::{Workshop, until};
use dunlin_lab::Lab;

/// The parent has the socket `a`, and the child has `b`.
fn ends(name: &str, kind: &str) -> (Lab, Workshop, Agent, Agent) {
    let setup =
        format!("a, b = socket.socketpair(type=socket.SOCK_{kind}); take = lambda s: socket.recv_fds(s, 9, 9)[1]");
    let (lab, workshop, mut parent, mut child) = pair(&format!("{name}-{}", kind.to_lowercase()), &setup);
    does(&mut parent, &["b.close()"]);
    does(&mut child, &["a.close()"]);
    (lab, workshop, parent, child)
}

fn outlasts_moves_and_killed_daemons(kind: &str, kills: u64) {
    let (lab, _workshop, mut parent, mut child) = ends("many", kind);
    does(
        &mut parent,
        &["t.start(t.send_messages, a), t.start(t.receive_messages, a)"],
    );
    does(
        &mut child,
        &["t.start(t.send_messages, b), t.start(t.receive_messages, b)"],
    );
    let pid = child.pid;
    let mut go_on = || {
        assert_eq!(
            [&mut parent, &mut child].map(|it| it.ask("t.advances(60)")),
            ["True"; 2]
        )
    };
    for node in ["n2", "n3", "n1", "n2"] {
        lab.move_process(pid, node);
        go_on();
    }
    for (round, node) in (0..kills).zip(["n1", "n2"].into_iter().cycle()) {
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon_with_fuse(node, 400 + 7 * round);
        lab.daemon(node).inspect(|daemon| daemon.until_ended());
        lab.start_daemon(node);
        go_on();
    }
    agree(&mut parent, &mut child, 2);
    does(&mut child, &["b.close()"]);
    until_no_relay(&lab);
}

#[test]
fn descriptors_keep_their_places_in_a_stream() {
    outlasts_moves_and_killed_daemons("STREAM", 4);
}

#[test]
fn no_datagram_is_lost_or_doubled() {
    outlasts_moves_and_killed_daemons("DGRAM", 4);
}

#[test]
fn no_packet_is_lost_or_doubled() {
    outlasts_moves_and_killed_daemons("SEQPACKET", 2);
}

/// The origin delivers only a part of the messages of each exchange.
#[test]
fn a_sender_that_returns_to_a_slow_reader_keeps_its_order() {
    let (lab, _workshop, mut parent, mut child) = ends("order", "SEQPACKET");
    does(
        &mut child,
        &["t.start(lambda: any(not b.send(b'%30000d' % n) for n in range(1 << 30)))"],
    );
    does(
        &mut parent,
        &["t.start(lambda: next(n for n in t.rounds() if int(a.recv(30000)) != n))"],
    );
    for node in ["n2", "n1"].repeat(16) {
        lab.move_process(child.pid, node);
        assert_eq!(parent.ask("t.advances(60)"), "True", "on {node}");
    }
}

#[test]
fn each_kind_of_descriptor_works_at_its_receiver() {
    let (lab, _workshop, mut parent, mut child) = ends("kinds", "STREAM");
    lab.move_process(child.pid, "n2");
    does(&mut child, &["a = b"]);
    let (mut sender, mut receiver) = (&mut parent, &mut child);
    for _ in 0..2 {
        does(
            sender,
            &[
                "file = os.open('/var/tmp/passed', os.O_RDWR | os.O_CREAT | os.O_TRUNC); os.write(file, b'one ')",
                "r, w = os.pipe2(os.O_NONBLOCK); near, far = socket.socketpair()",
                "gone = [os.eventfd(0), os.open('/var/tmp', 0), w, far.detach(), os.open('/dev/zero', 0)]",
                "socket.send_fds(a, [b'x'], [file] + gone), list(map(os.close, gone)), near.send(b'ping')",
            ],
        );
        does(
            receiver,
            &[
                "file, event, directory, w, far, zero = take(a)",
                "os.write(file, b'two'), os.write(w, b'piped')",
            ],
        );
        assert_eq!(
            receiver.ask("'passed' in os.listdir(directory), os.get_blocking(w), os.read(zero, 1), os.read(far, 9)"),
            r"(True, False, b'\x00', b'ping')"
        );
        assert!(
            receiver
                .ask("os.write(event, bytes(8))")
                .contains("Bad file descriptor")
        );
        does(
            receiver,
            &["os.write(far, b'pong'), list(map(os.close, [file, event, directory, w, far]))"],
        );
        assert_eq!(
            sender.ask("os.set_blocking(r, True) or open(r).read(), near.makefile().read(), os.pread(file, 9, 0)"),
            "('piped', 'pong', b'one two')"
        );
        (sender, receiver) = (receiver, sender);
    }
}

#[test]
fn a_worker_serves_a_connection_that_was_passed_to_it() {
    let (lab, _workshop, mut parent, mut child) = ends("worker", "STREAM");
    does(
        &mut parent,
        &["door = socket.create_server(('::', 9000), family=socket.AF_INET6, dualstack_ipv6=True)"],
    );
    for address in addresses(&lab) {
        let host = if address.contains(':') {
            format!("[{address}]")
        } else {
            address
        };
        let mut client = Outside::start(&lab, &["socat", "-", &format!("TCP:{host}:9000,retry=20")]);
        lab.move_process(child.pid, "n2");
        does(
            &mut parent,
            &["c, who = door.accept(); socket.send_fds(a, [b'x'], [c.fileno()]); c.close()"],
        );
        client.say("before");
        // The first copy of the descriptor is never received.
        does(&mut child, &["select.select([b], [], [])"]);
        lab.move_process(child.pid, "n3");
        does(
            &mut child,
            &["c = socket.socket(fileno=take(b)[0]); c.send(c.makefile('rb', 0).readline())"],
        );
        assert_eq!(
            (client.line(), child.ask("c.getpeername()")),
            ("before".into(), parent.ask("who"))
        );
        for node in ["n2", "n1"] {
            lab.move_process(child.pid, node);
            client.say(node);
            does(&mut child, &["c.send(c.makefile('rb', 0).readline())"]);
            assert_eq!(client.line(), node);
        }
        does(&mut child, &["c.close()"]);
    }
}

#[test]
fn all_messages_come_before_the_exit_and_the_end() {
    let (lab, _workshop, mut parent, mut child) = ends("exit", "SEQPACKET");
    lab.move_process(child.pid, "n2");
    child.send("[b.send(b'%d' % n) for n in range(250)], os._exit(0)");
    does(&mut parent, &["os.wait()"]);
    assert_eq!(
        parent.ask("all(int(a.recv(9, socket.MSG_DONTWAIT)) == n for n in range(250)), a.recv(9)"),
        "(True, b'')"
    );
}

#[test]
fn readers_share_datagrams_and_a_drain_joins_them() {
    let (lab, _workshop, mut parent, mut child) =
        pair("dgram-shared", "a, b = socket.socketpair(type=socket.SOCK_DGRAM)");
    does(&mut child, &["a.close()"]);
    lab.move_process(child.pid, "n2");
    does(&mut parent, &["[a.send(it) for it in (b'1', b'2', b'', b'4')]"]);
    assert_eq!(
        [&mut child, &mut parent].map(|it| it.ask("b.recv(9)")),
        ["b'1'", "b'2'"]
    );
    assert_eq!(child.ask("b.recv(9)"), "b''");
    must(&lab, &["drain", "n1"]);
    assert_eq!(child.ask("b.recv(9)"), "b'4'");
    lab.move_process(
        child.pid,
        if lab.process(child.pid).unwrap().node == "n2" {
            "n3"
        } else {
            "n2"
        },
    );
    does(&mut parent, &["a.close()"]);
    until("the peer is closed", || {
        child.ask("b.send(b'x')").starts_with("ConnectionRefusedError")
    });
}

#[test]
fn a_connection_to_an_abstract_name_is_relayed() {
    let setup = r"door = socket.create_server('\0bus', family=1); b = socket.socket(1); b.connect('\0bus'); a = door.accept()[0]";
    let (lab, _workshop, mut parent, mut child) = pair("abstract", setup);
    does(&mut parent, &["b.close()"]);
    does(&mut child, &["a.close(), door.close()"]);
    for node in ["n2", "n3", "n1"] {
        does(&mut parent, &["a.send(b'unread')"]);
        lab.move_process(child.pid, node);
        assert_eq!(child.ask("b.send(b.recv(9)), b.getpeername()"), r"(6, b'\x00bus')");
        assert_eq!(parent.ask("a.recv(9)"), "b'unread'");
    }
}

mod soak {
    #[test]
    fn messages_and_descriptors_outlast_many_killed_daemons() {
        for kind in ["STREAM", "DGRAM", "SEQPACKET"] {
            super::outlasts_moves_and_killed_daemons(kind, 40);
        }
    }
}

#[test]
fn a_user_who_passes_the_pipe_of_another_leaves_that_one_its_relays() {
    let (lab, _workshop, mut parent, mut child) = ends("courier", "STREAM");
    lab.move_process(child.pid, "n2");
    does(&mut parent, &["r, w = os.pipe(); os.fchown(w, 7, 7)"]);
    for _ in 0..4 {
        does(&mut parent, &["_ = socket.send_fds(a, [b'x'], [w] * 64)"]);
        assert_eq!(child.ask("len(socket.recv_fds(b, 1, 64)[1])"), "64");
    }
    does(
        &mut parent,
        &["os.close(w); kept = r; r, w = os.pipe(); os.fchown(w, 7, 7)"],
    );
    let mut owner = parent.fork("owner");
    does(&mut owner, &["a.close(); os.close(r); os.close(kept)"]);
    does(
        &mut owner,
        &["os.chmod(sys.argv[1] + '/owner.answers', 0o666); os.chdir('/'); os.setuid(7)"],
    );
    lab.move_process(owner.pid, "n2");
    assert_eq!(owner.ask("os.write(w, b'own')"), "3");
    assert_eq!(parent.ask("os.read(r, 9)"), "b'own'");
}
