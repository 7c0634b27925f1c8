//! TCP connections over loopback whose ends are on different nodes.

use super::{SIGKILL, advances, agree, converse, pair, travel};
use crate::file_root::does;
use crate::support::agent::{Agent, STICK};
use crate::support::commands::must;

/// `connect(HOST)` returns both ends of a new connection. Its listener takes both families.
const SETUP: &str = "import struct; connect = lambda host: (lambda door: \
                     (socket.create_connection((host, door.getsockname()[1])), door.accept()[0])) \
                     (socket.create_server(('::', 0), family=socket.AF_INET6, dualstack_ipv6=True))";

#[test]
fn bytes_and_addresses_outlast_moves_killed_daemons_and_a_drain() {
    let (lab, _workshop, mut parent, mut child) = pair("loop-bytes", &format!("{SETUP}; a, b = connect('127.0.0.1')"));
    let state = "b.getsockname(), b.getpeername(), b.getsockopt(6, socket.TCP_NODELAY), \
                 b.getsockopt(1, socket.SO_REUSEADDR), b.getsockopt(0, socket.IP_TOS)";
    does(
        &mut child,
        &[
            "b.setsockopt(6, socket.TCP_NODELAY, 1); b.setsockopt(1, socket.SO_LINGER, struct.pack('ii', 1, 1))",
            "b.setsockopt(0, socket.IP_TOS, 16)",
        ],
    );
    let before = child.ask(state);
    converse(&mut parent, "a", "b");
    converse(&mut child, "b", "a");
    travel(&lab, [&mut parent, &mut child]);
    assert_eq!(child.ask(state), before);
    for node in ["n1", "n2"] {
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon(node);
        advances(&mut child);
    }
    must(&lab, &["drain", "n1"]);
    must(&lab, &["lab", "off", "n1"]);
    advances(&mut child);
    agree(&mut parent, &mut child, 2);
}

#[test]
fn each_kind_of_end_reaches_the_other_side() {
    let (lab, _workshop, mut parent, mut child) = pair(
        "loop-ends",
        &format!("{SETUP}; all = [connect('::1') for _ in range(5)]"),
    );
    for (agent, end) in [(&mut parent, 0), (&mut child, 1)] {
        does(
            agent,
            &[
                &format!("half, reset, closed, answered, lost = [it[{end}] for it in all]; del all"),
                "rest = lambda it: it.makefile('rb').read()",
            ],
        );
    }
    does(&mut child, &["half.send(b'question'), half.shutdown(socket.SHUT_WR)"]);
    does(&mut parent, &["half.send(b'answer')"]);
    lab.move_process(child.pid, "n2");
    assert_eq!(child.ask("half.recv(2)"), "b'an'");
    lab.move_process(child.pid, "n3");
    assert_eq!(parent.ask("rest(half), half.close()"), "(b'question', None)");
    assert_eq!(child.ask("rest(half)"), "b'swer'");

    does(
        &mut parent,
        &["reset.send(b'cut'), reset.setsockopt(1, socket.SO_LINGER, struct.pack('ii', 1, 0)), reset.close()"],
    );
    assert_eq!(child.ask("reset.recv(9)"), "b'cut'");
    assert!(child.ask("reset.recv(9)").starts_with("ConnectionResetError"));

    does(&mut parent, &["closed.send(b'unread'), closed.close()"]);
    let error = child.ask("closed.sendall(bytes(1 << 26))");
    assert!(
        error.starts_with("ConnectionResetError") || error.starts_with("BrokenPipeError"),
        "{error}"
    );

    child.send("answered.recv(9), answered.sendall(bytes(3 << 20)), answered.close()");
    assert_eq!(parent.ask("answered.send(b'go'), len(rest(answered))"), "(2, 3145728)");

    must(&lab, &["lab", "off", "n3"]);
    assert_eq!(parent.ask("rest(lost)"), "b''");
}

#[test]
fn a_close_keeps_its_kind_after_an_aborted_move_and_a_restart() {
    let setup = format!(
        "{SETUP}; all = [(connect('::1'), connect('::1'), socket.socketpair()) for _ in range(3)]; post = socket.socketpair()"
    );
    let (lab, _workshop, mut parent, mut child) = pair("loop-linger", &setup);
    does(&mut parent, &["all = [[it[0] for it in some] for some in all]"]);
    does(
        &mut child,
        &[
            "all = [[it[1] for it in some] for some in all]",
            "linger = lambda it, on: it.setsockopt(1, socket.SO_LINGER, struct.pack('ii', on, 0))",
            "for some in all: linger(some[1], 1)",
        ],
    );
    lab.move_process(child.pid, "n2");
    let closes = |parent: &mut Agent, child: &mut Agent| {
        child.send("hard, soft, unix = all.pop(); linger(hard, 1); linger(soft, 0); unix.recv(1); unix.close()");
        does(parent, &["hard, soft, unix = all.pop(); unix.send(b'x')"]);
        assert_eq!(child.answer(), "done");
        does(child, &["hard.send(b'y'), soft.send(b'z')"]);
        assert_eq!(parent.ask("hard.recv(1) + soft.recv(1)"), "b'yz'");
        does(child, &["hard.close(), soft.close()"]);
        assert!(parent.ask("hard.recv(1)").starts_with("ConnectionResetError"));
        assert_eq!(parent.ask("soft.recv(1), unix.recv(1)"), "(b'', b'')");
    };
    closes(&mut parent, &mut child);

    // Only the freeze sees a descriptor in flight.
    does(
        &mut child,
        &[
            STICK,
            "a, b = socket.socketpair(); socket.send_fds(a, [b'x'], [s.fileno()]); s.close()",
            "os.dup2(b.fileno(), 99); b.close()",
        ],
    );
    // This connection waits in a proxy during the move.
    does(
        &mut parent,
        &["kept, sent = connect('::1'); socket.send_fds(post[0], [b'x'], [sent.fileno()]); sent.close()"],
    );
    does(&mut child, &["select.select([post[1]], [], [])"]);
    assert!(!lab.dunlin(&["move", &child.pid.to_string(), "n3"]).status.success());
    closes(&mut parent, &mut child);
    does(
        &mut child,
        &["got = socket.socket(fileno=socket.recv_fds(post[1], 1, 1)[1][0]); linger(got, 1); got.close()"],
    );
    assert!(parent.ask("kept.recv(1)").starts_with("ConnectionResetError"));

    lab.signal_daemon("n2", SIGKILL);
    lab.start_daemon("n2");
    closes(&mut parent, &mut child);
}
