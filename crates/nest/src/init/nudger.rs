//! The thread that makes other threads leave a system call, for [`super::steer`].
//!
//! All ptrace calls of init are made here, because a tracee accepts them only from the thread that attached to it.
//! Every request gets one outcome. A thread that waits for its vfork(2) child cannot stop now. It is released as soon
//! as it stops.

use super::exposure::Exposure;
use super::outbox::Outbox;
use dunlin_proto::ids::Pid;
use dunlin_sys::nudge::{Nudge, Probe, Progress};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::{Duration, Instant};

/// How often we check whether a thread has stopped.
const LOOK: Duration = Duration::from_micros(300);
/// How long the daemon may take to end an escort.
const GIVE_WAY_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The thread has not stopped yet.
    Waiting,
    /// The thread was outside of any system call at some time since the request, or has ended.
    WasOutside,
    /// The thread can neither be traced nor signalled.
    Refused,
}

/// A request that the nudger may still be working on.
#[derive(Debug, Clone)]
pub struct Request(Arc<AtomicU8>);

impl Request {
    /// The result so far.
    pub fn outcome(&self) -> Outcome {
        match self.0.load(Ordering::Acquire) {
            0 => Outcome::Waiting,
            1 => Outcome::WasOutside,
            _ => Outcome::Refused,
        }
    }

    fn decide(&self, outcome: u8) {
        self.0.store(outcome, Ordering::Release);
    }
}

/// Sends requests to the thread.
#[derive(Debug)]
pub struct Nudger(Sender<(i32, Request)>);

impl Nudger {
    /// The sender of requests, and the receiver for [`run`].
    pub fn new() -> (Nudger, Receiver<(i32, Request)>) {
        let (sender, receiver) = channel();
        (Nudger(sender), receiver)
    }

    /// Requests that a thread leaves its system call.
    pub fn nudge(&self, tid: i32) -> Request {
        let request = Request(Arc::new(AtomicU8::new(0)));
        if self.0.send((tid, request.clone())).is_err() {
            request.decide(2);
        }
        request
    }
}

/// An attempt to make a thread leave its call.
enum Effort {
    Nudge(Nudge),
    /// For a thread that another process traces.
    Probe(Probe),
    /// For a thread whose escort was asked to end at this time.
    AfterEscort(i32, Instant),
}

impl Effort {
    fn begin(tid: i32, exposure: &Exposure) -> io::Result<Effort> {
        match Nudge::start(tid) {
            Ok(nudge) => Ok(Effort::Nudge(nudge)),
            Err(_) if exposure.ask_for_way(tid) => Ok(Effort::AfterEscort(tid, Instant::now())),
            Err(_) => Probe::start(tid).map(Effort::Probe),
        }
    }

    fn poll(&mut self) -> Progress {
        let next = match self {
            Effort::Nudge(nudge) => return nudge.poll(),
            Effort::Probe(probe) => return probe.poll(),
            Effort::AfterEscort(tid, since) => match Nudge::start(*tid) {
                Ok(nudge) => Ok(Effort::Nudge(nudge)),
                Err(e) if e.kind() == io::ErrorKind::PermissionDenied && since.elapsed() < GIVE_WAY_TIMEOUT => {
                    return Progress::Waiting;
                }
                Err(_) => Probe::start(*tid).map(Effort::Probe),
            },
        };
        let Ok(next) = next else { return Progress::Gone(None) };
        *self = next;
        Progress::Waiting
    }
}

/// Works on requests until all senders are gone.
pub fn run(requests: &Receiver<(i32, Request)>, exposure: &Exposure, outbox: &Outbox) {
    let mut under_way: Vec<(Effort, Request)> = Vec::new();
    loop {
        let next = if under_way.is_empty() {
            requests.recv().map_err(|_| TryRecvError::Disconnected)
        } else {
            std::thread::sleep(LOOK);
            requests.try_recv()
        };
        match next {
            Ok((tid, request)) => match Effort::begin(tid, exposure) {
                Ok(effort) => under_way.push((effort, request)),
                // The thread has ended. The requester learns that from /proc.
                Err(_) => request.decide(2),
            },
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => return,
        }
        under_way.retain_mut(|(effort, request)| {
            match (effort.poll(), effort) {
                (Progress::Waiting, _) => return true,
                (Progress::Gone(Some(status)), Effort::Nudge(nudge)) => outbox.reaped(Pid(nudge.tid()), status),
                (Progress::Gone(_) | Progress::LetGo, _) => {}
            }
            request.decide(1);
            false
        });
    }
}
