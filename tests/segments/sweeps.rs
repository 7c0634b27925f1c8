//! Processes that go through much of their shared memory, so that its pages travel in runs.

use super::{SIGKILL, are_exact, counter, set_up};
use crate::support::{Workshop, spec_in};
use dunlin_lab::Lab;
use dunlin_proto::ids::Pid;

/// Starts `programs/sweeps.c`, with a process on each node.
pub fn start(lab: &Lab, workshop: &Workshop) -> Pid {
    let program = workshop.compile("sweeps.c");
    let first = lab
        .node("n1")
        .run_detached_as(spec_in(&workshop.path(""), &[program.to_str().unwrap()]));
    for (number, to) in [(1, "n2"), (2, "n3")] {
        lab.move_process(counter(lab, first, number), to);
    }
    workshop.file("go", "");
    first
}

/// Waits until all processes have made another sweep.
pub fn go_on(lab: &Lab, first: Pid) {
    let rounds = || {
        let log = lab.node("n1").logs(first);
        assert!(!log.contains("wrong"), "{log}");
        log.matches("round").count()
    };
    let before = rounds();
    lab.until("another round", |_| rounds() > before + 1);
}

#[test]
fn runs_of_pages_survive_the_daemons_of_all_nodes() {
    let (lab, workshop) = set_up("segment-runs");
    let first = start(&lab, &workshop);
    let kills = std::env::var("DUNLIN_SEGMENT_KILLS").map_or(9, |value| value.parse().unwrap());
    for node in ["n1", "n2", "n3"].into_iter().cycle().take(kills) {
        go_on(&lab, first);
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon(node);
    }
    are_exact(&lab, &workshop, first);
}
