//! Empties this node: it takes nobody in any more, and everybody is sent to other nodes.

use super::units::Unit;
use super::{Balance, Drained, KEY};
use crate::failure::nest_failure;
use crate::processes::programs;
use dunlin_proto::control::{Failure, MoveMode, MoveReport, Obstacle};
use dunlin_proto::ids::Pid;
use std::collections::BTreeMap;

/// How often the list of processes is gone through. Programs may start others meanwhile.
const ROUNDS: usize = 4;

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

impl Balance {
    /// Takes nobody in from now on, or takes programs in again. Holds for later daemons, too.
    pub fn close(&self, is_closed: bool) -> Result<(), Failure> {
        let record = Drained { is_drained: is_closed };
        let shelf = self.directory.nest.shelf::<Drained>();
        shelf.keep(KEY, &record, &[]).map_err(nest_failure)?;
        self.mover.close(is_closed);
        Ok(())
    }

    /// Closes this node and sends everybody away. `tell` gets each program that has left. Returns the obstacles of those
    /// that stay; they run on. Without `mode`, one is chosen for each program.
    pub fn empty(&self, mode: Option<MoveMode>, mut tell: impl FnMut(Leaver)) -> Result<Vec<Obstacle>, Failure> {
        self.close(true)?;
        let here = || programs(&self.directory.proc, &self.directory.hidden).map_err(nest_failure);
        let mut stuck: BTreeMap<Pid, Vec<Obstacle>> = BTreeMap::new();
        for _ in 0..ROUNDS {
            let mut found = here()?;
            self.note_wishes(&found).map_err(nest_failure)?;
            // Children first. If those of a pipeline cannot leave alone, they take their parent along; without it, they could
            // not be moved together any more.
            found.sort_by_cached_key(|pid| std::cmp::Reverse(self.depth(*pid)));
            for pid in found {
                // It may have left with its tree.
                if self.directory.here(pid).map_err(nest_failure)?.is_none() {
                    continue;
                }
                match self.send_somewhere(pid, mode)? {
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
            let left = here()?;
            stuck.retain(|pid, _| left.contains(pid));
            let may_pass = stuck.values().flatten().any(|obstacle| obstacle.is_passing);
            if !may_pass && left.iter().all(|pid| stuck.contains_key(pid)) {
                break;
            }
        }
        Ok(stuck.into_values().flatten().collect())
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
