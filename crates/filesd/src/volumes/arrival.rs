//! The destination's part in a move: it receives the copy, and makes it the volume at the commit.

use super::disk::COPY;
use super::receiver::{Arrived, MOST_UNNAMED, Receiver, tell};
use super::sender::PATIENCE;
use super::steps::{CopyStep, Receipt};
use super::{NEWS_WITHIN, State, Stored, Volume, Work};
use crate::server::Numbering;
use dunlin_files::control::{CopyReport, Wish};
use dunlin_files::local::{Inode, stat_at};
use dunlin_files::wire::MAX_FRAME;
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{CopyKind, Offer};
use dunlin_sys::mutex::{lock, lock_after};
use dunlin_sys::stat_shim::renumbering::Renumbering;
use dunlin_transport::Channel;
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The programs get the disk and the CPUs first.
const STORED_AFTER: Duration = Duration::from_millis(100);

impl State {
    fn arrived(&self) -> Option<Arc<Arrived>> {
        match &self.work {
            Some(Work::Receiving(.., arrived)) => Some(arrived.clone()),
            Some(Work::Sending(..) | Work::Pruning) | None => None,
        }
    }

    fn is_whole_for(&self, offer: Offer) -> bool {
        (self.stored.copy, self.stored.offer) == (CopyKind::Whole, Some(offer))
    }
}

impl Volume {
    /// Takes a copy from the owner. That sends no step before the first receipt, so no late one of an earlier attempt can
    /// change a whole copy.
    pub fn receive(self: &Arc<Self>, from: Slot, mut channel: Channel) -> io::Result<()> {
        channel.set_read_timeout(Some(PATIENCE))?;
        channel.set_write_timeout(Some(PATIENCE))?;
        let received = self
            .begin_receiving(from, &mut channel)
            .and_then(|(arrived, epoch, taken)| {
                let had_copy = self.disk.has_copy() || lock(&self.state).stored.is_placed;
                let last = self.take_copy(&mut channel, &arrived, epoch, taken);
                self.end_receiving(last.is_ok() && !had_copy);
                last
            });
        let why = received.map_or_else(|error| error.to_string(), |()| "the copy is discarded".into());
        tell(&mut channel, &Receipt::Failed(why))?;
        // A close with unread steps would reset the connection, and the receipt could be lost.
        io::copy(&mut channel, &mut io::sink()).map(drop)
    }

    /// Returns the epoch, and the bytes that the files take.
    fn begin_receiving(&self, from: Slot, channel: &mut Channel) -> io::Result<(Arc<Arrived>, u64, u64)> {
        let is_busy = |state: &State| state.work.is_some() || state.stored.copy == CopyKind::Live || state.is_lost;
        let busy = || io::Error::other("that node is still busy with its last copy");
        if is_busy(&lock_after(&self.state, &self.changed, NEWS_WITHIN, is_busy)) {
            return Err(busy());
        }
        tell(channel, &Receipt::Done)?;
        let CopyStep::Begin(epoch, taken) = frame::read_within(channel, MAX_FRAME)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };

