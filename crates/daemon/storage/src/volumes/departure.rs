//! The steps by which a volume leaves this node in a move. See docs/design/volumes.md.

use super::mirrors::Leaving;
use super::{VOTE_WITHIN, Volumes, WORK_WITHIN, barrier};
use dunlin_files::control::{CopyReport, CopyTask, Fulfilled, Order, Traffic, VolumeOrder};
use dunlin_files::link::Link;
use dunlin_peers::failure::{log, unreachable};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::volumes::{Offer, VolumeId};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::write_watch::ranges::load_record;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

pub(super) const MAKE_WAY: &str = "each node needs room and an empty directory of the volume's user at that path; only programs that move along may use it";
/// How often an abort tries to store that the volume stays.
const WITHDRAW_EVERY: Duration = Duration::from_millis(250);

/// Asks a node for a program that would be in the way of a volume's plain directory.
#[derive(Debug, Serialize, Deserialize)]
struct FindViewUser(VolumeId);
request!(FindViewUser, "volume-view-user", Option<Pid>);

/// Asks a node for a program that uses the directory of a volume as a part of the caller's file root.
#[derive(Debug, Serialize, Deserialize)]
struct FindEarlierUser(VolumeId);

request!(FindEarlierUser, "volume-earlier-user", Option<Pid>);

/// Why a volume does not move.
#[derive(Debug, thiserror::Error)]
#[error("it cannot go to {to}: {why}")]
pub struct VolumeError {
    path: String,
    to: String,
    why: String,
    /// Whether the next attempt may succeed.
    pub is_passing: bool,
}

impl VolumeError {
    /// The same for the move of a process.
    pub fn obstacle(&self, pid: Pid) -> Obstacle {
        let found = obstacle(pid, "volume", &self.path, self.to_string(), MAKE_WAY);
        if self.is_passing { passing(found) } else { found }
    }
}

/// The copy of a volume to another node, for all attempts at a move. It is discarded when this is dropped, unless a move has
/// taken it. Each attempt calls the methods in their order.
pub struct Departure {
    volumes: Arc<Volumes>,
    id: VolumeId,
    to: Slot,
    /// The copy lasts as long as this.
    link: Link,
    has_ended: AtomicBool,
    _leaving: Option<Leaving>,
}

