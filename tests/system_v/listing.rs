//! ipcs(1) lists the System V objects of all nodes.

use super::{becomes, cluster, is};

#[test]
fn ipcs_lists_each_object_of_the_cluster_once() {
    let (_lab, _workshop, mut agents) = cluster("sysv-ipcs");
    for (key, agent) in (2..).zip(&mut agents) {
        let make = format!("semget({key}, {key}, CREAT); send(msgget({key}, CREAT), 'ab'); shmget({key}, 5000, CREAT)");
        is(agent, &make, "done");
    }
    let [first, second, third] = &mut agents;
    is(second, "listed('-s', 0, 4)", "[(1, 3), (2, 2), (3, 3), (4, 4)]");
    is(third, "listed('-q', 0, 4, user=7)", "[(1, 0), (2, 2), (3, 2), (4, 2)]");
    // Two nodes have a replica of this memory.
    is(first, "a = attach(m)", "done");
    is(second, "a = attach(m)", "done");
    is(
        third,
        "listed('-m', 0, 4)",
        "[(1, 99), (2, 5000), (3, 5000), (4, 5000)]",
    );
    let usage = first.ask("run('ipcs -u')");
    for line in [
        "queues = 4",
        "headers = 3",
        "space = 6 ",
        "segments allocated 4",
        "pages allocated 7",
        "arrays = 4",
        "semaphores = 12",
    ] {
        assert!(usage.contains(line), "{line}: {usage}");
    }
    // The commands that return the highest index ignore the id, and a listing shows the caller's latest changes.
    for agent in [&mut *first, &mut *second] {
        is(
            agent,
            "info = ctypes.create_string_buffer(200); MSG_STAT, MSG_INFO, IPC_INFO = 11, 12, 3",
            "done",
        );
        is(agent, "msgctl(q, MSG_INFO, info), msgctl(q, IPC_INFO, info)", "(3, 3)");
        is(
            agent,
            "at = queue_ids().index(q); count = lambda: msgctl(at, MSG_STAT, info) and info.raw[80]",
            "done",
        );
        is(
            agent,
            "count(), send(q, 'x'), count(), receive(q), count()",
            "(0, 0, 1, 'x', 0)",
        );
    }
    // The files and the calls name the same queues, and the PIDs of the nest.
    is(first, "send(q, 'x'), receive(q)", "(0, 'x')");
    is(
        third,
        "rows = [line.split() for line in open('/proc/sysvipc/msg')][1:]",
        "done",
    );
    is(
        third,
        "sorted(int(row[1]) for row in rows) == sorted(queue_ids())",
        "True",
    );
    let pid = first.pid;
    is(
        third,
        "[row[5] for row in rows if int(row[1]) == q]",
        &format!("['{pid}']"),
    );
    is(
        first,
        "msgctl(at, MSG_STAT, info) and struct.unpack_from('96xi', info)",
        &format!("({pid},)"),
    );
    // An object keeps its index when another one is removed.
    is(
        second,
        "before = queue_ids(); msgctl(before[1], RMID, 0); before[1] = 'EINVAL'",
        "done",
    );
    is(second, "queue_ids() == before, len(before)", "(True, 4)");
    is(first, "'0x' in run('unshare --ipc ipcs')", "False");
    // A sandbox can still mount a /proc of its own.
    is(first, "run('unshare -Urpf --mount-proc echo -n mounted')", "'mounted'");
    is(third, "run('ipcrm --all=sem'), listed('-s', 0)", "('', [])");
}

#[test]
fn the_attachments_of_all_nodes_are_counted() {
    const COUNTS: &str = "fetch('88xQ', shmctl, m, STAT) + listed('-m', 5)[0]";
    let (lab, _workshop, mut agents) = cluster("sysv-nattch");
    is(&mut agents[0], "a = attach(m)", "done");
    is(&mut agents[1], "a, b = attach(m), attach(m)", "done");
    for agent in &mut agents {
        is(agent, COUNTS, "(3, 3)");
    }
    let [first, second, _] = &mut agents;
    is(
        second,
        "call('shmdt')(b), as_user(7, lambda: fetch('', shmctl, m, STAT))",
        "(0, 'EACCES')",
    );
    is(first, COUNTS, "(2, 2)");
    let child = first.fork("child");
    lab.move_process(child.pid, "n3");
    becomes(&lab, second, COUNTS, "(3, 3)");
}
