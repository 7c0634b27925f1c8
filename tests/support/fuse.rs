//! Kills a daemon at a chosen step of a move.

use super::chance::kill_steps;
use dunlin_lab::Lab;
use dunlin_proto::ids::Pid;
use std::sync::mpsc::channel;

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
pub fn kill_in_moves(lab: &Lab, pid: Pid, of_source: bool, stride: u64, mut round: impl FnMut(&str, &mut dyn FnMut())) {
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
        let words = ["--node", "n3", "move", &pid.to_string(), to, "--wait", "resumed"];
        round(&when, &mut || {
            let (moved, survived) = while_fused(lab, dies, None, || lab.dunlin(&words).status.success());
            println!("{when}: moved {moved}");
            is_over = survived && moved;
        });
        steps += stride;
    }
}
