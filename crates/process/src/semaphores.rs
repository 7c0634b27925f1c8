//! Finds, reads and sets the adjustments (SEM_UNDO) that a stopped process has in the semaphores of its node.
//!
//! The kernel has them in the task, and would apply them when the task ends after the move. The process itself must
//! [probe](dunlin_sys::ipc::undo) for them.

use crate::error::CaptureError;
use crate::obstacle::obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::ipc::saved::change_mode;
use dunlin_sys::ipc::undo::{SemaphoreSet, Semop, SetAdjustments};
use dunlin_sys::namespace::in_ipc;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::{Call, Script};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Seek};
use std::os::fd::{AsFd, BorrowedFd};

/// The most semaphores that a process probes while it is stopped.
const MAX_PROBED: u64 = 4096;
/// So many probes fit into any script.
const PROBES_PER_SCRIPT: usize = 64;

/// The semaphore sets of a nest.
pub struct Sets {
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

    /// The ids of the sets in which the process has an adjustment. `user` is its effective user.
    pub fn adjusted(
        &self,
        (pid, user): (Pid, u32),
        thread: &Stopped,
        foothold: &Foothold,
    ) -> Result<Vec<i32>, CaptureError> {
        let mut ids = Vec::new();
        for probes in self.probes(pid, user)?.chunks(PROBES_PER_SCRIPT) {
            let mut script = Script::new(&foothold.arena);
            let calls = Vec::from_iter(probes.iter().map(|probe| (probe.id, add(&mut script, probe))));
            let answers = script.run(thread)?;
            let found = calls.iter().filter(|(_, call)| Semop::has_found(answers.of(*call)));
            ids.extend(found.map(|(id, _)| *id));
        }
        ids.dedup();
        Ok(ids)
    }

    fn probes(&self, pid: Pid, user: u32) -> Result<Vec<Semop>, CaptureError> {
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
        let sets = read(self.namespace.as_fd(), probed.iter().map(|set| set.id))?;
        Ok(sets.iter().flat_map(|(_, set)| set.probes()).collect())
    }
}

/// Leaves out the sets that are gone.
fn read(namespace: BorrowedFd<'_>, ids: impl Iterator<Item = i32> + Send) -> io::Result<Vec<(i32, SemaphoreSet)>> {
    in_ipc(namespace, || {
        Ok(ids.filter_map(|id| Some((id, SemaphoreSet::read(id).ok()?))).collect())
    })
}

fn add(script: &mut Script<'_>, semop: &Semop) -> Call {
    let entries = script.bytes(&semop.entries).address;
    script.attempt("semop", nr::SEMOP, &[semop.id as u64, entries, semop.count()])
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

/// The undo list of a parked process.
pub struct Adjuster<'a> {
    /// The thread that makes the calls.
    pub thread: &'a Stopped,
    /// Where it runs them.
    pub foothold: &'a Foothold,
}

impl Adjuster<'_> {
    /// Its adjustments in these sets. Those without any are left out.
    pub fn read(&self, ids: &[i32]) -> io::Result<Vec<SetAdjustments>> {
        let mut all = Vec::new();
        for (id, set) in self.sets(ids.iter().copied())? {
            all.push(SetAdjustments(id, set.adjustments(|it| self.call(it))?));
        }
        all.retain(|set| !set.1.is_empty());
        Ok(all)
    }

    /// Replaces its adjustments in these sets.
    pub fn write(&self, all: &[SetAdjustments]) -> io::Result<()> {
        for (id, set) in self.sets(all.iter().map(|it| it.0))? {
            set.clear(|it| self.call(it))?;
            let mut wanted = all.iter().filter(|it| it.0 == id);
            wanted.try_for_each(|wanted| set.add(|it| self.call(it), &wanted.1))?;
        }
        Ok(())
    }

    /// Takes the semaphores again that the end of its original has released.
    pub fn redo(&self, set: &SetAdjustments) -> Result<(), Errno> {
        match self.call(&Semop::redo(set)) {
            0 => Ok(()),
            error => Err(Errno::from_raw_os_error(-error as i32)),
        }
    }

    /// Lets the process change these sets during `work`, because it may have lost that permission since it has got an
    /// adjustment. All members of its IPC namespace must be stopped.
    pub fn permitted<T>(&self, ids: &[i32], work: impl FnOnce(&Self) -> io::Result<T>) -> io::Result<T> {
        let mut closed = self.sets(ids.iter().copied())?;
        closed.retain(|(_, set)| !set.admits(|it| self.call(it)));
        if closed.is_empty() {
            return work(self);
        }
        let _section = dunlin_sys::critical::Section::begin();
        let (namespace, mut modes) = (self.namespace()?, Vec::new());
        let opened = in_ipc(namespace.as_fd(), || {
            closed
                .iter()
                .try_for_each(|(id, _)| change_mode(*id, |mode| mode | 0o222).map(|old| modes.push((*id, old))))
        });
        let result = opened.and_then(|()| work(self));
        in_ipc(namespace.as_fd(), || {
            modes
                .iter()
                .try_for_each(|(id, old)| change_mode(*id, |_| *old).map(drop))
        })?;
        result
    }

    /// One of these sets that the process may not change.
    pub fn forbidden(&self, all: &[SetAdjustments]) -> io::Result<Option<i32>> {
        let mut sets = self.sets(all.iter().map(|it| it.0))?.into_iter();
        Ok(sets.find(|(_, set)| !set.admits(|it| self.call(it))).map(|(id, _)| id))
    }

    fn sets(&self, ids: impl Iterator<Item = i32> + Send) -> io::Result<Vec<(i32, SemaphoreSet)>> {
        read(self.namespace()?.as_fd(), ids)
    }

    fn namespace(&self) -> io::Result<File> {
        File::open(ProcDir::process(self.thread.tid()).path("ns/ipc"))
    }

    fn call(&self, semop: &Semop) -> i64 {
        let mut script = Script::new(&self.foothold.arena);
        let call = add(&mut script, semop);
        script
            .run(self.thread)
            .map_or(-i64::from(Errno::SRCH.raw_os_error()), |answers| answers.of(call))
    }
}
