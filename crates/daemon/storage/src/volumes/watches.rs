//! Brings the changes of a volume to the inotify(7) watches of the other nodes. See docs/design/volumes.md.

use super::Volumes;
use super::natives::Side;
use super::usage::has_watch;
use crate::roots::VolumeMount;
use dunlin_files::control::{ECHOES_AT_ONCE, Echo, Fulfilled, VolumeOrder};
use dunlin_peers::failure::log;
use dunlin_peers::timers::Next;
use dunlin_peers::{LOOK_WITHIN, PeerError, RequestHandlers, request};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a node counts on a watch that it has found.
const WATCHED_FOR: Duration = Duration::from_secs(2);
/// A node without watches searches its processes for each request. So the pause is this many times as long as the request.
const PAUSE_FACTOR: u32 = 10;
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(200));

/// Has a node repeat these changes in its view. The reply is whether it has a watch there.
#[derive(Debug, Serialize, Deserialize)]
struct RepeatChanges(VolumeId, Vec<Echo>);

request!(RepeatChanges, "repeat-changes", bool);

/// Has the owner of a volume send all changes so far. The reply comes when the nodes have repeated them.
#[derive(Debug, Serialize, Deserialize)]
struct SendChanges(VolumeId);

request!(SendChanges, "send-changes", ());

