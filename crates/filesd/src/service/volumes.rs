//! Carries out the daemon's orders about one volume.

use super::{Service, Visit};
use crate::client::Route;
use crate::volumes::{Aim, Volume};
use dunlin_files::control::{FileSet, Fulfilled, VolumeOrder};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::description_locks::marks::Mark;
use dunlin_sys::mutex::lock;
use rustix::io::{Errno, Result};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

/// How long an order waits for a copy. The daemon tells of the progress in between.
const MOMENT: Duration = Duration::from_millis(200);

impl Service {
    pub(super) fn volume(&self, id: VolumeId) -> Result<Arc<Volume>> {
        lock(&self.volumes).get(&id).cloned().ok_or(Errno::NODEV)
    }

    pub(super) fn tend(
        &self,
        id: VolumeId,
        order: VolumeOrder,
        fd: Result<OwnedFd>,
        Visit {
            leader,
            bypass,
            callers,
            ..
        }: &mut Visit,
        returned: &mut Option<OwnedFd>,
    ) -> io::Result<Fulfilled> {
        let volume = self.volume(id);
        match order {
            VolumeOrder::Open(setup) => {
                let new = Volume::open(id, setup, &fd?, (self.daemon.clone(), self.server.clone()))?;
                lock(&self.volumes).entry(id).or_insert(Arc::new(new));
            }
            VolumeOrder::Directory => *returned = volume.ok().map(|it| it.directory()).transpose()?,
            VolumeOrder::Cover(device) => self.server.covers.add(id, device, volume?.directory()?)?,
            VolumeOrder::Follow(owner, is_dead) => {
                let (volume, lanes) = (volume?, &self.view(FileSet::Volume(id))?.lanes);
                let foreign = self.server.covers.device_of(id).filter(|_| owner != volume.own);
                lock(&self.marks).insert(id, foreign.map(Mark::Device).and_then(crate::pids::mark));
                lanes.set_route(if owner == volume.own {
                    Route::Here(volume)
                } else {
                    Route::To(owner)
                });
                lanes.set_dead(is_dead);
            }
            VolumeOrder::Status => return Ok(Fulfilled::Volume(volume?.status())),
            VolumeOrder::Serve(seen, epoch) => volume?.serve(seen, epoch)?,
            VolumeOrder::Cede(seen, epoch) => volume?.cede(seen, epoch)?,
            VolumeOrder::Fail => volume?.fail(),
            VolumeOrder::Measure => return volume?.measure().map(Fulfilled::Number),
            VolumeOrder::CheckRoom(taken) => volume?.check_room(taken)?,
            VolumeOrder::Prune => volume?.prune()?,
            VolumeOrder::Lead(to) => *leader = Some(volume?.lead(to)?),
            VolumeOrder::AwaitLead => {
                if !leader.as_ref().ok_or(Errno::INVAL)?.0.await_release(MOMENT) {
                    return Ok(Fulfilled::Number(volume?.left()));
                }
            }
            VolumeOrder::EndLead(hands_over) => {
                let aim = if hands_over { Aim::HandOver } else { Aim::Discard };
                leader.take().ok_or(Errno::INVAL)?.0.decide(aim);
            }
            VolumeOrder::AwaitHandover => volume?.await_handover(MOMENT),
            VolumeOrder::Bypass => *bypass = Some(volume?.bypass(false)?),
            VolumeOrder::BypassAtStart => {
                *bypass = Some(volume?.bypass(true)?);
                // The pins of its last start may have the numbers of a server that was just replaced.
                self.view(FileSet::Volume(id))?.unpin_all();
            }
            VolumeOrder::HoldCallers => *callers = Some(self.view(FileSet::Volume(id))?.hold_callers()),
            VolumeOrder::AwaitEchoes => {
                // Any other error of a volume's order becomes a text, but the program needs the number.
                if let Err(error) = self.view(FileSet::Volume(id))?.prepare_watch() {
                    return Ok(Fulfilled::Failed(error.raw_os_error()));
                }
            }
            VolumeOrder::Unpin => self.view(FileSet::Volume(id))?.unpin_all(),
            VolumeOrder::CheckBypass => return volume?.check_bypass().map(Fulfilled::Number),
            VolumeOrder::Renumber => *returned = Some(volume?.renumber()?),
            VolumeOrder::ReclaimNode(node) => {
                *returned = Some(volume?.server(Duration::ZERO)?.table.any_node(node)?.file.try_clone()?);
            }
            VolumeOrder::ReclaimOpening(opening) => *returned = Some(volume?.server(Duration::ZERO)?.reclaim(opening)?),
            VolumeOrder::TakeEchoes => return Ok(Fulfilled::Echoes(volume?.take_echoes())),
            VolumeOrder::Unwatched(node, ago_us) => volume?.echoes.note_unwatched(node, Duration::from_micros(ago_us)),
            VolumeOrder::Watched => _ = volume?.note_conflict(false),
            VolumeOrder::Covered(obstacle) => volume?.covered(obstacle)?,
            VolumeOrder::Forget => {
                self.server.covers.remove(id);
                lock(&self.marks).remove(&id);
                lock(&self.views)
                    .remove(&FileSet::Volume(id))
                    .inspect(|view| view.lanes.set_dead(true));
                lock(&self.volumes).remove(&id);
                volume.map_or(Ok(()), |volume| volume.forget())?;
            }
        }
        Ok(Fulfilled::Done)
    }
}
