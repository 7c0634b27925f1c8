//! *Escorts*: tracers that stay with a running thread for a moment, and see each of its signals before it does.
//!
//! PTRACE_DETACH needs a stop, and a stop ends blocked calls. But the kernel lets go of a tracee without one when its
//! tracer ends. So each escort is a thread of its own, and it leaves by ending.
//!
//! An escort gives way to every other tracer of this process (see [`Running::seize`](super::Running::seize)), and
//! attaches again afterwards. If this process dies, no signal is lost, because a stop's report is read with WNOWAIT.
//!
//! An escort reads the memory of its thread, which the thread's user can stall for any time, as by FUSE. So nobody waits
//! for an escort but a tracer that needs this very thread, and that one holds no lock of this module meanwhile.

mod shares;
#[cfg(test)]
mod tests;

use super::{NAP, Stopped, TraceError, request};
use crate::interruption;
use crate::mutex::{IgnorePoison, lock};
use crate::procfs::ProcDir;
use crate::procfs::status::Status;
use shares::{Holder, Place};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, Once};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// The name of an escort's thread.
const NAME: &str = "dunlin-escort";
/// How soon an escort tries again to attach while another tracer has its thread.
const RETRY_EVERY: Duration = Duration::from_millis(2);
/// The pause doubles up to this, because a move traces all its blanks for long. The thread's next order ends a pause.
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(16);
/// How long after its dismissal an escort is waited for. It can be held up by the memory of its tracee.
pub(super) const END_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest pause between two looks at a dismissed escort.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// How long a debugger has the thread to itself after it has asked for it.
const KEEP_OFF_FOR: Duration = Duration::from_secs(1);

/// Gets a thread that is about to take this signal, and resumes or detaches it. The signal is `None` if the thread was
/// only woken, as by SIGCONT.
pub type OnStop = fn(Stopped, Option<i32>) -> Result<(), TraceError>;

/// Is called when an escort has tried to attach, or when none will try soon. It may be dropped if the thread has ended.
pub type Settled = Box<dyn FnOnce() + Send>;

struct Table {
    /// The orders, by the TID of the thread that is to have an escort.
    orders: BTreeMap<i32, Order>,
    /// The threads to which other tracers of this process are attaching, once for each tracer. They get no escort.
    attaching: Vec<i32>,
}

/// An order stays in the table until its escort has ended, so a thread never has two.
struct Order {
    /// The thread's TID in its own PID namespace, which tells it from a later thread with the same TID here.
    inner_tid: i32,
    /// The user for whose share it counts.
    user: u32,
    on_stop: OnStop,
    until: Instant,
    not_before: Instant,
    escort: Option<Escort>,
    settled: Option<Settled>,
}

struct Escort {
    thread: Thread,
    flags: Arc<Flags>,
    /// Whether it has tried to attach.
    has_tried: bool,
    leaving: Option<Leaving>,
}

/// An escort that was dismissed, and may still trace its thread.
#[derive(Clone)]
struct Leaving {
    flags: Arc<Flags>,
    since: Instant,
    /// When [`keep_orders`] looks at it again.
    look_at: Instant,
}

#[derive(Default)]
struct Flags {
    is_dismissed: AtomicBool,
    /// The escort's own TID, once it can be interrupted.
    tid: AtomicI32,
}

static TABLE: Mutex<Table> = Mutex::new(Table {
    orders: BTreeMap::new(),
    attaching: Vec::new(),
});
static TABLE_CHANGED: Condvar = Condvar::new();
static START: Once = Once::new();

/// Gives a thread an escort for so long from now, if the share of `user` allows that. Its TIDs are `tid` here, and
/// `inner_tid` in its own PID namespace.
pub fn order(tid: i32, inner_tid: i32, user: u32, lasts: Duration, on_stop: OnStop, settled: Settled) {
    // Without this thread, there are no escorts.
    START.call_once(|| drop(thread::Builder::new().name("dunlin-escorts".into()).spawn(keep_orders)));
    let mut table = lock(&TABLE);
    let now = Instant::now();
    if !table.make_room(tid, user, now) {
        drop(table);
        return settled();
    }
    let order = table.orders.entry(tid).or_insert(Order {
        inner_tid,
        user,
        on_stop,
        until: now,
        not_before: now,
        escort: None,
        settled: None,
    });
    (order.user, order.until) = (user, now + lasts);
    if let Some(escort) = &order.escort {
        escort.thread.unpark();
    }
    TABLE_CHANGED.notify_one();
    let is_there = |escort: &Escort| escort.has_tried && escort.leaving.is_none();
    if order.not_before > now || order.escort.as_ref().is_some_and(is_there) {
        drop(table);
        return settled();
    }
    order.settled = Some(settled);
}

/// Tells the escort of a thread to end, so that another process can attach to it soon. This does not wait.
pub fn cancel(tid: i32) {
    if let Some(order) = lock(&TABLE).orders.get_mut(&tid) {
        order.end();
    }
}

/// Ends the escort of a thread for a debugger. Waits until it has ended or has had its time for that.
pub fn give_way(tid: i32) {
    without(tid, END_TIMEOUT, || lock(&TABLE).keep_off(tid, KEEP_OFF_FOR));
}

