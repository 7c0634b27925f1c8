//! Takes the locks of remote processes in this node's kernel, so that they exclude local programs too.

use super::table::{OpenFile, RecordsOf};
use super::{CallContext, Server, link_of};
use dunlin_files::errno;
use dunlin_files::local::Inode;
use dunlin_files::wire::{HAS_RANGE_LOCK, HAS_WHOLE_LOCK, Locker, RangeLock};
use dunlin_sys::description_locks::{self, Range};
use dunlin_sys::leases::{self, Strength};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::{FdInfo, LockKind};
use rustix::fs::{self, FlockOperation, Mode, OFlags};
use rustix::io::Result;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

/// Held while a record lock is set, because the description of a process may be replaced for that.
static RECORDS: Mutex<()> = Mutex::new(());

impl Server {
    /// See [`Order::TestOwnLock`](dunlin_files::control::Order::TestOwnLock).
    pub fn find_holder(&self, file: Inode, wanted: RangeLock) -> Option<(RangeLock, i32)> {
        self.table.records_on(file).into_iter().find_map(|(_, it)| {
            let found = locks_of(&it.file).ok()?.into_iter().find(|held| held.excludes(wanted));
            found.zip(it.pid)
        })
    }
}

impl CallContext<'_> {
    /// The answer to [`FileCall::Adopt`](dunlin_files::wire::FileCall::Adopt).
    pub(super) fn kinds_of_locks(&self, openings: &[u64]) -> Vec<u8> {
        let bit = |(locker, _)| {
            if locker == Locker::Whole {
                HAS_WHOLE_LOCK
            } else {
                HAS_RANGE_LOCK
            }
        };
        let kinds = |number: &u64| {
            let locked = self
                .table
                .opening(*number)
                .ok()
                .filter(|it| it.was_locked.load(Ordering::Relaxed));
            let all = locked.and_then(|it| all_of(&it.file).ok()).unwrap_or_default();
            all.into_iter().map(bit).fold(0, |bits, it| bits | it)
        };
        openings.iter().map(kinds).collect()
    }

    pub(super) fn lock(&self, number: u64, locker: Locker, wanted: RangeLock, pid: Option<i32>) -> Result<()> {
        let opening = self.table.held_opening(self.holder, number)?;
        opening.may_have_locks.store(true, Ordering::Relaxed);
        opening
            .was_locked
            .fetch_or(!matches!(locker, Locker::Process(_)), Ordering::Relaxed);
        match locker {
            Locker::Whole => set_whole(&opening.file, wanted),
            Locker::Description => self
                .guards
                .admit(&opening.file, None, wanted, || set(&opening.file, wanted)),
            Locker::Process(process) => {
                let _records = lock(&RECORDS);
                let of = (self.holder, opening.node, process);
                pid.inspect(|pid| self.table.pass_records(of, *pid, number));
                let file = self.description_of(of, pid, &opening, wanted.write)?;
                if let (false, Ok(node)) = (self.is_local, self.table.any_node(opening.node)) {
                    self.table
                        .mark_records(of, self.movable.map_or(node.key.inode().1, |_| opening.node));
                }
                self.guards
                    .admit(&file, self.table.pid_of(of), wanted, || set(&file, wanted))
            }
        }
    }

    /// A lock that is in the way, with the PID of its process in the nest.
    pub(super) fn test_lock(
        &self,
        opening: u64,
        locker: Locker,
        wanted: RangeLock,
    ) -> Result<Option<(RangeLock, Option<i32>)>> {
        let opening = self.table.held_opening(self.holder, opening)?;
        let of = match locker {
            Locker::Process(process) => Some((self.holder, opening.node, process)),
            Locker::Whole | Locker::Description => None,
        };
        if let Some(guarded) = self
            .guards
            .blocker(&opening.file, of.and_then(|of| self.table.pid_of(of)), wanted)
        {
            return Ok(Some((guarded.lock, Some(guarded.pid))));
        }
        let unchanged = lock(&RECORDS);
        // These keep the locks of a process that ends meanwhile.
        let all = self
            .table
            .any_node(opening.node)
            .map(|it| self.table.records_on(it.key.inode()))
            .unwrap_or_default();
        let own = of.and_then(|of| self.table.records(of));
        let file = own.as_deref().unwrap_or(&opening.file);
        let (Range { write, start, length }, owner) =
            description_locks::test(file.as_fd(), range(wanted)).map_err(errno)?;
        if write.is_none() {
            return Ok(None);
        }
        let found = RangeLock { write, start, length };
        if owner > 0 {
            drop((all, unchanged));
            return Ok(Some((found, crate::pids::in_nest(owner))));
        }
        let mut others = all.into_iter().filter(|it| Some(it.0) != of);
        let holder = others.find(|(_, it)| locks_of(&it.file).is_ok_and(|all| all.contains(&found)));
        Ok(Some((found, holder.map_or(Some(owner), |(_, it)| it.pid))))
    }

    /// The client's kernel has checked that the caller owns the file. A lease that is refused here counts as broken.
    pub(super) fn lease(&self, opening: u64, wanted: Option<Strength>) -> Result<Strength> {
        let opening = self.table.held_opening(self.holder, opening)?;
        let _ = wanted.map(|it| leases::set(opening.file.as_fd(), it));
        Ok(leases::allowed(opening.file.as_fd()))
    }

    pub(super) fn records(&self, node: u64, process: u64) -> Result<Vec<RangeLock>> {
        let own = self.table.records((self.holder, node, process));
        own.map_or(Ok(Vec::new()), |file| locks_of(&file))
    }

    /// The description that has the record locks of a process. It is writable only if it must be, because that keeps the
    /// file from being executed. The client's kernel has checked the caller's descriptor.
    fn description_of(
        &self,
        of: RecordsOf,
        pid: Option<i32>,
        opening: &OpenFile,
        write: Option<bool>,
    ) -> Result<Arc<OwnedFd>> {
        let old = self.table.records(of);
        if let Some(old) = &old
            && (write != Some(true) || is_writable(old)?)
        {
            return Ok(old.clone());
        }
        let access = if is_writable(&opening.file)? {
            OFlags::RDWR
        } else {
            OFlags::RDONLY
        };
        let open = || {
            fs::open(
                link_of(&opening.file),
                access | OFlags::CLOEXEC | OFlags::NONBLOCK,
                Mode::empty(),
            )
        };
        // A file server may take root for nobody.
        let new = Arc::new(open().or_else(|_| self.as_caller(open))?);
        // The old description has only shared locks, so both can have them.
        for kept in old.map_or(Ok(Vec::new()), |old| locks_of(&old))? {
            set(&new, kept)?;
        }
        self.table.set_records(of, new.clone(), pid);
        Ok(new)
    }
}

