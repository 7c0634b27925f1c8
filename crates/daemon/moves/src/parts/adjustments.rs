//! Passes semaphore adjustments (SEM_UNDO) between a process and the deputy of the set's node. See docs/design/ipc.md.
//!
//! All changes follow the commit, and the next daemon can repeat them.

use crate::Needs;
use crate::error::ArrivalError;
use crate::parts::{Captured, DestinationPart, Part, Rebuilt, SourcePart};
use crate::records::{Left, WaitingProcess};
use dunlin_checkpoint::capture::abandoned::{Abandoned, Locker};
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::source::Plan;
use dunlin_nest::Nest;
use dunlin_nest::deputy::messages::{FromDeputy, SavedList, ToDeputy};
use dunlin_peers::failure::log;
use dunlin_process::error::CaptureError;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::semaphores::Adjuster;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_sys::ipc::undo::SetAdjustments;
use dunlin_tasks::Tasks;
use std::io;
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct AdjustmentsPart {
    nest: Nest,
    ipc: Arc<dunlin_ipc::IpcSubsystem>,
}

impl AdjustmentsPart {
    pub(super) fn new(tasks: &Tasks, needs: &Needs) -> AdjustmentsPart {
        let (nest, ipc) = (tasks.nest.clone(), needs.ipc.clone());
        AdjustmentsPart { nest, ipc }
    }
}

impl Part for AdjustmentsPart {
    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(Leaving {
            part: self.clone(),
            by: plan.move_id,
            parked: Vec::new(),
        })
    }

    fn at_destination(&self, _: MoveId) -> Box<dyn DestinationPart> {
        Box::new(Arriving {
            nest: self.nest.clone(),
            holders: Vec::new(),
        })
    }
}

fn report(done: Result<(), CaptureError>) {
    log(
        "handing over the adjustments of semaphores",
        done.map_err(io::Error::other),
    );
}

fn held(pid: Pid, set: i32, why: &str) -> Obstacle {
    passing(obstacle(
        pid,
        "sharing",
        format_args!("semaphore set {set}"),
        format!("the process holds a semaphore with SEM_UNDO, and {why}"),
        "try again when it has released the semaphore",
    ))
}

/// Stops a process that an earlier daemon has parked, with this arena if one is given.
fn stop(pid: Pid, host: i32, arena: Option<u64>) -> Result<Option<Locker>, CaptureError> {
    match Abandoned::find(pid, host)? {
        Some(found) if arena.is_none() || arena == Some(found.arena()?) => found.into_locker(Vec::new()),
        _ => Ok(None),
    }
}

struct Leaving {
    part: AdjustmentsPart,
    by: MoveId,
    /// The processes with adjustments that an earlier daemon has parked.
    parked: Vec<Left>,
}

impl Leaving {
    fn give(&self, (pid, user): (Pid, u32), list: &Adjuster<'_>, ids: &[i32]) -> Result<(), CaptureError> {
        let sets = list.read(ids)?;
        let none = Vec::from_iter(sets.iter().map(|set| SetAdjustments(set.0, Vec::new())));
        self.part
            .nest
            .use_deputy(&ToDeputy::AddList(self.by, SavedList { pid, user, sets }), None)?;
        Ok(list.write(&none).and(self.part.ipc.watch_deputy())?)
    }
}

impl SourcePart for Leaving {
    fn parked(&mut self, stopped: &[Frozen], _: &mut Captured) -> Result<(), CaptureError> {
        let first = stopped
            .iter()
            .find_map(|it| Some((it.source.pid, *it.adjusted.first()?)));
        match first.filter(|_| self.part.nest.ensure_deputy().is_err()) {
            Some((pid, set)) => Err(CaptureError::Obstacles(vec![held(
                pid,
                set,
                "the deputy does not answer",
            )])),
            None => Ok(()),
        }
    }

    fn recover(&mut self, left: &[Left]) {
        self.parked = left.iter().filter(|it| !it.adjusted.is_empty()).cloned().collect();
    }

    /// The deputy would apply half of a list if the process ended meanwhile.
    fn is_awaited(&self, stopped: &[Frozen]) -> bool {
        stopped.iter().any(|it| !it.adjusted.is_empty())
    }

    fn commit(&mut self, stopped: &[Frozen]) {
        for frozen in stopped.iter().filter(|it| !it.adjusted.is_empty()) {
            let who = (frozen.source.pid, frozen.source.plan.image.traits.rights().user);
            report(
                frozen
                    .adjuster()
                    .and_then(|list| self.give(who, &list, &frozen.adjusted)),
            );
        }
        for left in &self.parked {
            let who = (left.pid, left.rights.as_ref().map_or(0, |rights| rights.user));
            let give = |process: Locker| self.give(who, &process.adjuster(), &left.adjusted);
            report(stop(left.pid, left.host, left.arena).and_then(|it| it.map_or(Ok(()), give)));
        }
    }
}

struct Arriving {
    nest: Nest,
    /// The processes for which the deputy has adjustments, with their PIDs on the machine.
    holders: Vec<(Pid, i32)>,
}

impl Arriving {
    /// A set in which the deputy has an adjustment for the process.
    fn probe(&self, pid: Pid) -> io::Result<Option<i32>> {
        match self.nest.ask_deputy(&ToDeputy::Probe(pid))? {
            Some(FromDeputy::Adjusted(set)) => Ok(set),
            Some(_) => Err(io::ErrorKind::InvalidData.into()),
            None => Ok(None),
        }
    }

    fn read(&self, pid: Pid) -> io::Result<Vec<SetAdjustments>> {
        match self.nest.use_deputy(&ToDeputy::ReadList(pid), None)? {
            FromDeputy::List(sets) => Ok(sets),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn take(&self, pid: Pid, list: &Adjuster<'_>) -> Result<(), CaptureError> {
        list.write(&self.read(pid)?)?;
        Ok(self.nest.use_deputy(&ToDeputy::ClearList(pid), None).map(drop)?)
    }
}

impl DestinationPart for Arriving {
    fn complete(&mut self, process: &Rebuilt<'_>, record: &mut WaitingProcess) -> Result<(), ArrivalError> {
        let pid = record.pid;
        if self.probe(pid)?.is_none() {
            return Ok(());
        }
        if let Some(set) = process.blank.adjuster().forbidden(&self.read(pid)?)? {
            return Err(Box::new(held(pid, set, "has lost the permission to change that set")).into());
        }
        self.holders.push((pid, record.host));
        Ok(())
    }

    fn recover(&mut self, process: &WaitingProcess) {
        if !matches!(self.probe(process.pid), Ok(None)) {
            self.holders.push((process.pid, process.host));
        }
    }

    fn commit(&mut self, blanks: &[Blank]) {
        for &(pid, host) in &self.holders {
            let taken = match blanks.iter().find(|blank| blank.tracee.pid == pid) {
                Some(blank) => self.take(pid, &blank.adjuster()),
                None => stop(pid, host, None).and_then(|it| it.map_or(Ok(()), |it| self.take(pid, &it.adjuster()))),
            };
            report(taken);
        }
    }
}
