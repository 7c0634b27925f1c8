//! The thread that serves one family of address spaces.
//!
//! Each turn handles the events of the address spaces, then the pages that arrived for faults, then one piece of the
//! bulk, and then sends new requests. An arriving page is installed in every address space that lacks it, so no page is
//! fetched twice for a forked child. If the kernel refuses a page because an address space is changing, the page is
//! kept. After the events have been read, it is installed again everywhere, since a child may have been forked just
//! now.

mod backing;
mod commands;
mod early;
mod lending;
mod recovery;
mod shared;
mod standby;
mod start;
mod supply;

use super::claims::{Claims, Command, FamilyHandle, Probe};
use super::link::Link;
use super::needs::Need;
use super::space::{Outcome, Space};
use super::stats::Shared;
use super::store::Store;
use super::{Connect, Finish, Observer, Registry, SpaceHandle, SpaceId};
use crate::journal::Journal;
use crate::pace::{Pace, Rests};
use crate::pool::Pool;
use dunlin_cluster::page_map::{PageMap, Want};
use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::ClientId;
use dunlin_sys::uffd::{MESSAGES_PER_READ, Uffd, UffdError};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::AsFd;
use shared::{away, shared_away};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};
use supply::MAX_BULK_DELAY;

pub use standby::Standby;
pub(super) use start::resume;

/// The scheduler's slice for this thread.
const SLICE: Duration = Duration::from_micros(100);
/// How long to wait when memory or descriptors are short, and how we report it.
pub(super) const PAUSE: Duration = Duration::from_millis(1);
pub(super) const SHORTAGE: &str = "this node is short of memory or descriptors: its programs wait";
/// How often we check that the programs which wait for unreachable holders still exist.
const LIFE_CHECK: Duration = Duration::from_secs(1);
/// How long a family of several processes keeps the images that it no longer needs. Ending their connections, threads and
/// address spaces would take the CPUs from programs that catch up after their freeze.
const TIDY_AFTER: Duration = Duration::from_millis(500);
/// It then releases one image in this time.
const TIDY_EVERY: Duration = Duration::from_millis(10);
/// How often the progress of those who share memory is published. Each page of it changes the figures of all of them.
const PUBLISH_EVERY: Duration = Duration::from_millis(20);

/// The holder of one image, as the family uses it.
pub(super) struct Holder {
    pub(super) store: Box<dyn Store>,
    /// Shared by the family and every [`Claims`] that includes the image.
    pub(super) claim: Arc<()>,
    pub(super) need: Need,
    /// Since when arrived bulk data has been left unread because of faults.
    pub(super) bulk_waits_since: Option<Instant>,
    /// How many pages of the bulk were requested again for faults, since its last answer.
    pub(super) overtaken: u64,
    /// Set if the store has a stock.
    rests: Option<Rests>,
    /// Whether the journals record that no page of the image is needed any more.
    done: bool,
    /// How many more pages the bulk may fetch, if it is a loan.
    recalled: u64,
}

impl Holder {
    fn new(link: Link, need: Need) -> Holder {
        Holder {
            store: Box::new(link),
            need,
            claim: Arc::new(()),
            bulk_waits_since: None,
            overtaken: 0,
            rests: None,
            done: false,
            recalled: 0,
        }
    }

    /// How much longer the bulk has to wait.
    pub(super) fn bulk_delay(&self, now: Instant) -> Option<Duration> {
        let since = self.bulk_waits_since.filter(|_| self.store.is_urgent())?;
        MAX_BULK_DELAY
            .checked_sub(now.duration_since(since))
            .filter(|left| !left.is_zero())
    }
}

/// Pages that arrived and could not be installed everywhere yet.
pub(super) struct Postponed {
    pub(super) want: Want,
    pub(super) present: u64,
    pub(super) data: Vec<u8>,
}

pub(super) struct Family {
    pub(super) registry: Arc<Registry>,
    handle: FamilyHandle,
    commands: Receiver<Command>,
    connect: Arc<Connect>,
    observer: Arc<dyn Observer>,
    client: ClientId,
    pub(super) spaces: Vec<Space>,
    pub(super) holders: BTreeMap<ImageId, Holder>,
    pub(super) postponed: VecDeque<Postponed>,
    pub(super) pool: Pool,
    /// Processes whose address spaces are unknown.
    pub(super) probes: Vec<Probe>,
    pub(super) inherited: Vec<Claims>,
    pub(super) pace: Pace,
    /// When to begin fetching the pages that no thread waits for. `None` once that has begun.
    post_copy_at: Option<Instant>,
    /// When to look whether a rest of the bulk is over.
    rested_at: Option<Instant>,
    /// See [`TIDY_AFTER`]. `None` once that has passed.
    tidy_at: Option<Instant>,
    /// See [`PUBLISH_EVERY`]. `None` if their figures are up to date.
    publish_at: Option<Instant>,
    /// Whether complete address spaces wait for the next turn.
    is_finishing: bool,
    last_life_check: Instant,
    /// The map that says where some shared memory is was withdrawn. All who show that memory are stopped, or will be.
    is_parted: bool,
    /// Whether some shared memory was elsewhere when this was last checked.
    is_shared_away: bool,
    backing: backing::Backing,
    /// The pause of each fault, and until when.
    slowed: Option<(Duration, Instant)>,
}

