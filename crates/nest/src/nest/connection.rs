//! The daemon's connection to init, over `init.sock`.
//!
//! A thread of its own reads the answers and events. When the connection ends, all waiting requests fail, and later
//! ones fail at once. The last event is [`NestEvent::InitGone`].

use super::NestEvent;
use crate::wire::{self, Answer, Event, FromInit, Request};
use dunlin_sys::fdpass;
use dunlin_sys::mutex::lock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::HashMap;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::sync::{Arc, Mutex};

/// Init's reply to a request.
#[derive(Debug)]
pub struct Reply {
    /// The answer as init has sent it.
    pub answer: Answer,
    /// The descriptors that came with the answer.
    pub fds: Vec<OwnedFd>,
    /// The PID that came with the answer, translated by the kernel to this machine's.
    pub pid: Option<i32>,
}

/// A connection that several threads can use.
#[derive(Debug)]
pub struct Connection {
    socket: Arc<OwnedFd>,
    waiting: Arc<Mutex<Waiting>>,
}

#[derive(Debug, Default)]
struct Waiting {
    next: u64,
    /// The connection has ended, so no more answers will come.
    gone: bool,
    /// We closed the connection ourselves, so no event reports its end.
    left: bool,
    replies: HashMap<u64, SyncSender<Reply>>,
}

impl Connection {
    /// Starts the thread that reads from a connected socket.
    pub fn new(socket: OwnedFd) -> io::Result<(Connection, Receiver<NestEvent>)> {
        // The answer to `HostPid` carries the PID as a credential, see unix(7).
        rustix::net::sockopt::set_socket_passcred(&socket, true)?;
        let socket = Arc::new(socket);
        let waiting = Arc::<Mutex<Waiting>>::default();
        let (events, receiver) = mpsc::channel();
        let (reader, replies) = (socket.clone(), waiting.clone());
        dunlin_sys::threads::spawn("nest", move || read(&reader, &replies, &events))?;
        Ok((Connection { socket, waiting }, receiver))
    }

    /// Sends a request and waits for the answer.
    pub fn ask(&self, request: Request, fds: &[BorrowedFd<'_>]) -> io::Result<Reply> {
        self.begin(request, fds)?.recv().map_err(|_| gone())
    }

    /// Sends a request and does not wait for the answer. Init carries it out even if this process dies now.
    pub fn tell(&self, request: Request, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.send(wire::UNANSWERED, request, fds)
    }

    /// Fails if init has closed the connection.
    pub fn check_open(&self) -> io::Result<()> {
        let mut closed = [PollFd::new(&*self.socket, PollFlags::RDHUP)];
        match rustix::io::retry_on_intr(|| poll(&mut closed, Some(&Timespec::default())))? {
            0 => Ok(()),
            _ => Err(gone()),
        }
    }

    fn send(&self, number: u64, request: Request, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        dunlin_sys::fuse::step();
        fdpass::send(&*self.socket, &wire::encode(&(number, request))?, fds, None, true)
    }

    fn begin(&self, request: Request, fds: &[BorrowedFd<'_>]) -> io::Result<Receiver<Reply>> {
        let (sender, receiver) = mpsc::sync_channel(1);
        let number = {
            let mut waiting = lock(&self.waiting);
            if waiting.gone {
                return Err(gone());
            }
            waiting.next += 1;
            let number = waiting.next;
            waiting.replies.insert(number, sender);
            number
        };
        if let Err(e) = self.send(number, request, fds) {
            lock(&self.waiting).replies.remove(&number);
            return Err(e);
        }
        Ok(receiver)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        lock(&self.waiting).left = true;
        // The reader thread has the socket too. This makes it end.
        let _ = rustix::net::shutdown(&*self.socket, rustix::net::Shutdown::Both);
    }
}

fn read(socket: &OwnedFd, waiting: &Mutex<Waiting>, events: &Sender<NestEvent>) {
    loop {
        let received = match fdpass::receive(socket, true) {
            Ok(received) => received,
            Err(e) => {
                if e.kind() != io::ErrorKind::UnexpectedEof {
                    tracing::warn!("connection to init: {e}");
                }
                break;
            }
        };
        match wire::decode::<FromInit>(&received.bytes) {
            Ok(FromInit::Answer(number, answer)) => {
                if let Some(sender) = lock(waiting).replies.remove(&number) {
                    let _ = sender.send(Reply {
                        answer,
                        fds: received.fds,
                        pid: received.pid,
                    });
                }
            }
            Ok(FromInit::Event(event)) => match event_of(event) {
                // This fails if the daemon has dropped the receiver, and then nobody needs the event.
                Some(event) => drop(events.send(event)),
                None => tracing::warn!("init sent a siginfo of a strange size"),
            },
            Err(e) => {
                tracing::warn!("init sent what is no message: {e}");
                break;
            }
        }
    }
    let mut waiting = lock(waiting);
    waiting.gone = true;
    waiting.replies.clear();
    let left = waiting.left;
    drop(waiting);
    if !left {
        let _ = events.send(NestEvent::InitGone);
    }
}

fn event_of(event: Event) -> Option<NestEvent> {
    Some(match event {
        Event::Reaped { pid, status } => NestEvent::Reaped { pid, status },
        Event::Notification { id, tid, nr, args } => NestEvent::Notification { id, pid: tid, nr, args },
        Event::SurrogateSignal { pid, info } => NestEvent::SurrogateSignal {
            pid,
            siginfo: info.try_into().ok()?,
        },
        Event::SurrogateChild { parent, info } => NestEvent::SurrogateChild {
            parent,
            siginfo: info.try_into().ok()?,
        },
        Event::SurrogateStopped(pid) => NestEvent::SurrogateStopped { pid },
        Event::SurrogateContinued(pid) => NestEvent::SurrogateContinued { pid },
        Event::SurrogateGone(pid) => NestEvent::SurrogateGone { pid },
        Event::Told(number) => NestEvent::Told(number),
        Event::Lease { is_held, at_ms } => NestEvent::Lease { is_held, at_ms },
        Event::Exposed(tid) => NestEvent::Exposed(tid),
        Event::GiveWay(tid) => NestEvent::GiveWay(tid),
        Event::Forked => NestEvent::Forked,
    })
}

fn gone() -> io::Error {
    io::Error::new(
        io::ErrorKind::BrokenPipe,
        "init is gone, and the nest with it; hint: see init.log in the state directory",
    )
}
