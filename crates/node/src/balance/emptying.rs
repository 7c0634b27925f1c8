//! Empties this node: it takes nobody in any more, and everybody is sent to other nodes.

use super::units::Unit;
use super::{Balance, mark};
use crate::failure::{failure, nest_failure};
use crate::processes::programs;
use dunlin_proto::control::{Failure, FailureKind, MoveMode, MoveReport, Obstacle};
use dunlin_proto::ids::Pid;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How often the list of processes is gone through. Programs may start others meanwhile.
const ROUNDS: usize = 4;
/// How long to wait for memory of which no page leaves this node, and how often to check.
const STALLED_AFTER: Duration = Duration::from_secs(30);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// A program that has left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leaver {
    /// The program.
    pub pid: Pid,
    /// The name of the node where it runs now.
    pub to: String,
    /// How many processes are still here.
    pub remaining: u32,
    /// When its pages travel.
    pub mode: MoveMode,
}

/// How far a node is emptied.
#[derive(Clone, Copy, Default)]
pub struct Scope<'a> {
    /// When the pages travel. Without it, a mode is chosen for each program.
    pub mode: Option<MoveMode>,
    /// No move begins after this.
    pub deadline: Option<Instant>,
    /// Tells why a process is to stay, although it could move.
    pub keeps: Option<&'a (dyn Fn(Pid) -> Option<Obstacle> + Sync)>,
}

impl Balance {
    /// Takes nobody in from now on, or takes programs in again. That also holds after a reboot.
    pub fn close(&self, is_closed: bool) -> Result<(), Failure> {
        let stored = mark::write(&self.config, is_closed);
        stored.map_err(|error| failure(FailureKind::Other, format!("the node's disk: {error}"), None))?;
        self.destination.close(is_closed);
        Ok(())
    }

    /// Sends everybody away from this node, which is closed. `tell` gets each program that has left. Returns the obstacles of
    /// those that stay; they run on. If nobody stays, it returns when the memory of all programs has left, too.
    pub fn empty(&self, scope: Scope<'_>, mut tell: impl FnMut(Leaver)) -> Result<Vec<Obstacle>, Failure> {
        // The user may have followed the hints of the last attempt.
        self.forget_refusals();
        let here = || programs(&self.proc, &self.hidden).map_err(nest_failure);
        let mut stuck: BTreeMap<Pid, Vec<Obstacle>> = BTreeMap::new();
        let (mut left, is_late) = (Vec::new(), || scope.deadline.is_some_and(|at| at < Instant::now()));
        for _ in 0..ROUNDS {
            let mut found = here()?;
            self.note_wishes(&found).map_err(nest_failure)?;
            // Children first. If those of a pipeline cannot leave alone, they take their parent along; without it, they could
            // not be moved together any more.
            found.sort_by_cached_key(|pid| std::cmp::Reverse(self.depth(*pid)));
            for pid in found.into_iter().take_while(|_| !is_late()) {
                // It may have left with its tree.
                if self.directory.here(pid).map_err(nest_failure)?.is_none() {
                    continue;
                }
                let kept = scope.keeps.and_then(|keeps| keeps(pid));
                match kept.map_or_else(|| self.send_somewhere(pid, scope.mode), |why| Ok(Err(vec![why])))? {
                    Ok(moved) => {
                        stuck.remove(&pid);
                        let remaining = here()?.len() as u32;
                        tell(Leaver {
                            pid,
                            to: moved.to,
                            remaining,
                            mode: moved.mode,
                        });
                    }
                    Err(obstacles) => drop(stuck.insert(pid, obstacles)),
                }
            }
            left = here()?;
            stuck.retain(|pid, _| left.contains(pid));
            let may_pass = stuck.values().flatten().any(|obstacle| obstacle.is_passing);
            if is_late() || !may_pass && left.iter().all(|pid| stuck.contains_key(pid)) {
                break;
            }
        }
        if left.is_empty() {
            return self.wait_for_memory().map(|()| Vec::new());
        }
        let obstacles = |pid| stuck.remove(&pid).unwrap_or_else(|| vec![untried(pid, is_late())]);
        Ok(left.into_iter().flat_map(obstacles).collect())
    }

    /// Waits until no program on another node needs a page of this one. That includes programs that left earlier.
    fn wait_for_memory(&self) -> Result<(), Failure> {
        let look = || (self.images.status(), self.segments.pages_to_give());
        let (mut held, mut changed_at) = (look(), Instant::now());
        while !held.0.is_empty() || !held.1.is_empty() {
            if changed_at.elapsed() > STALLED_AFTER {
                let message = format!(
                    "{} has no programs, but still has memory of some: no page has left for {} s",
                    self.config.name,
                    STALLED_AFTER.as_secs()
                );
                let hint =
                    "do not switch it off; `dunlin ps` shows whose memory is elsewhere, and which nodes do not answer";
                return Err(failure(FailureKind::Other, message, Some(hint)));
            }
            std::thread::sleep(CHECK_EVERY);
            let now = look();
            if now != held {
                (held, changed_at) = (now, Instant::now());
            }
        }
        Ok(())
    }

    /// Moves a process to the least loaded node that takes it. Returns the report, or the obstacles at the last node.
    fn send_somewhere(&self, pid: Pid, mode: Option<MoveMode>) -> Result<Result<MoveReport, Vec<Obstacle>>, Failure> {
        let (mut rows, _) = self.rows().map_err(nest_failure)?;
        rows.retain(|row| row.name != self.config.name && !row.is_drained);
        rows.sort_by_key(|row| {
            let load = super::loads::decisive(row);
            load.pressure().max(load.fullness())
        });
        let mut obstacles = vec![Obstacle {
            pid,
            kind: "node".into(),
            object: "every other node".into(),
            why: "none answers and takes programs in".into(),
            hint: "`dunlin nodes` shows them".into(),
            is_passing: false,
        }];
        for row in rows {
            let mut moved = self.move_unit(pid, &row.name, mode);
            if moved.is_err() && matches!(self.unit_of(pid), Unit::Tree(_)) {
                moved = self.move_unit(pid, &row.name, mode);
            }
            match moved {
                Ok(report) => return Ok(Ok(report)),
                Err(theirs) => obstacles = theirs,
            }
        }
        Ok(Err(obstacles))
    }
}

/// The obstacle of a process that no round has tried to move.
fn untried(pid: Pid, is_late: bool) -> Obstacle {
    Obstacle {
        pid,
        kind: "process".into(),
        object: pid.to_string(),
        why: match is_late {
            true => "the time for the drain is over".into(),
            false => "it was started while the node was drained".into(),
        },
        hint: "drain the node again".into(),
        is_passing: true,
    }
}
