//! Kills a daemon at a chosen step of a move.

use dunlin_lab::Lab;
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
