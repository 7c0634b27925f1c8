//! The owner's part in a move: the copy, the offer, and what becomes of that.

use super::lead::{End, Lead};
use super::survey::survey;
use super::{NEWS_WITHIN, State, Stored, Volume, Work, sender};
use crate::server::Passage;
use crate::server::blocker::OpenBlocker;
use dunlin_files::control::{CopyReport, CopyTask, Wish};
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{Offer, VolumeRole};
use dunlin_sys::mutex::{lock, lock_after};
use dunlin_transport::Channel;
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long the freeze waits for the calls of other nodes that are under way, such as a large fsync(2).
const CALLS_END_WITHIN: Duration = Duration::from_millis(250);

/// The daemon's end of a copy, which lasts as long as its connection.
pub(crate) struct Leader {
    volume: Arc<Volume>,
    lead: Arc<Lead>,
    /// The offer that it has made last.
    offer: Option<Offer>,
}

impl State {
    fn can_send(&self) -> bool {
        self.role == VolumeRole::Serving && self.work.is_none() && self.stored.offer.is_none()
    }
}

impl Volume {
    /// Expects a connection to this node for a copy. That of the last move may be about to end.
    pub fn lead(self: &Arc<Self>, to: Slot, record: Option<OwnedFd>) -> io::Result<Leader> {
        // A directory of the user under that name would not be copied, and would keep the old copy from being set aside.
        self.disk.existing_private()?;
        let is_busy = |state: &State| !state.can_send() || state.lead.strong_count() > 0;
        let mut state = lock_after(&self.state, &self.changed, NEWS_WITHIN, is_busy);
        if is_busy(&state) {
            return Err(io::Error::other("it is just changing its node"));
        }
        let blocker = OpenBlocker::start_refusing(self.daemon.clone(), self.disk.tree().top);
        let blocker = blocker.inspect_err(|error| tracing::warn!(%error, "only a mount guards the end of a copy"));
        let lead = Arc::new(Lead::new(to, record, blocker.ok()));
        state.lead = Arc::downgrade(&lead);
        Ok(Leader {
            volume: self.clone(),
            lead,
            offer: None,
        })
    }

    /// Begins that copy.
    pub fn send(self: &Arc<Self>, to: Slot, channel: Channel) -> io::Result<()> {
        let mut state = lock(&self.state);
        let server = state.server.clone().filter(|_| state.can_send()).ok_or(Errno::AGAIN)?;
        let lead = state.lead.upgrade().filter(|lead| lead.to == to).ok_or(Errno::AGAIN)?;
        let work = Work::Sending(lead.clone(), channel.socket().try_clone()?);
        let epoch = state.stored.epoch;
        let volume = self.clone();
        dunlin_sys::threads::spawn("volume", move || {
            if let Err(error) = sender::send(&volume, &server, &lead, epoch, channel) {
                lead.fail(&error);
            }
            lock(&volume.state).work = None;
            volume.changed.notify_all();
            volume.daemon.wish(Wish::Volumes);
        })?;
        state.lead = Weak::new();
        state.work = Some(work);
        Ok(())
    }

    /// The volume stays. Programs may write to it when this returns.
    pub fn withdraw(&self, offer: Offer) -> io::Result<()> {
        let mut state = lock(&self.state);
        if state.stored.offer != Some(offer) || matches!(state.role, VolumeRole::Given(_)) {
            return Ok(());
        }
        let kept = Stored {
            offer: None,
            ..state.stored
        };
        // An offer that comes back after a power cut does no harm, unless its copy is whole.
        self.disk.write(kept, state.may_be_whole)?;
        self.admit_writers(&mut state)?;
        state.stored = kept;
        state.may_be_whole = false;
        state.server.iter().for_each(|server| server.set_passage(Passage::Open));
        if let Some(Work::Sending(lead, _)) = &state.work {
            lead.post(CopyTask::Resume);
        }
        self.changed.notify_all();
        Ok(())
    }

