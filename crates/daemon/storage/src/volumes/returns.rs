//! Decides when a volume is to become a plain directory: once all its users are on its owner. See docs/design/volumes.md.

use super::Volumes;
use super::natives::Side;
use super::switch::Refusal;
use super::to_plain::Stage;
use super::usage::is_view_in_use;
use crate::roots::VolumeMount;
use dunlin_cluster::services::is_open;
use dunlin_files::control::{Fulfilled, Order, VolumeOrder};
use dunlin_files::link::Link;
use dunlin_peers::failure::log;
use dunlin_peers::timers::{self, Next, Trigger};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::containers::CONTAINERS;
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The pause before the first attempt. It doubles with each one.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// The limit of that, and of the pause that doubles with each stop of the programs.
const LONGEST_PAUSES: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(3600)];
/// How long the other nodes may take to answer, and a start waits for the files of ended programs to close.
const ASKED_WITHIN: Duration = Duration::from_millis(500);

/// Asks whether a program of a node uses the view of a volume.
#[derive(Debug, Serialize, Deserialize)]
struct IsVolumeUsed(VolumeId);

request!(IsVolumeUsed, "volume-used", bool);

/// The volumes of this node that are no plain directories.
#[derive(Default)]
pub(super) struct Returns {
    pub trigger: Trigger,
    waiting: Mutex<BTreeMap<VolumeId, Waiting>>,
}

struct Waiting {
    due: Instant,
    pauses: [Duration; 2],
    /// Why the last attempt has failed.
    why: Option<String>,
}

