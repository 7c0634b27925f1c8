//! Lets notified calls go on at once, unless they may concern another node.
//!
//! Reading the path of a call can take any time: its page may be on another node, or in a user's FUSE file system. So other
//! threads do that. If all of them are busy, the daemon gets the call; it has threads for each user.

use super::death_signals::{DeathSignals, PR_SET_PDEATHSIG};
use super::forks::Forks;
use super::groups::{SpreadGroups, names_program_here};
use super::movers::Movers;
use super::outbox::Outbox;
use super::reapers::Reapers;
use super::sessions::Founders;
use super::store::Views;
use super::tags::Tags;
use super::users::{Kind, Users};
use crate::mqueue::may_be_stand_in;
use crate::shm;
use crate::store::{PAGING_KIND, VIEW_KIND, VOLUME_KIND};
use dunlin_proto::ids::LAST_OWN_PID;
use dunlin_sys::description_locks::marks;
use dunlin_sys::ipc::listing::ListQuery;
use dunlin_sys::ipc::operation::Operation;
use dunlin_sys::leases;
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::seccomp::{
    Answer, Answerer, HIDING_ADVICE, Listener, MADV_GUARD_INSTALL, Notification, Notified, Route, place_of_advice,
};
use dunlin_sys::vmcopy::{Span, gather};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::Instant;

/// How many threads read paths.
pub const READERS: usize = 2;
/// The place of `scoped` in a `landlock_ruleset_attr`.
const SCOPES_AT: u64 = 16;

/// Decides which calls the daemon gets.
pub struct Gate {
    /// The process groups whose signals the daemon gets.
    pub groups: Arc<SpreadGroups>,
    /// Whether init keeps a record of the kind [`shm::FORWARDING`].
    pub is_open: Arc<AtomicBool>,
    /// Whether init keeps a stand-in for a queue of another node.
    pub has_stand_ins: Arc<AtomicBool>,
    /// The mount namespaces that show the files of other nodes.
    pub views: Arc<Views>,
    pub founders: Arc<Founders>,
    pub reapers: Arc<Reapers>,
    pub forks: Arc<Forks>,
    pub tags: Arc<Tags>,
    pub death_signals: Arc<DeathSignals>,
    /// When a program has last made guard pages.
    pub guarded_at: Arc<Mutex<Option<Instant>>>,
    pub movers: Arc<Movers>,
    users: Arc<Users>,
    /// A copy of the listener for the readers.
    pub listener: OnceLock<Listener>,
    readers: Mutex<Readers>,
    has_work: Condvar,
}

#[derive(Default)]
struct Readers {
    /// The calls that no reader has taken yet.
    calls: VecDeque<Notification>,
    /// How many calls are queued or being read.
    busy: usize,
}

impl Gate {
    pub fn new(groups: SpreadGroups, users: Arc<Users>) -> Gate {
        Gate {
            users,
            views: Arc::default(),
            reapers: Arc::default(),
            death_signals: Arc::default(),
            guarded_at: Arc::default(),
            movers: Arc::default(),
            founders: Arc::default(),
            forks: Arc::default(),
            tags: Arc::default(),
            groups: Arc::new(groups),
            is_open: Arc::default(),
            has_stand_ins: Arc::default(),
            listener: OnceLock::new(),
            readers: Mutex::default(),
            has_work: Condvar::new(),
        }
    }

