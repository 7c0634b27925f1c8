//! Decides what a client may cache. A node is watched before its state is read, so no change falls between the two.

use super::followers::Interest;
use super::leases::Leases;
use super::nodes::path_of;
use super::table::{InodeEntry, stat_of};
use super::watches::Watches;
use super::{CallContext, link_of};
use crate::daemon::Daemon;
use dunlin_files::local::{self, FileSystem, since_1970};
use dunlin_files::wire::{EntryName, FileAnswer, Grant, MAX_PREFETCHED, NodeAttributes, Stamp};
use dunlin_sys::mutex::lock;
use dunlin_sys::sigwait::SignalFd;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, StatxFlags};
use rustix::io::{Errno, Result};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long a directory must be quiet before its missing names are cached. A program that looks in vain often waits for
/// the name.
const LONG_QUIET_FOR: Duration = Duration::from_secs(60);

/// Where packages put their files, below /usr and /usr/local.
const INSTALLED: [&[u8]; 7] = [b"bin", b"include", b"lib", b"lib64", b"libexec", b"sbin", b"share"];

/// What keeps the caches of other nodes right.
pub(crate) struct Coherence {
    pub watches: Watches,
    leases: Leases,
    /// See [`NodeAttributes::mounts`].
    pub(super) mounts: AtomicU64,
    /// When the nest was made, since 1970.
    began: Duration,
}

/// A node that is watched.
struct Watched {
    file_system: FileSystem,
    /// Its ctime.
    changed: Duration,
    /// Whether all may read it, and only root may change it.
    is_public: bool,
}

impl Coherence {
    /// `breaks` has the signal of leases.
    pub(super) fn start(root: &OwnedFd, breaks: SignalFd, daemon: Arc<Daemon>) -> io::Result<Arc<Coherence>> {
        let mounts = fs::openat(root, "proc/1/mountinfo", OFlags::CLOEXEC, Mode::empty())?;
        let bell = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let this = Arc::new(Coherence {
            watches: Watches::new()?,
            leases: Leases::new(daemon, bell.try_clone()?),
            mounts: AtomicU64::new(0),
            began: since_1970(fs::statx(root, "proc", AtFlags::empty(), StatxFlags::CTIME)?.stx_ctime),
        });
        let (watching, recalling) = (this.clone(), this.clone());
        dunlin_sys::threads::spawn("watches", move || {
            let watches = &watching.watches;
            loop {
                let mut fds = [
                    PollFd::new(&watches.inotify, PollFlags::IN),
                    PollFd::new(&mounts, PollFlags::PRI),
                ];
                match poll(&mut fds, None).is_ok() && !fds[1].revents().is_empty() {
                    true => {
                        watching.mounts.fetch_add(1, Ordering::SeqCst);
                        watches.announce_all();
                    }
                    false => watches.collect(),
                }
            }
        })?;
        dunlin_sys::threads::spawn("leases", move || {
            loop {
                let _ = poll(
                    &mut [PollFd::new(&breaks, PollFlags::IN), PollFd::new(&bell, PollFlags::IN)],
                    None,
                );
                let _ = rustix::io::read(&bell, &mut [0; 8]);
                breaks.drain();
                recalling.leases.recall(&recalling.watches);
            }
        })?;
        Ok(this)
    }

    /// A number that changes with the content of a file. `None` if a lease does not prove that it has no writer.
    fn version(&self, watched: &Watched, stamp: Stamp) -> Option<u64> {
        let changed = watched.changed.as_nanos() as u64;
        match watched.file_system {
            // A write through a mapping need not change its times. Only the watch notices it.
            FileSystem::Memory => Some(changed ^ stamp.follower),
            // A lease overlooks mappings there. But a file that is opened for writing is copied up, and gets a new ctime.
            FileSystem::Overlay if watched.changed >= self.began => None,
            _ => Some(changed),
        }
    }
}

