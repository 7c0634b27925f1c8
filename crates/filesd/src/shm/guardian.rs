//! The parent of the shm service. It keeps the FUSE connection open, so the calls of programs wait for the next service if one
//! is killed. It also forks the [payers](super::payers), because the service may not fork.

use dunlin_sys::fdpass;
use dunlin_sys::namespace::{Fork, fork};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, WaitStatus, kill_process, pidfd_open, waitpid};
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// A service that fails sooner may have failed at a request, which the next one gets too.
const SETTLED_AFTER: Duration = Duration::from_secs(10);
/// After so many such failures in a row, the connection is closed. Calls then fail, and the next daemon mounts a new one.
const MAX_FAILURES: u32 = 8;
/// The pause before a service follows one that has not settled.
const PAUSE: Duration = Duration::from_millis(10);
/// The most payers at a time.
const MAX_PAYERS: usize = 1024;

/// What a child is to be.
pub(super) enum Birth {
    Service(Life),
    /// With its line to the service, and the path of its control group.
    Payer(OwnedFd, String),
}

/// One of the services of a connection.
pub(super) struct Life {
    /// How many there were before it.
    pub number: u64,
    /// Where it orders payers.
    pub guardian: OwnedFd,
}

/// A process and its pidfd.
struct Child(Pid, OwnedFd);

impl Child {
    /// Returns `None` in the child.
    fn fork() -> io::Result<Option<Child>> {
        let Fork::Parent(pid) = fork()? else { return Ok(None) };
        let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidData)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty()).inspect_err(|_| _ = end(pid))?;
        Ok(Some(Child(pid, pidfd)))
    }
}

fn end(child: Pid) -> Option<WaitStatus> {
    let _ = kill_process(child, Signal::KILL);
    let ended = rustix::io::retry_on_intr(|| waitpid(Some(child), WaitOptions::empty()));
    Some(ended.ok()??.1)
}

pub(super) fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let (family, kind) = (AddressFamily::UNIX, SocketType::SEQPACKET);
    Ok(net::socketpair(family, kind, SocketFlags::CLOEXEC, None)?)
}

/// Returns in each child, and with `None` in the guardian when a service has ended with init.
pub(super) fn run() -> io::Result<Option<Birth>> {
    let mut failures = 0;
    for number in 0.. {
        let ((orders, guardian), began) = (socket_pair()?, Instant::now());
        let status = match Child::fork() {
            Ok(None) => return Ok(Some(Birth::Service(Life { number, guardian }))),
            Ok(Some(service)) => {
                drop(guardian);
                if let Some(payer) = attend(&service, &orders)? {
                    return Ok(Some(payer));
                }
                end(service.0)
            }
            Err(error) => {
                tracing::error!(%error, "the shm service cannot be started yet");
                std::thread::sleep(SETTLED_AFTER);
                continue;
            }
        };
        if status.is_some_and(|it| it.exit_status() == Some(0)) {
            break;
        }
        let is_killed = status.is_some_and(|it| it.terminating_signal() == Some(Signal::KILL.as_raw()));
        let is_settled = began.elapsed() > SETTLED_AFTER;
        failures = if is_killed || is_settled { 0 } else { failures + 1 };
        if failures == MAX_FAILURES {
            return Err(io::Error::other("the shm service fails again and again"));
        }
        tracing::warn!(?status, "the shm service has ended, and the next one goes on");
        if !is_settled {
            std::thread::sleep(PAUSE);
        }
    }
    Ok(None)
}

/// Forks payers until the service ends. None outlives it, because the next service would not wait for its work.
fn attend(service: &Child, orders: &OwnedFd) -> io::Result<Option<Birth>> {
    let mut payers = Vec::<Child>::new();
    loop {
        let all = [&service.1, orders].into_iter().chain(payers.iter().map(|it| &it.1));
        let mut polled = Vec::from_iter(all.map(|fd| PollFd::new(fd, PollFlags::IN)));
        rustix::io::retry_on_intr(|| poll(&mut polled, None))?;
        match polled.iter().position(|it| !it.revents().is_empty()) {
            None => {}
            Some(0) => break,
            Some(1) => {
                let Ok(mut order) = fdpass::receive(orders, true) else {
                    // A service that ends closes its side first. A kill would hide why it ends.
                    dunlin_sys::poll::until(&service.1, PollFlags::IN, Instant::now() + SETTLED_AFTER)?;
                    break;
                };
                let (Some(line), Ok(group)) = (order.fds.pop(), String::from_utf8(order.bytes)) else {
                    continue;
                };
                match (payers.len() < MAX_PAYERS).then(Child::fork) {
                    Some(Ok(None)) => return Ok(Some(Birth::Payer(line, group))),
                    Some(Ok(Some(payer))) => payers.push(payer),
                    // The service takes that for a lack of memory.
                    Some(Err(_)) | None => {}
                }
            }
            Some(payer) => _ = end(payers.swap_remove(payer - 2).0),
        }
    }
    payers.into_iter().for_each(|payer| _ = end(payer.0));
    Ok(None)
}
