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
fn a_user_keeps_the_namespaces_that_root_has_given_and_objects_are_refused() {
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
    for make in [
        "libc.mq_open(b'/q', os.O_CREAT, 0o600, None)",
        "libc.mq_unlink(b'/q'), libc.semget(0, 1, 0o600)",
    ] {
        does(&mut agent, &[make]);
        let refusal = format!("{:?}", it.lab.can_move(agent.pid, None));
        assert!(refusal.contains("System V objects or message queues"), "{refusal}");
    }
}