impl CallContext<'_> {
    pub(super) fn look_up(&self, at: &EntryName) -> Result<FileAnswer> {
        let Some(stamp) = self.stamp() else {
            return self.find(at.parent, &at.name).map(FileAnswer::Node);
        };
        let quiet_for = self.watch_names(at.parent, &*self.directory(at.parent, &at.name)?);
        let grant = Grant {
            name: quiet_for.is_some(),
            ..Grant::of_nothing(stamp)
        };
        match self.find(at.parent, &at.name) {
            Ok(found) => Ok(FileAnswer::Node(self.watched_attributes(found.node, grant).unwrap_or(
                NodeAttributes {
                    grant: Some(grant),
                    ..found
                },
            ))),
            Err(Errno::NOENT) if quiet_for > Some(LONG_QUIET_FOR) => Ok(FileAnswer::Missing(grant)),
            Err(error) => Err(error),
        }
    }

    /// Directories are left out, because a lookup would wake an automounter or wait for another server.
    pub(super) fn prefetch(&self, directory: u64, most: u32) -> Result<Vec<(Vec<u8>, NodeAttributes)>> {
        let (node, stamp) = (
            self.table.node(self.holder, directory)?,
            self.stamp().ok_or(Errno::AGAIN)?,
        );
        self.watch_names(directory, &node).ok_or(Errno::AGAIN)?;
        let how = OFlags::DIRECTORY | OFlags::NOATIME | OFlags::CLOEXEC;
        let entries = fs::Dir::new(fs::open(link_of(&node.file), how, Mode::empty())?)?;
        let most = most.min(MAX_PREFETCHED) as usize;
        let mut entries = entries.take(most + 1).collect::<Result<Vec<_>>>()?;
        if entries.len() > most {
            return Err(Errno::TOOBIG);
        }
        entries.retain(|it| matches!(it.file_type(), FileType::RegularFile | FileType::Symlink));
        let grant = Grant {
            name: true,
            ..Grant::of_nothing(stamp)
        };
        let each = entries.iter().filter_map(|entry| {
            let name = entry.file_name().to_bytes();
            let node = self.find(directory, name).ok()?.node;
            let found = self.watched_attributes(node, grant);
            if found.is_none() {
                self.table.forget(self.holder, &[(node, 1)]);
            }
            Some((name.to_vec(), found?))
        });
        Ok(each.collect())
    }

    pub(super) fn granted_attributes(&self, node: u64) -> Result<NodeAttributes> {
        let grant = self.stamp().map(Grant::of_nothing);
        let watched = grant.and_then(|grant| self.watched_attributes(node, grant));
        watched.map_or_else(|| self.attributes(node), Ok)
    }

    /// Takes a lease that lasts as long as the opening, if the file has no writer.
    pub(super) fn grant_content(&self, opening: u64) -> Option<Grant> {
        let (coherence, opening) = (self.coherence?, self.table.held_opening(self.holder, opening).ok()?);
        let (node, stamp) = (self.table.node(self.holder, opening.node).ok()?, self.stamp()?);
        let (watched, mut content) = (self.watch(opening.node, &node)?, None);
        let is_installed = watched.is_public && path_of(&node.file).is_ok_and(|path| is_of_packages(&path));
        if node.kind == FileType::RegularFile {
            let version = *content.insert(coherence.version(&watched, stamp)?);
            *lock(&opening.lease) = Some((coherence.leases.take(opening.node, &node, is_installed)?, version));
        }
        // A writer may have come and gone before the lease. Its event then counts.
        (self.stamp()? == stamp).then_some(Grant {
            attributes: true,
            content,
            opening: is_installed,
            ..Grant::of_nothing(stamp)
        })
    }

    /// The attributes of an opening's file, with a new lease if there can be one.
    pub(super) fn renew(&self, opening: u64) -> Result<NodeAttributes> {
        let (node, grant) = (
            self.table.held_opening(self.holder, opening)?.node,
            self.grant_content(opening),
        );
        self.attributes(node).map(|found| NodeAttributes { grant, ..found })
    }

    pub(super) fn digest(&self, opening: u64) -> Result<FileAnswer> {
        let opening = self.table.held_opening(self.holder, opening)?;
        let (lease, version) = lock(&opening.lease).clone().ok_or(Errno::AGAIN)?;
        let digest = local::digest(&lease.file)?;
        let is_unchanged = dunlin_sys::leases::stands(lease.file.as_fd());
        is_unchanged
            .then_some(FileAnswer::Digest(version, digest))
            .ok_or(Errno::AGAIN)
    }

    /// Opens a file. With O_NONBLOCK, a lease gives EAGAIN, which the caller must not get for one of ours.
    pub(super) fn despite_leases(&self, open: impl Fn() -> Result<OwnedFd>) -> Result<OwnedFd> {
        const ATTEMPTS: usize = 8;
        for _ in 1..ATTEMPTS {
            match (self.as_caller(&open), self.coherence) {
                (Err(Errno::AGAIN), Some(coherence)) => coherence.leases.recall(&coherence.watches),
                (result, _) => return result,
            }
        }
        self.as_caller(open)
    }

    fn stamp(&self) -> Option<Stamp> {
        self.coherence?.watches.stamp(self.holder)
    }

    fn watched_attributes(&self, node: u64, grant: Grant) -> Option<NodeAttributes> {
        self.watch(node, &*self.table.node(self.holder, node).ok()?)?;
        let grant = Some(Grant {
            attributes: true,
            ..grant
        });
        self.attributes(node)
            .ok()
            .map(|found| NodeAttributes { grant, ..found })
    }

    /// Watches the names of a directory, if it is quiet but for the caller's own changes. Returns for how long it has been.
    fn watch_names(&self, number: u64, directory: &InodeEntry) -> Option<Duration> {
        let (party, watches) = ((self.holder, number), &self.coherence?.watches);
        let changed = since_1970(stat_of(&directory.file).ok()?.stx_ctime);
        let age = local::age(watches.changed_by_others(party, changed))?;
        local::file_system(&directory.file).filter(|_| directory.kind.is_dir())?;
        watches
            .add(party, &link_of(&directory.file), Interest::Names)
            .map(|_| age)
    }

    /// Watches a node, if it is quiet and all of its changes pass through this kernel.
    fn watch(&self, number: u64, node: &InodeEntry) -> Option<Watched> {
        let stat = stat_of(&node.file).ok()?;
        let (ctime, is_public) = (stat.stx_ctime, (stat.stx_uid, stat.stx_mode & 0o066) == (0, 0o044));
        let changed = since_1970(ctime);
        local::age(changed)?;
        let interest = match node.kind {
            FileType::Directory => Interest::Directory,
            FileType::RegularFile | FileType::Symlink => Interest::File,
            _ => return None,
        };
        let (file_system, watches) = (local::file_system(&node.file)?, &self.coherence?.watches);
        watches.add((self.holder, number), &link_of(&node.file), interest)?;
        // The ctime stands for the content, so it must be that which the watch has begun with.
        (since_1970(stat_of(&node.file).ok()?.stx_ctime) == changed).then_some(Watched {
            file_system,
            changed,
            is_public,
        })
    }
}

fn is_of_packages(path: &[u8]) -> bool {
    let below = path.strip_prefix(b"/usr/local/").or(path.strip_prefix(b"/usr/"));
    below
        .and_then(|it| dunlin_files::names_of(it).next())
        .is_some_and(|first| INSTALLED.contains(&first))
        || path == b"/etc/ld.so.cache"
}
