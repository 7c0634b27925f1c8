//! Has the file service guard the record locks that pass between this node's kernel and a view. See docs/design/files.md.

use super::Root;
use dunlin_files::control::{Fulfilled, GuardedLock, MOST_OPENERS, Order};
use dunlin_files::wire::RangeLock;
use dunlin_process::descriptors::{COUNTS_HINT, DescriptionKind, Files, LockKind};
use dunlin_process::files::FileRoot;
use dunlin_process::hint::Hint;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::waiting;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::holders;
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

impl Root {
    /// Begins the guard for frozen processes, each with its PIDs in the nest and on the machine. Returns the obstacle of a
    /// process that it cannot keep out. Processes without such locks cause no call.
    pub fn guard_locks(&self, all: &[(Pid, i32, &Files)], is_leaving: bool) -> io::Result<Option<Obstacle>> {
        let mut guarded = BTreeMap::new();
        for (pid, _, files) in all {
            let exclusive = files
                .locks_to_hand_over()
                .into_iter()
                .filter(|(_, it)| it.write && it.kind == LockKind::Process);
            for (description, held) in exclusive.filter_map(|(number, held)| Some((files.at(number)?, held))) {
                if let DescriptionKind::Served(served) = &description.kind
                    && let Some(opening) = served.opening
                    && match served.file.volume {
                        // Only the kernel lists a lock that was taken past the view.
                        Some(_) if is_leaving => description.locks.contains(&held),
                        Some(id) => self.roots.volume(id).is_ok_and(|volume| volume.is_plain()),
                        None => self.view().is_none() && self.is_own(served.shared_at.or(self.node())),
                    }
                {
                    if holders::prepare().is_err() {
                        let why =
                            "its node cannot tell who else has it open, without the kernel's counts of open files";
                        return Ok(Some(obstacle(
                            *pid,
                            "file",
                            served.file.as_path().display(),
                            why,
                            COUNTS_HINT,
                        )));
                    }
                    let lock = RangeLock {
                        write: Some(true),
                        start: held.start,
                        length: held.length,
                    };
                    self.link()?.tell(
                        &Order::Guard(GuardedLock {
                            opening,
                            volume: served.file.volume,
                            pid: pid.0,
                            lock,
                            is_leaving,
                        }),
                        None,
                    )?;
                    let can_share = OFlags::from_bits_retain(description.flags) & OFlags::ACCMODE != OFlags::WRONLY;
                    guarded.insert(opening, (*pid, &served.file, can_share));
                }
            }
        }
        if guarded.is_empty() {
            return Ok(None);
        }
        self.has_guard.store(true, Ordering::Relaxed);
        let order = Order::FindOpeners(all.iter().map(|it| it.1).collect());
        let (Fulfilled::Openers(openers), _) = self.link()?.ask(&order, None)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        for (host, opening) in &openers {
            let (pid, file, can_share) = *guarded.get(opening).ok_or(io::ErrorKind::InvalidData)?;
            let files = file.volume.map(|id| self.of_volume(id)).transpose()?;
            let stat = rustix::fs::fstat(files.as_deref().unwrap_or(self).reclaim(*opening)?)?;
            let waits = waiting::for_locks(*host, (stat.st_dev, stat.st_ino), Default::default());
            let why = match &waits[..] {
                [] => "another process on the node of the file has it open, and could get its lock in the move",
                // A shared lock keeps a writer out.
                _ if can_share && waits.iter().all(|it| it.wanted.write) && openers.len() < MOST_OPENERS => continue,
                _ => "another process waits for its lock, and would get it in the move",
            };
            let hint = Hint::Texts(
                "try again when the program has released the lock; or move both (--tree), or start them with a volume"
                    .into(),
                Some(
                    "try again when the program has released the lock; or move both, or start them with a volume"
                        .into(),
                ),
            );
            return Ok(Some(passing(obstacle(
                pid,
                "file",
                String::from_utf8_lossy(&file.path),
                why,
                hint,
            ))));
        }
        Ok(None)
    }

    /// Ends the guard before its processes run here.
    pub fn end_guard(&self) {
        if self.has_guard.swap(false, Ordering::Relaxed) {
            // It also ends with the link.
            let _ = self.link().and_then(|link| link.tell(&Order::Unguard, None));
        }
    }
}
