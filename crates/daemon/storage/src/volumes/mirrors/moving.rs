//! Lets a mirror move as a plain volume does. The destination mounts its image as an old copy. That of the standby lacks only
//! what is written from then on.

use super::store::BLANK;
use super::{Part, conversion};
use crate::volumes::{VOTE_WITHIN, Volumes, WORK_WITHIN, failed};
use dunlin_cluster::mirrors::MirrorVote;
use dunlin_files::control::{CopyReport, CopyTask, Fulfilled, Order, VolumeOrder};
use dunlin_files::link::Link;
use dunlin_peers::failure::unreachable;
use dunlin_peers::{RequestHandlers, request, timers};
use dunlin_process::files::proc_fd;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::Members;
use dunlin_proto::mirrors::{ImageKind, Pairing};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Has a node mount its image, or a new one, for a copy from the owner of this term. The reply is what the image was.
#[derive(Debug, Serialize, Deserialize)]
struct Branch(VolumeId, u64);
request!(Branch, "mirror-branch", Option<ImageKind>);

/// The mirror has no standby for as long as this exists.
pub(in crate::volumes) struct Leaving(Arc<Part>);

impl Drop for Leaving {
    fn drop(&mut self) {
        self.0.leavers.fetch_sub(1, Ordering::SeqCst);
        self.0.news.fire();
    }
}

impl Volumes {
    pub(super) fn serve_branches(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, Branch(id, term)| {
            this.branch(id, from, term).map_err(failed)
        });
    }

    /// Has the voters call the standby stale, so that it cannot take over beside a move.
    pub(super) fn part_from_standby(&self, id: VolumeId) -> io::Result<Leaving> {
        let part = self.part(id)?;
        part.leavers.fetch_add(1, Ordering::SeqCst);
        let leaving = Leaving(part.clone());
        part.news.fire();
        let is_alone = || {
            // The timer may be about to pair.
            let _turn = lock(&part.turn);
            matches!(part.status(), Ok(Some(status)) if matches!(status.pairing, Pairing::Alone { .. }))
        };
        match timers::wait_until(VOTE_WITHIN, LOOK_EVERY, is_alone) {
            true => Ok(leaving),
            false => Err(io::Error::other("its second copy waits for a vote")),
        }
    }

    pub(super) fn sync_mirror(&self, id: VolumeId) -> io::Result<()> {
        Ok(rustix::fs::syncfs(File::open(proc_fd(&self.roots.directory_of(id)?))?)?)
    }

    /// Writes what the mirrors of this node have in memory. At the end of the nest, their servers are killed before the unmount.
    pub fn sync_mirrors(&self) -> io::Result<()> {
        let all = Vec::from_iter(lock(&self.mirrors).keys().copied());
        let mut own = all.into_iter().filter(|id| self.is_plain(*id));
        own.try_for_each(|id| self.sync_mirror(id))
    }

    /// Prepares both nodes for the copy that `link` leads. Does nothing unless the volume is a mirror.
    pub(in crate::volumes) fn prepare_mirror(
        &self,
        id: VolumeId,
        to: Slot,
        link: &Link,
    ) -> io::Result<Option<Leaving>> {
        if !self.is_mirror(id) {
            return Ok(None);
        }
        let ask = |order| link.ask(&Order::Volume(id, order), None).map(|(answer, _)| answer);
        let paired_in = self.term_with(id, to)?;
        if paired_in.is_some() {
            ask(VolumeOrder::Post(CopyTask::Survey))?;
            while matches!(ask(VolumeOrder::AwaitTasks)?, Fulfilled::Copy(CopyReport::Working(_))) {}
        }
        self.sync_mirror(id)?;
        // A term has one connection, so each flush of that sync has waited for the destination.
        let synced_in = self.term_with(id, to)?.filter(|term| paired_in == Some(*term));

        let leaving = self.part_from_standby(id)?;
        // A late request to follow must not find its own term at the destination.
        let term = self.find_mirror(id)?.2.term;
        self.vote_on_mirror(id, term, MirrorVote::EndTerm)?;
        let branched = self.tasks.peers.ask_within(to, &Branch(id, term + 1), WORK_WITHIN);
        let image = branched.map_err(|error| io::Error::other(unreachable(&error).message))?;
        if synced_in.is_some_and(|term| image == Some(ImageKind::Replica { term, is_whole: true })) {
            ask(VolumeOrder::Post(CopyTask::Vouch))?;
        }
        Ok(Some(leaving))
    }

    /// The term in which flushes wait for this node, if they do.
    fn term_with(&self, id: VolumeId, standby: Slot) -> io::Result<Option<u64>> {
        Ok(match self.part(id)?.status()?.map(|status| status.pairing) {
            Some(Pairing::Paired { node, term }) if node == standby => Some(term),
            _ => None,
        })
    }

    /// Fails if this node could not take a mirror in.
    pub(in crate::volumes) fn examine_mirror(&self, id: VolumeId) -> io::Result<()> {
        let (part, (.., mirror)) = (self.part(id)?, self.find_mirror(id)?);
        part.store.check_room(mirror.bytes)?;
        if part.is_mounted() {
            Ok(())
        } else {
            self.check_view_unused(id)
        }
    }

    fn branch(&self, id: VolumeId, owner: Slot, term: u64) -> io::Result<Option<ImageKind>> {
        let part = self.part(id)?;
        let mut memory = lock(&part.turn);
        let (path, mirror) = self.await_term(id, owner, term)?;
        if mirror.standby.is_some() {
            return Err(io::Error::other("the mirror still has a standby"));
        }
        match part.store.kind()? {
            Some(ImageKind::Mounted { since }) if since < mirror.seized => {
                return Err(io::Error::other("that node is still busy with its last copy"));
            }
            mounted @ Some(ImageKind::Mounted { .. }) => return Ok(mounted),
            Some(ImageKind::Replica { .. }) | None => {}
        }
        self.examine_mirror(id)?;
        memory.following = None;
        let image = part.store.kind()?;
        if !matches!(image, Some(ImageKind::Replica { is_whole: true, .. })) {
            part.store.remove()?;
            drop(part.store.reserve(mirror.bytes)?);
            conversion::format(&part.store, id)?;
        }
        part.store.set_kind(BLANK)?;
        let mounted = self
            .mount_image(&part, &mut memory, &path)
            .and_then(|()| self.mount(id));
        part.news.fire();
        mounted.map(|()| image)
    }

    /// The node to which the mirror of a run's first process goes without a whole copy.
    pub fn standby_for(&self, pid: Pid) -> Option<Slot> {
        let mut volumes = self.following(pid).into_iter();
        volumes.find_map(|id| self.find_mirror(id).ok()?.2.standby)
    }

    /// Waits until no mirror waits for this drained node. Returns the obstacle of one that still does.
    pub(crate) fn await_stale(&self) -> Option<Obstacle> {
        let own = Some(self.tasks.peers.own());
        let following = |table: &Members| {
            let mut all = table.register.volumes.iter();
            let found = all.find(|(_, volume)| volume.mirror.is_some_and(|mirror| mirror.standby == own));
            found.map(|(path, _)| path.clone())
        };
        let members = &self.tasks.peers.members;
        if members.table().register.drained.contains(&self.tasks.peers.own()) {
            members.wait_until(VOTE_WITHIN, |table| following(table).is_none());
            let (why, hint) = ("its writes still wait for the copy on this node", "drain it again");
            return following(&members.table()).map(|path| obstacle(Pid(0), "volume", path, why, hint));
        }
        None
    }
}
