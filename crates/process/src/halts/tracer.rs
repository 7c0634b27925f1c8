//! One halt of one process. A thread of its own is the tracer, so the halt ends in time even if a file server holds up the
//! thread that has asked for it.
//!
//! Nobody waits until the threads have stopped. An interrupted thread runs no further instruction of its program, and a close(2)
//! that it has begun has not returned for that program yet.

use crate::stops::Stopwatch;
use crate::tracee::pause::Pause;
use crate::tracee::sleep::Sleeps;
use crate::tracee::stop::STOP_PATIENCE;
use crate::tracee::waker;
use crate::tracee::writes::{MSG_PEEK, MSG_WAITALL};
use dunlin_sys::nr;
use dunlin_sys::procfs::{ProcDir, parse_call};
use dunlin_sys::ptrace::{Event, Options, Running, Stop, TraceError};
use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A process runs on after this time, whatever copy the daemon still has.
const LONGEST: Duration = Duration::from_secs(1);
/// How often the tracer looks for threads that have stopped, at first and at last.
const FIRST_NAP: Duration = Duration::from_micros(20);
const LAST_NAP: Duration = Duration::from_millis(5);
/// How often the threads are listed again, because one may have been made before its maker was interrupted.
const MAX_LISTINGS: usize = 16;

/// What one halt of a process passes to the next.
#[derive(Default)]
pub(super) struct Knowledge {
    sleeps: Sleeps,
    /// The threads that could not be traced, or have not stopped. The freeze would report them.
    unstoppable: BTreeSet<i32>,
}

pub(super) struct Halt {
    /// The PID on this machine.
    pub host: i32,
    pub since: Instant,
    /// How long it took to begin.
    pub cost: Duration,
    /// How many threads it has interrupted.
    pub threads: u32,
    /// The halt lasts until this is dropped.
    lease: Option<Sender<()>>,
    tracer: JoinHandle<Knowledge>,
}

impl Halt {
    /// Returns when no thread of the process can begin another call.
    pub fn begin(host: i32, mut known: Knowledge) -> io::Result<Halt> {
        let asked = Instant::now();
        let caller = rustix::thread::gettid().as_raw_nonzero().get();
        let (lease, leased) = channel();
        let (report, reported) = channel();
        let tracer = dunlin_sys::threads::spawn("halt", move || {
            // The caller has stopped some processes of a tree before it looks at the others.
            if ProcDir::process(host)
                .status()
                .is_ok_and(|status| status.tracer != caller)
            {
                let _claim = waker::claim(host);
                let threads = interrupt_all(host, &mut known);
                let _stopwatch = Stopwatch::start(host, Instant::now());
                let _ = report.send(threads.len() as u32);
                hold(threads, &leased, &mut known);
            }
            known
        })?;
        let threads = reported.recv().unwrap_or(0);
        Ok(Halt {
            host,
            since: Instant::now(),
            cost: asked.elapsed(),
            threads,
            lease: Some(lease),
            tracer,
        })
    }

    /// Whether the process runs again, because the halt has lasted too long.
    pub fn has_expired(&self) -> bool {
        self.threads > 0 && self.tracer.is_finished()
    }

    /// Lets the process run on.
    pub fn release(&mut self) {
        self.lease = None;
    }

    /// Waits until the process runs, and another tracer can have it.
    pub fn join(mut self) -> Knowledge {
        self.release();
        self.tracer.join().unwrap_or_default()
    }
}

fn interrupt_all(host: i32, known: &mut Knowledge) -> Vec<Running> {
    let mut seen = known.unstoppable.clone();
    let mut interrupted = Vec::new();
    for _ in 0..MAX_LISTINGS {
        let mut new = ProcDir::process(host).threads().unwrap_or_default();
        new.retain(|tid| seen.insert(*tid));
        if new.is_empty() {
            break;
        }
        let receivers = receiving_all(host, &new);
        new.retain(|tid| !receivers.contains(tid));
        new.iter().for_each(|tid| known.sleeps.look(*tid, *tid));
        known.sleeps.prepare(None);
        let earlier = interrupted.len();
        for tid in new {
            match Running::seize(tid, Options::default()) {
                Ok(thread) => interrupted.push(thread),
                Err(_) => drop(known.unstoppable.insert(tid)),
            }
        }
        for thread in &interrupted[earlier..] {
            // This fails if the thread has just ended, which the wait finds out.
            let _ = thread.interrupt();
        }
    }
    interrupted
}