        let mut state = lock(&self.state);
        if is_busy(&state) || epoch < state.stored.epoch {
            return Err(busy());
        }
        let arrived = Arc::new(Arrived {
            numbering: Arc::new(Numbering::of_epoch(epoch)),
            unnamed: Default::default(),
        });
        state.work = Some(Work::Receiving(from, channel.socket().try_clone()?, arrived.clone()));
        Ok((arrived, epoch, taken))
    }

    /// A whole copy waits for the outcome of its move.
    fn end_receiving(&self, removes: bool) {
        let stored = lock(&self.state).stored;
        if stored.copy == CopyKind::Old && stored.is_placed {
            let old = self
                .disk
                .set_aside(stored.epoch)
                .inspect(|old| lock(&self.state).stored = *old);
            if let Err(error) = old.and_then(|_| removes.then(|| self.disk.remove(COPY)).transpose()) {
                tracing::warn!(%error, "an unfinished copy stays in the directory of its volume");
            }
        }
        lock(&self.state).work = None;
        self.changed.notify_all();
        self.daemon.wish(Wish::Volumes);
    }

    /// Returns without an error only if the copy is to be discarded.
    fn take_copy(&self, channel: &mut Channel, arrived: &Arrived, epoch: u64, taken: u64) -> io::Result<()> {
        let placed = Stored {
            is_placed: true,
            ..Stored::of(CopyKind::Old, epoch)
        };
        if lock(&self.state).stored.is_placed {
            self.reopen(placed)?;
        } else {
            self.disk.check_empty()?;
            lock(&self.state).stored = placed;
            self.disk.place(epoch)?;
        }
        let mut receiver = Receiver::new(&self.disk, arrived)?;
        receiver.tell_of_old_copy(channel, taken)?;
        loop {
            let server = self.new_server()?;
            server.table.inherit_numbers(arrived.numbering.clone());
            let mut step = receiver.receive(channel, &server)?;
            if let CopyStep::Seal(offer) = step {
                receiver.seal()?;
                let whole = Stored {
                    copy: CopyKind::Whole,
                    offer: Some(offer),
                    ..placed
                };
                self.disk.write(whole, true)?;
                let mut state = lock(&self.state);
                state.stored = whole;
                state.server = Some(server);
                drop(state);
                self.changed.notify_all();
                tell(channel, &Receipt::Done)?;
                step = receiver.next_step(channel)?;
                self.reopen(placed)?;
            }
            match step {
                CopyStep::Withhold(offer, why) => {
                    lock(&self.state).withheld = Some((offer, why));
                    self.changed.notify_all();
                }
                CopyStep::Reopen => receiver.reopen()?,
                CopyStep::Discard => return Ok(()),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
            tell(channel, &Receipt::Done)?;
        }
    }

    /// The owner has withdrawn its offer, or it would send nothing.
    fn reopen(&self, placed: Stored) -> io::Result<()> {
        let mut state = lock(&self.state);
        if state.stored.copy == CopyKind::Live {
            return Err(io::ErrorKind::InvalidData.into());
        }
        state.end_server();
        self.store(&mut state, placed)
    }

    /// The numbers and ctimes that the view shows of the files on this disk. It begins the record of [`Volume::news`].
    pub fn numbers(&self) -> io::Result<Renumbering> {
        let arrived = lock(&self.state).arrived();
        let numbering = match arrived {
            Some(arrived) => {
                lock(&arrived.unnamed).clear();
                arrived.numbering.clone()
            }
            None => self.server(NEWS_WITHIN)?.table.numbering(),
        };
        Ok(numbering.all(Inode::of(&stat_at(self.disk.tree().top, b"")?)))
    }

    /// The rows that the copy has changed since then, and the files that have lost a name. `None` if those are too many.
    pub fn news(&self) -> io::Result<(Renumbering, Option<Vec<u64>>)> {
        let arrived = lock(&self.state)
            .arrived()
            .ok_or(io::Error::other("its copy has ended"))?;
        let unnamed = Vec::from_iter(lock(&arrived.unnamed).iter().copied());
        Ok((
            arrived.numbering.recent(),
            (unnamed.len() <= MOST_UNNAMED).then_some(unnamed),
        ))
    }

    /// Waits a while until the copy is whole and durable.
    pub fn await_whole(&self, offer: Offer, within: Duration) -> CopyReport {
        let report = |state: &State| match &state.withheld {
            _ if state.is_whole_for(offer) => CopyReport::Done(0),
            Some((withheld, why)) if *withheld == offer => CopyReport::Hindered(why.clone()),
            _ if state.arrived().is_none() => CopyReport::Failed("its copy has ended".into()),
            _ => CopyReport::Working(0),
        };
        let is_working = |state: &State| matches!(report(state), CopyReport::Working(_));
        report(&lock_after(&self.state, &self.changed, within, is_working))
    }

    /// The move is committed, so the copy is the volume. Nothing is stored before the programs run: the owner's offer and
    /// the whole copy lead to the same end after a power cut.
    pub fn take(self: &Arc<Self>, offer: Offer) -> io::Result<()> {
        let mut state = lock(&self.state);
        if !state.is_whole_for(offer) {
            return (state.stored.copy == CopyKind::Live)
                .then_some(())
                .ok_or(Errno::INVAL.into());
        }
        let live = Stored::of(CopyKind::Live, state.stored.epoch + 1);
        self.open_passage(&mut state)?;
        state.stored = live;
        let volume = self.clone();
        crate::reactor::after(STORED_AFTER, "taken", move || {
            let state = lock(&volume.state);
            if let Some(Err(error)) = (state.stored == live).then(|| volume.disk.write(live, true)) {
                tracing::warn!(%error, "the arrival of a volume is not stored");
            }
            drop(state);
            volume.keep_room();
        });
        Ok(())
    }
}