/// Calls `attach` while the thread has no escort, or when its escort has not ended within `patience` of its dismissal.
pub(super) fn without<T>(tid: i32, patience: Duration, attach: impl FnOnce() -> T) -> T {
    let leaving = lock(&TABLE).begin_attaching(tid);
    if let Some(leaving) = leaving {
        leaving.wait(patience);
    }
    // This can wait, too: PTRACE_SEIZE needs a lock that the tracee holds while execve(2) reads files.
    let attached = attach();
    lock(&TABLE).end_attaching(tid);
    attached
}

/// The tracer of a thread, unless that is an escort of this process or has ended.
pub fn other_tracer(status: &Status) -> Option<i32> {
    let tracer = Some(status.tracer).filter(|tracer| *tracer != 0)?;
    (!is_escort(tracer) && ProcDir::process(tracer).path("").exists()).then_some(tracer)
}

fn is_escort(tid: i32) -> bool {
    is_own_thread(tid, NAME)
}

pub(super) fn is_own_thread(tid: i32, wanted: &str) -> bool {
    let name = ProcDir::thread(std::process::id() as i32, tid).text("comm");
    name.is_ok_and(|name| name.trim_end() == wanted)
}

/// Starts and ends escorts when their orders say so.
fn keep_orders() {
    let mut table = lock(&TABLE);
    loop {
        let now = Instant::now();
        let Table { orders, attaching } = &mut *table;
        orders.retain(|tid, order| {
            if order.until <= now {
                order.dismiss(now);
            }
            order.escort.take_if(|escort| escort.has_left(now));
            if order.escort.is_none() && (order.not_before..order.until).contains(&now) && !attaching.contains(tid) {
                order.escort = Escort::start(*tid, order.inner_tid, order.on_stop);
            }
            order.escort.is_some() || order.until.max(order.not_before) > now
        });
        let times = orders.values().flat_map(Order::times);
        table = match times.filter(|time| *time > now).min() {
            Some(next) => {
                let waited = TABLE_CHANGED.wait_timeout(table, next.saturating_duration_since(Instant::now()));
                waited.ignore_poison().0
            }
            None => TABLE_CHANGED.wait(table).ignore_poison(),
        };
    }
}

impl Table {
    /// Finds a place for the order of a thread, for which another order may have to end. Returns whether there is one.
    fn make_room(&mut self, tid: i32, user: u32, now: Instant) -> bool {
        let has_place = |order: &Order, user: u32| order.user == user && order.until > now;
        if self.orders.get(&tid).is_some_and(|order| has_place(order, user)) {
            return true;
        }
        let others = self.orders.iter().filter(|(other, _)| **other != tid);
        let holders = others.map(|(_, order)| Holder {
            user: order.user,
            is_over: order.until <= now,
        });
        let place = shares::place_for(user, holders);
        if let Some(Place::TakenFrom(richest)) = place {
            let theirs = self.orders.values_mut().filter(|order| has_place(order, richest));
            // The thread that has made no call for the longest time misses its escort least.
            if let Some(order) = theirs.min_by_key(|order| order.until) {
                order.until = now;
            }
        }
        place.is_some()
    }

    /// Dismisses the escort of a thread, and starts none for so long.
    fn keep_off(&mut self, tid: i32, time: Duration) {
        if let Some(order) = self.orders.get_mut(&tid) {
            let now = Instant::now();
            order.dismiss(now);
            order.not_before = order.not_before.max(now + time);
            TABLE_CHANGED.notify_one();
        }
    }

    fn begin_attaching(&mut self, tid: i32) -> Option<Leaving> {
        self.attaching.push(tid);
        self.orders.get_mut(&tid)?.dismiss(Instant::now()).cloned()
    }

    fn end_attaching(&mut self, tid: i32) {
        if let Some(index) = self.attaching.iter().position(|other| *other == tid) {
            self.attaching.swap_remove(index);
        }
        self.keep_off(tid, RETRY_EVERY);
    }
}

impl Order {
    fn end(&mut self) {
        self.until = Instant::now();
        self.dismiss(self.until);
        TABLE_CHANGED.notify_one();
    }

    /// Tells the escort to end, unless it was told before.
    fn dismiss(&mut self, now: Instant) -> Option<&Leaving> {
        let Escort {
            thread, flags, leaving, ..
        } = self.escort.as_mut()?;
        Some(leaving.get_or_insert_with(|| {
            flags.is_dismissed.store(true, SeqCst);
            thread.unpark();
            Leaving {
                flags: flags.clone(),
                since: now,
                look_at: now,
            }
        }))
    }

    /// The times at which something may have to be done.
    fn times(&self) -> impl Iterator<Item = Instant> {
        let look_at = self
            .escort
            .as_ref()
            .and_then(|escort| Some(escort.leaving.as_ref()?.look_at));
        [self.until, self.not_before].into_iter().chain(look_at)
    }
}