    /// Takes a call that the daemon may not need to see. Returns `false` for all others.
    pub fn take(&self, call: &Notification, listener: &Listener) -> bool {
        let is_open = self.is_open.load(Ordering::SeqCst);
        let tid = call.tid as i32;
        // A call with the size 0 only asks for Landlock's version.
        if matches!(call.route(), Route::NoteRules) && call.args[1] != 0 {
            self.users.note(tid, Kind::Rules);
        }
        let goes_on = match call.route() {
            _ if is_signal(call) && self.users.is_scoped(tid) => true,
            _ if is_signal(call) && names_program_here(tid, call.args[0] as i32, &self.movers) => true,
            Route::IfSharing => !is_open || is_ordinary_private_mapping(call),
            Route::IfSharingOrAbsent => !is_open && dunlin_sys::sysv::exists(call.args[0] as i32),
            Route::IfNotLocal if ListQuery::of(nr::SHMCTL, call.args).is_some() => false,
            Route::IfNotLocal
                if is_open && Operation::new(nr::SHMCTL, call.args).is_some_and(|it| it.counts_attachments()) =>
            {
                false
            }
            Route::IfNotLocal => dunlin_sys::sysv::exists(call.args[0] as i32),
            Route::ByPath => return self.queue(call),
            Route::IfStandIn => {
                !(self.has_stand_ins.load(Ordering::SeqCst) && may_be_stand_in(call.tid, call.args[0] as i32))
            }
            Route::IfSpread if call.number() == nr::SETPGID => {
                self.groups.is_unmoved(tid, call.args[0] as i32, &self.movers)
            }
            Route::IfSpread => self.groups.is_local(call.tid as i32, call.args[0] as i32),
            Route::IfOtherMayMove => !self.movers.has(tid, call.args[0] as i32),
            // Init's own threads must not wait for the daemon.
            Route::IfPaging => {
                let advice = call.args[place_of_advice(call.number())] as u32;
                if advice == MADV_GUARD_INSTALL && tid > LAST_OWN_PID {
                    *lock(&self.guarded_at) = Some(Instant::now());
                }
                HIDING_ADVICE.contains(&advice) && (tid <= LAST_OWN_PID || !self.views.has(PAGING_KIND))
            }
            Route::IfInView => !self.views.may_have(tid),
            Route::IfProxy => !(self.views.may_have(tid) && is_pipe(tid, call.args[0] as i32)),
            // A process outside a view can have received a descriptor of one.
            Route::IfLockedElsewhere if leases::is_asked_by(call.args[1], call.args[2]) => {
                !((self.views.has(VIEW_KIND) || self.views.has(VOLUME_KIND))
                    && marks::concern(tid, call.args[0] as i32, true))
            }
            Route::IfLockedElsewhere if call.args[1] as i32 == leases::COMMAND => true,
            Route::IfLockedElsewhere => !marks::concern(tid, call.args[0] as i32, self.views.may_have(tid)),
            Route::IfServed => {
                !self.views.may_serve(tid) || call.number() == nr::SYNCFS && is_on_disk(tid, call.args[0] as i32)
            }
            Route::NoteRules if call.args[1] <= SCOPES_AT => true,
            Route::NoteRules if self.queue(call) => return true,
            Route::NoteRules => self.note(tid, Kind::UnreadRules),
            Route::NoteSession => {
                self.tags.note_session(tid);
                self.founders.note(tid, |pid| self.groups.is_own(pid));
                self.groups.is_unmoved(tid, 0, &self.movers)
            }
            Route::NoteFamily if call.args[0] as u32 == PR_SET_PDEATHSIG => {
                self.death_signals.set(tid, call.args[1]);
                call.args[1] == 0 || !self.movers.has_threaded_parent_of(tid)
            }
            Route::NoteFamily => {
                self.reapers.set(tid, call.args[1] != 0);
                !self.movers.may_descend_from(tid)
            }
            Route::NoteDomain if (call.args[0] as i32) < 0 => true,
            Route::NoteDomain => self.users.note_domain(tid),
            Route::NoteSemaphores => self.note(tid, Kind::Semaphores),
            Route::NoteQueues => self.note(tid, Kind::Queue),
            Route::Steer | Route::Pass | Route::IfEscorted => false,
        };
        if goes_on {
            // If the caller was killed meanwhile, the answer fails and is not needed.
            let _ = listener.answer(call.id, Answer::Continue);
        }
        goes_on
    }

