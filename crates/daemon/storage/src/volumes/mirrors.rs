//! This node's part in mirrors. See docs/design/mirrors.md.
//!
//! A node that mounts its image has it at the volume's path. All else treats that as the directory of a plain volume.

mod care;
mod commands;
mod conversion;
mod duties;
mod mounting;
mod moving;
mod pairing;
mod store;

pub(super) use moving::Leaving;

use super::Volumes;
use dunlin_mirror::control::{Server, ServerOrder, ServerStatus};
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::failure;
use dunlin_peers::timers::{Timer, Trigger};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::Slot;
use dunlin_proto::mirrors::{ImageKind, Mirror, Pairing};
use dunlin_proto::peer::Starter;
use dunlin_proto::volumes::{Volume, VolumeId};
use dunlin_sys::mutex::lock;
use pairing::{Following, Search};
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use store::Store;

/// What this node has of one mirror. It may have no image.
pub(super) struct Part {
    id: VolumeId,
    store: Store,
    server: Server,
    /// Wakes the timer of its duties. Flushes wait for that one, so it serves no other mirror.
    news: Trigger,
    /// Held while the image, the server or the mount changes. Its holder must not wait for a flush that needs a vote.
    turn: Mutex<Memory>,
    /// How many moves and commands want it without a standby.
    leavers: AtomicUsize,
    /// Held while it grows.
    growing: Mutex<()>,
    /// The bytes that the last scrub has found to differ.
    differing: AtomicU64,
    /// Whether a thread waits for the server's news.
    is_watched: AtomicBool,
    /// Why this node has not done its duty, and why it finds no standby.
    fault: Mutex<Option<String>>,
    hindrance: Mutex<Option<String>>,
}

/// What a daemon forgets of a mirror when it ends.
#[derive(Default)]
struct Memory {
    /// See [`Holding`](dunlin_cluster::mirrors::Holding).
    unserved_in: Option<u64>,
    following: Option<Following>,
    search: Search,
    /// The standby of which the last event has told.
    announced: Option<Slot>,
}

/// What a node tells of its image.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ImageReport {
    /// The node whose copy it fills, and the bytes that are still to be compared.
    pub filling: Option<(Slot, u64)>,
    pub hindrance: Option<String>,
    /// What the last scrub has found.
    pub difference: Option<String>,
}

pub(super) fn permit_mirrors(user: &Starter) -> Result<(), Failure> {
    let why = "only root may make a mirror, because its image escapes the quotas of users";
    (user.uid == 0).then_some(()).ok_or_else(|| {
        failure(
            FailureKind::Forbidden,
            why,
            Some("use sudo, and --user for the program"),
        )
    })
}

impl Part {
    /// `None` if no server runs.
    fn status(&self) -> io::Result<Option<ServerStatus>> {
        self.server.ask(ServerOrder::Report, None)
    }

    /// Fails while a command has a snapshot of the image.
    fn check_no_snapshot(&self) -> io::Result<()> {
        match self.status()?.is_some_and(|status| status.has_snapshot) {
            true => Err(io::Error::other("a command has a snapshot of it")),
            false => Ok(()),
        }
    }

    fn is_mounted(&self) -> bool {
        matches!(self.store.kind(), Ok(Some(ImageKind::Mounted { .. })))
    }
}

impl Volumes {
    pub(super) fn serve_mirrors(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        self.serve_pairings(handlers);
        self.serve_branches(handlers);
        self.serve_care(handlers);
        self.serve_mirror_commands(handlers);
    }

    /// The path and the entries of a mirror.
    fn find_mirror(&self, id: VolumeId) -> io::Result<(String, Volume, Mirror)> {
        let (path, volume) = self.find(id)?;
        let mirror = volume.mirror.ok_or_else(|| io::Error::other("it is no mirror"))?;
        Ok((path, volume, mirror))
    }

    /// Whether a volume is a mirror.
    pub fn is_mirror(&self, id: VolumeId) -> bool {
        self.find_mirror(id).is_ok()
    }

    /// Its timer runs from now on, until the register has lost the mirror.
    fn part(&self, id: VolumeId) -> io::Result<Arc<Part>> {
        let mut all = lock(&self.mirrors);
        if let Some(known) = all.get(&id) {
            return Ok(known.clone());
        }
        let config = &self.tasks.config;
        let part = Arc::new(Part {
            id,
            store: Store::new(&config.disk_dir, id),
            server: Server(config.state_dir.join(format!("m{:x}", id.0))),
            news: Trigger::default(),
            turn: Mutex::default(),
            leavers: AtomicUsize::new(0),
            growing: Mutex::default(),
            differing: AtomicU64::new(0),
            is_watched: AtomicBool::new(false),
            fault: Mutex::default(),
            hindrance: Mutex::default(),
        });
        let volumes = self.this.clone();
        let step = move |part: &Arc<Part>| duties::step(&volumes, part);
        Timer::new("mirror").woken_by(&part.news).start(&part, step)?;
        all.insert(id, part.clone());
        Ok(part)
    }

    /// Has each mirror look at the register.
    pub(crate) fn follow_mirrors(&self) -> io::Result<()> {
        let table = self.tasks.peers.members.table();
        for volume in table.register.volumes.values().filter(|volume| volume.mirror.is_some()) {
            self.part(volume.id)?;
        }
        lock(&self.mirrors).values().for_each(|part| part.news.fire());
        Ok(())
    }

    /// `None` if this node has no image. Also returns what is wrong here.
    pub(super) fn report_image(&self, id: VolumeId) -> (Option<ImageReport>, Option<String>) {
        let Some(part) = lock(&self.mirrors).get(&id).cloned() else {
            return (None, None);
        };
        let status = part.status().ok().flatten();
        let filling = status.and_then(|status| match status.pairing {
            Pairing::Filling { node, .. } | Pairing::Paired { node, .. } => Some((node, status.left)),
            _ => None,
        });
        let differing = status.and_then(|status| status.scrub).map(|scrub| scrub.differing);
        let report = ImageReport {
            filling,
            hindrance: lock(&part.hindrance).clone(),
            difference: differing.filter(|bytes| *bytes > 0).map(care::difference),
        };
        (part.store.exists().then_some(report), lock(&part.fault).clone())
    }
}
