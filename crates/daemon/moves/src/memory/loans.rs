//! The memory that this node lends to programs of other nodes. See docs/design/lending.md.
//!
//! A loan is a memfd that only grows. The page server serves it as an image, and drops it when no node needs it. Init has a
//! copy of the descriptor, so it outlives the daemon.

use dunlin_cluster::loans::HolderWish;
use dunlin_cluster::page_map::{PAGE, SHARED};
use dunlin_nest::Record;
use dunlin_pager::server::{NewImage, Owner, SharedMemory};
use dunlin_peers::failure::{failure, log, nest_failure};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::ImageId;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::capacity::Memory;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// The address in a loan of its first page. The page server reads a file only at shared addresses.
pub(super) const FIRST_SOURCE: u64 = SHARED;
/// The addresses of one loan.
pub(super) const LOAN_SPAN: u64 = 1 << 40;
/// Each loan is a descriptor of the daemon and of init.
const MAX_LOANS: usize = 1024;
/// The room is checked each time that a loan grows by so much.
const CHECKED_BYTES: u64 = 4 << 20;
/// A node takes no more pages when so little of its memory is available: one part in so many.
const FULL_AT: u64 = 5;
/// At this part, it wants its memory back.
const SHORT_AT: u64 = 8;

/// Makes an empty loan.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OpenLoan(pub(super) ImageId);

request!(OpenLoan, "open a loan", ());

/// Adds pages to a loan, behind all that it has.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AddToLoan {
    pub(super) loan: ImageId,
    /// Each has its address in the loan, and its bytes. They ascend.
    pub(super) runs: Vec<(u64, u64)>,
    #[serde(with = "dunlin_proto::bytes")]
    pub(super) content: Vec<u8>,
}

request!(AddToLoan, "add to a loan", ());

/// Asks a node what it lends, and can lend.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GetLoans;

/// The reply to [`GetLoans`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Lender {
    /// Each with the number of its pages.
    pub(super) loans: BTreeMap<u64, u64>,
    /// How many more bytes it takes.
    pub(super) room: u64,
    pub(super) wish: HolderWish,
}

request!(GetLoans, "loans", Lender);

/// The record that init keeps with the memfd.
#[derive(Debug, Serialize, Deserialize)]
struct LoanRecord {
    id: ImageId,
}

impl Record for LoanRecord {
    const KIND: &'static str = "loan";
    const VERSION: u16 = 1;
}

/// The loans that this node holds.
pub(crate) struct Loans {
    tasks: Arc<Tasks>,
    all: Mutex<BTreeMap<ImageId, Arc<File>>>,
    is_shutting_down: AtomicBool,
}

impl Loans {
    pub(crate) fn new(tasks: &Arc<Tasks>) -> Arc<Loans> {
        Arc::new(Loans {
            tasks: tasks.clone(),
            all: Mutex::default(),
            is_shutting_down: AtomicBool::new(false),
        })
    }

    /// Has the borrowers take their pages away, even if those then have one holder.
    pub(crate) fn insist(&self) {
        self.is_shutting_down.store(true, Ordering::Relaxed);
    }

