//! Shares, releases and takes the file locks of a parked process. See fcntl(2) and flock(2).
//!
//! No kernel gives a lock to another owner. But a lock changes between exclusive and shared in one step, and two owners
//! can share one. So the original and its copy take turns, and one of them holds the lock at all times:
//!
//! 1. The original [shares](Holder::share) it.
//! 2. The copy shares it, too.
//! 3. The original [releases](Holder::release) it.
//! 4. The copy [takes](Holder::take) it as it was, and runs.
//!
//! No writer gets in between. A reader can, so a waiting reader is an obstacle of the capture. Nothing holds up the
//! clients of a shared file system, so only shared locks move there.
//!
//! A file service does give record locks to another owner, if both use the file through a view. So the copy first tries
//! to take its locks as they are.

use crate::descriptors::file::{Named, NamedKind};
use crate::descriptors::{Description, DescriptionKind, FileLock, Files, LockKind};
use crate::error::{During, RestoreError};
use crate::files::FileRef;
use crate::obstacle::obstacle;
use crate::tracee::Tracee;
use dunlin_proto::ids::Pid;
use dunlin_sys::Errno;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::nr;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::{Script, ScriptError};

const F_SETLK: u64 = 6;
const F_OFD_SETLK: u64 = 37;
const LOCK_NB: u64 = 4;
const EAGAIN: i64 = -11;
const EACCES: i64 = -13;

/// File locks, each with the number of a descriptor.
pub type Locks = Vec<(i32, FileLock)>;

/// The file of a description that the destination opens by its name, and can lock.
fn named(description: &Description) -> Option<&FileRef> {
    match &description.kind {
        DescriptionKind::Named(Named {
            file,
            kind: NamedKind::Regular | NamedKind::Directory,
            ..
        }) => Some(file),
        _ => None,
    }
}

/// Whether the destination opens the same file again, by its own mount of a shared file system.
pub fn is_on_shared_files(description: &Description) -> bool {
    named(description).is_some_and(|file| file.handle.is_some())
}

/// Has a blank take the locks of files that each node has for itself, before the commit. The original holds another
/// file's, so whoever prevents one is a third process.
pub fn take_unshared(tracee: &Tracee, files: &Files) -> Result<(), RestoreError> {
    take_named(tracee, files, |file| file.handle.is_none())
}

/// Finds out before the commit whether a blank can have its locks on shared file systems. It does not keep them, because they
/// would be in the way of the original after an abort.
pub fn try_shared(tracee: &Tracee, files: &Files) -> Result<(), RestoreError> {
    let is_shared = |file: &FileRef| file.handle.is_some();
    let Some(all) = holder_of_named(tracee, files, is_shared) else {
        return Ok(());
    };
    let taken = take_named(tracee, files, is_shared);
    all.release().during(tracee.pid, "releasing locks of files")?;
    taken
}

fn holder_of_named<'a>(tracee: &'a Tracee, files: &Files, is_meant: fn(&FileRef) -> bool) -> Option<Holder<'a>> {
    let mut locks = files.locks_to_hand_over();
    locks.retain(|(number, _)| files.at(*number).and_then(named).is_some_and(is_meant));
    Holder::new(tracee.pid, &tracee.leader, &tracee.foothold, locks)
}

fn take_named(tracee: &Tracee, files: &Files, is_meant: fn(&FileRef) -> bool) -> Result<(), RestoreError> {
    let Some(mut holder) = holder_of_named(tracee, files, is_meant) else {
        return Ok(());
    };
    holder.take().during(tracee.pid, "taking locks of files")?;
    let Some(file) = holder.missing().into_iter().find_map(|number| named(files.at(number)?)) else {
        return Ok(());
    };
    Err(not_taken(tracee.pid, file, holder.failure))
}

/// The refusal for a lock that a blank has not got. Without a `failure`, another process holds it.
pub fn not_taken(pid: Pid, file: &FileRef, failure: Option<Errno>) -> RestoreError {
    let (why, hint) = match failure {
        Some(error) => (
            format!("the destination cannot lock it: {error}"),
            "see whether its mount there supports locks, or choose another node",
        ),
        None => (
            "another process holds its lock on the destination".into(),
            "end that process, or choose another node",
        ),
    };
    let found = obstacle(pid, "file", file.as_path().display(), why, hint);
    RestoreError::Obstacles(vec![found])
}

