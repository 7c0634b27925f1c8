//! What a daemon finishes after SIGTERM. See docs/design/daemon-deaths.md.
//!
//! Each wait has a deadline. The next daemon recovers what is left then, as after a kill.

use crate::node::Node;
use dunlin_peers::timers;
use dunlin_sys::critical;
use std::time::{Duration, Instant};

const MOVES_WITHIN: Duration = Duration::from_secs(8);
/// How long the callers of runs may take to read the output that is queued for them.
const OUTPUT_WITHIN: Duration = Duration::from_secs(1);
/// How long the critical sections may take. The time begins anew while the queued events get fewer.
const SECTIONS_WITHIN: Duration = Duration::from_secs(5);
/// The limit of that. systemd kills a daemon 90 s after SIGTERM.
const BACKLOG_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// The first and the longest time for which init holds its events back.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// The process must exit afterwards. Other threads may be stopped for good, with their locks.
pub(super) fn finish_all(node: &Node) {
    critical::announce_end();
    if !timers::wait_until(MOVES_WITHIN, LOOK_EVERY, || node.moves.router.is_idle()) {
        tracing::warn!("a move is left unfinished after {MOVES_WITHIN:?}");
    }
    finish_output(node);
    if !finish_sections(node) {
        tracing::warn!("a critical section is left unfinished");
    }
}

pub(super) fn finish_output(node: &Node) {
    node.runs.runs.finish(OUTPUT_WITHIN);
}

/// Init's events begin new sections, and some are lost if they stay unread. But a section may wait for one. So they come in
/// batches, until all is done after one of them.
fn finish_sections(node: &Node) -> bool {
    let queues = &node.tasks.event_queues;
    let latest = Instant::now() + BACKLOG_WITHIN;
    let mut deadline = Instant::now() + SECTIONS_WITHIN;
    for pause in timers::backoff(PAUSES.0, PAUSES.1) {
        let batch = queues.mark(|mark| node.tasks.nest.tell_and_pause(mark));
        if !batch.is_ok_and(|mark| queues.wait(&[], mark, deadline)) {
            break;
        }
        // Signals can come faster than they are passed on. So the next batch waits while this one is being worked off.
        loop {
            let backlog = queues.backlog();
            let pause = if backlog == 0 { pause } else { PAUSES.1 };
            if critical::close(deadline.min(Instant::now() + pause)) {
                return true;
            }
            if queues.backlog() >= backlog {
                break;
            }
            deadline = latest.min(Instant::now() + SECTIONS_WITHIN);
        }
        if Instant::now() >= deadline {
            break;
        }
    }
    false
}
