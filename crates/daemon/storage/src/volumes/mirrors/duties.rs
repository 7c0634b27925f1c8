//! Does what `dunlin_cluster::mirrors` asks of this node.

use super::{Memory, Part};
use crate::volumes::Volumes;
use dunlin_cluster::mirrors::{Holding, MirrorDuty, MirrorVote, duty};
use dunlin_cluster::register::Amendment;
use dunlin_mirror::control::ServerOrder;
use dunlin_peers::events::What;
use dunlin_peers::timers::{self, Next};
use dunlin_proto::mirrors::{ImageKind, Mirror, Pairing};
use dunlin_proto::volumes::{Volume, VolumeId};
use dunlin_sys::mutex::lock;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The pause after a duty that has failed, or that has found nothing to do yet.
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// A step that has changed something is followed by the next one at once. This keeps a vote without effect from spinning.
const FOLLOWS_AFTER: Duration = Duration::from_millis(2);

pub(super) fn step(volumes: &Weak<Volumes>, part: &Arc<Part>) -> Next {
    let Some(volumes) = volumes.upgrade() else {
        return Next::Never;
    };
    let done = volumes.do_mirror_duty(part, &mut lock(&part.turn));
    let fault = done.as_ref().err().map(ToString::to_string);
    let earlier = std::mem::replace(&mut *lock(&part.fault), fault.clone());
    if let Some(why) = fault.filter(|why| earlier.as_ref() != Some(why)) {
        tracing::warn!(id = part.id.0, why, "a mirror waits");
    }
    done.unwrap_or(Next::After(RETRY_AFTER))
}

impl Volumes {
    fn do_mirror_duty(self: &Arc<Self>, part: &Arc<Part>, memory: &mut Memory) -> io::Result<Next> {
        // The table must be at least as new as the term of the server.
        let server = part.status()?.map(|status| status.pairing);
        let table = self.tasks.peers.members.table();
        let mut all = table.register.volumes.iter();
        let found =
            all.find_map(|(path, volume)| Some((path, volume, volume.mirror.filter(|_| volume.id == part.id)?)));
        let Some((path, volume, mirror)) = found else {
            return self.forget_mirror(part, memory).map(|()| Next::Never);
        };
        match server {
            Some(pairing) => watch(part, pairing)?,
            None => memory.unserved_in = memory.unserved_in.or(Some(mirror.term)),
        }
        memory.following.take_if(|following| following.term < mirror.term);
        self.announce_copies(path, volume, &mirror, memory);

        // An owner must not make its standby stale for an image that it cannot mount.
        let is_unserved = server.is_none() && part.is_mounted();
        let image = is_unserved
            .then(|| part.store.probe())
            .transpose()
            .and_then(|_| part.store.kind());
        let holding = Holding {
            image: image.as_ref().ok().copied().flatten(),
            server,
            unserved_in: memory.unserved_in,
            is_leaving: part.leavers.load(Ordering::SeqCst) > 0,
        };
        match duty(self.tasks.peers.own(), (volume, &mirror), &table, holding) {
            MirrorDuty::Wait if server == Some(Pairing::Failed) => {
                return Err(io::Error::other(
                    "its disk has failed, and no other copy is current; mend the disk, and reboot",
                ));
            }
            MirrorDuty::Wait => return image.map(|_| Next::Idle),
            MirrorDuty::Vote(vote) => self.vote_on_mirror(part.id, mirror.term, vote)?,
            MirrorDuty::Adopt => {
                memory.following = None;
                part.store.set_kind(ImageKind::Mounted { since: volume.epoch })?;
                // No server of this node has run since the vote.
                memory.unserved_in = Some(0);
                self.tasks.events.record(&What::MirrorTaken(path.clone()));
            }
            MirrorDuty::Mount => self.mount_image(part, memory, path)?,
            MirrorDuty::Release => drop(part.server.ask(ServerOrder::Release(mirror.term), None)?),
            MirrorDuty::Pair => {
                if !self.find_standby(part, &mut memory.search, (volume, &mirror), &table) {
                    return Ok(Next::Within(RETRY_AFTER));
                }
            }
            MirrorDuty::Yield => {
                self.kill_users(part.id);
                part.store
                    .give_up(!matches!(server, Some(Pairing::Broken | Pairing::Failed)));
                self.uncover_directory(part, path, Duration::ZERO)?;
            }
            MirrorDuty::Unmount => {
                self.kill_users(part.id);
                self.uncover_directory(part, path, Duration::ZERO)?;
            }
            MirrorDuty::Fail => drop(part.server.ask(ServerOrder::Fail, None)?),
            MirrorDuty::Lack => {
                image?;
                let image = part.store.image_path();
                return Err(io::Error::other(format!(
                    "{} is missing; mount its disk, and reboot",
                    image.display()
                )));
            }
        }
        Ok(Next::Within(FOLLOWS_AFTER))
    }

    pub(super) fn vote_on_mirror(&self, id: VolumeId, term: u64, vote: MirrorVote) -> io::Result<()> {
        let voted = self.tasks.consensus.amend(Amendment::Mirror(id, term, vote));
        voted.map_err(|why| io::Error::other(format!("it waits for a vote: {}", why.message)))
    }

    /// The owner tells of each change of the standby.
    fn announce_copies(&self, path: &str, volume: &Volume, mirror: &Mirror, memory: &mut Memory) {
        let is_owner = volume.owner == self.tasks.peers.own();
        let standby = mirror.standby.filter(|_| is_owner);
        if std::mem::replace(&mut memory.announced, standby) == standby || !is_owner {
            return;
        }
        self.tasks.events.record(&match standby {
            Some(node) => What::TwoCopies(path.into(), self.tasks.peers.name(node)),
            None => What::OneCopy(path.into()),
        });
    }

    /// The register has lost the mirror. Its image stays, because it may be all that is left.
    fn forget_mirror(&self, part: &Part, memory: &mut Memory) -> io::Result<()> {
        memory.following = None;
        if let Some(path) = self.point_of_image(part.id)? {
            self.kill_users(part.id);
            self.uncover_directory(part, &path, Duration::ZERO)?;
        }
        lock(&self.mirrors).remove(&part.id);
        Ok(())
    }
}

/// Has a thread wake the timer whenever the server has another pairing, or has ended.
fn watch(part: &Arc<Part>, mut seen: Pairing) -> io::Result<()> {
    if part.is_watched.swap(true, Ordering::SeqCst) {
        return Ok(());
    }
    let (server, weak) = (part.server.clone(), Arc::downgrade(part));
    let watching = timers::spawn("mirror news", move || {
        loop {
            let status = server.ask(ServerOrder::AwaitChange(seen), None);
            let Some(part) = weak.upgrade() else { return };
            let Ok(Some(status)) = status else {
                part.is_watched.store(false, Ordering::SeqCst);
                return part.news.fire();
            };
            if std::mem::replace(&mut seen, status.pairing) != seen {
                part.news.fire();
            }
        }
    });
    watching.inspect_err(|_| part.is_watched.store(false, Ordering::SeqCst))
}