/// A parked process with the locks that it has, or is to get.
pub struct Holder<'a> {
    pid: Pid,
    thread: &'a Stopped,
    foothold: &'a Foothold,
    locks: Locks,
    /// Why the last attempt has not got a lock, unless only other processes were in the way.
    pub failure: Option<Errno>,
}

#[derive(Clone, Copy)]
enum Mode {
    Shared,
    Exclusive,
    Unlocked,
}

impl<'a> Holder<'a> {
    /// `None` if there are no locks.
    pub fn new(pid: Pid, thread: &'a Stopped, foothold: &'a Foothold, locks: Locks) -> Option<Holder<'a>> {
        (!locks.is_empty()).then_some(Holder {
            pid,
            thread,
            foothold,
            locks,
            failure: None,
        })
    }

    /// The PID in the nest.
    pub fn pid(&self) -> Pid {
        self.pid
    }

    /// The descriptors whose locks are not [taken](Holder::take) yet.
    pub fn missing(&self) -> Vec<i32> {
        self.locks.iter().map(|(number, _)| *number).collect()
    }

    /// Whether it has an exclusive lock of F_SETLK.
    pub fn has_exclusive_records(&self) -> bool {
        self.locks
            .iter()
            .any(|(_, lock)| lock.write && lock.kind == LockKind::Process)
    }

    /// Holds each lock as a shared one, where that is possible now. A lock on a write-only descriptor may stay as it is.
    pub fn share(&self) -> Result<(), ScriptError> {
        self.set(|_| Mode::Shared).map(drop)
    }

    /// Releases all locks. Closing the descriptors is not enough: a mapping keeps its description, and so its locks.
    pub fn release(&self) -> Result<(), ScriptError> {
        self.set(|_| Mode::Unlocked).map(drop)
    }

    /// Tries once to take the missing locks in their own modes. Those that it does not get stay missing.
    pub fn take(&mut self) -> Result<(), ScriptError> {
        let results = self.set(|lock| if lock.write { Mode::Exclusive } else { Mode::Shared })?;
        let mut errors = results
            .iter()
            .filter(|result| **result < 0 && ![EAGAIN, EACCES].contains(result));
        self.failure = errors.next().map(|result| Errno(-*result as i32));
        let mut results = results.into_iter();
        self.locks.retain(|_| results.next().is_none_or(|result| result < 0));
        // A failed conversion of flock(2) drops the shared lock.
        self.share()
    }

    /// Sets each lock without waiting, and returns the results of the calls.
    fn set(&self, mode_of: impl Fn(&FileLock) -> Mode) -> Result<Vec<i64>, ScriptError> {
        const AT_ONCE: usize = 256;
        let mut results = Vec::with_capacity(self.locks.len());
        for some in self.locks.chunks(AT_ONCE) {
            let mut script = Script::new(&self.foothold.arena);
            let mut asked = Vec::with_capacity(some.len());
            for (number, lock) in some {
                let fd = *number as u64;
                // LOCK_SH, LOCK_EX or LOCK_UN; and F_RDLCK, F_WRLCK or F_UNLCK.
                let (operation, kind): (u64, u64) = match mode_of(lock) {
                    Mode::Shared => (1, 0),
                    Mode::Exclusive => (2, 1),
                    Mode::Unlocked => (8, 2),
                };
                let mut fcntl = |command| {
                    // A `struct flock` of x86-64.
                    let words = script.bytes(&[kind, lock.start, lock.length, 0].map(u64::to_le_bytes).concat());
                    script.attempt("fcntl", nr::FCNTL, &[fd, command, words.address])
                };
                asked.push(match lock.kind {
                    LockKind::Process => fcntl(F_SETLK),
                    LockKind::Description => fcntl(F_OFD_SETLK),
                    LockKind::Whole => script.attempt("flock", nr::FLOCK, &[fd, operation | LOCK_NB]),
                });
            }
            let answers = script.run(self.thread)?;
            results.extend(asked.into_iter().map(|answer| answers.of(answer)));
        }
        Ok(results)
    }
}