impl Volumes {
    pub(super) fn serve_watches(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, RepeatChanges(id, all)| {
            this.repeat(id, &all).map_err(super::failed)
        });
        handlers.add(self, |this, _, SendChanges(id)| {
            this.send_all(id).map_err(super::failed)
        });
    }

    /// Returns when the watches of all nodes have got the changes that the volume's server has made so far.
    pub fn settle_changes(&self, id: VolumeId) -> io::Result<()> {
        let (peers, owner) = (&self.tasks.peers, self.find(id)?.1.owner);
        peers
            .ask_within(owner, &SendChanges(id), LOOK_WITHIN)
            .map_err(io::Error::other)
    }

    /// Those of these volumes whose plain directory may have writers when these processes have left.
    pub fn plain_with_writers(&self, mut all: BTreeSet<VolumeId>, members: &[Pid]) -> BTreeSet<VolumeId> {
        let stays = |id| self.leaving_with(members).all(|it| it != id);
        all.retain(|id| self.plain(*id).is_some() && (stays(*id) || self.unseen_writer(*id, members).is_some()));
        all
    }

    /// Pairs of runs here that have the same volume, and of which the first may watch it. `runs` has the run of each program.
    pub fn watching_pairs(&self, runs: &BTreeMap<(Pid, i32), Pid>) -> Vec<[Pid; 2]> {
        let mut pairs = Vec::new();
        for (id, view) in self.roots.mounted_volumes() {
            let users = self.catalog.users_of(id);
            if users.len() < 2 {
                continue;
            }
            // In a shutdown, no program leaves before its volume. So those of one volume leave together, or stay.
            if self.tasks.intake.shuts_down() {
                pairs.extend(users.iter().map(|user| [users[0], *user]));
                continue;
            }
            // A watch of the plain directory shows only its disk.
            let disk = self.roots.volume(id).map_or(view, |it| it.below.0);
            for (&(_, host), &run) in runs.iter().filter(|it| users.contains(it.1)) {
                if has_watch(host, view) || has_watch(host, disk) {
                    pairs.extend(users.iter().map(|it| [run, *it]));
                }
            }
        }
        pairs
    }

    /// A volume that is a plain directory, and not the files of a container.
    fn plain(&self, id: VolumeId) -> Option<Arc<VolumeMount>> {
        self.roots.volume(id).ok().filter(|it| it.is_plain() && !it.is_layer)
    }

    /// A process besides these that may change the plain directory of a volume. No other node would hear of that.
    pub fn unseen_writer(&self, id: VolumeId, members: &[Pid]) -> Option<Pid> {
        let volume = self.plain(id)?;
        let (mut search, users) = (self.search(id, &volume, Side::Plain).ok()?, self.catalog.users_of(id));
        let mut others = self.programs().into_iter().filter(|it| !members.contains(&it.0));
        let found = others.find(|it| users.contains(&it.0) || search.look_at(it.0, it.1).is_some());
        found.map(|it| it.0)
    }

    fn repeat(&self, id: VolumeId, all: &[Echo]) -> io::Result<bool> {
        let volume = self.roots.volume(id)?;
        // Watches of the plain directory see the changes themselves, and a lookup here would bring the view back.
        if volume.is_plain() {
            return Ok(false);
        }
        // The answer to a mere question may stop the programs of the owner.
        if all.is_empty() || lock(&self.watched).get(&id).is_none_or(|at| at.elapsed() > WATCHED_FOR) {
            let device = volume.mounted.device;
            if !self.has_hidden_watch(&volume) && !self.programs().iter().any(|it| has_watch(it.1, device)) {
                return Ok(false);
            }
            lock(&self.watched).insert(id, Instant::now());
        }
        let view = volume.mounted.seen_below(self.tasks.nest.root(), &volume.path)?;
        view.repeat(&self.roots.link()?, all);
        Ok(true)
    }

    /// Sends what the service has collected. A volume that has just left may have some too.
    pub(super) fn send_changes(&self) -> Next {
        let mut pause = None;
        for id in self.roots.take_changed_volumes() {
            let _turn = lock(&self.sending);
            let Ok(Fulfilled::Echoes(due)) = self.roots.tend(id, VolumeOrder::TakeEchoes) else {
                continue;
            };
            for (node, all) in due {
                let next = self.send_to(id, node, all);
                pause = Some(next.min(pause.unwrap_or(next)));
                self.roots.note_changed_volume(id);
            }
        }
        pause.map_or(Next::Idle, Next::After)
    }

    fn send_all(&self, id: VolumeId) -> io::Result<()> {
        let (deadline, _turn) = (Instant::now() + LOOK_WITHIN, lock(&self.sending));
        while let Ok(Fulfilled::Echoes(due)) = self.roots.tend(id, VolumeOrder::TakeEchoes) {
            let has_more = due.iter().any(|it| it.1.len() >= ECHOES_AT_ONCE);
            for (node, all) in due {
                // The timer asks the questions, and takes what follows.
                if !all.is_empty() {
                    self.send_to(id, node, all);
                }
                self.roots.note_changed_volume(id);
                self.roots.news_of_changes().fire();
            }
            if !has_more {
                break;
            } else if Instant::now() > deadline {
                return Err(io::Error::other("a node does not keep up with the changes of a volume"));
            }
        }
        Ok(())
    }

    /// Returns the pause before that node is asked again.
    fn send_to(&self, id: VolumeId, node: Slot, all: Vec<Echo>) -> Duration {
        let (began, is_question) = (Instant::now(), all.is_empty());
        match self.tasks.peers.ask_within(node, &RepeatChanges(id, all), LOOK_WITHIN) {
            Ok(true) if is_question => {
                // The server does not see the changes of programs on the plain directory.
                log(
                    "asking for the view of a volume",
                    self.roots.tend(id, VolumeOrder::Watched).map(drop),
                );
                PAUSES.1
            }
            Ok(true) => PAUSES.0,
            Ok(false) | Err(PeerError::Failed(_)) => {
                let order = VolumeOrder::Unwatched(node, began.elapsed().as_micros() as u64);
                log(
                    "telling of a node without watches",
                    self.roots.tend(id, order).map(drop),
                );
                (began.elapsed() * PAUSE_FACTOR).clamp(PAUSES.0, PAUSES.1)
            }
            Err(error) => {
                tracing::debug!(%error, "the watches of a node may miss changes of a volume");
                PAUSES.1
            }
        }
    }
}