impl Volumes {
    pub(super) fn serve_departures(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, FindViewUser(id)| Ok(this.view_user(id)));
        handlers.add(self, |this, from, FindEarlierUser(id)| Ok(this.earlier_user(id, from)));
    }

    pub(super) fn error(&self, id: VolumeId, to: Slot, why: impl ToString, is_passing: bool) -> VolumeError {
        VolumeError {
            path: self.find(id).map(|(path, _)| path).unwrap_or_default(),
            to: self.tasks.peers.name(to),
            why: why.to_string(),
            is_passing,
        }
    }

    /// The copy of a volume that is under way, or a new one.
    pub fn depart(self: &Arc<Self>, id: VolumeId, to: Slot) -> Result<Arc<Departure>, VolumeError> {
        let known = lock(&self.departures).get(&id).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| !known.has_ended.load(Ordering::Relaxed)) {
            let is_same = known.to == to;
            return is_same
                .then_some(known)
                .ok_or_else(|| self.error(id, to, "it is being copied to another node", true));
        }
        let (link, leaving) = self
            .begin_copy(id, to)
            .map_err(|error| self.error(id, to, error, false))?;
        let departure = Arc::new(Departure {
            volumes: self.clone(),
            id,
            to,
            link,
            has_ended: AtomicBool::new(false),
            _leaving: leaving,
        });
        lock(&self.departures).insert(id, Arc::downgrade(&departure));
        Ok(departure)
    }

    fn begin_copy(&self, id: VolumeId, to: Slot) -> io::Result<(Link, Option<Leaving>)> {
        // A vote can record only the next owner.
        let epoch = self.status(id)?.standing.epoch;
        let is_recorded = |table: &dunlin_proto::members::Members| {
            table
                .register
                .volumes
                .values()
                .any(|volume| volume.id == id && volume.epoch >= epoch)
        };
        self.tasks.peers.members.wait_until(VOTE_WITHIN, is_recorded);
        if !is_recorded(&self.tasks.peers.members.table()) {
            return Err(io::Error::other("its last move waits for a vote"));
        }
        let answers = self
            .tasks
            .peers
            .ask_others(&FindEarlierUser(id), dunlin_peers::LOOK_WITHIN);
        if let Some(pid) = answers.into_iter().find_map(|(_, answer)| answer.ok()?) {
            return Err(io::Error::other(format!(
                "process {pid} on another node has used its files since before it was a volume"
            )));
        }

        let link = self.roots.link()?;
        let record = load_record().inspect_err(|error| {
            tracing::warn!(%error, "this kernel does not tell which bytes are written, so each written file is compared");
        });
        link.tell(
            &Order::Volume(id, VolumeOrder::Lead(to)),
            record.as_ref().ok().map(AsFd::as_fd),
        )?;
        let leaving = self.prepare_mirror(id, to, &link)?;
        self.roots.connect(to, Traffic::Copy(id)).map(|()| (link, leaving))
    }

    /// Ends the offers of a move that an earlier daemon has begun.
    pub fn end_offers(&self, by: MoveId, is_committed: bool) {
        // The service may not answer yet.
        self.mount_all();
        for (id, _) in self.roots.mounted_volumes() {
            let offer = self.status(id).ok().and_then(|status| status.standing.offer);
            match offer.filter(|offer| offer.by == by) {
                Some(offer) if is_committed => self.give(id, offer),
                Some(offer) => self.withdraw(id, offer),
                None => {}
            }
        }
    }

    pub(super) fn give(&self, id: VolumeId, offer: Offer) {
        // Otherwise the offer is settled with the destination.
        log(
            "giving a volume away",
            self.roots.tend(id, VolumeOrder::Give(offer)).map(drop),
        );
        self.starts.admit(id);
        self.roots.announce_volumes();
    }

    /// No program may go on before this, however long it takes: an offer that stands can still make an older copy the volume.
    pub(super) fn withdraw(&self, id: VolumeId, offer: Offer) {
        let is_ours = || self.owner(id) == Some(self.tasks.peers.own());
        while let Some(Err(error)) = is_ours().then(|| self.roots.tend(id, VolumeOrder::Withdraw(offer))) {
            lock(&self.undone).insert(id, format!("its programs wait until its disk can be written: {error}"));
            std::thread::sleep(WITHDRAW_EVERY);
            self.mount_all();
        }
        if self.roots.volume(id).is_ok_and(|volume| !volume.is_plain()) {
            log("uncovering a volume", self.roots.uncover_all(id));
            self.lift_barrier(id);
        }
        self.starts.admit(id);
    }

    pub(super) fn lift_barrier(&self, id: VolumeId) {
        if let Ok((path, _)) = self.find(id) {
            log(
                "making the directory of a volume writable",
                barrier::lift(path.as_ref()),
            );
        }
    }
}

impl Departure {
    fn error(&self, why: impl ToString, is_passing: bool) -> VolumeError {
        self.volumes.error(self.id, self.to, why, is_passing)
    }

    fn order(&self, order: VolumeOrder) -> Result<CopyReport, VolumeError> {
        let report = match self.link.ask(&Order::Volume(self.id, order), None) {
            Ok((Fulfilled::Copy(report), _)) => report,
            Ok(_) => CopyReport::Done(0),
            Err(error) => CopyReport::Failed(error.to_string()),
        };
        match report {
            CopyReport::Hindered(why) => Err(self.error(why, true)),
            CopyReport::Failed(why) => {
                self.has_ended.store(true, Ordering::Relaxed);
                Err(self.error(why, false))
            }
            CopyReport::Working(_) | CopyReport::Done(_) => Ok(report),
        }
    }

    fn post(&self, task: CopyTask) -> Result<(), VolumeError> {
        self.order(VolumeOrder::Post(task)).map(drop)
    }

    /// Waits for all tasks, and returns how long the last round took.
    fn wait(&self, goes_on: &dyn Fn(u64) -> bool) -> Result<Duration, VolumeError> {
        loop {
            match self.order(VolumeOrder::AwaitTasks)? {
                CopyReport::Done(us) => return Ok(Duration::from_micros(us)),
                CopyReport::Working(left) if !goes_on(left) => {
                    return Err(self.error("the time for its copy is over", false));
                }
                // The copy has deadlines of its own.
                _ => {}
            }
        }
    }

    /// Copies the volume until the copy is close. `goes_on` gets the bytes that are left of the present round.
    pub fn approach(&self, members: &[(Pid, i32)], goes_on: &dyn Fn(u64) -> bool) -> Result<(), VolumeError> {
        self.post(CopyTask::Approach(members.iter().map(|(_, host)| *host).collect()))?;
        // Each attempt looks again.
        self.wait(goes_on)
            .map(drop)
            .or_else(|error| if error.is_passing { Ok(()) } else { Err(error) })
    }

