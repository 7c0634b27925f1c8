//! Keeps programs from noticing that their control group was frozen.
//!
//! The freezer wakes each thread as a signal would, so some calls fail with EINTR and writes are cut short. A frozen
//! thread has not returned from its call yet, and ptrace can stop it there and let the call [go on](super::woken).

use super::borrowed::Borrowed;
use super::{ended, woken, writes};
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Running, Stop, TraceError, as_tracer};
use std::fs::File;
use std::time::{Duration, Instant};

/// The name of the tracing thread.
const TRACER: &str = "dunlin-freezer";
/// How long a thread may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_millis(100);
/// How often the end of the freeze is looked for.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Lets the calls of these processes go on, whose group has just been frozen. If a write was cut short, this returns only
/// when `is_frozen` says that the group runs again.
pub fn hide(hosts: &[i32], is_frozen: impl Fn() -> bool + Sync) {
    let threads = |host: &i32| ProcDir::process(*host).threads().unwrap_or_default();
    let affected = || hosts.iter().flat_map(threads).filter(|tid| may_be_affected(*tid));
    let find_writers = || affected().filter(|tid| repeat_call(*tid).unwrap_or(false)).collect();
    let writers: Vec<i32> = as_tracer(TRACER, find_writers).unwrap_or_default();
    if !writers.is_empty() {
        let _ = as_tracer(TRACER, || continue_writes(&writers, &is_frozen));
    }
}

/// A thread that is just being woken shows no call. Sleeps go on by themselves, unless the program has a
/// [filter](super::restart) that forbids it.
fn may_be_affected(tid: i32) -> bool {
    let thread = ProcDir::process(tid);
    let Ok(status) = thread.status() else { return false };
    match (status.state, thread.call()) {
        ('R', _) => true,
        ('S', None) => thread.text("syscall").is_ok_and(|call| call.starts_with("running")),
        ('S', Some((nr::POLL | nr::NANOSLEEP | nr::FUTEX | nr::CLOCK_NANOSLEEP, _))) => {
            status.seccomp_filters != Some(1)
        }
        ('S', Some((nr::READ | nr::READV, [fd, ..]))) => {
            let target = thread.link(&format!("fd/{}", fd as i32));
            target.is_ok_and(|it| it.as_os_str().as_encoded_bytes().starts_with(b"socket:"))
        }
        ('S', Some((number, _))) => ended::is_one(number) || writes::is_one(number),
        _ => false,
    }
}

/// `None` if a signal has stopped the process, which ends calls outside a nest, too.
fn stop(tid: i32) -> Result<Option<Borrowed>, TraceError> {
    let running = Running::seize_within(tid, Options::default(), STOP_TIMEOUT)?;
    let (thread, stop) = running.stop(Instant::now() + STOP_TIMEOUT)?;
    let thread = Borrowed::new(thread)?;
    Ok((stop == Stop::Interrupt).then_some(thread))
}

/// Returns whether the thread has a write that was cut short.
fn repeat_call(tid: i32) -> Result<bool, TraceError> {
    let Some(mut thread) = stop(tid)? else {
        return Ok(false);
    };
    woken::repeat_call(&mut thread);
    let memory = File::open(ProcDir::process(tid).path("mem"));
    let is_cut = memory.is_ok_and(|memory| writes::is_cut(&thread.own().registers, tid, &memory));
    thread.release().map(|()| is_cut)
}

/// A frozen thread cannot map the code that continues its write. So it is held until its group runs again.
fn continue_writes(writers: &[i32], is_frozen: impl Fn() -> bool) {
    let mut held: Vec<Borrowed> = writers.iter().filter_map(|tid| stop(*tid).ok()?).collect();
    while !held.is_empty() && is_frozen() {
        std::thread::sleep(LOOK_EVERY);
        // A thread that was killed stays a zombie until its tracer has waited for it.
        held.retain(|thread| {
            thread.registers().is_ok() || matches!(Running::announced(thread.tid()).poll(), Ok(Err(_)))
        });
    }
    for mut thread in held {
        woken::continue_write(&mut thread);
    }
}
