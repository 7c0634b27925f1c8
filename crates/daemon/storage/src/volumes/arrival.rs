//! The steps by which a volume arrives on this node in a move. See docs/design/volumes.md.

use super::{VolumeError, Volumes};
use dunlin_files::control::{CopyReport, Fulfilled, Order, VolumeOrder};
use dunlin_peers::events::What;
use dunlin_peers::failure::log;
use dunlin_proto::ids::MoveId;
use dunlin_proto::volumes::{Offer, VolumeId};
use dunlin_sys::stat_shim::renumbering::Renumbering;
use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// How long the commit tries to reach a file service that has just been killed.
const TAKEN_WITHIN: Duration = Duration::from_secs(10);

/// What the rounds have done since [`Volumes::numbers`].
pub struct News {
    /// The rows that they have changed.
    pub numbers: Renumbering,
    /// The inode numbers of the files that have lost a name. `None` if they are too many.
    pub unnamed: Option<HashSet<u64>>,
}

fn read(file: Option<OwnedFd>) -> io::Result<Renumbering> {
    let file = File::from(file.ok_or(io::ErrorKind::InvalidData)?);
    let fetch = |length| {
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, 0).ok().map(|()| bytes)
    };
    Renumbering::read(fetch).ok_or(io::ErrorKind::InvalidData.into())
}

impl Volumes {
    /// Whether the programs of this node have the plain directory of a volume.
    pub fn is_plain(&self, id: VolumeId) -> bool {
        self.roots.volume(id).is_ok_and(|volume| volume.is_plain())
    }

    /// What the view of a volume shows of the files on this node's disk, which has the volume or is getting it.
    pub fn numbers(&self, id: VolumeId) -> io::Result<Renumbering> {
        read(
            self.roots
                .link()?
                .ask(&Order::Volume(id, VolumeOrder::Numbers), None)?
                .1,
        )
    }

    /// Call it after the last round.
    pub fn news(&self, id: VolumeId) -> io::Result<News> {
        let (answer, file) = self.roots.link()?.ask(&Order::Volume(id, VolumeOrder::News), None)?;
        Ok(News {
            numbers: read(file)?,
            unnamed: match answer {
                Fulfilled::Numbers(all) => Some(all.into_iter().collect()),
                _ => None,
            },
        })
    }

    fn offer_here(&self, by: MoveId) -> Offer {
        Offer {
            by,
            to: self.tasks.peers.own(),
        }
    }

    /// Returns when the copy is whole and durable. The move may be committed then. `goes_on` tells whether that is still wanted.
    pub fn await_whole(&self, id: VolumeId, by: MoveId, goes_on: &dyn Fn() -> bool) -> Result<(), VolumeError> {
        let offer = self.offer_here(by);
        let error = |why: String, is_passing| self.error(id, offer.to, why, is_passing);
        while goes_on() {
            match self.roots.tend(id, VolumeOrder::AwaitWhole(offer)) {
                Ok(Fulfilled::Copy(CopyReport::Done(_))) => return Ok(()),
                Ok(Fulfilled::Copy(CopyReport::Hindered(why))) => return Err(error(why, true)),
                Ok(Fulfilled::Copy(CopyReport::Failed(why))) => return Err(error(why, false)),
                Ok(_) => {}
                Err(failure) => return Err(error(failure.to_string(), false)),
            }
        }
        Err(error("its copy is not complete in time".into(), true))
    }

    /// The move is committed. Returns when its processes can run.
    pub fn take(&self, id: VolumeId, by: MoveId) {
        let deadline = Instant::now() + TAKEN_WITHIN;
        let take = || {
            self.roots
                .tend(id, VolumeOrder::Take(self.offer_here(by)))
                .and_then(|_| self.roots.uncover(id))
        };
        let mut taken = take();
        while taken.is_err() && Instant::now() < deadline {
            std::thread::sleep(TAKEN_WITHIN / 200);
            self.mount_all();
            taken = take();
        }
        log("taking a volume over", taken);
    }

    /// The processes of that move run.
    pub fn note_arrival(&self, id: VolumeId) {
        if let Ok((path, volume)) = self.find(id) {
            self.tasks.events.record(&What::VolumeArrived(path, volume.uid));
        }
        // A client may have died while the last owner told of it.
        self.roots.follow_members();
        self.roots.announce_volumes();
    }

    /// The volumes of a move that an earlier daemon has begun. One that it has taken may be covered still.
    pub fn awaited_by(&self, by: MoveId) -> Vec<VolumeId> {
        self.mount_all();
        let is_awaited = |id: &VolumeId| {
            self.status(*id).is_ok_and(|status| {
                let is_taken = status.standing.role == dunlin_proto::volumes::VolumeRole::Serving
                    && status.standing.offer.is_none();
                status.standing.offer == Some(self.offer_here(by)) || is_taken && !self.is_plain(*id)
            })
        };
        self.roots
            .mounted_volumes()
            .into_iter()
            .map(|(id, _)| id)
            .filter(is_awaited)
            .collect()
    }
}
