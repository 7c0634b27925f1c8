//! Tells a slow node from one that is gone, and prolongs the wait for it. See [`crate::patience`].

use crate::patience::{Manner, OVERTIME};
use crate::untrusted::DeadlineStream;
use crate::{PeerError, Peers, connect};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::poll;
use dunlin_transport::Channel;
use rustix::event::PollFlags;
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

/// How often a wait in overtime checks that the node still lives.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The cause of a timeout at a node whose daemon lives.
#[derive(Debug, thiserror::Error)]
#[error("no answer in time, although its daemon lives")]
pub(crate) struct Slow;

impl Slow {
    pub fn error() -> io::Error {
        io::Error::new(io::ErrorKind::TimedOut, Slow)
    }

    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Slow>())
    }
}

impl PeerError {
    /// Whether the time has run out while the node's daemon lived. Its answer is unknown, and a later request may get one.
    pub fn is_slow(&self) -> bool {
        match self {
            PeerError::Unreachable { source, .. } | PeerError::Lost { source, .. } => Slow::is_cause_of(source),
            PeerError::Unknown(_)
            | PeerError::Away(_)
            | PeerError::Refused { .. }
            | PeerError::Failed(_)
            | PeerError::NotUnderstood { .. } => false,
        }
    }
}

/// The time that one request has.
pub(crate) struct Allowance<'a> {
    peers: &'a Peers,
    manner: &'a Manner,
    pub node: Slot,
    pub deadline: Instant,
    pub limit: Instant,
}

impl<'a> Allowance<'a> {
    pub fn new(peers: &'a Peers, manner: &'a Manner, node: Slot, within: Duration) -> Allowance<'a> {
        let deadline = Instant::now() + within;
        Allowance {
            peers,
            manner,
            node,
            deadline,
            limit: deadline + OVERTIME,
        }
    }

    /// The end of the overtime, if the request may get any.
    pub fn limit_if_slow(&self) -> Option<Instant> {
        let is_hung = lock(&self.peers.hung).contains(&self.node);
        (self.manner.has_overtime() && !is_hung && !self.peers.is_dead(self.node)).then_some(self.limit)
    }

    /// Gives a slow node this time from now. Returns `false` if the request has to fail.
    pub fn extend(&mut self, by: Duration) -> bool {
        let Some(limit) = self.limit_if_slow() else {
            return false;
        };
        let now = Instant::now();
        if now >= limit {
            lock(&self.peers.hung).insert(self.node);
            return false;
        }
        self.deadline = self.deadline.max(now + by);
        true
    }
}

/// A connection on which a request waits as long as its allowance lets it.
pub(crate) struct PatientStream<'a> {
    channel: &'a Channel,
    allowance: Allowance<'a>,
    is_probed: bool,
}

impl<'a> PatientStream<'a> {
    pub fn new(channel: &'a Channel, allowance: Allowance<'a>) -> PatientStream<'a> {
        PatientStream {
            channel,
            allowance,
            is_probed: false,
        }
    }

    /// Leaves the connection as it was, for the next request.
    pub fn finish(self) -> io::Result<()> {
        self.channel.set_read_timeout(None)?;
        match self.is_probed {
            true => connect::tune(self.channel.socket()),
            false => Ok(()),
        }
    }

    /// Fails unless the request goes on after its deadline.
    fn prolong(&mut self) -> io::Result<()> {
        if !connect::is_answered(self.channel.socket()) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if !self.allowance.extend(CHECK_EVERY) {
            return Err(Slow::error());
        }
        if !std::mem::replace(&mut self.is_probed, true) {
            connect::probe_often(self.channel.socket())?;
        }
        Ok(())
    }
}

impl Read for PatientStream<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            match DeadlineStream::new(self.channel, self.allowance.deadline).read(into) {
                Err(error) if error.kind() == io::ErrorKind::TimedOut => self.prolong()?,
                read => return read,
            }
        }
    }
}

impl Write for PatientStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A write that has timed out would spoil the encrypted stream.
        loop {
            match self.channel.write_now(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return written,
            }
            let deadline = self.allowance.deadline;
            if Instant::now() > deadline || !poll::until(self.channel, PollFlags::OUT, deadline)? {
                self.prolong()?;
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.channel.wants_write() {
            let _nothing = self.write(&[])?;
        }
        Ok(())
    }
}
