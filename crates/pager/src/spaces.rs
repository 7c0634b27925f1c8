//! Runs programs while some of their pages are still on other nodes.
//!
//! The pager holds the userfaultfd(2) of each such address space, its page map, and the connections to the images that
//! have the pages. One thread serves a *family*: an address space and those forked from it while pages were missing.
//! The same thread reads the events and installs the pages, so a stale page cannot arrive after the event that dropped
//! it.
//!
//! - A page that is elsewhere never reads as zeros, however long its holder is out of reach.
//! - The pager lets an address space go only when every page is here, the program has ended, or the space was
//!   withdrawn.
//! - An image is released only when nothing here needs it.

mod claims;
mod dial;
mod family;
mod link;
mod needs;
mod space;
mod stalls;
mod stats;
mod stock;
mod store;

use crate::journal::Journal;
pub use claims::Claims;
use claims::{Command, FamilyHandle, Probe};
use dunlin_cluster::page_map::{Lending, Lot, PageMap};
use dunlin_proto::control::Quantiles;
use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::ClientId;
use dunlin_sys::mutex::lock;
use dunlin_sys::uffd::Uffd;
use dunlin_transport::Channel;
pub use family::Standby;
use needs::Needs;
use rustix::fd::BorrowedFd;
use stats::Shared;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
pub use stock::{Offered, Stock, StockRound, Stocks};

/// The two connections to the holder of an image. Nothing has been sent on them yet.
pub struct Connections {
    /// For the pages that programs wait for.
    pub faults: Channel,
    /// For all other pages.
    pub bulk: Channel,
}

/// Connects to the holder of an image. It is called on a thread of its own, and repeatedly while it fails.
pub type Connect = dyn Fn(ImageId) -> io::Result<Connections> + Send + Sync;

/// Identifies an address space for the lifetime of the pager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SpaceId(pub u64);

/// Why the pager stopped to serve an address space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finish {
    /// Every page is here, and the kernel reports no more faults.
    Drained,
    /// The program ended or executed another one.
    Gone,
    /// Somebody [withdrew](SpaceHandle::withdraw) it.
    Withdrawn,
}

/// Why an address space cannot begin to lend pages.
#[derive(Debug, thiserror::Error)]
pub enum LendError {
    /// The pager has let it go.
    #[error("the pager no longer serves its address space")]
    Finished,
    /// All pages of the loan have come back, so its holders may drop it.
    #[error("the loan is released")]
    Released,
    /// The kernel does not register a mapping.
    #[error("{0}")]
    Refused(String),
}

/// Learns what happens to address spaces. The methods are called on the pager's own thread, so they must not block or
/// touch the program's memory.
pub trait Observer: Send + Sync {
    /// A program forked while pages were missing, and the child waits for its pages as its parent does. An observer
    /// that keeps copies of descriptors beyond the daemon's life must duplicate `uffd` and `journal` now.
    fn forked(&self, parent: SpaceId, child: &SpaceHandle, uffd: BorrowedFd<'_>, journal: BorrowedFd<'_>) {
        let _ = (parent, child, uffd, journal);
    }

    /// The pager no longer serves the address space and is about to close its userfaultfd. An observer that has a copy
    /// must close it before this returns. As long as one copy is open, mappings that the program enlarged still raise
    /// faults, which nobody would answer.
    fn finished(&self, space: SpaceId, how: Finish) {
        let _ = (space, how);
    }

    /// Another pager serves an address space that was [withdrawn](SpaceHandle::withdraw), or its program runs
    /// elsewhere. Copies of its descriptor are of no further use.
    fn let_go(&self, space: SpaceId) {
        let _ = space;
    }

    /// An address space that was withdrawn returns to the pager with another id and another journal.
    fn renamed(&self, old: SpaceId, new: SpaceId, uffd: BorrowedFd<'_>, journal: BorrowedFd<'_>) {
        let _ = (old, new, uffd, journal);
    }
}

impl Observer for () {}

/// An address space that the pager is to serve.
pub struct NewSpace {
    /// An id from [`Pager::next_id`], if the space has one already.
    pub id: Option<SpaceId>,
    /// The program's PID on this machine, if known.
    pub pid: Option<i32>,
    /// Its userfaultfd. [`Features::CHANGES`](dunlin_sys::uffd::Features::CHANGES) must be negotiated, and the regions
    /// of `map` registered for missing pages.
    pub uffd: Uffd,
    /// Its page map. Pages that have been installed already must be settled.
    pub map: PageMap,
    /// Connects to the holders of the pages.
    pub connect: Arc<Connect>,
    /// Learns what happens to the address space and its children.
    pub observer: Arc<dyn Observer>,
    /// The claims of a [`Withdrawn`] address space. They are dropped when the images have been claimed anew.
    pub claims: Option<Claims>,
    /// A journal that starts with `map`, if another process keeps it beyond this daemon's life. Without it, the journal
    /// dies with the daemon.
    pub journal: Option<Journal>,
    /// Set while the program still runs at its source and not here: `/proc/PID/mem`, open for writing. Such an address
    /// space stays until it is withdrawn, even if every page is here. Its pages can be [fetched
    /// again](SpaceHandle::recall), and then overwrite the earlier ones. A read-only page cannot be overwritten, so the
    /// [`Withdrawn`] map has it as still to come.
    pub ahead: Option<File>,
}

