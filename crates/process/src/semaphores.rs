//! Keeps a process on its node while it has adjustments (SEM_UNDO) of that node's semaphores.
//!
//! The kernel has them in the task, and would apply them when the task ends after the move. The process itself must
//! [probe](dunlin_sys::ipc::undo) for them.

use crate::error::CaptureError;
use crate::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::ipc::undo::Probe;
use dunlin_sys::namespace::in_ipc;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use std::fs::File;
use std::io::{self, Seek};
use std::os::fd::AsFd;

/// The most semaphores that a process probes while it is stopped.
const MAX_PROBED: u64 = 4096;
/// So many probes fit into any script.
const PROBES_PER_SCRIPT: usize = 64;

/// The semaphore sets of a nest.
pub(crate) struct Sets {
    namespace: File,
    /// `/proc/sysvipc/sem`. It shows the namespace in which it was opened.
    list: File,
}

struct Set {
    id: i32,
    size: u64,
    creator: u32,
}

impl Sets {
    pub(crate) fn of(init: i32) -> io::Result<Sets> {
        let namespace = File::open(ProcDir::process(init).path("ns/ipc"))?;
        let list = in_ipc(namespace.as_fd(), || File::open("/proc/sysvipc/sem"))?;
        Ok(Sets { namespace, list })
    }

    /// Fails with an obstacle if the process has an adjustment. `user` is its effective user.
    pub(crate) fn check(
        &self,
        (pid, user): (Pid, u32),
        thread: &Stopped,
        foothold: &Foothold,
    ) -> Result<(), CaptureError> {
        for probes in self.probes(pid, user)?.chunks(PROBES_PER_SCRIPT) {
            let mut script = Script::new(&foothold.arena);
            let mut calls = Vec::new();
            for probe in probes {
                let entries = script.bytes(&probe.entries).address;
                calls.push((
                    probe.id,
                    script.attempt("semop", nr::SEMOP, &[probe.id as u64, entries, probe.count()]),
                ));
            }
            let answers = script.run(thread)?;
            if let Some((id, _)) = calls.iter().find(|(_, call)| Probe::has_found(answers.of(*call))) {
                return Err(CaptureError::Obstacles(vec![adjusted(pid, *id)]));
            }
        }
        Ok(())
    }

    fn probes(&self, pid: Pid, user: u32) -> Result<Vec<Probe>, CaptureError> {
        (&self.list).rewind()?;
        let mut sets: Vec<Set> = io::read_to_string(&self.list)?.lines().filter_map(used_set).collect();
        if sets.is_empty() {
            return Ok(Vec::new());
        }
        // Other users must not be able to keep a process here by making many semaphores.
        sets.sort_by_key(|set| (set.creator != user, set.size));
        let mut total = 0;
        let fitting = sets.iter().take_while(|set| {
            total += set.size;
            total <= MAX_PROBED
        });
        let (probed, rest) = sets.split_at(fitting.count());
        match rest.first() {
            Some(set) if set.creator == user => {
                return Err(CaptureError::Obstacles(vec![obstacle(
                    pid,
                    "sharing",
                    format_args!("semaphore set {}", set.id),
                    format!("its user has more than {MAX_PROBED} semaphores here, too many to check for SEM_UNDO"),
                    "remove the sets that are not needed (ipcrm -s)",
                )]));
            }
            Some(_) => {
                tracing::warn!(%pid, sets = rest.len(), "semaphores of other users are not checked for SEM_UNDO")
            }
            None => {}
        }
        let all = || Ok(probed.iter().flat_map(|set| Probe::all_of(set.id)).collect());
        Ok(in_ipc(self.namespace.as_fd(), all)?)
    }
}

/// Parses a line of the list. `None` for the heading, and for a set that has never seen a semop(2).
fn used_set(line: &str) -> Option<Set> {
    let [_, id, _, size, _, _, creator, _, last_used, ..] = line.split_ascii_whitespace().collect::<Vec<_>>()[..]
    else {
        return None;
    };
    let set = Set {
        id: id.parse().ok()?,
        size: size.parse().ok()?,
        creator: creator.parse().ok()?,
    };
    (last_used != "0").then_some(set)
}

/// The obstacle for a process that has an adjustment in a set of its source or its destination.
pub fn adjusted(pid: Pid, set: i32) -> Obstacle {
    passing(obstacle(
        pid,
        "sharing",
        format_args!("semaphore set {set}"),
        "the process holds a semaphore with SEM_UNDO, so it cannot leave or enter the node that has the set",
        "try again when it has released the semaphore",
    ))
}
