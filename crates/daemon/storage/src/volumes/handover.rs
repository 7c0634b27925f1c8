//! Has volumes copied to the nodes of their programs, and away from a node that is drained.

use super::{Volumes, failed, paths};
use dunlin_cluster::services::is_open;
use dunlin_files::control::{Traffic, VolumeOrder};
use dunlin_peers::consensus::disk_fault;
use dunlin_peers::events::What;
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_process::files::proc_fd;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::volumes::{Volume, VolumeId, VolumeRole};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) const MAKE_WAY: &str = "each node needs room and an empty directory of the volume's user at that path; only programs in the nest may write there";
/// The pause after the first copy that has failed. It doubles with each one.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);
/// How often a drain looks at a volume that it cannot wait for, and tells of a copy.
const LOOK_EVERY: Duration = Duration::from_millis(20);
const TELL_EVERY: Duration = Duration::from_secs(1);
/// How often a drain tries one node. The first attempts may meet what a move has left behind, or a busy disk.
const DRAIN_ATTEMPTS: u32 = 3;
/// How long a drain waits for a vote.
const VOTE_WITHIN: Duration = Duration::from_secs(15);

/// Tells the owner that the caller has a program of this volume.
#[derive(Debug, Serialize, Deserialize)]
struct WantVolume(VolumeId);

request!(WantVolume, "want-volume", ());

/// The copies that were begun in one epoch, for one node.
pub(super) struct Attempts {
    of: (u64, Slot),
    count: u32,
    /// When the last one was last seen under way.
    seen: Instant,
}

