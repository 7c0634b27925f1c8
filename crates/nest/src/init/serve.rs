//! The main thread of init: it answers the daemon's requests, sends it events, and reaps children.
//!
//! Only one daemon is connected at a time; a new one replaces the old. Init never blocks on the daemon. Requests are
//! answered in order, except those that make a [task](tasks).
//!
//! When a connection ends, init ends the daemon's steering, so that the nest's programs can fork again. Notified calls
//! that the old daemon left unanswered are sent to the new one, and so are the ends that it has not confirmed.

mod answers;
mod tasks;

use super::beats::Beats;
use super::launch::{self, Launch};
use super::outbox::Outbox;
use super::steer::Steering;
use super::store::Store;
use super::surrogates::Surrogates;
use super::users::Users;
use crate::wire::{self, Answer, Event, FromInit, Request, ToInit};
use dunlin_proto::ids::Pid;
use dunlin_sys::fdpass;
use dunlin_sys::seccomp::Listener;
use dunlin_sys::sigwait::SignalFd;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::SocketFlags;
use rustix::process::WaitOptions;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::time::Instant;
use tasks::Postponed;

/// The most requests that are answered before the other event sources get a turn.
const BATCH: usize = 64;
/// When this number of notified calls is recorded, the answered ones are removed.
const PRUNE_CALLS_AT: usize = 256;

/// The state of the main thread.
#[derive(Debug)]
pub struct Server {
    /// The random number by which the nest's filter recognizes init's own calls.
    pub cookie: u64,
    /// The modulus and the slot that the nest was built with.
    pub residue: (u16, u16),
    /// The listening socket, `init.sock`.
    pub socket: OwnedFd,
    /// Readable on SIGCHLD.
    pub signals: SignalFd,
    /// Events for the daemon.
    pub outbox: Arc<Outbox>,
    /// Chooses the PID of each new task.
    pub steering: Arc<Steering>,
    /// Tells the thread that receives calls of each [`Request::Escorted`].
    pub escorted: Sender<Pid>,
    /// Which processes use System V semaphores and queues.
    pub users: Arc<Users>,
    /// The seccomp listener. The daemon gets a copy; init itself only checks which calls still wait.
    pub listener: Listener,
    /// The executable that surrogates run.
    pub program: OwnedFd,
    /// The registered surrogates.
    pub surrogates: Surrogates,
    /// The settings that children get back.
    pub launch: launch::Defaults,
    /// Descriptors and records for the next daemon.
    pub store: Store,
    /// From which run each session stems.
    pub founders: Arc<super::sessions::Founders>,
    /// What each run has written.
    pub recorder: Arc<super::written::Recorder>,
    pub death_signals: Arc<super::death_signals::DeathSignals>,
    pub guarded_at: Arc<std::sync::Mutex<Option<std::time::Instant>>>,
    pub reapers: Arc<super::reapers::Reapers>,
    pub forks: Arc<super::forks::Forks>,
    pub tags: Arc<super::tags::Tags>,
    /// The leases of this node.
    pub beats: Beats,
    /// The connected daemon, if there is one.
    pub daemon: Option<Daemon>,
    /// Processes that may not execute their program yet, each with the number of the request that asked for it.
    pub launches: Vec<(u64, Launch)>,
    /// Notified calls that were sent to the daemon. Some of them may still wait for an answer.
    pub sent_calls: Vec<Event>,
}

/// A connection to a daemon.
#[derive(Debug)]
pub struct Daemon {
    socket: OwnedFd,
    /// Messages that are not sent yet.
    out: VecDeque<Packet>,
    /// Requests that make a task and wait for their turn, oldest first.
    postponed: VecDeque<Postponed>,
    /// The number of the [`Event::Told`] after which events stay in the outbox, and whether it has been sent.
    pauses_after: Option<u64>,
    is_paused: bool,
}

#[derive(Debug)]
struct Packet {
    message: FromInit,
    fds: Vec<OwnedFd>,
    /// A PID of the nest to send as the sender's credential. The kernel translates it for the daemon, see unix(7).
    claim: Option<i32>,
}

/// The answer to a request, and what travels with it.
struct Outcome {
    answer: Answer,
    fds: Vec<OwnedFd>,
    claim: Option<i32>,
}

impl From<Answer> for Outcome {
    fn from(answer: Answer) -> Self {
        Outcome {
            answer,
            fds: Vec::new(),
            claim: None,
        }
    }
}

fn failed(what: impl Into<String>, error: &io::Error) -> Answer {
    Answer::Failed {
        what: what.into(),
        errno: error.raw_os_error().unwrap_or(Errno::IO.raw_os_error()),
    }
}

fn done(what: &str, result: io::Result<()>) -> Answer {
    match result {
        Ok(()) => Answer::Done,
        Err(e) => failed(what, &e),
    }
}