impl Family {
    fn run(mut self) {
        // This is an optimization. Where the kernel does not support it, faults wait a little longer.
        let _ = dunlin_sys::inspect::set_own_slice(SLICE);
        loop {
            let ready = self.wait();
            if ready.bell {
                self.handle.bell.clear();
            }
            self.read_events(&ready.spaces);
            self.take_commands();
            self.take_arrivals(&ready.holders);
            self.retry();
            self.recheck();
            self.check_life();
            self.finish_and_release();
            self.ask();
            if self.spaces.is_empty() && self.holders.is_empty() {
                return;
            }
        }
    }

    /// Waits until there is something to do. Returns the address spaces that have messages.
    fn wait(&mut self) -> Ready {
        let now = Instant::now();
        let busy = !self.postponed.is_empty()
            || self.is_finishing
            || self.spaces.iter().any(|s| s.recheck)
            || (self.holders.values()).any(|h| h.store.is_ready(h.bulk_delay(now).is_none()));
        let mut timeout = (!self.spaces.is_empty()).then_some(LIFE_CHECK);
        for holder in self.holders.values() {
            timeout = timeout.into_iter().chain(holder.store.next_tick()).min();
        }
        for holder in self.holders.values() {
            timeout = timeout.into_iter().chain(holder.bulk_delay(now)).min();
        }
        let due = [
            self.post_copy_at,
            self.tidy_at,
            self.rested_at,
            self.publish_at,
            self.slowed.map(|it| it.1),
        ];
        let due = due.into_iter().flatten();
        timeout = due.map(|at| at.saturating_duration_since(now)).chain(timeout).min();
        if busy {
            timeout = Some(Duration::ZERO);
        }
        self.poll(timeout)
    }

    fn poll(&self, timeout: Option<Duration>) -> Ready {
        let bell = self.handle.bell.clone();
        let mut fds = vec![PollFd::new(&bell, PollFlags::IN)];
        for space in &self.spaces {
            fds.push(PollFd::from_borrowed_fd(space.uffd.as_fd(), PollFlags::IN));
        }
        let mut images = Vec::new();
        for (image, holder) in &self.holders {
            holder.store.poll_set(&mut |fd, flags| {
                fds.push(PollFd::from_borrowed_fd(fd, flags));
                images.push(*image);
            });
        }
        let timeout = timeout.map(|t| Timespec {
            tv_sec: t.as_secs() as i64,
            tv_nsec: i64::from(t.subsec_nanos()),
        });
        // If poll was interrupted or had no memory, look at everything.
        let failed = poll(&mut fds, timeout.as_ref()).is_err();
        Ready {
            bell: failed || !fds[0].revents().is_empty(),
            spaces: (self.spaces.iter().zip(&fds[1..]))
                .filter(|(_, fd)| failed || !fd.revents().is_empty())
                .map(|(space, _)| space.shared.id)
                .collect(),
            holders: (images.into_iter().zip(&fds[1 + self.spaces.len()..]))
                .filter(|(_, fd)| failed || !fd.revents().is_empty())
                .map(|(image, _)| image)
                .collect(),
        }
    }

    /// Reads and handles the messages of these address spaces. Returns the number of messages.
    pub(super) fn read_events(&mut self, ready: &[SpaceId]) -> usize {
        let mut messages = 0;
        for id in ready {
            // An address space may end because of one of its own faults.
            while let Some(index) = self.index_of(*id) {
                let batch = match self.spaces[index].read_events() {
                    Ok(batch) => batch,
                    Err(error) if error.is_shortage() => {
                        self.spaces[index].shared.update(|s| s.trouble = Some(SHORTAGE.into()));
                        std::thread::sleep(PAUSE);
                        break;
                    }
                    Err(error) => {
                        self.abandon(index, &error);
                        break;
                    }
                };
                for (uffd, map) in batch.children {
                    self.add_child(*id, uffd, map);
                }
                for page in batch.faults {
                    if self.fault(index, page) == Outcome::Gone {
                        break;
                    }
                }
                messages += batch.messages;
                if batch.messages < MESSAGES_PER_READ {
                    break;
                }
            }
        }
        messages
    }

    fn add_child(&mut self, parent: SpaceId, uffd: Uffd, map: PageMap) {
        let journal = loop {
            match Journal::begin(self.client, &map) {
                Ok(journal) => break journal,
                // The child waits meanwhile, and so does the whole family.
                Err(error) => {
                    tracing::error!(%error, "no journal for a child's address space yet");
                    std::thread::sleep(PAUSE);
                }
            }
        };
        let shared = Arc::new(Shared::new(self.registry.next_id(), None, map.per_image()));
        if self.holders.values().all(|h| h.need.is_claimed()) {
            shared.update(|s| s.attached = true);
        }
        let handle = SpaceHandle {
            shared: shared.clone(),
            family: self.handle.clone(),
        };
        self.observer.forked(parent, &handle, uffd.as_fd(), journal.as_fd());
        if let Some(index) = self.index_of(parent) {
            self.spaces[index].note_fork();
        }
        self.registry.spaces().insert(shared.id, handle);
        self.spaces.push(Space::new(uffd, map, shared, journal));
    }