    /// Returns whether the call goes on without the daemon.
    fn note(&self, tid: i32, kind: Kind) -> bool {
        self.users.note(tid, kind);
        matches!(kind, Kind::ScopedRules | Kind::UnreadRules)
    }

    fn queue(&self, call: &Notification) -> bool {
        let mut readers = lock(&self.readers);
        let has_reader = readers.busy < READERS;
        if has_reader {
            readers.busy += 1;
            readers.calls.push_back(*call);
            self.has_work.notify_one();
        }
        has_reader
    }

    fn may_name_shared_memory(&self, call: &Notification) -> bool {
        // The new path of link(2) is its second argument, like the path of openat(2).
        let path = shm::read_path(call.tid as i32, call.args[1]);
        let is_missing = |name| {
            let path = Path::new(shm::DIRECTORY).join(OsStr::from_bytes(name));
            path.symlink_metadata().is_err()
        };
        shm::name_in(&path)
            .filter(|name| i64::from(call.nr) != nr::LINK || !shm::is_random(name))
            .is_some_and(|name| self.is_open.load(Ordering::SeqCst) || is_missing(name))
    }

    /// The work of a thread that reads paths. It never returns.
    pub fn read_paths(&self, outbox: &Outbox) {
        loop {
            let readers = self
                .has_work
                .wait_while(lock(&self.readers), |readers| readers.calls.is_empty());
            let Some(call) = readers.ignore_poison().calls.pop_front() else {
                continue;
            };
            let needs_daemon = match call.route() {
                Route::NoteRules => confines_signals(&call) && !self.note(call.tid as i32, Kind::ScopedRules),
                _ => self.may_name_shared_memory(&call),
            };
            lock(&self.readers).busy -= 1;
            match self.listener.get() {
                Some(listener) if !needs_daemon => drop(listener.answer(call.id, Answer::Continue)),
                Some(_) | None => outbox.push_call(&call),
            }
        }
    }
}

fn is_signal(call: &Notification) -> bool {
    const OTHERS: [i64; 5] = [
        nr::PIDFD_OPEN,
        nr::SETPGID,
        nr::SETSID,
        nr::PRCTL,
        nr::LANDLOCK_RESTRICT_SELF,
    ];
    Notified::at(call.arch, call.nr)
        .is_some_and(|row| row.answerer == Answerer::Signals && !OTHERS.contains(&row.number))
}

/// Such a mapping need not wait for a daemon. A marked process may have a segment under another path.
fn is_ordinary_private_mapping(call: &Notification) -> bool {
    const MAP_SHARED: u32 = 1;
    let link = || ProcDir::process(call.tid as i32).link(&format!("fd/{}", call.args[4] as i32));
    call.number() == nr::MMAP
        && call.args[3] as u32 & (MAP_SHARED | dunlin_sys::shared::mark::MARK) == 0
        && !link().is_ok_and(|link| link.starts_with(shm::DIRECTORY))
}

fn is_pipe(tid: i32, number: i32) -> bool {
    let link = ProcDir::process(tid).link(&format!("fd/{number}"));
    link.is_ok_and(|link| link.as_os_str().as_bytes().starts_with(b"pipe:"))
}

/// Whether the file of a descriptor is on a block device. No file server is asked.
fn is_on_disk(tid: i32, number: i32) -> bool {
    let link = ProcDir::process(tid).path(&format!("fd/{number}"));
    statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).is_ok_and(|it| it.stx_dev_major != 0)
}

fn confines_signals(call: &Notification) -> bool {
    const SCOPE_SIGNAL: u8 = 2;
    let (address, mut scopes) = (call.args[0].wrapping_add(SCOPES_AT), [0]);
    gather(call.tid as i32, &[Span { address, len: 1 }], &mut scopes).is_err() || scopes[0] & SCOPE_SIGNAL != 0
}