    pub(crate) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, OpenLoan(id)| this.open(id));
        handlers.add(self, |this, _, request: AddToLoan| this.add(&request));
        handlers.add(self, |this, _, GetLoans| this.state().map_err(nest_failure));
    }

    /// Serves the loans of the last daemon again.
    pub(crate) fn restore(self: &Arc<Self>) -> io::Result<()> {
        for entry in self.tasks.nest.shelf::<LoanRecord>().all()? {
            let file = entry.fds.into_iter().next().ok_or(io::ErrorKind::InvalidData)?;
            self.serve(entry.record.id, file.into())?;
        }
        Ok(())
    }

    fn state(&self) -> io::Result<Lender> {
        let pages = |file: &File| io::Result::Ok(file.metadata()?.blocks() * 512 / PAGE);
        let all = lock(&self.all).clone();
        let each = all.iter().map(|(id, file)| Ok((id.nonce, pages(file)?)));
        let loans = each.collect::<io::Result<BTreeMap<u64, u64>>>()?;
        let (config, held) = (&self.tasks.config, loans.values().sum::<u64>() * PAGE);
        let Memory { total, mut available } = Memory::of(config)?;
        if config.limits.memory_bytes == Some(total) {
            // The kernel counts loans for the daemon, and not for the nest.
            available = available.saturating_sub(held);
        }
        let most = config.lend_bytes.unwrap_or(total / 2);
        let wish = if self.is_shutting_down.load(Ordering::Relaxed) || available < total / SHORT_AT || held > most {
            HolderWish::Insist
        } else if self.tasks.intake.is_closed() {
            HolderWish::Return
        } else {
            HolderWish::Keep
        };
        let room = most.saturating_sub(held).min(available.saturating_sub(total / FULL_AT));
        Ok(Lender {
            room: if wish != HolderWish::Keep || loans.len() >= MAX_LOANS {
                0
            } else {
                room
            },
            loans,
            wish,
        })
    }

    fn check_room(&self, bytes: u64) -> Result<(), Failure> {
        match self.state().map_err(nest_failure)?.room >= bytes {
            true => Ok(()),
            false => Err(failure(FailureKind::Other, "it lends no more memory", None)),
        }
    }

    fn open(self: &Arc<Self>, id: ImageId) -> Result<(), Failure> {
        self.check_room(CHECKED_BYTES)?;
        let is_taken = lock(&self.all).keys().any(|it| it.nonce == id.nonce);
        if is_taken || !id.is_loan() {
            return Err(failure(FailureKind::Invalid, "that is no id of a new loan", None));
        }
        let make = || {
            let file = File::from(memfd_create("dunlin-loan", MemfdFlags::CLOEXEC)?);
            self.tasks
                .nest
                .shelf()
                .keep(id.nonce, &LoanRecord { id }, &[file.as_fd()])?;
            self.serve(id, file)
        };
        make().map_err(nest_failure)
    }

    fn serve(self: &Arc<Self>, id: ImageId, file: File) -> io::Result<()> {
        let this = Arc::downgrade(self);
        let image = NewImage {
            id,
            // No region is read through these.
            mem: file.try_clone()?,
            pagemap: file.try_clone()?,
            owner: Owner::Nobody,
            regions: Vec::new(),
            shared: vec![SharedMemory {
                at: FIRST_SOURCE,
                pages: LOAN_SPAN / PAGE,
                file: file.try_clone()?,
            }],
            // A client claims a loan at only one of its holders.
            had_clients: true,
            on_unused: Box::new(move |id| this.upgrade().into_iter().for_each(|it| it.forget(id))),
        };
        lock(&self.all).insert(id, Arc::new(file));
        self.tasks.images.register(image);
        self.tasks.images.settle(id);
        Ok(())
    }

    fn forget(&self, id: ImageId) {
        lock(&self.all).remove(&id);
        log(
            "dropping a loan",
            self.tasks.nest.shelf::<LoanRecord>().forget(id.nonce),
        );
    }

    fn add(&self, request: &AddToLoan) -> Result<(), Failure> {
        let invalid = |why| failure(FailureKind::Invalid, why, None);
        let file = lock(&self.all).get(&request.loan).cloned();
        let file = file.ok_or_else(|| invalid("it does not have the loan"))?;
        let known = file.metadata().map_err(nest_failure)?;
        let (held, more) = (known.blocks() * 512, request.content.len() as u64);
        if held / CHECKED_BYTES != (held + more) / CHECKED_BYTES {
            self.check_room(CHECKED_BYTES.max(more))?;
        }
        let (mut end, mut rest) = (known.len(), &request.content[..]);
        for &(source, bytes) in &request.runs {
            let is_behind = |at: &u64| *at >= end && at.saturating_add(bytes) <= LOAN_SPAN;
            let at = source.checked_sub(FIRST_SOURCE).filter(is_behind);
            let (at, (part, after)) = at
                .zip(rest.split_at_checked(bytes as usize))
                .ok_or_else(|| invalid("these pages are not at the end of the loan"))?;
            file.write_all_at(part, at).map_err(nest_failure)?;
            (end, rest) = (at + bytes, after);
        }
        Ok(())
    }
}