impl Leaving {
    /// Interrupts the escort. Returns `false` if the kernel has let go of its tracee. A signal that comes just before the
    /// escort sleeps has no effect, so this must be repeated.
    fn urge(&self) -> bool {
        // A thread can be joined before the kernel has let go of its tracees, but it leaves /proc only after that.
        // An escort that has no TID yet looks at the flag before it attaches.
        let tid = self.flags.tid.load(SeqCst);
        let is_there = tid != 0 && is_escort(tid);
        if is_there {
            interruption::send(tid);
        }
        is_there
    }

    /// The pauses grow, so that a stalled escort costs little.
    fn pause(&self) -> Duration {
        (self.since.elapsed() / 8).clamp(NAP, MAX_PAUSE)
    }

    fn wait(&self, patience: Duration) {
        while self.urge() && self.since.elapsed() < patience {
            thread::sleep(self.pause());
        }
    }
}

impl Escort {
    fn start(tid: i32, inner_tid: i32, on_stop: OnStop) -> Option<Escort> {
        let flags = Arc::new(Flags::default());
        let own = flags.clone();
        let run = move || {
            crate::fuse::exempt_this_thread();
            if interruption::allow().is_ok() {
                own.tid.store(rustix::thread::gettid().as_raw_nonzero().get(), SeqCst);
                accompany(tid, inner_tid, on_stop, &own.is_dismissed);
            }
            // The place of a short-lived thread is free at once.
            change_own_order(tid, &own.is_dismissed, Order::end);
        };
        let thread = thread::Builder::new().name(NAME.into()).spawn(run).ok()?;
        let thread = thread.thread().clone();
        Some(Escort {
            thread,
            flags,
            has_tried: false,
            leaving: None,
        })
    }

    /// Whether it was dismissed and has ended. Otherwise a dismissed escort is urged, if that is due.
    fn has_left(&mut self, now: Instant) -> bool {
        let Some(leaving) = self.leaving.as_mut().filter(|leaving| leaving.look_at <= now) else {
            return false;
        };
        leaving.look_at = now + leaving.pause().max(RETRY_EVERY);
        !leaving.urge()
    }
}

/// For an escort. Once it is dismissed, the order is that of its successor.
fn change_own_order<T>(tid: i32, is_dismissed: &AtomicBool, change: impl FnOnce(&mut Order) -> T) -> Option<T> {
    let mut table = lock(&TABLE);
    table
        .orders
        .get_mut(&tid)
        .filter(|_| !is_dismissed.load(SeqCst))
        .map(change)
}

fn note_attempt(tid: i32, is_dismissed: &AtomicBool) {
    let settled = change_own_order(tid, is_dismissed, |order| {
        order.escort.as_mut()?.has_tried = true;
        order.settled.take()
    });
    if let Some(settled) = settled.flatten() {
        settled();
    }
}

/// Returns when the escort is dismissed, or when the thread has ended, is stopped, or has no signal handler any more.
fn accompany(tid: i32, inner_tid: i32, on_stop: OnStop, is_dismissed: &AtomicBool) {
    let mut pause = RETRY_EVERY;
    while !is_dismissed.load(SeqCst) {
        let signal = match next_report() {
            Report::Signal(signal) => Some(signal),
            Report::Woken => None,
            Report::Interrupted => continue,
            Report::StoppedOrEnded => return,
            Report::NoTracee => {
                let Ok(status) = ProcDir::process(tid).status() else {
                    return;
                };
                if status.nest_pid() != inner_tid || status.caught == 0 || "TZX".contains(status.state) {
                    return;
                }
                let is_attached = status.tracer == 0 && request(tid, "PTRACE_SEIZE", libc::PTRACE_SEIZE, 0, 0).is_ok();
                note_attempt(tid, is_dismissed);
                if is_attached {
                    pause = RETRY_EVERY;
                } else {
                    thread::park_timeout(pause);
                    pause = MAX_RETRY_PAUSE.min(pause * 2);
                }
                continue;
            }
        };
        // This also fails for a thread that has taken the TID of its leader by execve(2).
        if on_stop(Stopped::assume(tid), signal).is_err() {
            return;
        }
    }
}

enum Report {
    Signal(i32),
    Woken,
    StoppedOrEnded,
    Interrupted,
    NoTracee,
}

/// Waits for the tracee of the calling thread.
fn next_report() -> Report {
    const WOKEN: i32 = libc::PTRACE_EVENT_STOP << 8 | libc::SIGTRAP;
    let flags = libc::WEXITED | libc::WSTOPPED | libc::WNOWAIT | libc::__WALL | libc::__WNOTHREAD;
    // SAFETY: zeros are a siginfo_t. The kernel writes only to it, and fills in the status of a child.
    let (waited, code, status) = unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        let waited = crate::check(libc::waitid(libc::P_ALL, 0, &mut info, flags).into());
        (waited, info.si_code, info.si_status())
    };
    match (waited, code, status) {
        (Err(crate::Errno(libc::EINTR)), ..) => Report::Interrupted,
        (Err(_), ..) => Report::NoTracee,
        (_, libc::CLD_TRAPPED, WOKEN) => Report::Woken,
        (_, libc::CLD_TRAPPED, 1..=64) => Report::Signal(status),
        _ => Report::StoppedOrEnded,
    }
}
