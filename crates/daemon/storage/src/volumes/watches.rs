//! Brings the changes of a volume to the inotify(7) watches of the other nodes. See docs/design/volumes.md.

use super::Volumes;
use super::usage::{has_watch, is_watched_for_relay};
use dunlin_files::control::{Echo, Fulfilled, VolumeOrder};
use dunlin_peers::failure::log;
use dunlin_peers::timers::Next;
use dunlin_peers::{LOOK_WITHIN, PeerError, RequestHandlers, request};
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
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

impl Volumes {
    pub(super) fn serve_watches(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, RepeatChanges(id, all)| {
            this.repeat(id, &all).map_err(super::failed)
        });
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
            if !is_watched_for_relay(&volume) && !self.programs().iter().any(|it| has_watch(it.1, device)) {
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
            Ok(false) | Err(PeerError::NotUnderstood { .. } | PeerError::Failed(_)) => {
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