/// Keeps the threads until the lease ends. Then each runs on as soon as it has stopped, so none waits for a slower one.
fn hold(mut stopping: Vec<Running>, leased: &Receiver<()>, known: &mut Knowledge) {
    let began = Instant::now();
    let nap = || (began.elapsed() / 8).clamp(FIRST_NAP, LAST_NAP);
    let mut paused = Vec::new();
    while began.elapsed() < LONGEST {
        paused.extend(pause_stopped(&mut stopping, &mut known.sleeps));
        let patience = match stopping.is_empty() {
            true => LONGEST.saturating_sub(began.elapsed()),
            false => nap(),
        };
        if leased.recv_timeout(patience) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    loop {
        // This fails only for a thread that was killed.
        paused.drain(..).for_each(|pause| drop(pause.end()));
        if stopping.is_empty() || began.elapsed() > STOP_PATIENCE {
            break;
        }
        paused = pause_stopped(&mut stopping, &mut known.sleeps);
        if paused.is_empty() {
            std::thread::sleep(nap());
        }
    }
    // The kernel lets go of them when this thread ends.
    known.unstoppable.extend(stopping.iter().map(Running::tid));
}

/// Takes the threads out of `stopping` that have stopped or ended.
fn pause_stopped(stopping: &mut Vec<Running>, sleeps: &mut Sleeps) -> Vec<Pause> {
    let mut paused = Vec::new();
    for thread in std::mem::take(stopping) {
        let tid = thread.tid();
        match thread.poll() {
            Ok(Err(thread)) => stopping.push(thread),
            Ok(Ok(Event::Stopped(thread, stop @ (Stop::Interrupt | Stop::Group(_))))) => {
                let pause = Pause::of_stopped(thread, stop, sleeps).and_then(|mut pause| {
                    // If this daemon dies now, the thread repeats a call that the stop has ended.
                    pause.give_back()?;
                    Ok(pause)
                });
                paused.extend(pause);
            }
            Ok(Ok(Event::Stopped(thread, other))) => {
                let signal = if let Stop::Signal(signal) = other { signal } else { 0 };
                // The interrupt comes first, so that the thread stops again before its handler runs.
                let pass_on = || -> Result<Running, TraceError> {
                    Running::announced(tid).interrupt()?;
                    thread.resume(signal)
                };
                stopping.extend(pass_on());
            }
            Ok(Ok(Event::Ended(_))) | Err(_) => {}
        }
    }
    paused
}

/// Those of these threads of a process that wait with `MSG_WAITALL`, in a call that the [continuation](crate::tracee::writes)
/// cannot always finish. A stop would cut it short.
///
/// When bytes arrive, such a thread wakes up, and /proc shows "running" until it has looked at them and sleeps again. This takes
/// longer if it waits for a processor. So /proc is read several times.
pub fn receiving_all(host: i32, threads: &[i32]) -> Vec<i32> {
    const LOOKS: u32 = 10;
    const BETWEEN: Duration = Duration::from_micros(100);
    let mut running = threads.to_vec();
    let mut found = Vec::new();
    for look in 1..=LOOKS {
        running.retain(|tid| {
            let call = ProcDir::thread(host, *tid).text("syscall").unwrap_or_default();
            found.extend(waits_for_all(&call).then_some(*tid));
            call.starts_with("running")
        });
        if running.is_empty() || look == LOOKS {
            break;
        }
        std::thread::sleep(BETWEEN);
    }
    found
}

fn waits_for_all(call: &str) -> bool {
    match parse_call(call) {
        Some((nr::RECVFROM, [_, _, _, flags, ..])) if flags & MSG_PEEK == 0 => false,
        Some((nr::RECVFROM | nr::RECVMMSG, [_, _, _, flags, ..]) | (nr::RECVMSG, [_, _, flags, ..])) => {
            flags & MSG_WAITALL != 0
        }
        Some(_) | None => false,
    }
}
