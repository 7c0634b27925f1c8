//! Carries out the daemon's orders about one volume.

use super::{Service, Visit};
use crate::client::Route;
use crate::volumes::Volume;
use dunlin_files::control::{CopyReport, FileSet, Fulfilled, VolumeOrder};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::description_locks::marks::Mark;
use dunlin_sys::mutex::lock;
use dunlin_sys::stat_shim::renumbering::Renumbering;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{Errno, Result};
use std::fs::File;
use std::io::{self, Write};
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
        Visit { leader, .. }: &mut Visit,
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
            VolumeOrder::Follow {
                owner,
                is_dead,
                whereabouts,
            } => {
                let (volume, view) = (volume?, self.view(FileSet::Volume(id))?);
                view.set_whereabouts(whereabouts);
                let lanes = &view.lanes;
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
            VolumeOrder::Lead(to) => *leader = Some(volume?.lead(to, fd.ok())?),
            VolumeOrder::Offer(offer) => leader.as_mut().ok_or(Errno::INVAL)?.offer(offer)?,
            VolumeOrder::Post(task) => {
                if let Some(obstacle) = leader.as_ref().ok_or(Errno::INVAL)?.post(task)? {
                    return Ok(Fulfilled::Copy(CopyReport::Hindered(obstacle)));
                }
            }
            VolumeOrder::AwaitTasks => return Ok(Fulfilled::Copy(leader.as_ref().ok_or(Errno::INVAL)?.report(MOMENT))),
            VolumeOrder::Discard => leader.take().ok_or(Errno::INVAL)?.discard(),
            VolumeOrder::Withdraw(offer) => volume?.withdraw(offer)?,
            VolumeOrder::Give(offer) => volume?.give(offer),
            VolumeOrder::Numbers => *returned = Some(file_with(&volume?.numbers()?)?),
            VolumeOrder::News => {
                let (numbers, unnamed) = volume?.news()?;
                *returned = Some(file_with(&numbers)?);
                return Ok(unnamed.map_or(Fulfilled::Done, Fulfilled::Numbers));
            }
            VolumeOrder::AwaitWhole(offer) => return Ok(Fulfilled::Copy(volume?.await_whole(offer, MOMENT))),
            VolumeOrder::Take(offer) => volume?.take(offer)?,
            VolumeOrder::ReclaimNode(node) => {
                *returned = Some(volume?.server(Duration::ZERO)?.table.any_node(node)?.file.try_clone()?);
            }
            VolumeOrder::ReclaimOpening(opening) => *returned = Some(volume?.server(Duration::ZERO)?.reclaim(opening)?),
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

/// A renumbering is too large for a message.
fn file_with(numbers: &Renumbering) -> io::Result<OwnedFd> {
    let mut file = File::from(memfd_create("dunlin-numbers", MemfdFlags::CLOEXEC)?);
    file.write_all(numbers.bytes())?;
    Ok(file.into())
}