impl Volumes {
    pub(super) fn serve_returns(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, IsVolumeUsed(id)| {
            let is_used = this.is_used(id);
            // An arriving container needs its pins.
            if !is_used && this.tasks.hidden.arriving().is_empty() {
                this.forget_names(id);
            }
            Ok(is_used)
        });
    }

    /// Another node that uses a volume, or does not tell.
    pub(super) fn other_user(&self, id: VolumeId) -> Option<Slot> {
        let answers = self.tasks.peers.ask_others(&IsVolumeUsed(id), ASKED_WITHIN);
        answers.into_iter().find(|it| !matches!(it.1, Ok(false))).map(|it| it.0)
    }

    fn is_used(&self, id: VolumeId) -> bool {
        let (init, hosts) = (self.tasks.nest.init_pid(), self.programs().into_iter().map(|it| it.1));
        let has_user = |it: Arc<VolumeMount>| is_view_in_use(&it, init, hosts) || self.has_hidden_watch(&it);
        !self.catalog.users_of(id).is_empty() || self.roots.volume(id).is_ok_and(has_user)
    }

    /// Each name that a kernel remembers keeps its old number taken.
    fn forget_names(&self, id: VolumeId) {
        let Ok(volume) = self.roots.volume(id) else { return };
        if volume.is_layer {
            log(
                "dropping the pins of a container",
                self.roots.tend(id, VolumeOrder::Unpin).map(drop),
            );
        }
        log("dropping the names of a volume", volume.mounted.prune());
    }

    /// Tells the service that programs are about to use a volume of this node without the view. It lasts as long as the link.
    pub(super) fn announce_bypass(&self, id: VolumeId, order: VolumeOrder) -> io::Result<Link> {
        let link = self.link_for_bypass(id)?;
        link.tell(&Order::Volume(id, order), None).map(|()| link)
    }

    fn link_for_bypass(&self, id: VolumeId) -> io::Result<Link> {
        match self.owner(id) == Some(self.tasks.peers.own()) {
            true => self.roots.link(),
            false => Err(io::Error::other("another node has it")),
        }
    }

    /// Returns how long a renumbering is at most.
    pub(super) fn check_bypass(&self, id: VolumeId) -> io::Result<u64> {
        match self
            .link_for_bypass(id)?
            .ask(&Order::Volume(id, VolumeOrder::CheckBypass), None)?
        {
            (Fulfilled::Number(bytes), _) => Ok(bytes),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// A container without a layer has a copy of its image, and stays on the view.
    fn is_on_view(&self, id: VolumeId) -> bool {
        let is_native = |pid| matches!(self.tasks.nest.host_pid(pid), Ok(Some(it)) if self.roots.has_native_root(it));
        let has_view = |it: Arc<VolumeMount>| match it.is_layer {
            true => !self.catalog.users_of(id).into_iter().any(is_native),
            false => !it.is_plain() && !it.path.starts_with(CONTAINERS),
        };
        self.owner(id) == Some(self.tasks.peers.own()) && self.roots.volume(id).is_ok_and(has_view)
    }

    fn is_ended_container(&self, id: VolumeId) -> bool {
        self.roots.volume(id).is_ok_and(|it| it.is_layer) && self.catalog.users_of(id).is_empty()
    }

    /// Spares a program that is about to start the view of an unused volume.
    pub(super) fn make_plain(&self, id: VolumeId) {
        if self.is_on_view(id) && !self.is_ended_container(id) && !self.is_used(id) {
            // FUSE reports a close(2) late.
            let is_closed = || !self.status(id).is_ok_and(|it| it.has_open_files);
            timers::wait_until(ASKED_WITHIN, ASKED_WITHIN / 100, is_closed);
            self.attempt_return(id);
        }
    }

    /// Makes the attempts that are due.
    pub(super) fn return_due(&self) -> Next {
        let mut all = Vec::from_iter(self.roots.mounted_volumes().into_iter().map(|it| it.0));
        all.retain(|id| self.owner(*id) == Some(self.tasks.peers.own()));
        lock(&self.returns.waiting).retain(|id, _| all.contains(id));
        let due = |id: VolumeId| lock(&self.returns.waiting).entry(id).or_insert_with(Waiting::new).due;
        for &id in all
            .iter()
            .filter(|id| self.is_on_view(**id) && due(**id) <= Instant::now())
        {
            match is_open(&self.tasks.peers.members.table(), self.tasks.peers.own()) && !self.is_ended_container(id) {
                true => self.attempt_return(id),
                false => self.put_off_return(id, false),
            }
        }
        let next = all.into_iter().filter(|id| self.is_on_view(*id)).map(due).min();
        next.map_or(Next::Idle, |due| {
            Next::After(due.saturating_duration_since(Instant::now()))
        })
    }

    /// The last attempt, or a change to the view, `has_stopped` the programs or has only looked at them.
    pub(super) fn put_off_return(&self, id: VolumeId, has_stopped: bool) {
        let mut all = lock(&self.returns.waiting);
        let it = all.entry(id).or_insert_with(Waiting::new);
        if it.due.elapsed() > LONGEST_PAUSES[1] {
            *it = Waiting::new();
        }
        let (pause, longest) = (
            &mut it.pauses[usize::from(has_stopped)],
            LONGEST_PAUSES[usize::from(has_stopped)],
        );
        *pause = longest.min(*pause * 2);
        it.due = it.due.max(Instant::now() + *pause);
        self.returns.trigger.fire();
    }

    fn attempt_return(&self, id: VolumeId) {
        let (_turn, mut stage) = (lock(&self.switching), Stage::Looking);
        if !self.is_on_view(id) {
            return;
        }
        let done = self.switch(id, Side::View, &[], |it| it.go_to_plain(&mut stage));
        let Err(Refusal::Passing(why) | Refusal::Lasting(why)) = done else {
            return self.forget_names(id);
        };
        if stage == Stage::Changing {
            timers::wait_until(ASKED_WITHIN * 4, ASKED_WITHIN / 50, || self.cover_in_turn(id, &[]));
        }
        self.put_off_return(id, stage != Stage::Looking);
        if let Some(it) = lock(&self.returns.waiting)
            .get_mut(&id)
            .filter(|it| it.why.as_ref() != Some(&why))
        {
            tracing::info!(
                volume = self.find(id).map(|it| it.0).ok(),
                why,
                "a volume is no plain directory yet"
            );
            it.why = Some(why);
        }
    }
}

impl Waiting {
    fn new() -> Waiting {
        Waiting {
            due: Instant::now() + FIRST_PAUSE,
            pauses: [FIRST_PAUSE; 2],
            why: None,
        }
    }
}
