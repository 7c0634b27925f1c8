//! A slow node makes a move, a drain or a start slower, and does not fail it. A daemon that is stopped stands for one
//! that gets no CPU.

use crate::support::agent::Agent;
use crate::support::commands::{must, start};
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{Reply, Request};
use dunlin_proto::ids::Pid;
use std::time::Duration;

const SIGCONT: i32 = 18;
const SIGSTOP: i32 = 19;
/// Longer than the deadlines of a request, of a vote and of a move's lease.
const STOPPED_FOR: Duration = Duration::from_secs(13);

/// Does `work`, at whose beginning the daemons of these nodes stand still. `meanwhile` is called before they go on.
fn while_stopped<T: Send>(lab: &Lab, nodes: &[&str], work: impl FnOnce() -> T + Send, meanwhile: impl FnOnce()) -> T {
    nodes.iter().for_each(|node| lab.signal_daemon(node, SIGSTOP));
    std::thread::scope(|scope| {
        let working = scope.spawn(work);
        meanwhile();
        nodes.iter().for_each(|node| lab.signal_daemon(node, SIGCONT));
        working.join().unwrap()
    })
}

fn outlast_deadlines() {
    std::thread::sleep(STOPPED_FOR);
}

fn sleeper(lab: &Lab, node: &str) -> Pid {
    start(lab, node, &["--cwd", "/"], "exec sleep 1000")
}

fn node_of(lab: &Lab, pid: Pid) -> String {
    lab.process(pid).expect("it runs").node
}

#[test]
fn a_move_waits_for_its_destination_while_the_program_runs() {
    let lab = Lab::up("slow-destination", &Options::default());
    let workshop = Workshop::new("slow-destination");
    let (mut program, _) = Agent::start(&lab, &workshop, "program");
    let pid = program.pid;
    let ask_late = || {
        outlast_deadlines();
        assert_eq!(program.ask("6 * 7"), "42");
    };
    while_stopped(&lab, &["n2"], || lab.move_process(pid, "n2"), ask_late);
    assert_eq!(node_of(&lab, pid), "n2");
}

#[test]
fn a_move_waits_for_its_home() {
    let lab = Lab::up("slow-home", &Options::with_shared_files());
    let pid = sleeper(&lab, "n3");
    lab.move_process(pid, "n1");
    while_stopped(&lab, &["n3"], || lab.move_process(pid, "n2"), outlast_deadlines);
    assert_eq!(node_of(&lab, pid), "n2");
}

#[test]
fn a_drain_waits_if_all_other_nodes_are_slow() {
    let lab = Lab::up("slow-others", &Options::default());
    let pid = sleeper(&lab, "n1");
    while_stopped(&lab, &["n2", "n3"], || must(&lab, &["drain", "n1"]), outlast_deadlines);
    assert_ne!(node_of(&lab, pid), "n1");
}

#[test]
fn a_start_waits_for_the_only_node_that_it_may_use() {
    let lab = Lab::up("slow-place", &Options::with_shared_files());
    let run = || start(&lab, "n1", &["--on", "n2", "--cwd", "/"], "exec sleep 1000");
    let pid = while_stopped(&lab, &["n2"], run, outlast_deadlines);
    assert_eq!(node_of(&lab, pid), "n2");
}

#[test]
fn small_programs_leave_while_the_move_of_another_waits() {
    let lab = Lab::up("slow-beside", &Options::with_shared_files());
    let guest = sleeper(&lab, "n3");
    lab.move_process(guest, "n1");
    let natives = [(); 6].map(|()| sleeper(&lab, "n1"));
    let here = || match lab.node("n1").ask(&Request::Ps {
        local: true,
        load: false,
    }) {
        Reply::Processes { rows, .. } => Vec::from_iter(rows.iter().map(|row| row.pid)),
        other => panic!("{other:?}"),
    };
    assert!(natives.iter().any(|pid| *pid > guest), "the drain takes them in order");
    let await_natives = || until("only the guest is left", || here() == [guest]);
    let drained = while_stopped(&lab, &["n3"], || lab.dunlin(&["drain", "n1"]), await_natives);
    assert!(drained.status.success(), "{drained:?}");
    assert!(!format!("{drained:?}").contains("has not gone"), "{drained:?}");
    assert!(lab.ps().iter().all(|row| row.node != "n1"));
    assert_eq!(lab.ps().len(), 7);
}

#[test]
fn twenty_services_that_start_at_once_outlast_slow_voters() {
    let lab = Lab::up("slow-voters", &Options::default());
    let start_one = |number: u32| {
        let name = format!("app{number}");
        let flags = ["--name", &name, "--restart", "always", "--cwd", "/"];
        start(&lab, "n1", &flags, "exec sleep 1000")
    };
    let start_all = || {
        std::thread::scope(|scope| {
            let starts = Vec::from_iter((0..20).map(|number| scope.spawn(move || start_one(number))));
            Vec::from_iter(starts.into_iter().map(|start| start.join().unwrap()))
        })
    };
    let mut started = while_stopped(&lab, &["n2", "n3"], start_all, outlast_deadlines);
    started.sort();
    assert_eq!(Vec::from_iter(lab.ps().iter().map(|row| row.pid)), started);
}