/// An address space that an earlier daemon served.
pub struct Survivor {
    /// An id from [`Pager::next_id`].
    pub id: SpaceId,
    /// The program's PID on this machine, if known.
    pub pid: Option<i32>,
    /// A copy of its userfaultfd.
    pub uffd: Uffd,
    /// The page map from its journal.
    pub map: PageMap,
    /// The journal itself, which the pager continues.
    pub journal: Journal,
}

/// An address space that the pager has given back.
pub struct Withdrawn {
    /// Its id, which [`Observer::let_go`] takes when another pager serves the address space.
    pub id: SpaceId,
    /// The client in whose name its family has claimed the images. Address spaces of one family may show the same shared
    /// memory, and must then be served [together](Pager::adopt_all) again.
    pub family: ClientId,
    /// The observer that [`NewSpace`] named.
    pub observer: Arc<dyn Observer>,
    /// The program's PID on this machine, if known.
    pub pid: Option<i32>,
    /// Its userfaultfd. If the last copy is closed while the program can run, its missing pages turn into zeros. So
    /// drop this only after the program is gone.
    pub uffd: Uffd,
    /// Exactly the pages that are still elsewhere.
    pub map: PageMap,
    /// Keeps the images from being released. Drop it when their next user has claimed them.
    pub claims: Claims,
}

/// What the pager has done for one address space.
#[derive(Debug, Clone, PartialEq)]
pub struct Progress {
    /// The pages that were elsewhere at the beginning, including those that turned out to have no content.
    pub pages_total: u64,
    /// The pages that are still to come. Those in loans count neither here nor in the total.
    pub pages_left: u64,
    /// The pages that arrived while a thread waited for them.
    pub pages_faulted: u64,
    /// The pages that arrived before a thread needed them.
    pub pages_pushed: u64,
    /// The pages of zeros that were made on demand. They are not transferred.
    pub pages_zeroed: u64,
    /// The bytes of all pages that arrived, divided by `elapsed`.
    pub bytes_per_second: f64,
    /// How long threads waited for a page, from the moment the pager read the fault.
    pub fault_us: Quantiles,
    /// The sum of those waits.
    pub waited: Duration,
    /// The longest time in which such waits have followed each other.
    pub longest_stall: Duration,
    /// The time since the beginning, up to the end of the work.
    pub elapsed: Duration,
    /// Whether this pager has claimed every image that the address space needs.
    pub attached: bool,
    /// Why the work ended; `None` while it goes on.
    pub finished: Option<Finish>,
    /// Why an image is out of reach at the moment.
    pub trouble: Option<String>,
}

/// All address spaces of this node that have pages elsewhere. Clones share them.
#[derive(Clone, Default)]
pub struct Pager {
    shared: Arc<Registry>,
}

/// The address spaces that are being served.
#[derive(Default)]
struct Registry {
    next_id: AtomicU64,
    spaces: Mutex<BTreeMap<SpaceId, SpaceHandle>>,
    needs: Needs,
    stocks: Stocks,
}

impl Registry {
    fn next_id(&self) -> SpaceId {
        SpaceId(self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    fn spaces(&self) -> std::sync::MutexGuard<'_, BTreeMap<SpaceId, SpaceHandle>> {
        // Each handle is inserted as a whole, so the map is intact even if a thread panicked.
        lock(&self.spaces)
    }
}

impl Pager {
    /// A pager that serves nothing yet.
    pub fn new() -> Pager {
        Pager::default()
    }

    /// Serves an address space on a new thread. If no thread can be created, the space is returned with the error.
    pub fn adopt(&self, new: NewSpace) -> Result<SpaceHandle, (io::Error, Box<NewSpace>)> {
        let adopted = self.adopt_all(vec![new]);
        let adopted = adopted.map_err(|(error, mut new)| (error, Box::new(new.pop().expect("it was returned"))))?;
        Ok(adopted.into_iter().next().expect("one for each"))
    }

