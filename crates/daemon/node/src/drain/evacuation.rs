//! Has the subsystems give their objects away. It orders the receivers, tries them in turn, and reports the progress.

use super::{Drain, Progress};
use dunlin_cluster::services::is_open;
use dunlin_peers::failure::failure;
use dunlin_proto::control::{Failure, FailureKind, Obstacle};
use dunlin_proto::ids::Slot;
use dunlin_tasks::Tasks;
use dunlin_tasks::lifecycle::{Evacuation, HandOver, Phase};
use std::io;
use std::time::{Duration, Instant};

/// How often the number of objects that are left is told.
const TELL_EVERY: Duration = Duration::from_secs(1);
/// How long to wait for memory of which no page leaves this node.
const STALLED_AFTER: Duration = Duration::from_secs(30);

/// One pass through the subsystems.
struct Pass<'a> {
    tasks: &'a Tasks,
    receivers: Vec<Slot>,
    /// Whether the register has this node as drained.
    is_published: bool,
    deadline: Option<Instant>,
    staying: Vec<Obstacle>,
    tell: &'a mut dyn FnMut(Progress),
}

impl Drain {
    /// Returns the obstacles of what stays, or the last error.
    pub(super) fn evacuate(
        &self,
        phases: &[Phase],
        deadline: Option<Instant>,
        tell: &mut dyn FnMut(Progress),
    ) -> Result<Vec<Obstacle>, Failure> {
        let (table, own) = (self.tasks.peers.members.table(), self.tasks.peers.own());
        let mut receivers = Vec::from_iter(table.nodes.iter().map(|it| it.slot));
        receivers.retain(|slot| *slot != own && is_open(&table, *slot));
        // The heir of this node comes first.
        receivers.sort_by_key(|slot| (*slot < own, *slot));
        let mut pass = Pass {
            tasks: &self.tasks,
            receivers,
            is_published: table.register.drained.contains(&own),
            deadline,
            staying: Vec::new(),
            tell,
        };
        let mut result = Ok(());
        for phase in phases {
            for subsystem in &self.subsystems {
                result = subsystem.evacuate(*phase, &mut pass).and(result);
            }
        }
        result.map(|()| pass.staying)
    }

    /// Waits until no program on another node needs a page of this one. That includes programs that left earlier.
    pub(super) fn wait_for_memory(&self) -> Result<(), Failure> {
        let look = || Vec::from_iter(self.subsystems.iter().filter_map(|it| it.await_memory()));
        let (mut held, mut changed_at) = (look(), Instant::now());
        while !held.is_empty() {
            if changed_at.elapsed() > STALLED_AFTER {
                let message = format!(
                    "{} has no programs, but still has memory of some: no page has left for {} s",
                    self.tasks.config.name,
                    STALLED_AFTER.as_secs()
                );
                let hint =
                    "do not switch it off; `dunlin ps` shows whose memory is elsewhere, and which nodes do not answer";
                return Err(failure(FailureKind::Other, message, Some(hint)));
            }
            let now = look();
            if now != held {
                (held, changed_at) = (now, Instant::now());
            }
        }
        Ok(())
    }
}

impl Evacuation for Pass<'_> {
    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn note(&mut self, note: String) {
        (self.tell)(Progress::Note(note));
    }

    fn stays(&mut self, obstacles: Vec<Obstacle>) {
        self.staying.extend(obstacles);
    }

    fn hand_over(&mut self, objects: &str, give: HandOver<'_>) -> Result<(), Failure> {
        let (mut told_at, mut result) = (Instant::now(), Ok(()));
        for to in self.receivers.clone() {
            result = give(to, &mut |left| {
                if told_at.elapsed() > TELL_EVERY {
                    told_at = Instant::now();
                    self.note(format!("{left} {objects} left on {}", self.tasks.config.name));
                }
            });
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn offer(&mut self, objects: &str, give: &dyn Fn(Slot) -> io::Result<bool>) {
        if !self.is_published {
            return;
        }
        for to in self.receivers.clone() {
            let there = self.tasks.peers.name(to);
            match give(to) {
                Ok(false) => return,
                Ok(true) => return self.note(format!("{objects} have gone to {there}")),
                Err(why) => self.note(format!("{objects} have not gone to {there}: {why}")),
            }
        }
    }
}
