//! What the owner does for a mirror while programs use it: it grows it, scrubs it, and shows snapshots of it.
//!
//! All of this can wait for a flush, so none of it is a step of the mirror's own timer.

use super::{Part, store};
use crate::roots::top_at;
use crate::volumes::{Volumes, failed};
use dunlin_cluster::mirrors::MirrorVote;
use dunlin_mirror::control::ServerOrder;
use dunlin_mirror::image::LARGEST;
use dunlin_peers::events::What;
use dunlin_peers::failure::{failure, invalid, unreachable};
use dunlin_peers::timers::{Next, Timer};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::files::proc_fd;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::Slot;
use dunlin_proto::mirrors::{MIRROR_BYTES, Mirror};
use dunlin_proto::peer::Starter;
use dunlin_proto::volumes::{Volume, VolumeId};
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::{attach_mount, in_copy_of_mounts, in_mounts};
use rustix::thread::{CapabilitySet, capabilities};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often the owner looks at the free room of its mirrors, and at a scrub that a command waits for.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const SCRUB_LOOK_EVERY: Duration = Duration::from_millis(50);
const SCRUB_EVERY: Duration = Duration::from_secs(30 * 24 * 3600);
/// How long a command waits for a growth or a scrub.
const DONE_WITHIN: Duration = Duration::from_secs(7 * 24 * 3600);
/// A mirror grows by itself when less than this part of it is free.
const LEAST_FREE: u64 = 5;

/// Has the owner grow a mirror to this size.
#[derive(Debug, Serialize, Deserialize)]
struct Grow(VolumeId, u64);
request!(Grow, "mirror-grow", ());

/// Has the owner compare both copies. It fails if they differ.
#[derive(Debug, Serialize, Deserialize)]
struct Scrub(VolumeId);
request!(Scrub, "mirror-scrub", ());

/// ext4 grows under its programs only for a process with this capability.
fn can_grow() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_RESOURCE))
}

/// The sentence on a scrub that has found so many bytes to differ.
pub(super) fn difference(bytes: u64) -> String {
    format!("a scrub has found its copies to differ in {} KiB", bytes >> 10)
}