impl Volumes {
    pub(super) fn serve_handovers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, WantVolume(id)| this.grant(id, from).map_err(failed));
    }

    /// Asks for the volumes of the programs here.
    pub(super) fn follow_programs(&self) {
        let (table, own) = (self.tasks.peers.members.table(), self.tasks.peers.own());
        let elsewhere = table
            .register
            .volumes
            .values()
            .filter(|it| it.owner != own && table.is_living(it.owner));
        for volume in elsewhere.filter(|it| is_open(&table, own) && !self.catalog.users_of(it.id).is_empty()) {
            if let Err(error) = self
                .tasks
                .peers
                .ask_within(volume.owner, &WantVolume(volume.id), LOOK_WITHIN)
            {
                tracing::debug!(%error, "a volume does not come yet");
            }
        }
        lock(&self.attempts).retain(|id, _| self.owner(*id) == Some(own));
    }

    /// A volume stays while one of its programs is here.
    fn grant(&self, id: VolumeId, to: Slot) -> io::Result<()> {
        let (mut all, status) = (lock(&self.attempts), self.status(id)?);
        if status.standing.role != VolumeRole::Serving || !self.catalog.users_of(id).is_empty() {
            return Ok(());
        }
        let (of, seen) = ((status.standing.epoch, to), Instant::now());
        let attempts = all.entry(id).or_insert(Attempts { of, count: 0, seen });
        let count = if attempts.of == of { attempts.count } else { 0 };
        let pause = count
            .checked_sub(1)
            .map(|more| LONGEST_PAUSE.min(FIRST_PAUSE * (1 << more.min(16))));
        if status.sending.is_some() {
            attempts.seen = seen;
        } else if attempts.seen.elapsed() >= pause.unwrap_or_default() {
            *attempts = Attempts {
                of,
                count: count + 1,
                seen,
            };
            // The first attempts may meet what a move has left behind.
            if let (3, Some((_, why)), Ok((path, volume))) = (count, status.failure, self.find(id)) {
                self.tasks
                    .events
                    .record(&What::VolumeStays(path, volume.uid, self.tasks.peers.name(to), why));
            }
            self.roots.connect(to, Traffic::Copy(id))?;
        }
        Ok(())
    }

    /// Gives the volumes of this node away, but for those of the programs here. Returns the obstacles of those that stay.
    pub fn hand_over(&self, tell: &mut dyn FnMut(String)) -> Vec<Obstacle> {
        self.give_away(|_, volume| self.catalog.users_of(volume.id).is_empty(), tell)
    }

    /// Gives those on a full disk away, ahead of their programs. A move may have to make a file there, such as a socket.
    /// One that programs use without the view has kept room for that.
    pub fn leave_full_disks(&self, tell: &mut dyn FnMut(String)) {
        let is_full = |path: &str, volume: &Volume| {
            // A call on a volume that is not served would wait.
            self.status(volume.id)
                .is_ok_and(|it| it.standing.role == VolumeRole::Serving)
                && paths::open(&self.tasks.nest, &self.tasks.config, path, volume)
                    .is_ok_and(|top| disk_fault(&proc_fd(&top)).is_some())
                && !self.is_bypassed(volume.id)
        };
        // Those that stay are tried again after their programs.
        self.give_away(is_full, tell);
    }

    fn give_away(&self, is_due: impl Fn(&str, &Volume) -> bool, tell: &mut dyn FnMut(String)) -> Vec<Obstacle> {
        let (table, own, mut obstacles) = (self.tasks.peers.members.table(), self.tasks.peers.own(), Vec::new());
        let owned = table.register.volumes.iter().filter(|(_, it)| it.owner == own);
        for (path, volume) in owned.filter(|(path, it)| is_due(path, it)) {
            let mut others = self.reports().0.remove(&volume.id).unwrap_or_default();
            others.retain(|(node, _)| *node != own && is_open(&table, *node));
            others.sort_by_key(|(_, it)| {
                (
                    it.programs.is_empty(),
                    !it.status.as_ref().is_some_and(|it| it.has_old_copy),
                )
            });
            let mut whys = Vec::new();
            let has_left = others.iter().any(|(to, report)| {
                let sent = match (&report.status, &report.fault) {
                    (None, Some(why)) => Err(io::Error::other(why.clone())),
                    _ => self.send(path, volume.id, *to, tell),
                };
                sent.map_err(|why| whys.push(format!("it cannot go to {}: {why}", self.tasks.peers.name(*to))))
                    .is_ok()
            });
            if !has_left {
                let pid = others.iter().flat_map(|it| &it.1.programs).next().copied();
                let why = if whys.is_empty() {
                    "no other node answers and takes programs in".into()
                } else {
                    whys.join("; ")
                };
                obstacles.push(obstacle(pid.unwrap_or(Pid(0)), "volume", path, why, MAKE_WAY));
            }
        }
        obstacles
    }

    /// Returns when another node has the volume. A copy that is under way goes on first.
    fn send(&self, path: &str, id: VolumeId, to: Slot, tell: &mut dyn FnMut(String)) -> io::Result<()> {
        self.mount(id)?;
        let (mut begun, mut told, mut busy) = (0, Instant::now(), Instant::now());
        loop {
            let (turn, status, owner) = (lock(&self.attempts), self.status(id)?, self.find(id)?.1.owner);
            match (status.sending, status.standing.role) {
                (Some(_), _) => busy = Instant::now(),
                (None, VolumeRole::Idle) if owner != self.tasks.peers.own() => {
                    drop(turn);
                    tell(format!("volume {path} is on {} now", self.tasks.peers.name(owner)));
                    return Ok(());
                }
                (None, VolumeRole::Serving) if begun == DRAIN_ATTEMPTS => {
                    return Err(io::Error::other(
                        status.failure.map_or("that node takes nothing in".into(), |it| it.1),
                    ));
                }
                (None, VolumeRole::Serving) if busy.elapsed() < FIRST_PAUSE * begun => {}
                (None, VolumeRole::Serving) => {
                    self.roots.connect(to, Traffic::Copy(id))?;
                    (begun, busy) = (begun + 1, Instant::now());
                }
                (None, _) if busy.elapsed() > VOTE_WITHIN => {
                    let why = lock(&self.undone).get(&id).cloned();
                    return Err(io::Error::other(
                        why.unwrap_or("the vote on its owner does not end".into()),
                    ));
                }
                (None, _) => {}
            }
            drop(turn);
            if told.elapsed() > TELL_EVERY
                && let Some(note) = self.progress_of(id)
            {
                told = Instant::now();
                tell(note);
            }
            let is_leaving = status.sending.is_some() || matches!(status.standing.role, VolumeRole::Offered(_));
            match is_leaving {
                true => drop(self.roots.tend(id, VolumeOrder::AwaitHandover)?),
                false => std::thread::sleep(LOOK_EVERY),
            }
        }
    }

    /// A sentence on a volume that this node is copying.
    pub fn progress_of(&self, id: VolumeId) -> Option<String> {
        let ((to, left), (path, _)) = (self.status(id).ok()?.sending?, self.find(id).ok()?);
        let to = self.tasks.peers.name(to);
        (left > 0).then(|| format!("volume {path}: {} MiB left for {to}", left.div_ceil(1 << 20)))
    }
}
