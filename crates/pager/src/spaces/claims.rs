//! How other threads talk to the thread of a family, and how they keep its images from being released.

use super::{LendError, SpaceHandle, SpaceId, Withdrawn};
use crate::bell::Bell;
use dunlin_cluster::page_map::{Lending, Lot};
use dunlin_proto::ids::ImageId;
use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

/// Keeps images from being released while no pager fetches their pages. See [`Withdrawn`].
pub struct Claims {
    held: BTreeMap<ImageId, Option<Arc<()>>>,
    bell: Arc<Bell>,
}

impl Claims {
    pub(super) fn new(held: BTreeMap<ImageId, Option<Arc<()>>>, bell: Arc<Bell>) -> Claims {
        Claims { held, bell }
    }

    /// The images that are kept.
    pub fn images(&self) -> impl Iterator<Item = ImageId> + '_ {
        self.held.keys().copied()
    }
}

impl Drop for Claims {
    fn drop(&mut self) {
        self.held.clear();
        self.bell.ring();
    }
}

/// A request to the thread of a family.
pub(super) enum Command {
    /// Return the address space to the caller. The answer is `None` if the family no longer has it.
    Withdraw {
        space: SpaceId,
        answer: Sender<Option<Withdrawn>>,
    },
    /// Fetch these pages again. The answer tells whether that is possible now.
    Recall {
        space: SpaceId,
        image: ImageId,
        ranges: Vec<(u64, u64)>,
        answer: Sender<bool>,
    },
    /// Answer all faults on missing pages by an error. The answer has the missing pages.
    GiveUp {
        space: SpaceId,
        answer: Sender<Vec<(ImageId, u64, u64)>>,
    },
    /// Answer with the missing pages.
    Missing(SpaceId, Sender<Vec<(ImageId, u64, u64)>>),
    /// See [`SpaceHandle::begin_lending`].
    BeginLending {
        space: SpaceId,
        lending: Lending,
        is_new: bool,
        answer: Sender<Result<Vec<Lot>, LendError>>,
    },
    /// The channel is closed when the journal has that.
    EndLending(SpaceId, Sender<()>),
    /// See [`SpaceHandle::slow_down`].
    SlowDown(Duration, Instant),
    /// Fetch so many pages of a loan.
    RecallLoan(ImageId, u64),
    /// Begin to fetch all pages at this time, at the latest.
    PostCopy(Instant),
    /// Find the address space of a process. The answer comes when an arriving page has shown it, or never.
    Identify(Probe),
}

/// A process whose address space is unknown.
pub(super) struct Probe {
    pub(super) pid: i32,
    /// Its `/proc/PID/pagemap`.
    pub(super) pagemap: File,
    pub(super) answer: Sender<SpaceHandle>,
    /// The address space in which a page was installed when one appeared in this process.
    pub(super) suspect: Option<SpaceId>,
    /// When the caller stops waiting.
    pub(super) until: Instant,
}

/// A channel to the thread of one family.
#[derive(Clone)]
pub(super) struct FamilyHandle {
    pub(super) commands: Sender<Command>,
    pub(super) bell: Arc<Bell>,
}

impl FamilyHandle {
    /// A number that no other living family has.
    pub(super) fn id(&self) -> usize {
        Arc::as_ptr(&self.bell).addr()
    }

    /// Sends a request and wakes the thread. If the thread has ended, the request is dropped together with its answer
    /// channel.
    pub(super) fn send(&self, command: Command) {
        let _ = self.commands.send(command);
        self.bell.ring();
    }
}