impl Volumes {
    pub(super) fn serve_care(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, Grow(id, bytes)| this.grow_here(id, bytes, 1));
        handlers.add(self, |this, _, Scrub(id)| this.scrub_here(id));
    }

    pub(in crate::volumes) fn begin_care(self: &Arc<Self>) -> io::Result<()> {
        let members = &self.tasks.peers.members;
        let when_any =
            members.when_changed_or(|table| table.register.volumes.values().any(|volume| volume.mirror.is_some()));
        Timer::new("mirror care")
            .polls(LOOK_EVERY, when_any)
            .start(self, |this| {
                let all = Vec::from_iter(lock(&this.mirrors).values().cloned());
                for part in all.iter().filter(|part| this.is_plain(part.id)) {
                    if let Err(why) = this.look_after(part) {
                        tracing::debug!(why = why.message, "a mirror is looked after later");
                    }
                }
                Next::Idle
            })
    }

    fn look_after(&self, part: &Part) -> Result<(), Failure> {
        let (path, _, mirror) = self.find_mirror(part.id).map_err(failed)?;
        let Some(status) = part.status().map_err(failed)? else {
            return Ok(());
        };
        let differing = status.scrub.map_or(0, |scrub| scrub.differing);
        if differing > 0 && part.differing.swap(differing, Ordering::Relaxed) == 0 {
            self.tasks.events.record(&What::CopiesDiffer(path));
        }
        part.differing.store(differing, Ordering::Relaxed);
        if mirror.standby.is_some() && part.store.scrubbed_for().map_err(failed)? > SCRUB_EVERY {
            part.server.ask(ServerOrder::Scrub, None).map_err(failed)?;
            part.store.note_scrub().map_err(failed)?;
        }

        // A growth may have been cut short, or have met a move.
        if status.bytes != mirror.bytes {
            return self.grow_here(part.id, status.bytes.max(mirror.bytes), 1);
        }
        let top = self.roots.directory_of(part.id).map_err(failed)?;
        let space = rustix::fs::fstatvfs(top).map_err(|error| failed(error.into()))?;
        let is_short = space.f_bavail < space.f_blocks / LEAST_FREE || space.f_favail < space.f_files / LEAST_FREE;
        match mirror.grows && is_short {
            true => self.grow_here(part.id, (mirror.bytes / 2 * 3).min(*MIRROR_BYTES.end()), 2),
            false => Ok(()),
        }
    }

    /// The mirror at a path that a user has named.
    fn named_mirror(&self, path: &str, user: &Starter) -> Result<(String, Volume), Failure> {
        let path = self.resolve(path, user)?;
        let volume = self.permitted(&path, user.uid)?;
        match volume.mirror {
            Some(_) => Ok((path, volume)),
            None => invalid(
                format!("{path} is no mirror"),
                &format!("`dunlin volumes mirror {path}` makes it one"),
            ),
        }
    }

    /// Grows a mirror. Returns its resolved path.
    pub fn grow(&self, path: &str, bytes: u64, user: &Starter) -> Result<String, Failure> {
        let (path, volume) = self.named_mirror(path, user)?;
        let grown = self
            .tasks
            .peers
            .ask_within(volume.owner, &Grow(volume.id, bytes), DONE_WITHIN);
        grown.map(|()| path).map_err(|error| unreachable(&error))
    }

    /// Both disks must have room for so many times the growth.
    fn grow_here(&self, id: VolumeId, bytes: u64, times: u64) -> Result<(), Failure> {
        let (part, (path, _, mirror)) = (self.part(id).map_err(failed)?, self.find_mirror(id).map_err(failed)?);
        let _growing = lock(&part.growing);
        let refuse = |why: &str, hint: &str| invalid(format!("{path} does not grow: {why}"), hint);
        let status = part.status().map_err(failed)?;
        let Some(status) = status.filter(|_| self.is_plain(id) && part.leavers.load(Ordering::SeqCst) == 0) else {
            return refuse("it is changing its node", "try again");
        };
        let bytes = bytes.min(*MIRROR_BYTES.end()).next_multiple_of(LARGEST as u64);
        let Some(growth) = bytes.checked_sub(status.bytes) else {
            return refuse(
                &format!("it has {} MiB already", status.bytes >> 20),
                "a mirror cannot shrink; name a larger size",
            );
        };
        if !can_grow() {
            let hint = format!(
                "stop its programs, and give `dunlin volumes release {path}` and `dunlin volumes mirror --size`"
            );
            return refuse("the daemon of its node lacks CAP_SYS_RESOURCE", &hint);
        }
        let room = self.room_with(Vec::from_iter(mirror.standby))?;
        if growth * times > room {
            return refuse(
                &format!("its disks have room for only {} MiB more", room >> 20),
                "make room in the nodes' disk_dir",
            );
        }

        let extend = || {
            part.server.ask(ServerOrder::Grow(bytes), None)?;
            dunlin_sys::disk::grow_ext4(File::open(proc_fd(&self.roots.directory_of(id)?))?.as_fd(), bytes)?;
            let Mirror { term, .. } = self.find_mirror(id)?.2;
            self.vote_on_mirror(id, term, MirrorVote::Resize(bytes))
        };
        extend().map_err(|error| {
            failure(
                FailureKind::Other,
                format!("{path} has not grown: {error}"),
                Some("try again"),
            )
        })
    }

    /// Fails unless both copies of a mirror are equal. Returns its resolved path.
    pub fn scrub(&self, path: &str, user: &Starter) -> Result<String, Failure> {
        let (path, volume) = self.named_mirror(path, user)?;
        let scrubbed = self
            .tasks
            .peers
            .ask_within(volume.owner, &Scrub(volume.id), DONE_WITHIN);
        scrubbed.map(|()| path).map_err(|error| unreachable(&error))
    }

    fn scrub_here(&self, id: VolumeId) -> Result<(), Failure> {
        let (part, (path, _, mirror)) = (self.part(id).map_err(failed)?, self.find_mirror(id).map_err(failed)?);
        let lone = || {
            failure(
                FailureKind::Other,
                format!("{path} has only one current copy"),
                Some("`dunlin volumes` tells why"),
            )
        };
        let standby = self.tasks.peers.name(mirror.standby.ok_or_else(lone)?);
        let mut order = ServerOrder::Scrub;
        let differing = loop {
            let status = part
                .server
                .ask(std::mem::replace(&mut order, ServerOrder::Report), None)
                .map_err(failed)?;
            match status.and_then(|status| status.scrub).ok_or_else(lone)? {
                scrub if scrub.left == 0 => break scrub.differing,
                _ => std::thread::sleep(SCRUB_LOOK_EVERY),
            }
        };
        part.store.note_scrub().map_err(failed)?;
        if differing == 0 {
            return Ok(());
        }
        let hint = format!(
            "check the data and both disks; `dunlin drain {standby}`, `dunlin volumes prune` and `dunlin drain {standby} --undo` replace that node's copy"
        );
        Err(failure(
            FailureKind::Other,
            format!("{path}: {}", difference(differing)),
            Some(&hint),
        ))
    }

    /// The resolved paths of some mirrors, and the node that has them all.
    pub fn place_snapshots(&self, paths: &[String], user: &Starter) -> Result<(Vec<String>, Option<Slot>), Failure> {
        let all: Vec<_> = paths
            .iter()
            .map(|path| self.named_mirror(path, user))
            .collect::<Result<_, _>>()?;
        let owner = all.first().map(|(_, volume)| volume.owner);
        if let Some((path, _)) = all.iter().find(|(_, volume)| Some(volume.owner) != owner) {
            return invalid(
                format!("{path} is on another node than {}", all[0].0),
                "give a command for each",
            );
        }
        Ok((all.into_iter().map(|(path, _)| path).collect(), owner))
    }

    /// A copy of a mount namespace, or else of the nest's, that has a snapshot of each of these mirrors at its path.
    pub fn with_snapshots(
        &self,
        paths: &[String],
        uid: u32,
        mounts: Option<BorrowedFd<'_>>,
    ) -> Result<OwnedFd, Failure> {
        let ids = self.check_start(paths, uid, mounts)?;
        let (namespace, ()) =
            in_copy_of_mounts(mounts.unwrap_or(self.roots.nest_mounts()), || Ok(())).map_err(failed)?;
        for id in ids {
            let (path, ..) = self.find_mirror(id).map_err(failed)?;
            let show = || {
                let (tree, place) = (self.snapshot(id)?, top_at(Path::new(&path), namespace.as_fd())?);
                in_mounts(namespace.as_fd(), || attach_mount(&tree, &place))
            };
            show().map_err(|error| {
                failure(
                    FailureKind::Other,
                    format!("{path} has no snapshot: {error}"),
                    Some("try again"),
                )
            })?;
        }
        Ok(namespace)
    }

    fn snapshot(&self, id: VolumeId) -> io::Result<OwnedFd> {
        if !self.is_plain(id) {
            return Err(io::Error::other("it has changed its node"));
        }
        self.sync_mirror(id)?;
        let part = self.part(id)?;
        let room = store::room(&self.tasks.config.disk_dir)? / 2;
        part.server.snapshot(&part.store.image_path(), room)
    }
}
