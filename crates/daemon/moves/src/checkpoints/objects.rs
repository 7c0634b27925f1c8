//! What a sleeping program has in the kernel of its node, apart from its processes: semaphore sets, message queues, and the keys that
//! wait in its terminal. See docs/design/sleep.md.
//!
//! A semaphore that it holds with SEM_UNDO is like a file lock. The end of the process releases it, and the wake takes it again.

use super::storing::Storer;
use super::{Checkpoints, Summary, decode_stream, only};
use dunlin_archive::{Block, Packs};
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_ipc::IpcSubsystem;
use dunlin_ipc::keepsakes::QueueCopy;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::error::{CaptureError, RestoreError};
use dunlin_process::files::proc_fd;
use dunlin_process::namespaces::CarriedKind;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::form;
use dunlin_proto::ids::{Pid, RunId};
use dunlin_proto::stream::TtyState;
use dunlin_relays::streams::Terminals;
use dunlin_sys::ipc::saved::{ObjectId, SavedObject};
use dunlin_sys::ipc::undo::SetAdjustments;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::programs;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Belongings {
    /// Those of its users, as they are after the end of its processes.
    objects: Vec<SavedObject>,
    /// Whether it is known to use one of them.
    needs_objects: bool,
    held: Vec<(Pid, SetAdjustments)>,
    queues: Vec<QueueCopy>,
    keys: Vec<(RunId, TtyState, Vec<u8>)>,
}

impl Belongings {
    pub(crate) fn capture(
        tasks: &Tasks,
        (ipc, terminals): (&IpcSubsystem, &Terminals),
        stopped: &[Frozen],
    ) -> Result<Belongings, CaptureError> {
        let (mut all, mut users, mut queues) = (Belongings::default(), Vec::new(), BTreeMap::new());
        for frozen in stopped {
            let (pid, image) = (frozen.source.pid, &frozen.source.plan.image);
            let of_terminal = image.lineage.terminal.filter(|_| image.lineage.sid == pid);
            all.keys
                .extend(of_terminal.map(|(run, state)| (run, state, terminals.waiting_keys(run))));
            queues.extend(image.files.descriptions.iter().filter_map(|it| match &it.kind {
                DescriptionKind::Queue(open) => Some((open.queue.id, (pid, open.queue))),
                _ => None,
            }));
            // A namespace of its own is part of its plan.
            if image.traits.own(CarriedKind::Ipc).is_none() {
                users.extend(ProcDir::process(frozen.source.host).status()?.uids);
                all.needs_objects |= tasks.nest.shared_objects(pid)?.is_some();
            }
            if !frozen.adjusted.is_empty() {
                let sets = frozen.adjuster()?.read(&frozen.adjusted)?;
                all.held.extend(sets.into_iter().map(|set| (pid, set)));
            }
        }

        all.objects = ipc
            .keepsakes
            .copy_objects(&users, &Vec::from_iter(all.held.iter().map(|(_, set)| set.0)))?;
        for (pid, SetAdjustments(id, adjustments)) in &all.held {
            let set = all.objects.iter_mut().find(|it| it.id() == ObjectId::Semaphores(*id));
            if set.and_then(|set| set.undo(adjustments)).is_none() {
                let why = "the end of the process would not take back exactly what it has done with SEM_UNDO";
                return Err(refusal(passing(obstacle(
                    *pid,
                    "ipc",
                    ObjectId::Semaphores(*id),
                    why,
                    "try again",
                ))));
            }
        }
        for (pid, queue) in queues.into_values() {
            if let Some(other) = other_user(tasks, &ipc.keepsakes.exported(&queue)?, stopped)? {
                let why = format!("process {other} has it open too, and would not be saved");
                return Err(refusal(obstacle(
                    pid,
                    "ipc",
                    "a POSIX message queue",
                    why,
                    "start both by one script",
                )));
            }
            all.queues.push(ipc.keepsakes.copy_queue(queue)?);
        }
        Ok(all)
    }

    pub(crate) fn write(&self, storer: &Storer) -> io::Result<Vec<Block>> {
        match self.objects.is_empty() && self.queues.is_empty() && self.keys.is_empty() {
            true => Ok(Vec::new()),
            false => storer.stream(&form::encode(self)?),
        }
    }

    pub(crate) fn read(summary: &Summary, packs: &Packs) -> io::Result<Belongings> {
        match summary.belongings.is_empty() {
            true => Ok(Belongings::default()),
            false => decode_stream(packs, &summary.belongings),
        }
    }