    /// The processes have been examined. Gives the copy their files.
    pub fn catch_up(&self) -> Result<(), VolumeError> {
        self.post(CopyTask::Round)?;
        self.wait(&|_| true).map(drop)
    }

    /// Does all slow work before the freeze, and returns about how long the last round will take. From now on, the move must end
    /// with [`Departure::commit`] or [`Departure::abort`].
    pub fn prepare(&self, by: MoveId, members: &[(Pid, i32)], is_tree: bool) -> Result<Duration, VolumeError> {
        let volumes = &self.volumes;
        if !volumes.starts.close(self.id) {
            return Err(self.error("a program is starting with it", true));
        }
        let mut runs = volumes
            .catalog
            .users_of(self.id)
            .into_iter()
            .filter(|run| members.iter().all(|(pid, _)| pid != run));
        let staying = runs.find(|run| volumes.plain_runs(self.id).contains(run));
        // The new processes of a tree join it in the freeze.
        let is_member = |host| members.iter().any(|(_, member)| *member == host);
        let joins = |host| is_tree && ProcDir::process(host).may_descend_from(is_member);
        let user = || {
            volumes
                .plain_users(self.id, members)
                .into_iter()
                .find(|(_, host)| !joins(*host))
        };
        if let Some(pid) = staying.or_else(|| user().map(|(pid, _)| pid)) {
            return Err(self.error(format!("process {pid} uses it, and does not move along"), true));
        }
        let in_the_way = volumes
            .tasks
            .peers
            .ask_within(self.to, &FindViewUser(self.id), WORK_WITHIN);
        if let Some(pid) = in_the_way.map_err(|error| self.error(unreachable(&error).message, true))? {
            let here = &volumes.tasks.config.name;
            return Err(self.error(
                format!("process {pid} uses it there from afar, and must first end or move to {here}"),
                true,
            ));
        }
        self.order(VolumeOrder::Offer(self.offer(by)))?;
        self.post(CopyTask::Prepare(members.iter().map(|(_, host)| *host).collect()))?;
        self.wait(&|_| true)
    }

    fn offer(&self, by: MoveId) -> Offer {
        Offer { by, to: self.to }
    }

    /// The processes have stopped. Returns when each further change is an obstacle.
    pub fn freeze(&self) -> Result<(), VolumeError> {
        self.post(CopyTask::Still)?;
        self.wait(&|_| true).map(drop)
    }

    /// Begins the last round, and does not wait for it.
    pub fn begin_last_round(&self) -> Result<(), VolumeError> {
        self.post(CopyTask::LastRound)
    }

    /// The processes are captured. Returns when the destination has all changes.
    pub fn settle(&self) -> Result<(), VolumeError> {
        self.post(CopyTask::Settle)?;
        self.wait(&|_| true).map(drop)
    }

    /// The processes wait for the decision even if this daemon dies. Closes all paths to the files, and has the destination
    /// store that its copy is whole. That node waits for the outcome.
    pub fn seal(&self, by: MoveId, members: &[i32], verifies: bool) -> Result<(), VolumeError> {
        let close_paths = || {
            self.volumes.roots.cover(self.id, members)?;
            let (path, _) = self.volumes.find(self.id)?;
            barrier::raise(path.as_ref(), &self.volumes.roots.directory_of(self.id)?)
        };
        close_paths().map_err(|error| self.error(format!("its directory cannot be covered: {error}"), true))?;
        self.post(CopyTask::Seal {
            offer: self.offer(by),
            members: members.to_vec(),
            verifies,
        })
    }

    /// Waits for that outcome, for a move without processes.
    pub(super) fn await_seal(&self) -> Result<(), VolumeError> {
        self.wait(&|_| true).map(drop)
    }

    /// The destination has the volume.
    pub fn commit(&self, by: MoveId) {
        self.has_ended.store(true, Ordering::Relaxed);
        self.volumes.give(self.id, self.offer(by));
    }

    /// The destination has died, and its copy may not be whole. The offer stands until that node can be asked.
    pub fn leave_open(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
        self.volumes.starts.admit(self.id);
    }

    /// The volume stays, and the processes may go on afterwards. The copy serves the next attempt.
    pub fn abort(&self, by: MoveId) {
        self.volumes.withdraw(self.id, self.offer(by));
    }
}

impl Drop for Departure {
    fn drop(&mut self) {
        if !self.has_ended.load(Ordering::Relaxed) {
            log(
                "discarding the copy of a volume",
                self.link.tell(&Order::Volume(self.id, VolumeOrder::Discard), None),
            );
        }
    }
}