    pub(super) fn index_of(&self, id: SpaceId) -> Option<usize> {
        self.spaces.iter().position(|s| s.shared.id == id)
    }

    /// Notices programs that ended. Usually an arriving page shows this, but pages may not arrive.
    fn check_life(&mut self) {
        if self.last_life_check.elapsed() < LIFE_CHECK {
            return;
        }
        self.last_life_check = Instant::now();
        self.probes.retain(|it| it.until > self.last_life_check);
        for index in (0..self.spaces.len()).rev() {
            if !self.spaces[index].uffd.is_alive() {
                self.finish(index, Finish::Gone);
            }
        }
    }

    /// Publishes the progress of each address space, finishes those that are complete, and releases images that nothing
    /// needs.
    fn finish_and_release(&mut self) {
        let shared = shared_away(self.spaces.iter().map(|space| &space.map));
        if std::mem::replace(&mut self.is_shared_away, !shared.is_empty()) && shared.is_empty() {
            self.recheck_windows();
        }
        let mut has_finished_one = false;
        self.is_finishing = false;
        let now = Instant::now();
        let is_due = self.publish_at.take_if(|at| *at <= now).is_some();
        for index in (0..self.spaces.len()).rev() {
            let space = &mut self.spaces[index];
            if self.is_shared_away && space.map.has_windows() && !is_due {
                self.publish_at.get_or_insert(now + PUBLISH_EVERY);
                continue;
            }
            let away = away(&space.map, &shared);
            if away.is_empty() && !space.has_waiting() && space.ahead.is_none() && space.map.lending().is_none() {
                // Those that share memory are complete at the same moment. The others' faults must not wait for all of them.
                if std::mem::replace(&mut has_finished_one, true) {
                    self.is_finishing = true;
                    continue;
                }
                space.unregister();
                // If another process holds a copy of the descriptor, closing ours does not wake threads that wait until
                // we read their event. So read all events first.
                let id = space.shared.id;
                if self.read_events(&[id]) == 0 && self.index_of(id) == Some(index) {
                    self.finish(index, Finish::Drained);
                }
            } else {
                space.shared.publish(&away);
            }
        }
        self.tidy_at
            .take_if(|at| self.spaces.is_empty() || *at <= Instant::now());
        if self.tidy_at.is_none() {
            self.release();
        }
    }

    fn release(&mut self) {
        // Until post-copy begins, the freeze may last.
        if self.post_copy_at.is_none() && self.holders.values().all(|h| h.need.is_claimed()) {
            self.inherited.clear();
        }
        if self.spaces.iter().any(|space| space.ahead.is_some()) {
            return;
        }
        let needed = self.spaces.iter().flat_map(|space| space.map.per_image().keys());
        let filling = self.spaces.iter().filter_map(|space| Some(space.map.lending()?.loan));
        let needed: BTreeSet<ImageId> = needed.copied().chain(filling).collect();
        for (image, holder) in &mut self.holders {
            if !needed.contains(image) && Arc::strong_count(&holder.claim) == 1 {
                // Record this before the release, because a later daemon may find the image gone.
                if !std::mem::replace(&mut holder.done, true) {
                    self.spaces.iter_mut().for_each(|space| space.done_with(*image));
                    self.tidy_at = (self.spaces.len() > 1).then(|| Instant::now() + TIDY_EVERY);
                }
                holder.store.release();
                if self.tidy_at.is_some() {
                    return;
                }
            }
        }
    }

    pub(super) fn finish(&mut self, index: usize, how: Finish) {
        let mut space = self.spaces.remove(index);
        self.pass_on_shared(&mut space.map);
        self.registry.spaces().remove(&space.shared.id);
        self.observer.finished(space.shared.id, how);
        drop(space.uffd);
        space.shared.finish(how);
    }

    /// Stops to serve an address space whose userfaultfd fails in a way that should be impossible. The descriptor stays
    /// open for ever, so that threads wait for their pages rather than read zeros.
    pub(super) fn abandon(&mut self, index: usize, error: &UffdError) {
        let mut space = self.spaces.remove(index);
        self.pass_on_shared(&mut space.map);
        tracing::error!(%error, space = space.shared.id.0, "the pager gives up on a program, which stops where it is");
        space.shared.update(|s| s.trouble = Some(error.to_string()));
        std::mem::forget(space);
    }
}

impl Drop for Family {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // As in `abandon`, closing the descriptors would turn missing pages into zeros.
            self.spaces.drain(..).for_each(std::mem::forget);
        }
    }
}

/// The result of poll.
struct Ready {
    bell: bool,
    spaces: Vec<SpaceId>,
    holders: Vec<ImageId>,
}
