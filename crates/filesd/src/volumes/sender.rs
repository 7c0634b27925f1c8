//! Carries out the daemon's tasks for the copy of a volume, and keeps the copy close between them.

use super::Volume;
use super::census::Census;
use super::content::Feed;
use super::lead::{End, Lead};
use super::outsiders::{Outsiders, WrittenFile, busy};
use super::rounds::{Plan, Rounds};
use super::steps::{CopyStep, SessionState};
use crate::server::Server;
use dunlin_files::control::CopyTask;
use dunlin_files::local::Inode;
use dunlin_proto::volumes::Offer;
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long the other side may be silent. It may write much back to its disk, or read many names.
pub(super) const PATIENCE: Duration = Duration::from_secs(300);
/// The same while the programs are stopped.
const FROZEN_PATIENCE: Duration = Duration::from_secs(4);
/// The shortest pause between the rounds of a copy that is close.
const REST: Duration = Duration::from_millis(250);
/// A round with less work is hardly longer than an empty one.
const LITTLE_WORK: u64 = 512 << 10;
/// After so many rounds that leave three quarters of the work, the copy comes no closer.
const MAX_FUTILE: u32 = 2;
/// A larger volume is not compared whole while its programs are stopped. The move is tried again instead.
const MOST_COMPARED: u64 = 64 << 20;

struct Sender<'a> {
    volume: &'a Volume,
    lead: &'a Lead,
    rounds: Rounds<'a>,
    stage: Stage,
    /// The work of the last round, and its time.
    last: (u64, Duration),
    /// Whether the search for hidden users is done.
    has_searched: bool,
    /// The files for which that search has left the answer to the freeze.
    doubtful: Vec<WrittenFile>,
    /// Whether a freeze has found a hidden user. No later search leaves it to the freeze.
    has_hidden_user: bool,
}

enum Stage {
    /// The programs run.
    Running,
    /// They are stopped. From now on, a change is an obstacle, because they are captured with the paths of their files.
    Still,
    /// The attempt has met this obstacle.
    Hindered(String),
    /// The receiver has stored that its copy is whole.
    Sealed,
}

/// Returns when the copy has been ended, or has failed.
pub(super) fn send(volume: &Volume, server: &Server, lead: &Lead, epoch: u64, channel: Channel) -> io::Result<()> {
    let surveyed = lock(&lead.survey).take();
    let census = surveyed.map_or_else(|| Census::new(lead.blocker.clone()), Ok)?;
    let mut sender = Sender {
        volume,
        lead,
        rounds: Rounds::new(&volume.disk, server, Feed::new(channel, lead), census),
        stage: Stage::Running,
        last: (0, Duration::ZERO),
        has_searched: false,
        doubtful: Vec::new(),
        has_hidden_user: false,
    };
    let result = sender.run(epoch);
    let Rounds {
        mut feed,
        census,
        staging,
        ..
    } = sender.rounds;
    if lead.ending() == Some(End::Discard) {
        // The receiver answers with a failure.
        let _ = feed
            .set_patience(FROZEN_PATIENCE)
            .and_then(|()| feed.confirm(&CopyStep::Discard));
    }
    // To close a group waits for a grace period of the kernel, and to free many names takes a CPU from the programs.
    let unused = (census, staging);
    crate::reactor::after(REST, "copied", move || drop(unused));
    result
}

