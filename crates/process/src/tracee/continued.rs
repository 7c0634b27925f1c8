//! Lets a parent wait for the continuation (WCONTINUED) of a running child, which must not notice that.
//!
//! The kernel reports a continuation only after a group-stop. That would cut the child's blocked calls short, and SIGCONT
//! would run its handler. So all threads are traced, their calls [go on](super::woken), and no signal is delivered.

use super::borrowed::Borrowed;
use super::stop::{STOP_PATIENCE, stop_all_within};
use super::{waker, woken};
use crate::error::CaptureError;
use dunlin_sys::ptrace::{Event, Stop, Stopped, TraceError};
use rustix::process::Signal;
use std::time::Instant;

const SIGSTOP: i32 = Signal::STOP.as_raw();
const SIGCONT: i32 = Signal::CONT.as_raw();

/// Stops and continues the running process with this PID on this machine, for its parent's eyes only.
pub fn show(host: i32) -> Result<(), CaptureError> {
    let _claim = waker::claim(host);
    let mut threads = stop_all_within(host, STOP_PATIENCE)?;
    for thread in &mut threads {
        woken::repeat_call(thread);
        woken::continue_write(thread);
        // If this daemon dies, the thread runs on with the registers that it has.
        thread.give_back()?;
    }
    let mut thread = threads.pop().ok_or(CaptureError::Gone)?;
    thread.set_signal_mask(thread.own().mask & !(1 << (SIGCONT - 1)))?;
    let Some(other) = stop_and_continue(host, &thread)? else {
        return Ok(());
    };
    thread.give_back()?;
    thread.into_thread().detach(other)?;
    Err(std::io::Error::other(format!("its child was sent signal {other} just then")).into())
}

/// Returns the signal that the thread was about to take instead of ours, if one came between.
fn stop_and_continue(host: i32, thread: &Borrowed) -> Result<Option<i32>, TraceError> {
    // The stop begins as a SIGCONT, which does little harm if this daemon dies while it is pending.
    if let Some(other) = await_sigcont(host, thread)? {
        return Ok(Some(other));
    }
    if let Stop::Signal(other) = next_stop(thread, SIGSTOP)? {
        return Ok(Some(other));
    }
    await_sigcont(host, thread)
}

/// Sends SIGCONT to a thread, and resumes it until it is about to take a signal. `None` if that is SIGCONT.
fn await_sigcont(host: i32, thread: &Borrowed) -> Result<Option<i32>, TraceError> {
    thread.send_signal(host, SIGCONT)?;
    loop {
        if let Stop::Signal(signal) = next_stop(thread, 0)? {
            return Ok((signal != SIGCONT).then_some(signal));
        }
    }
}

fn next_stop(thread: &Borrowed, signal: i32) -> Result<Stop, TraceError> {
    let running = Stopped::find(thread.tid())?.resume(signal)?;
    match running.wait_until(Some(Instant::now() + STOP_PATIENCE))? {
        Event::Stopped(_, stop) => Ok(stop),
        Event::Ended(_) => Err(TraceError::Gone { tid: thread.tid() }),
    }
}
