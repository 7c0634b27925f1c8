//! Finds the file locks that a move would give to somebody else. [`dunlin_process::locks`] hands the others over.
//!
//! /proc/locks lists who waits for a lock of a local file system. It lists no waiter in a view, so the system calls of the
//! nest's processes are read, too.

use crate::capture::Source;
use crate::capture::descriptors::Owner;
use dunlin_process::descriptors::glimpse::Glimpse;
use dunlin_process::descriptors::{Description, DescriptionKind, Files, Look, Refusal};
use dunlin_process::hint::Hint;
use dunlin_process::locks::is_on_shared_files;
use dunlin_process::obstacle::passing;
use dunlin_process::surroundings::Surroundings;
use dunlin_process::waiting;
use dunlin_proto::control::Obstacle;
use dunlin_sys::holders;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::{Lock, LockKind, Waiter};
use std::io;

const O_ACCMODE: u32 = 0o3;
const O_WRONLY: u32 = 0o1;

impl Source {
    /// Like [`look`], in the freeze, when the descriptors have been read again.
    pub(super) fn look_at_locks(&self, around: &Surroundings<'_>, obstacles: &mut Vec<Obstacle>) -> io::Result<()> {
        let (pid, host) = (self.pid, self.host);
        look(
            &Owner { pid, host, around },
            &self.glimpses,
            &self.plan.image.files,
            obstacles,
        )
    }
}

/// Reports the locks that cannot move now. For a process without locks, this makes no system call.
pub(super) fn look(
    owner: &Owner<'_>,
    glimpses: &[Glimpse],
    files: &Files,
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<()> {
    let dir = ProcDir::process(owner.host);
    let mut listed = None;
    for glimpse in glimpses.iter().filter(|glimpse| !glimpse.info.locks.is_empty()) {
        let look = owner.look(&dir, glimpse);
        if let Some(description) = files.at(glimpse.number) {
            let checked = check(owner, &look, description, &mut listed)?;
            obstacles.extend(checked.err().map(|refusal| *refusal));
        }
    }
    Ok(())
}

/// The refusal if a process that stays has the locks of this description, too.
fn refuse_sharers(look: Look<'_>) -> io::Result<Result<(), Refusal>> {
    if !look.is_there()? || !look.around.shares_description(look.handle()?)? {
        return Ok(Ok(()));
    }
    look.refuse_shared(
        "it holds a lock together with a process that stays here",
        Hint::Tree("move the tree (--tree) of the process that has opened the file"),
    )
}

/// `listed` keeps the waiters of /proc/locks, because reading it waits for an RCU grace period.
fn check(
    owner: &Owner<'_>,
    look: &Look<'_>,
    description: &Description,
    listed: &mut Option<Vec<Waiter>>,
) -> io::Result<Result<(), Refusal>> {
    let is_served = matches!(description.kind, DescriptionKind::Served(_));
    let mut locks = Vec::from_iter(&look.glimpse.info.locks);
    locks.retain(|lock| !is_served || lock.kind == LockKind::Posix);
    if locks.iter().any(|lock| lock.kind != LockKind::Posix) {
        // Only this step needs a copy of the descriptor. It is closed before the others, which can take long.
        let refuse = || refuse_sharers(owner.look(look.dir, look.glimpse));
        if let refused @ Err(_) = look.around.halts.scope(refuse)? {
            return Ok(refused);
        }
    }
    if is_on_shared_files(description) && locks.iter().any(|lock| lock.write) {
        // Many programs hold such a lock only for a moment.
        let refused = look.refuse(
            "it has an exclusive lock on a shared file system, which another process could get in the move",
            "keep the file in a volume (--volume), or try again when the program has released the lock",
        )?;
        return Ok(refused.map_err(|refusal| Box::new(passing(*refusal))));
    }
    for lock in locks {
        let gap = gap(description, lock);
        if gap.is_none() && !lock.write {
            continue;
        }
        let listed = match listed {
            Some(listed) => listed,
            None => listed.insert(waiting::listed_for_locks()?),
        };
        let gets_it = |waiter: &Waiter| lock.blocks(&waiter.wanted) && (gap.is_some() || !waiter.wanted.write);
        if waiters(look, lock, listed)?.iter().any(gets_it) {
            let why = gap.unwrap_or("it waits for a shared lock");
            return look.refuse(
                &format!("another process waits for its lock, and would get it in the move: {why}"),
                "try again when the program has released the lock, or when nobody waits for it",
            );
        }
    }
    Ok(Ok(()))
}

/// Why the original and its copy cannot share this lock during the move, if they cannot.
fn gap(description: &Description, lock: &Lock) -> Option<&'static str> {
    if is_on_shared_files(description) {
        // The lock is a shared one.
        return None;
    }
    if !matches!(description.kind, DescriptionKind::Served(_)) {
        return Some("the file is not on a shared file system");
    }
    // A shared record lock needs the right to read.
    let is_record = lock.kind != LockKind::Flock;
    (is_record && description.flags & O_ACCMODE == O_WRONLY).then_some("the file is open for writing only")
}

/// Who waits for a lock of the same file, and does not move along.
fn waiters(look: &Look<'_>, lock: &Lock, listed: &[Waiter]) -> io::Result<Vec<Waiter>> {
    // A running program may have closed the descriptor.
    let Some(file) = holders::identify(look.dir.path(&format!("fd/{}", look.glimpse.number))) else {
        return Ok(Vec::new());
    };
    let of = |host: &i32| waiting::for_locks(*host, file, lock.file);
    let stays = |waiter: &&Waiter| waiter.wanted.file == lock.file && !look.around.moving.contains(&waiter.pid);
    let mut all: Vec<Waiter> = listed.iter().filter(stays).copied().collect();
    // The list names no process for a lock of an open file description.
    let is_nameless = |waiter: &Waiter| waiter.wanted.kind == LockKind::OpenFile;
    if all.iter().any(is_nameless) {
        for own in look.around.moving.iter().flat_map(of).filter(is_nameless) {
            let same = |waiter: &Waiter| is_nameless(waiter) && waiter.wanted.write == own.wanted.write;
            if let Some(at) = all.iter().position(same) {
                all.swap_remove(at);
            }
        }
    }
    all.extend(look.around.openers(file).iter().flat_map(of));
    Ok(all)
}