impl Sender<'_> {
    fn run(&mut self, epoch: u64) -> io::Result<()> {
        self.rounds.feed.set_patience(PATIENCE)?;
        let first = self.rounds.begin(epoch, self.lead)?;
        self.send_round(Instant::now(), &first)?;
        while self.lead.ending().is_none() {
            // Rounds take at most a quarter of the time, because the memory needs the link too.
            match self.lead.next_task(REST.max(3 * self.last.1).min(PATIENCE / 10)) {
                Some(task) => {
                    let obstacle = passing(self.carry_out(task))?;
                    self.lead.finish(obstacle, self.last.1);
                }
                None if matches!(self.stage, Stage::Running) && self.lead.ending().is_none() => {
                    _ = passing(self.round())?
                }
                None => {}
            }
        }
        Ok(())
    }

    fn carry_out(&mut self, task: CopyTask) -> io::Result<()> {
        match task {
            // Both come before the connection.
            CopyTask::Survey | CopyTask::Vouch => Err(io::ErrorKind::InvalidInput.into()),
            CopyTask::Approach(members) => self.approach().and_then(|()| self.search_once(&members)),
            CopyTask::Round => self.rounds.feed.send(&CopyStep::Unveil).and_then(|()| self.round()),
            CopyTask::Prepare(members) => self.prepare(&members),
            CopyTask::Still => {
                self.stage = Stage::Still;
                self.rounds.feed.set_patience(FROZEN_PATIENCE)?;
                self.in_freeze(|this| this.rounds.note_changes().map(drop))
            }
            CopyTask::LastRound => self.in_freeze(Sender::last_round),
            CopyTask::Settle => self.in_freeze(Sender::settle),
            CopyTask::Seal {
                offer,
                members,
                verifies,
            } => {
                let sealed = self.in_freeze(|this| this.seal(offer, &members, verifies));
                // The destination waits for the outcome.
                if let Stage::Hindered(why) = &self.stage {
                    self.rounds.feed.confirm(&CopyStep::Withhold(offer, why.clone()))?;
                }
                sealed
            }
            CopyTask::Resume => {
                self.rounds.feed.set_patience(PATIENCE)?;
                self.stage = Stage::Running;
                self.rounds.staging = Default::default();
                self.rounds.feed.confirm(&CopyStep::Reopen)
            }
        }
    }

    /// Skips the step after an obstacle in the same freeze.
    fn in_freeze(&mut self, step: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        let obstacle = match &self.stage {
            Stage::Still => passing(step(self))?,
            Stage::Hindered(why) => Some(why.clone()),
            Stage::Running | Stage::Sealed => return Err(io::ErrorKind::InvalidInput.into()),
        };
        obstacle.map_or(Ok(()), |why| {
            self.stage = Stage::Hindered(why.clone());
            Err(busy(why))
        })
    }

    fn round(&mut self) -> io::Result<()> {
        let began = Instant::now();
        let plan = self.rounds.plan()?;
        self.send_round(began, &plan)
    }

    fn send_round(&mut self, began: Instant, plan: &Plan) -> io::Result<()> {
        let Rounds { server, .. } = self.rounds;
        self.rounds.follow_new_files()?;
        self.rounds.send(plan)?;
        let rounds = &mut self.rounds;
        rounds.staging.update(server, &rounds.census, &mut rounds.feed)?;
        rounds.feed.confirm(if plan.work > 0 {
            &CopyStep::Sync
        } else {
            &CopyStep::Check
        })?;
        self.last = (plan.work, began.elapsed());
        self.lead.left.store(0, Ordering::Relaxed);
        tracing::debug!(work = plan.work, took = ?self.last.1, "a round of a volume is sent");
        Ok(())
    }

    /// Repeats rounds until they are short, or become no shorter.
    fn approach(&mut self) -> io::Result<()> {
        let mut futile = 0;
        loop {
            let before = self.last.0;
            self.round()?;
            futile += u32::from(self.last.0 > before / 4 * 3);
            if self.last.0 <= LITTLE_WORK || futile == MAX_FUTILE {
                return Ok(());
            }
        }
    }

    fn outsiders<'b>(&'b self, members: &'b [i32]) -> Outsiders<'b> {
        Outsiders {
            tree: self.volume.disk.tree(),
            census: &self.rounds.census,
            root: &self.volume.root,
            daemon: &self.volume.daemon,
            members,
        }
    }

    /// Does all that grows with the volume, while the programs run.
    fn search_once(&mut self, members: &[i32]) -> io::Result<()> {
        if !self.has_searched {
            // No event tells of a new link outside the volume, or of a new mount.
            self.rounds.census.distrust();
            self.round()?;
            let outsiders = self.outsiders(members);
            self.doubtful =
                outsiders.check_hidden(outsiders.written_files(), self.rounds.server, !self.has_hidden_user)?;
            self.has_searched = true;
        }
        Ok(())
    }

    fn prepare(&mut self, members: &[i32]) -> io::Result<()> {
        self.outsiders(members).check_early()?;
        self.search_once(members)?;
        self.approach()
    }

    fn last_round(&mut self) -> io::Result<()> {
        let began = Instant::now();
        self.check_still()?;
        if self.rounds.is_in_doubt && self.rounds.census.all.taken() > MOST_COMPARED {
            return Err(busy("the record of its writes has a gap just before the freeze"));
        }
        let changes = self.rounds.census.changes;
        let plan = self.rounds.plan()?;
        self.rounds.send(&plan)?;
        self.rounds.feed.flush()?;
        tracing::info!(work = plan.work, took = ?began.elapsed(), "the last round of a volume is sent");
        (self.rounds.census.changes == changes)
            .then_some(())
            .ok_or_else(changed)
    }

    /// The capture has waited for the requests of Linux AIO. The destination opens the files next.
    fn settle(&mut self) -> io::Result<()> {
        self.check_still()?;
        let changes = self.rounds.census.changes;
        if let Some(plan) = self.rounds.plan_unsettled()? {
            self.rounds.send(&plan)?;
        }
        self.rounds.feed.confirm(&CopyStep::Check)?;
        self.rounds.feed.send(&CopyStep::BeginSync)?;
        self.rounds.feed.flush()?;
        let is_complete = self.rounds.is_complete() && self.rounds.census.changes == changes;
        is_complete.then_some(()).ok_or_else(changed)
    }

    fn check_still(&mut self) -> io::Result<()> {
        (!self.rounds.note_changes()?).then_some(()).ok_or_else(changed)
    }

    /// No path leads to the plain directory any more, so no new user can come.
    fn seal(&mut self, offer: Offer, members: &[i32], verifies: bool) -> io::Result<()> {
        self.outsiders(members).check()?;
        self.check_doubtful(members)?;
        if verifies {
            self.rounds.feed.set_patience(PATIENCE)?;
            if let Some(difference) = self.rounds.verify()? {
                self.check_still()?;
                return Err(io::Error::other(format!("the verification has failed: {difference}")));
            }
        }
        self.check_still()?;
        self.bequeath_clients()?;
        self.rounds.feed.confirm(&CopyStep::Seal(offer))?;
        self.stage = Stage::Sealed;
        Ok(())
    }

    fn check_doubtful(&mut self, members: &[i32]) -> io::Result<()> {
        if self.doubtful.is_empty() {
            return Ok(());
        }
        let doubtful = std::mem::take(&mut self.doubtful);
        let checked = self
            .outsiders(members)
            .check_hidden(doubtful, self.rounds.server, false);
        if checked.is_err() {
            self.has_searched = false;
            self.has_hidden_user = true;
        }
        checked.map(drop)
    }

    /// Sends what the server keeps for the programs on other nodes.
    fn bequeath_clients(&mut self) -> io::Result<()> {
        let server = self.rounds.server;
        for client in server.clients()? {
            self.bequeath(None, client)?;
        }
        let rounds = &mut self.rounds;
        if !rounds.staging.update(server, &rounds.census, &mut rounds.feed)? {
            return Err(changed());
        }
        rounds.feed.send(&CopyStep::InheritStaged)?;
        for (file, holding) in server.held_locks()? {
            if let SessionState::Offset { opening, .. } = holding
                && server.is_used_natively(opening)
            {
                return Err(busy(
                    "a program shares the offset of one of its files with a process on another node",
                ));
            }
            self.bequeath(file, holding)?;
        }
        Ok(())
    }

    fn bequeath(&mut self, file: Option<Inode>, holding: SessionState) -> io::Result<()> {
        if let Some(file) = file {
            let spot = self.rounds.census.spots_of(file).next().ok_or_else(changed)?;
            self.rounds.feed.send(&CopyStep::Select(spot.clone()))?;
        }
        self.rounds.feed.send(&CopyStep::Inherit(holding))
    }
}

/// Tells an obstacle that may pass from an error that ends the copy.
fn passing(result: io::Result<()>) -> io::Result<Option<String>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(Some(error.to_string())),
        other => other.map(|()| None),
    }
}

fn changed() -> io::Error {
    busy("a process that does not move along changes its files")
}