impl Server {
    /// Serves until the process is killed.
    pub fn run(mut self) -> ! {
        let mut last_look = Instant::now();
        loop {
            let ready = self.wait(last_look);
            if ready.signal {
                self.signals.drain();
            }
            // Not every child sends SIGCHLD. But a request alone is no reason to reap, because wait(2) visits all children.
            if ready.signal || !ready.daemon {
                self.reap();
            }
            if ready.outbox {
                self.outbox.seen();
            }
            if ready.socket {
                self.accept();
            }
            if self.surrogates.tick().is_some_and(|tick| last_look.elapsed() >= tick) {
                for event in self.surrogates.look() {
                    self.outbox.push(event);
                }
                last_look = Instant::now();
            }
            if ready.surrogates {
                self.receive_reports();
            }
            if let Err(e) = self.exchange(ready.daemon) {
                // A daemon may end at any time, also while it is being told something.
                use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
                if !matches!(e.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) {
                    super::complain(format_args!("connection to the daemon: {e}"));
                }
                self.hang_up();
            }
        }
    }

    fn receive_reports(&mut self) {
        match self.surrogates.receive() {
            Ok(events) => events.into_iter().for_each(|e| self.outbox.push(e)),
            Err(e) => super::complain(format_args!("surrogates' socket: {e}")),
        }
    }

    fn wait(&self, last_look: Instant) -> Ready {
        let mut fds = vec![
            PollFd::new(&self.signals, PollFlags::IN),
            PollFd::new(&*self.outbox, PollFlags::IN),
            PollFd::new(&self.socket, PollFlags::IN),
        ];
        if let Some(daemon) = &self.daemon {
            // If the daemon does not read its answers, it gets no new ones until it does.
            let full = !daemon.out.is_empty();
            let interest = if full { PollFlags::OUT } else { PollFlags::IN };
            fds.push(PollFd::new(&daemon.socket, interest));
            // While no daemon takes the events, the reports stay in the socket. When it is full, the surrogates wait.
            if !self.outbox.is_busy() {
                fds.push(PollFd::new(&self.surrogates, PollFlags::IN));
            }
        }
        let sources = fds.len();
        fds.extend(self.launches.iter().filter_map(|(_, launch)| launch.poll()));
        let tick = self
            .surrogates
            .tick()
            .map(|tick| tick.saturating_sub(last_look.elapsed()));
        let timeout = tick.into_iter().chain(self.next_try()).min().map(|left| Timespec {
            tv_sec: left.as_secs() as i64,
            tv_nsec: i64::from(left.subsec_nanos()),
        });
        let _ = rustix::event::poll(&mut fds, timeout.as_ref());
        fds.truncate(sources);
        let at = |i: usize| fds.get(i).is_some_and(|f| !f.revents().is_empty());
        Ready {
            signal: at(0),
            outbox: at(1),
            socket: at(2),
            daemon: at(3),
            surrogates: at(4),
        }
    }

    fn reap(&mut self) {
        // Wait only for the children of this thread (`__WNOTHREAD`), because the nudger waits for its tracees itself.
        // `__WALL` includes children that do not send SIGCHLD.
        let options = WaitOptions::NOHANG | WaitOptions::from_bits_retain(0x2000_0000 | 0x4000_0000);
        while let Ok(Some((pid, status))) = rustix::process::wait(options) {
            if !status.stopped() {
                let pid = Pid(pid.as_raw_nonzero().get());
                if self.has_executed(pid) {
                    self.outbox.reaped(pid, status.as_raw());
                }
            }
        }
    }

    fn accept(&mut self) {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        if let Ok(socket) = rustix::net::accept_with(&self.socket, flags) {
            self.hang_up();
            self.users.has_daemon.store(true, Ordering::SeqCst);
            self.daemon = Some(Daemon {
                socket,
                out: VecDeque::new(),
                postponed: VecDeque::new(),
                pauses_after: None,
                is_paused: false,
            });
            let sent = std::mem::take(&mut self.sent_calls);
            let unanswered = sent.into_iter().filter(|e| is_waiting(&self.listener, e)).collect();
            self.outbox.give_back(unanswered);
        }
    }

    fn hang_up(&mut self) {
        let Some(daemon) = self.daemon.take() else {
            return;
        };
        self.users.has_daemon.store(false, Ordering::SeqCst);
        self.finish_requests(&daemon);
        self.launches.clear();
        self.steering.leave_turn();
        let _ = self.steering.end();
        let undelivered = daemon.out.into_iter().filter_map(|packet| match packet.message {
            // Notified calls are recorded in `sent_calls`, and ends in the outbox. An answer is worthless without its daemon.
            FromInit::Event(Event::Notification { .. } | Event::Reaped { .. }) | FromInit::Answer(..) => None,
            FromInit::Event(event) => Some(event),
        });
        self.outbox.give_back(undelivered.collect());
    }

