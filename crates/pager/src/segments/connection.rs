//! One connection with another node. It is read and written without waiting, when epoll reports it.

use super::{Common, SegmentMsg};
use dunlin_cluster::segment::Now;
use dunlin_transport::Channel;
use rustix::event::epoll::{self, EventData, EventFlags};
use std::io::{self, IoSliceMut};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

/// How many bytes are read before the other connections and the page faults get their turn.
const READ_BYTES: usize = super::message::MAX_BYTES + 4;
/// How long the other node may take to read anything.
const WRITE_WITHIN: Duration = Duration::from_secs(5);
/// How many bytes may wait for room in the socket.
const MAX_UNSENT_BYTES: usize = 16 << 20;

pub(super) struct Connection {
    channel: Channel,
    /// The key in the epoll set.
    key: u64,
    /// The first `filled` bytes are the start of a message.
    input: Box<[u8]>,
    filled: usize,
    has_more: bool,
    unsent: Vec<u8>,
    /// Since when the socket has taken nothing of what waits.
    full_since: Option<Now>,
    /// The thread that has accepted the connection waits until this is dropped.
    acceptor: Option<Sender<()>>,
    common: Arc<Common>,
}

impl Connection {
    pub(super) fn new(common: &Arc<Common>, channel: Channel, acceptor: Option<Sender<()>>) -> io::Result<Connection> {
        Ok(Connection {
            key: common.watch(&channel)?,
            channel,
            input: vec![0; READ_BYTES].into(),
            filled: 0,
            has_more: true,
            unsent: Vec::new(),
            full_since: None,
            acceptor,
            common: common.clone(),
        })
    }

    /// Whether the other node has opened the connection.
    pub(super) fn is_accepted(&self) -> bool {
        self.acceptor.is_some()
    }

    /// Whether there may be decrypted input, which epoll does not report.
    pub(super) fn has_more(&self) -> bool {
        self.has_more
    }

    /// Sends what had found no room, and reads messages. After an error, the connection must be dropped.
    pub(super) fn serve(&mut self, now: Now, ready: &[u64], mut deliver: impl FnMut(SegmentMsg)) -> io::Result<()> {
        if self.full_since.is_some() {
            self.send(now, &mut Vec::new())?;
        }
        if !self.has_more && !ready.contains(&self.key) {
            return Ok(());
        }
        let read = self.read();
        let mut rest = &self.input[..self.filled];
        while let Some(message) = SegmentMsg::take(&mut rest)? {
            deliver(message);
        }
        let left = rest.len();
        self.input.copy_within(self.filled - left..self.filled, 0);
        self.filled = left;
        read
    }

    fn read(&mut self) -> io::Result<()> {
        self.has_more = true;
        while self.has_more && self.filled < READ_BYTES {
            let room = IoSliceMut::new(&mut self.input[self.filled..]);
            match self.channel.read_now(&mut [room]) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => self.filled += read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.has_more = false,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Takes and sends whole messages, now or when there is room. After an error, the connection must be dropped.
    pub(super) fn send(&mut self, now: Now, bytes: &mut Vec<u8>) -> io::Result<()> {
        if self.unsent.is_empty() {
            std::mem::swap(&mut self.unsent, bytes);
        }
        self.unsent.append(bytes);
        let mut sent = 0;
        while sent < self.unsent.len() || self.channel.wants_write() {
            match self.channel.write_now(&self.unsent[sent..]) {
                Ok(taken) => sent += taken,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        self.unsent.drain(..sent);
        let is_full = !self.unsent.is_empty() || self.channel.wants_write();
        if is_full != self.full_since.is_some() {
            let mut events = EventFlags::IN;
            events.set(EventFlags::OUT, is_full);
            epoll::modify(&self.common.epoll, &self.channel, EventData::new_u64(self.key), events)?;
        }
        self.full_since = is_full.then(|| self.full_since.filter(|_| sent == 0).unwrap_or(now));
        if self.unsent.len() > MAX_UNSENT_BYTES || self.full_since.is_some_and(|since| now > since + WRITE_WITHIN) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the other node does not read"));
        }
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let _ = epoll::delete(&self.common.epoll, &self.channel);
    }
}