    /// Ends what the seal has begun.
    pub(super) fn admit_writers(&self, state: &mut State) -> io::Result<()> {
        if let Some(blocker) = &state.blocker {
            blocker.set_active(self.disk.tree().top, false)?;
        }
        state.blocker = None;
        Ok(())
    }

    /// The copy of this offer is the volume now.
    pub fn give(&self, offer: Offer) {
        let mut state = lock(&self.state);
        if state.stored.offer == Some(offer) {
            state.role = VolumeRole::Given(offer.to);
            if let Some(Work::Sending(lead, _)) = &state.work {
                lead.end(End::Leave);
            }
        }
    }
}

impl Leader {
    /// Stores that another node may get the volume by this move. A reboot must not serve it without asking that node.
    pub fn offer(&mut self, offer: Offer) -> io::Result<()> {
        let mut state = lock(&self.volume.state);
        if state.role != VolumeRole::Serving || state.stored.offer.is_some() || offer.to != self.lead.to {
            return Err(io::Error::other("it is just changing its node"));
        }
        let offered = Stored {
            offer: Some(offer),
            ..state.stored
        };
        self.offer = Some(offer);
        self.volume.store(&mut state, offered)
    }

    /// Gives the copy a task. Returns the obstacle if that cannot begin.
    pub fn post(&self, task: CopyTask) -> io::Result<Option<String>> {
        match &task {
            CopyTask::Survey => return self.begin_survey().map(|()| None),
            CopyTask::Vouch => {
                self.lead.is_vouched.store(true, Ordering::SeqCst);
                return Ok(None);
            }
            CopyTask::Still => {
                let server = self.volume.server(Duration::ZERO)?;
                if !server.hold_calls(CALLS_END_WITHIN) {
                    return Ok(Some("a call of another node on one of its files does not end".into()));
                }
            }
            CopyTask::Seal { offer, .. } => {
                let mut state = lock(&self.volume.state);
                if state.stored.offer != Some(*offer) {
                    return Err(Errno::INVAL.into());
                }
                if let Some(blocker) = self.lead.blocker.as_ref().filter(|_| state.blocker.is_none()) {
                    blocker.set_active(self.volume.disk.tree().top, true)?;
                    state.blocker = Some(blocker.clone());
                }
                state.may_be_whole = true;
            }
            _ => {}
        }
        self.lead.post(task);
        Ok(None)
    }

    fn begin_survey(&self) -> io::Result<()> {
        let server = self.volume.server(Duration::ZERO)?;
        let volume = self.volume.clone();
        let lead = self.lead.clone();
        lead.post(CopyTask::Survey);
        let work = move || {
            match survey(volume.disk.tree(), &server, &lead) {
                Ok(census) => *lock(&lead.survey) = Some(census),
                Err(error) => tracing::warn!(%error, "the survey of a volume has failed, so all files are compared"),
            }
            lead.finish(None, Duration::ZERO);
        };
        dunlin_sys::threads::spawn("survey", work).map(drop)
    }

    pub fn report(&self, within: Duration) -> CopyReport {
        self.lead.report(within)
    }

    /// The move is given up. A copy that may be whole stays, because the move may still be committed.
    pub fn discard(self) {
        if !lock(&self.volume.state).may_be_whole {
            self.lead.end(End::Discard);
        }
    }
}

impl Drop for Leader {
    /// Stopped programs go on by themselves if their daemon dies before it has parked them. Only then is the copy sealed.
    fn drop(&mut self) {
        self.lead.end(End::Leave);
        let may_be_whole = lock(&self.volume.state).may_be_whole;
        if let Some(Err(error)) = self
            .offer
            .filter(|_| !may_be_whole)
            .map(|offer| self.volume.withdraw(offer))
        {
            tracing::warn!(%error, "the offer of a volume stands");
        }
    }
}
