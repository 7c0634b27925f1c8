//! UTS, IPC and cgroup namespaces in a family.

use crate::file_root::{Apart, does};

const UNSHARE: &str = "libc = ctypes.CDLL(None); assert libc.unshare(0xe000000) == 0; socket.sethostname('n1')";
const NAMESPACES: &str = "[os.readlink('/proc/self/ns/' + it) for it in ('uts', 'ipc', 'cgroup')]";

#[test]
fn members_stay_together_and_others_stay_outside() {
    let it = Apart::new("namespaces");
    let mut parent = it.agent("parent");
    let mut outsider = parent.fork("outsider");
    does(&mut parent, &[UNSHARE]);
    let mut member = parent.fork("member");
    let refusal = format!("{:?}", it.lab.can_move(member.pid, None));
    assert!(
        refusal.contains("UTS namespace") && refusal.contains("is in it too"),
        "{refusal}"
    );
    for (before, node) in [("n1", "n2"), ("n2", "n3"), ("n3", "n1"), ("n1", "n2")] {
        it.lab.move_tree(parent.pid, node);
        assert_eq!(member.ask(NAMESPACES), parent.ask(NAMESPACES));
        assert_eq!(
            member.ask("socket.gethostname(), '0::/' in open('/proc/self/cgroup').read().split()"),
            format!("('{before}', True)")
        );
        does(&mut parent, &[&format!("socket.sethostname('{node}')")]);
        assert_eq!(outsider.ask(NAMESPACES), outsider.ask(&NAMESPACES.replace("self", "1")));
    }
    // Its parent makes its task.
    let mut child = parent.fork("child");
    does(
        &mut child,
        &["for it in 'uts', 'ipc', 'cgroup': file = open('/proc/1/ns/' + it); libc.setns(file.fileno(), 0)"],
    );
    it.lab.move_tree(parent.pid, "n1");
    assert_eq!(child.ask(NAMESPACES), outsider.ask(NAMESPACES));
}

#[test]
fn a_user_keeps_the_namespaces_that_root_has_given_and_some_objects_are_refused() {
    let it = Apart::new("namespaces-user");
    let mut agent = it.agent("agent");
    does(&mut agent, &[UNSHARE, "os.setuid(1000)"]);
    for node in ["n2", "n1"] {
        it.lab.move_process(agent.pid, node);
        assert_eq!(
            agent.ask("socket.gethostname(), libc.sethostname(b'x', 1)"),
            "('n1', -1)"
        );
    }
    for (make, why) in [
        ("libc.mq_open(b'/q', os.O_CREAT, 0o600, None)", "POSIX message queues"),
        ("libc.mq_unlink(b'/q'), libc.semget(0, 5000, 0o600)", "4,096 semaphores"),
    ] {
        does(&mut agent, &[make]);
        let refusal = format!("{:?}", it.lab.can_move(agent.pid, None));
        assert!(refusal.contains(why), "{refusal}");
    }
}

#[test]
fn sets_and_queues_move_with_their_waiters_and_adjustments() {
    let it = Apart::new("namespaces-objects");
    let mut parent = it.agent("parent");
    does(
        &mut parent,
        &[
            UNSHARE,
            "import struct, threading",
            "libc.semctl(libc.semget(0, 1, 0o600), 0, 0); s, q = libc.semget(7, 2, 0o1640), libc.msgget(8, 0o1600)",
            "change = lambda *entry: libc.semop(s, struct.pack('3h', *entry), 1)",
            "change(0, 5, 0), [libc.msgsnd(q, struct.pack('q', 1) + it, 2, 0) for it in (b'n2', b'n3', b'n1')]",
        ],
    );
    let mut holder = parent.fork("holder");
    assert_eq!(holder.ask("change(0, -3, 0x1000)"), "0");
    // It keeps its adjustment, and loses the permission.
    let without_rights = "libc.capset(struct.pack('2I', 0x20080522, 0), bytes(24))";
    let read_only = "libc.semctl(s, 0, 1, struct.pack('20xI80x', 0o440))";
    assert_eq!(holder.ask(&format!("{without_rights}, {read_only}")), "(0, 0)");
    does(
        &mut parent,
        &[
            "got = []; waiter = threading.Thread(target=lambda: got.append(change(0, -4, 0))); waiter.start()",
            "message = ctypes.create_string_buffer(10)",
        ],
    );
    for node in ["n2", "n3", "n1"] {
        it.lab.move_tree(parent.pid, node);
        assert_eq!(holder.ask("change(1, 1, 0)"), "-1");
        assert_eq!(
            parent.ask("libc.semget(7, 0, 0) == s > 0, libc.semctl(s, 0, 12), got, libc.msgrcv(q, message, 2, 0, 0o4000), message[8:]"),
            format!("(True, 2, [], 2, b'{node}')"));
    }
    assert_eq!(
        parent.ask(&format!(
            "os.kill({}, 9), waiter.join(), got, libc.semctl(s, 0, 12)",
            holder.pid
        )),
        "(None, None, [0], 1)"
    );
}