    /// Serves several address spaces on one new thread, as a family. Those that show the same shared memory must be in
    /// one family, of which one map has that memory's pages, see [`SHARED`](dunlin_cluster::page_map::SHARED). The first
    /// one names the observer and the connections for all, and their journals must have the same client.
    pub fn adopt_all(&self, new: Vec<NewSpace>) -> Result<Vec<SpaceHandle>, (io::Error, Vec<NewSpace>)> {
        let Some(first) = new.first() else {
            return Ok(Vec::new());
        };
        let client = new.iter().find_map(|new| new.journal.as_ref().map(Journal::client));
        let client = client.unwrap_or_else(|| ClientId(dunlin_sys::random()));
        match self.stand_by(client, Vec::new(), first.connect.clone()) {
            Ok(standby) => standby.adopt(new, Instant::now()),
            Err(error) => Err((error, new)),
        }
    }

    /// Starts the thread for a family that comes later. It claims `images` in the name of `client`.
    pub fn stand_by(&self, client: ClientId, images: Vec<ImageId>, connect: Arc<Connect>) -> io::Result<Standby> {
        Standby::start(&self.shared, client, images, connect)
    }

    /// An id for an address space that will be adopted or taken up.
    pub fn next_id(&self) -> SpaceId {
        self.shared.next_id()
    }

    /// Serves a family whose daemon was killed. Threads that wait for a page fault again. If no thread can be created,
    /// the userfaultfds stay open for ever and the programs wait.
    pub fn take_up(
        &self,
        survivors: Vec<Survivor>,
        connect: Arc<Connect>,
        observer: Arc<dyn Observer>,
    ) -> io::Result<Vec<SpaceHandle>> {
        family::resume(&self.shared, survivors, connect, observer)
    }

    /// The address space of a process whose PID on this machine the pager knows. After an exec, it is the later one.
    pub fn space_at(&self, pid: i32) -> Option<SpaceHandle> {
        self.shared
            .spaces()
            .values()
            .rev()
            .find(|space| space.pid() == Some(pid))
            .cloned()
    }

    /// The address space of a process, by its PID on this machine. The PID of a child that was forked while pages were
    /// missing is not known at first. The pager finds it by looking in which process a page appears when it installs
    /// one. This needs pages to arrive, so the search ends after `patience`.
    pub fn space_of(&self, pid: i32, patience: Duration) -> Option<SpaceHandle> {
        if let Some(known) = self.space_at(pid) {
            return Some(known);
        }
        let spaces = self.spaces();
        let (send, receive) = channel();
        let mut asked = BTreeSet::new();
        for space in spaces.iter().filter(|space| space.pid().is_none()) {
            if asked.insert(space.family.id()) {
                let pagemap = dunlin_sys::vmcopy::open_pagemap(pid).ok()?;
                let answer = send.clone();
                space.family.send(Command::Identify(Probe {
                    pid,
                    pagemap,
                    answer,
                    suspect: None,
                    until: Instant::now() + patience,
                }));
            }
        }
        // If no family has an address space without a PID, or all end, there is no sender left and the wait ends at
        // once.
        drop(send);
        receive.recv_timeout(patience).ok().or_else(|| self.space_at(pid))
    }

    /// Whether this node needs an image: for an address space that is served, or for a [`Withdrawn`] one. `Some(false)`:
    /// the image has not been claimed yet, so its earlier user must keep its claim.
    pub fn needs(&self, image: ImageId) -> Option<bool> {
        self.shared.needs.get(image)
    }

    /// The shared memory that has come ahead of its programs.
    pub fn stocks(&self) -> &Stocks {
        &self.shared.stocks
    }

    /// Every address space that the pager serves.
    pub fn spaces(&self) -> Vec<SpaceHandle> {
        self.shared.spaces().values().cloned().collect()
    }
}

/// An address space that the pager serves or served.
#[derive(Clone)]
pub struct SpaceHandle {
    shared: Arc<Shared>,
    family: FamilyHandle,
}

impl SpaceHandle {
    /// The id by which observers know it.
    pub fn id(&self) -> SpaceId {
        self.shared.id
    }

    /// The program's PID on this machine, if known.
    pub fn pid(&self) -> Option<i32> {
        self.shared.status().pid
    }

    /// Sets the program's PID on this machine, which is not known for a forked child.
    pub fn set_pid(&self, pid: i32) {
        self.shared.update(|status| status.pid = Some(pid));
    }

    /// Begins at this time to fetch the pages that no thread waits for, unless that begins earlier. See [`Standby::adopt`].
    pub fn post_copy_from(&self, at: Instant) {
        self.family.send(Command::PostCopy(at));
    }

    /// What the pager has done so far.
    pub fn progress(&self) -> Progress {
        self.shared.progress()
    }

    /// The number of missing pages in each image.
    pub fn pages_elsewhere(&self) -> BTreeMap<ImageId, u64> {
        self.shared.status().away.clone()
    }

