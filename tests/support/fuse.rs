//! Kills a daemon at a chosen step of a move.

use super::chance::kill_steps;
use super::until;
use dunlin_lab::Lab;
use dunlin_proto::control::{Reply, Request};
use dunlin_proto::ids::Pid;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// Runs `work` while a node's daemon has a fuse. Returns its result and whether the daemon survived it. `with_it` names
/// a node whose daemon is killed when that one dies. Both daemons are then restarted, because `work` may need them to
/// finish.
pub fn while_fused<T: Send>(
    lab: &Lab,
    node: &str,
    with_it: Option<&str>,
    work: impl FnOnce() -> T + Send,
) -> (T, bool) {
    let fused = lab.daemon(node);
    std::thread::scope(|scope| {
        // Wait for the end of the daemon or of the work, whichever comes first.
        let (over, first) = channel();
        let daemon_is = over.clone();
        if let Some(daemon) = fused {
            scope.spawn(move || {
                daemon.until_ended();
                let _ = daemon_is.send(());
            });
        }
        let working = scope.spawn(move || {
            let done = work();
            let _ = over.send(());
            done
        });
        if fused.is_some() {
            first.recv().expect("both tell of their end");
        }
        let survived = fused.is_some_and(|daemon| !daemon.is_ending());
        // The daemon may be near its last step, so end it now.
        if let Some(daemon) = fused {
            daemon.kill();
            daemon.until_ended();
        }
        if let Some(other) = with_it {
            lab.signal_daemon(other, 9);
        }
        lab.start_daemons(&with_it.into_iter().chain([node]).collect::<Vec<_>>());
        (working.join().unwrap(), survived)
    })
}

/// Moves a process between n1 and n2, and kills the daemon of the source or of the destination in each move, `stride` steps
/// later each time. It ends when a daemon has outlived a whole move. `DUNLIN_KILL_STRIDE=1` tries all steps.
///
/// `round` gets the words that describe a round, and the function that makes its move, which it must call once.
pub fn kill_in_moves(lab: &Lab, pid: Pid, of_source: bool, stride: u64, round: impl FnMut(&str, &mut dyn FnMut())) {
    kill_in_moves_with(lab, (pid, &[]), of_source, stride, round);
}

/// The same with further flags of `move`.
pub fn kill_in_moves_with(
    lab: &Lab,
    (pid, flags): (Pid, &[&str]),
    of_source: bool,
    stride: u64,
    mut round: impl FnMut(&str, &mut dyn FnMut()),
) {
    let (mut steps, stride) = kill_steps(stride);
    let mut is_over = false;
    while !is_over {
        let mut at = String::new();
        lab.until("the process is in one place with all it has", |rows| {
            let here: Vec<_> = rows.iter().filter(|row| row.pid == pid).collect();
            at = here.first().map(|row| row.node.clone()).unwrap_or_default();
            here.len() == 1 && here[0].pages_elsewhere.is_empty()
        });
        let to = if at == "n1" { "n2" } else { "n1" };
        let dies = if of_source { at.as_str() } else { to };
        lab.signal_daemon(dies, 9);
        lab.start_daemon_with_fuse(dies, steps);
        let when = format!("{dies} was killed at step {steps} of a move from {at} to {to}");
        let number = pid.to_string();
        let words = [&["--node", "n3", "move", &number, to, "--wait", "resumed"], flags].concat();
        round(&when, &mut || {
            let (moved, survived) = while_fused(lab, dies, None, || lab.dunlin(&words).status.success());
            println!("{when}: moved {moved}");
            is_over = survived && moved;
        });
        await_keepers(lab, stride);
        steps += stride;
    }
}

/// Calls `cut` when the daemon of a node has made so many steps of `work`, or after that. `cut` switches the node off and on. Returns
/// once the cluster is well again, with whether `work` has succeeded before the cut.
pub fn cut_power_in(lab: &Lab, node: &str, steps: u64, cut: impl FnOnce(), work: impl FnOnce() -> bool + Send) -> bool {
    lab.signal_daemon(node, 9);
    lab.start_daemon_with_fuse(node, steps);
    let daemon = lab.daemon(node);
    let is_dead = || daemon.is_none_or(|daemon| daemon.is_ending());
    let is_over = std::thread::scope(|scope| {
        let working = scope.spawn(work);
        until("the step is reached", || is_dead() || working.is_finished());
        let has_survived = !is_dead();
        cut();
        working.join().unwrap() && has_survived
    });
    until("all is well", || {
        lab.dunlin(&["--node", "n3", "status"]).status.success()
    });
    is_over
}

/// A killed daemon leaves keepers, which go only when its successor has lived for 5 s. Each one adds steps to the start of a
/// daemon. A sweep with a small stride would never get past them, so it waits until the nests have only programs and their
/// surrogates.
pub fn await_keepers(lab: &Lab, stride: u64) {
    const FINE_STRIDE: u64 = 5;
    let deadline = Instant::now() + Duration::from_secs(60);
    for node in ["n1", "n2", "n3"].into_iter().filter(|_| stride < FINE_STRIDE) {
        let programs = Vec::from_iter(lab.ps().iter().map(|it| it.pid));
        let proc = format!("/proc/{}/root/proc", init_of(lab, node));
        for other in nest_of(lab, node).into_iter().filter(|it| !programs.contains(it)) {
            while std::fs::exists(format!("{proc}/{other}")).unwrap() {
                assert!(Instant::now() < deadline, "{node} keeps {other}");
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    }
}

pub fn init_of(lab: &Lab, node: &str) -> i32 {
    match lab.node(node).ask(&Request::Status) {
        Reply::Status(status) => status.init_pid,
        other => panic!("{node} has no status: {other:?}"),
    }
}

pub fn numbers_in(directory: &str) -> Vec<i32> {
    let entries = std::fs::read_dir(directory).unwrap_or_else(|e| panic!("{directory}: {e}"));
    let names = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    names.filter_map(|name| name.parse().ok()).collect()
}

/// The PIDs in a node's nest, without init.
pub fn nest_of(lab: &Lab, node: &str) -> Vec<Pid> {
    let numbers = numbers_in(&format!("/proc/{}/root/proc", init_of(lab, node)));
    numbers.into_iter().filter(|number| *number > 1).map(Pid).collect()
}