    /// Readies the kernel for the wake of the program with this first process. `later` has the objects of the programs that fell asleep
    /// after it, the newest first, if a boot has come since.
    pub(crate) fn bring(
        &self,
        (ipc, terminals): (&IpcSubsystem, &Terminals),
        first: Pid,
        later: Option<Vec<SavedObject>>,
    ) -> Result<(), RestoreError> {
        let refuse = |object: &dyn std::fmt::Display, why: String, hint| {
            RestoreError::Obstacles(vec![obstacle(first, "ipc", object, why, hint)])
        };
        for own in self.objects.iter().filter(|_| later.is_some()) {
            let newest = later.iter().flatten().find(|it| it.id() == own.id()).unwrap_or(own);
            match ipc.keepsakes.bring_object(newest) {
                Ok(Some(other)) if self.needs_objects => {
                    let why = format!("a boot has removed it, and {other} has its place");
                    return Err(refuse(&own.id(), why, "remove that by ipcrm"));
                }
                Err(error) if self.needs_objects => {
                    return Err(refuse(
                        &own.id(),
                        error.to_string(),
                        "check the limits that `ipcs -l` shows",
                    ));
                }
                Ok(_) | Err(_) => {}
            }
        }
        for queue in &self.queues {
            let brought = ipc.keepsakes.bring_queue(queue, later.is_some());
            brought.map_err(|error| refuse(&"a POSIX message queue", error.to_string(), "see /dev/mqueue"))?;
        }
        for (run, state, keys) in &self.keys {
            terminals.keep_keys(*run, *state, keys.clone());
        }
        Ok(())
    }

    /// Has the blanks take their semaphores. If the wake fails, their end releases them.
    pub(crate) fn take_semaphores(&self, blanks: &[Blank]) -> Result<(), RestoreError> {
        for (pid, set) in &self.held {
            let blank = blanks.iter().find(|blank| blank.tracee.pid == *pid);
            if let Err(error) = blank.ok_or(RestoreError::Died(*pid))?.adjuster().redo(set) {
                let why = format!("the process has held a semaphore, and cannot take it again: {error}");
                let refusal = obstacle(
                    *pid,
                    "ipc",
                    ObjectId::Semaphores(set.0),
                    why,
                    "end the program that holds it",
                );
                return Err(RestoreError::Obstacles(vec![passing(refusal)]));
            }
        }
        Ok(())
    }
}

impl Checkpoints {
    /// The objects of the programs that fell asleep after this one, the newest first. They may have changed those that both use.
    pub(crate) fn later_objects(&self, than: &Summary) -> Vec<SavedObject> {
        let mut later = self.all();
        later.retain(|it| it.summary.saved_ms > than.saved_ms && !it.summary.belongings.is_empty());
        later.sort_by_key(|it| std::cmp::Reverse(it.summary.saved_ms));
        // One that has woken meanwhile has made its objects.
        let read = |summary: &Summary| Belongings::read(summary, &only(self.read(&self.path(summary.id))?.0));
        later
            .iter()
            .flat_map(|it| read(&it.summary))
            .flat_map(|it| it.objects)
            .collect()
    }
}

fn refusal(obstacle: Obstacle) -> CaptureError {
    CaptureError::Obstacles(vec![obstacle])
}

/// A process beside the `stopped` ones that has a queue open. A look at its files could stall, so only /proc is read.
fn other_user(tasks: &Tasks, queue: &OwnedFd, stopped: &[Frozen]) -> io::Result<Option<Pid>> {
    let link = std::fs::read_link(proc_fd(queue))?;
    let identity = |dir: &ProcDir, number: i32| {
        let info = dir.text(&format!("fdinfo/{number}")).ok()?;
        info.lines().find(|line| line.starts_with("ino:")).map(String::from)
    };
    let (own, members) = (
        identity(&ProcDir::own(), queue.as_raw_fd()),
        BTreeSet::from_iter(stopped.iter().map(|it| it.source.pid)),
    );
    let has_it = |pid: &Pid| {
        let Ok(Some(dir)) = tasks.nest.host_pid(*pid).map(|host| host.map(ProcDir::process)) else {
            return false;
        };
        let is_it = |number: &i32| {
            dir.link(&format!("fd/{number}")).is_ok_and(|it| it == link) && identity(&dir, *number) == own
        };
        dir.numbers("fd").unwrap_or_default().iter().any(is_it)
    };
    let mut others = programs(&tasks.proc, &tasks.hidden)?
        .into_iter()
        .filter(|pid| !members.contains(pid));
    Ok(others.find(has_it))
}