    /// The same for the loans alone, as long as the pager serves the address space.
    pub fn loans(&self) -> BTreeMap<ImageId, u64> {
        let status = self.shared.status();
        let loans = status
            .away
            .iter()
            .filter(|it| it.0.is_loan() && status.finished.is_none());
        loans.map(|(loan, pages)| (*loan, *pages)).collect()
    }

    /// Waits until no page is to come but those of loans. Returns false if that takes longer than `timeout`.
    pub fn wait_moved(&self, timeout: Duration) -> bool {
        let has_moved =
            |it: &stats::Status| it.finished.is_some() || !it.away.is_empty() && it.away.keys().all(|it| it.is_loan());
        self.shared.wait(timeout, |it| has_moved(it).then_some(())).is_some()
    }

    /// Registers the mappings. Until [`SpaceHandle::end_lending`], the pages that the process drops in the returned lots are in
    /// the loan, so no thread may run the program. The loan has no room for the other lots. `is_new` tells that it is empty.
    pub fn begin_lending(&self, lending: Lending, is_new: bool) -> Result<Vec<Lot>, LendError> {
        let (answer, receive) = channel();
        let space = self.id();
        self.family.send(Command::BeginLending {
            space,
            lending,
            is_new,
            answer,
        });
        receive.recv().unwrap_or(Err(LendError::Finished))
    }

    /// The program may run when this has returned. It does nothing if no lending has begun.
    pub fn end_lending(&self) {
        let (done, receive) = channel();
        self.family.send(Command::EndLending(self.id(), done));
        let _ = receive.recv();
    }

    /// Fetches about so many pages of a loan that no thread waits for, in place of those that an earlier call has left.
    pub fn recall_loan(&self, loan: ImageId, pages: u64) {
        self.family.send(Command::RecallLoan(loan, pages));
    }

    /// Until that time, its family has no bulk, and each fault gets only one page, after this pause.
    pub fn slow_down(&self, pause: Duration, until: Instant) {
        self.family.send(Command::SlowDown(pause, until));
    }

    /// The runs of missing pages, as image, first address and number of pages.
    pub fn missing(&self) -> Vec<(ImageId, u64, u64)> {
        let (answer, receive) = channel();
        self.family.send(Command::Missing(self.id(), answer));
        receive.recv().unwrap_or_default()
    }

    /// Waits until the work is over. `None` if that takes longer than `timeout`.
    pub fn wait_finished(&self, timeout: Duration) -> Option<Finish> {
        self.shared
            .wait(timeout, |status| status.finished.as_ref().map(|(how, _)| *how))
    }

    /// Waits until this pager has claimed every image that the address space needs. Then the previous user may release
    /// its claims. Returns false if that takes longer than `timeout`.
    pub fn wait_attached(&self, timeout: Duration) -> bool {
        self.shared
            .wait(timeout, |status| {
                (status.attached || status.finished.is_some()).then_some(())
            })
            .is_some()
    }

    /// Fetches pages of an image again (first address, number of pages), because their source has written to them. Only
    /// for an address space whose program [does not run here yet](NewSpace::ahead). Returns false and changes nothing
    /// while other pages are still to arrive, because an answer on its way could be taken for the new content.
    pub fn recall(&self, image: ImageId, ranges: Vec<(u64, u64)>) -> bool {
        let (send, receive) = channel();
        self.family.send(Command::Recall {
            space: self.id(),
            image,
            ranges,
            answer: send,
        });
        receive.recv().unwrap_or(false)
    }

    /// Prepares the end of a program of which some pages are lost. From now on, nothing waits for a missing page: a system
    /// call that needs one fails with EFAULT, and a thread that touches one gets SIGBUS. So all threads must have been asked
    /// to stop. Returns the runs of missing pages, as image, first address and number of pages.
    pub fn give_up(&self) -> Vec<(ImageId, u64, u64)> {
        let (send, receive) = channel();
        self.family.send(Command::GiveUp {
            space: self.id(),
            answer: send,
        });
        receive.recv().unwrap_or_default()
    }

    /// Takes the address space from the pager. After this returns, the pager installs nothing. All threads of the
    /// program must be stopped, and none may be inside a system call that waits for the pager. The error tells why the
    /// work had ended already.
    pub fn withdraw(&self) -> Result<Withdrawn, Finish> {
        self.begin_withdrawal()()
    }

    /// Like [`SpaceHandle::withdraw`], for many address spaces at once. The result waits for the answer, and must be called.
    pub fn begin_withdrawal(&self) -> impl FnOnce() -> Result<Withdrawn, Finish> + '_ {
        let (send, receive) = channel();
        self.family.send(Command::Withdraw {
            space: self.id(),
            answer: send,
        });
        let ended = move || self.wait_finished(Duration::ZERO).unwrap_or(Finish::Gone);
        move || receive.recv().map_err(|_| ended())?.ok_or_else(ended)
    }
}