    /// Carries out the requests that a daemon sent without waiting for the answer. They count even if the daemon died
    /// at once or was replaced: it relied on them when it continued.
    fn finish_requests(&mut self, daemon: &Daemon) {
        loop {
            let received = match fdpass::receive(&daemon.socket, false) {
                Ok(received) => received,
                // The kernel reports this once if the peer closed with unread answers. The peer's own messages follow.
                Err(e) if e.kind() == io::ErrorKind::ConnectionReset => continue,
                Err(_) => return,
            };
            let Ok((_, request)) = wire::decode::<ToInit>(&received.bytes) else {
                return;
            };
            if let Request::Store { .. }
            | Request::Drop { .. }
            | Request::Reserve(_)
            | Request::Release(_)
            | Request::ConfirmEnd(_) = request
            {
                let _ = self.answer(0, request, received.fds);
            }
        }
    }

    /// Sends what waits, and answers up to [`BATCH`] requests.
    fn exchange(&mut self, readable: bool) -> io::Result<()> {
        self.send()?;
        for _ in 0..BATCH {
            let Some(daemon) = &mut self.daemon else {
                return Ok(());
            };
            if !readable || !daemon.out.is_empty() {
                break;
            }
            let received = match fdpass::receive(&daemon.socket, false) {
                Ok(received) => received,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(e) => return Err(e),
            };
            let (number, request) = wire::decode::<ToInit>(&received.bytes)?;
            if self.needs_turn(&request) {
                self.postpone(number, request, received.fds);
            } else if let Some(outcome) = self.answer(number, request, received.fds) {
                self.reply(number, outcome);
            }
            self.answer_postponed();
            self.send()?;
        }
        self.answer_postponed();
        self.answer_launches();
        self.send()
    }

    fn reply(&mut self, number: u64, outcome: Outcome) {
        if let Some(daemon) = self.daemon.as_mut().filter(|_| number != wire::UNANSWERED) {
            daemon.out.push_back(Packet {
                message: FromInit::Answer(number, outcome.answer),
                fds: outcome.fds,
                claim: outcome.claim,
            });
        }
    }

    fn send(&mut self) -> io::Result<()> {
        let Some(daemon) = &mut self.daemon else {
            return Ok(());
        };
        loop {
            if daemon.out.is_empty() {
                if daemon.is_paused {
                    return Ok(());
                }
                let Some(event) = self.outbox.pop() else {
                    return Ok(());
                };
                daemon.is_paused = matches!(event, Event::Told(number) if daemon.pauses_after == Some(number));
                if let Event::Notification { .. } = event {
                    if self.sent_calls.len() >= PRUNE_CALLS_AT {
                        self.sent_calls.retain(|e| is_waiting(&self.listener, e));
                    }
                    self.sent_calls.push(event.clone());
                }
                daemon.out.push_back(Packet {
                    message: FromInit::Event(event),
                    fds: Vec::new(),
                    claim: None,
                });
            }
            while let Some(packet) = daemon.out.front_mut() {
                match packet.send(&daemon.socket) {
                    Ok(()) => daemon.out.pop_front(),
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                    Err(e) => return Err(e),
                };
            }
        }
    }
}

struct Ready {
    signal: bool,
    outbox: bool,
    socket: bool,
    daemon: bool,
    surrogates: bool,
}

impl Packet {
    fn send(&mut self, socket: &OwnedFd) -> io::Result<()> {
        loop {
            let bytes = wire::encode(&self.message)?;
            let fds: Vec<_> = self.fds.iter().map(AsFd::as_fd).collect();
            match (fdpass::send(socket, &bytes, &fds, self.claim, false), &self.message) {
                // The task whose PID was requested has ended.
                (Err(e), FromInit::Answer(number, _))
                    if self.claim.is_some() && e.raw_os_error() == Some(Errno::SRCH.raw_os_error()) =>
                {
                    self.message = FromInit::Answer(*number, Answer::Absent);
                    self.claim = None;
                }
                (result, _) => return result,
            }
        }
    }
}

fn is_waiting(listener: &Listener, event: &Event) -> bool {
    match event {
        Event::Notification { id, .. } => listener.is_waiting(*id),
        Event::Reaped { .. }
        | Event::SurrogateSignal { .. }
        | Event::SurrogateChild { .. }
        | Event::SurrogateStopped(_)
        | Event::SurrogateContinued(_)
        | Event::SurrogateGone(_)
        | Event::Told(_)
        | Event::Exposed(_)
        | Event::GiveWay(_)
        | Event::Forked
        | Event::Lease { .. } => false,
    }
}
