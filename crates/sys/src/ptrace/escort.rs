//! *Escorts*: tracers that stay with a running thread for a moment, and see each of its signals before it does.
//!
//! PTRACE_DETACH needs a stop, and a stop ends blocked calls. But the kernel lets go of a tracee without one when its
//! tracer ends. So each escort is a thread of its own, and it leaves by ending.
//!
//! An escort gives way to every other tracer of this process (see [`Running::seize`](super::Running::seize)), and
//! attaches again afterwards. If this process dies, no signal is lost, because a stop's report is read with WNOWAIT.

use super::{Stopped, TraceError, nap, request};
use crate::interruption;
use crate::mutex::{IgnorePoison, lock};
use crate::procfs::ProcDir;
use crate::procfs::status::Status;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, Once};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// The name of an escort's thread.
const NAME: &str = "dunlin-escort";
/// The most threads that have an escort at one time.
const MAX_ESCORTS: usize = 256;
/// How often an escort tries to attach while another tracer has its thread.
const RETRY_EVERY: Duration = Duration::from_millis(2);
/// How long an escort may take to end. It can be held up by the memory of its tracee.
const END_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a debugger has the thread to itself after it has asked for it.
const KEEP_OFF_FOR: Duration = Duration::from_secs(1);

/// Gets a thread that is about to take this signal, and resumes or detaches it. The signal is `None` if the thread was
/// only woken, as by SIGCONT.
pub type OnStop = fn(Stopped, Option<i32>) -> Result<(), TraceError>;

struct Order {
    /// The thread's TID in its own PID namespace, which tells it from a later thread with the same TID here.
    inner_tid: i32,
    on_stop: OnStop,
    until: Instant,
    not_before: Instant,
    escort: Option<Escort>,
}

struct Escort {
    thread: Thread,
    flags: Arc<Flags>,
}

#[derive(Default)]
struct Flags {
    is_dismissed: AtomicBool,
    /// The escort's own TID, once it can be interrupted.
    tid: AtomicI32,
}

/// The orders, by the TID of the thread that is to have an escort.
static ORDERS: Mutex<BTreeMap<i32, Order>> = Mutex::new(BTreeMap::new());
static ORDERS_CHANGED: Condvar = Condvar::new();
static START: Once = Once::new();

/// Gives a thread an escort for so long from now. Its TIDs are `tid` here, and `inner_tid` in its own PID namespace.
pub fn order(tid: i32, inner_tid: i32, lasts: Duration, on_stop: OnStop) {
    // Without this thread, there are no escorts.
    START.call_once(|| drop(thread::Builder::new().name("dunlin-escorts".into()).spawn(keep_orders)));
    let (now, mut orders) = (Instant::now(), lock(&ORDERS));
    if orders.len() >= MAX_ESCORTS && !orders.contains_key(&tid) {
        return;
    }
    let order = orders.entry(tid).or_insert(Order {
        inner_tid,
        on_stop,
        until: now,
        not_before: now,
        escort: None,
    });
    order.until = now + lasts;
    order.escort.take_if(|escort| escort.has_ended());
    ORDERS_CHANGED.notify_one();
}

/// Ends the escort of a thread, so that another process can attach to it.
pub fn give_way(tid: i32) {
    if let Some(order) = lock(&ORDERS).get_mut(&tid) {
        order.dismiss();
        order.not_before = Instant::now() + KEEP_OFF_FOR;
        ORDERS_CHANGED.notify_one();
    }
}

/// Calls `attach` while the thread has no escort.
pub(super) fn without<T>(tid: i32, attach: impl FnOnce() -> T) -> T {
    let mut orders = lock(&ORDERS);
    if let Some(order) = orders.get_mut(&tid) {
        order.dismiss();
        order.not_before = order.not_before.max(Instant::now() + RETRY_EVERY);
        ORDERS_CHANGED.notify_one();
    }
    attach()
}

/// The tracer of a thread, unless that is an escort of this process or has ended.
pub fn other_tracer(status: &Status) -> Option<i32> {
    let tracer = Some(status.tracer).filter(|tracer| *tracer != 0)?;
    (!is_escort(tracer) && ProcDir::process(tracer).path("").exists()).then_some(tracer)
}

fn is_escort(tid: i32) -> bool {
    let name = ProcDir::thread(std::process::id() as i32, tid).text("comm");
    name.is_ok_and(|name| name.trim_end() == NAME)
}

/// Starts and ends escorts when their orders say so.
fn keep_orders() {
    let mut orders = lock(&ORDERS);
    loop {
        let now = Instant::now();
        orders.retain(|tid, order| {
            if order.until <= now {
                order.dismiss();
            } else if order.escort.is_none() && order.not_before <= now {
                order.escort = Escort::start(*tid, order.inner_tid, order.on_stop);
            }
            order.until.max(order.not_before) > now
        });
        let times = orders.values().flat_map(|order| [order.until, order.not_before]);
        orders = match times.filter(|time| *time > now).min() {
            Some(next) => {
                let waited = ORDERS_CHANGED.wait_timeout(orders, next.saturating_duration_since(Instant::now()));
                waited.ignore_poison().0
            }
            None => ORDERS_CHANGED.wait(orders).ignore_poison(),
        };
    }
}

impl Order {
    /// Ends the escort, and waits until the kernel has let go of its tracee.
    fn dismiss(&mut self) {
        let Some(escort) = self.escort.take() else { return };
        escort.flags.is_dismissed.store(true, SeqCst);
        escort.thread.unpark();
        let deadline = Instant::now() + END_TIMEOUT;
        // An escort that has no TID yet looks at the flag before it attaches.
        while escort.flags.tid.load(SeqCst) != 0 && !escort.has_ended() && Instant::now() < deadline {
            interruption::send(escort.flags.tid.load(SeqCst));
            nap();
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
        };
        let thread = thread::Builder::new().name(NAME.into()).spawn(run).ok()?;
        let thread = thread.thread().clone();
        Some(Escort { thread, flags })
    }

    /// A thread can be joined before the kernel has let go of its tracees, but it leaves /proc only after that.
    fn has_ended(&self) -> bool {
        let tid = self.flags.tid.load(SeqCst);
        tid != 0 && !is_escort(tid)
    }
}

/// Returns when the escort is dismissed, or when the thread has ended, is stopped, or has no signal handler any more.
fn accompany(tid: i32, inner_tid: i32, on_stop: OnStop, is_dismissed: &AtomicBool) {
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
                if status.ns_pids.last() != Some(&inner_tid) || status.caught == 0 || "TZX".contains(status.state) {
                    return;
                }
                if status.tracer != 0 || request(tid, "PTRACE_SEIZE", libc::PTRACE_SEIZE, 0, 0).is_err() {
                    thread::park_timeout(RETRY_EVERY);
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
