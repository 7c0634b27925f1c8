//! Subreapers and death signals in a family that is on several nodes.

use crate::file_root::{Apart, does};
use crate::support::until;

const REAP: &str = "ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)";

#[test]
fn a_subreaper_gets_the_orphans_of_other_nodes() {
    let it = Apart::new("subreaper");
    let mut reaper = it.agent("reaper");
    does(&mut reaper, &[REAP]);
    for (round, moves_itself) in [false, true].into_iter().enumerate() {
        let mut child = reaper.fork(&format!("child{round}"));
        it.lab
            .move_process(if moves_itself { reaper.pid } else { child.pid }, "n2");
        let mut orphans = ["plain", "daemon", "far"].map(|name| child.fork(&format!("{name}{round}")));
        does(&mut orphans[1], &["os.setsid()"]);
        it.lab.move_process(orphans[2].pid, "n3");

        // This one ends before anything else does.
        does(&mut child, &["os.system('(sleep 0.1; exit 9) &')"]);
        assert_eq!(reaper.ask("os.wait()[1] >> 8"), "9");

        child.send("os._exit(0)");
        assert_eq!(
            reaper.ask("os.wait(), os.waitpid(-1, os.WNOHANG)"),
            format!("(({}, 0), (0, 0))", child.pid)
        );
        for (code, orphan) in (1..).zip(&mut orphans) {
            until("it has its new parent", || {
                orphan.ask("os.getppid()") == reaper.pid.to_string()
            });
            orphan.send(&format!("os._exit({code})"));
            assert_eq!(reaper.ask("os.wait()"), format!("({}, {})", orphan.pid, code << 8));
        }
        assert!(reaper.ask("os.wait()").starts_with("ChildProcessError"));
    }
}

#[test]
fn a_death_signal_comes_once_and_for_no_move() {
    let it = Apart::new("death-signal");
    let mut parent = it.agent("parent");
    let mut child = parent.fork("child");
    does(
        &mut child,
        &[
            "signal.pthread_sigmask(signal.SIG_BLOCK, [40]), ctypes.CDLL(None).prctl(1, 40, 0, 0, 0)",
            "heard = lambda: len(list(iter(lambda: signal.sigtimedwait([40], 0), None)))",
        ],
    );
    for (pid, node) in [
        (child.pid, "n2"),
        (parent.pid, "n2"),
        (parent.pid, "n3"),
        (parent.pid, "n1"),
    ] {
        it.lab.move_process(pid, node);
        assert_eq!(child.ask("heard()"), "0", "{pid} to {node}");
    }
    parent.send("os._exit(0)");
    until("it is an orphan", || child.ask("os.getppid()") == "1");
    assert_eq!(child.ask("heard()"), "1");
}