fn is_writable(file: &OwnedFd) -> Result<bool> {
    Ok(fs::fcntl_getfl(file)?.intersects(OFlags::ACCMODE))
}

fn range(RangeLock { write, start, length }: RangeLock) -> Range {
    Range { write, start, length }
}

pub(super) fn set_whole(file: &OwnedFd, wanted: RangeLock) -> Result<()> {
    let how = match wanted.write {
        Some(true) => FlockOperation::NonBlockingLockExclusive,
        Some(false) => FlockOperation::NonBlockingLockShared,
        None => FlockOperation::Unlock,
    };
    fs::flock(file, how)
}

pub(super) fn set(file: &OwnedFd, wanted: RangeLock) -> Result<()> {
    description_locks::set(file.as_fd(), range(wanted)).map_err(errno)
}

fn locks_of(file: &OwnedFd) -> Result<Vec<RangeLock>> {
    Ok(all_of(file)?.into_iter().map(|(_, lock)| lock).collect())
}

/// The locks that a description owns.
pub(super) fn all_of(file: &OwnedFd) -> Result<Vec<(Locker, RangeLock)>> {
    let text = ProcDir::own()
        .text(&format!("fdinfo/{}", file.as_raw_fd()))
        .map_err(errno)?;
    let each = FdInfo::parse(&text).map_err(errno)?.locks.into_iter();
    let each = each.filter_map(|it| {
        let locker = match it.kind {
            LockKind::Flock => Locker::Whole,
            LockKind::OpenFile => Locker::Description,
            LockKind::Posix | LockKind::Lease => return None,
        };
        let (write, start, length) = (Some(it.write), it.start, it.last.map_or(0, |last| last - it.start + 1));
        Some((locker, RangeLock { write, start, length }))
    });
    Ok(each.collect())
}
