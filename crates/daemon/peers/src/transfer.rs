//! Carries the state of a move's processes, on one connection for each move, apart from the messages of the protocol.
//!
//! Plans and essences grow with the process tree, so they are sent one process after the other, in frames of at most
//! 1 GiB. A peer that sends too much, too slowly or nothing at all makes its own move fail, and holds
//! up no other.

mod packing;

use crate::patience::Patience;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_proto::peer::Purpose;
use dunlin_proto::{form, frame};
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_sys::socket::tcp;
use dunlin_transport::Channel;
use packing::{Packer, Unpacker};
use rustix::net::sockopt;
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsFd;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

/// The size limit for the plan or essence of one process.
const MAX_PROCESS_BYTES: usize = 1 << 30;
/// The size of the buffers that join small frames.
const BUFFER_BYTES: usize = 256 << 10;
/// So many bytes of packed frames are sent together.
const PACKED_BYTES: usize = 24 << 10;
/// How long the destination waits for the source's connection.
const ENTER_WITHIN: Duration = Duration::from_secs(3);

/// The source's end of the connection.
pub struct StateWriter(BufWriter<Sink>, Option<Packer>);

enum Sink {
    Peer(Channel),
    /// The state is to be stored.
    Memory(Vec<u8>),
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Sink::Peer(stream) => stream.write(bytes),
            Sink::Memory(all) => all.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Sink::Peer(stream) => stream.flush(),
            Sink::Memory(_) => Ok(()),
        }
    }
}

impl StateWriter {
    /// Opens the connection of a move that the destination has accepted.
    pub fn open(peers: &crate::Peers, to: Slot, id: MoveId) -> io::Result<StateWriter> {
        let stream = peers.open(to, Purpose::State(id)).map_err(io::Error::other)?;
        // The destination reads a plan only after it has made the process before. So a full buffer does not mean that
        // the peer is dead.
        sockopt::set_tcp_user_timeout(stream.socket(), 0)?;
        Ok(StateWriter(
            BufWriter::with_capacity(BUFFER_BYTES, Sink::Peer(stream)),
            None,
        ))
    }

    /// Collects the state, for [`StateWriter::collected`].
    pub fn in_memory() -> StateWriter {
        StateWriter(BufWriter::new(Sink::Memory(Vec::new())), None)
    }

    /// What was written to memory before the last flush.
    pub fn collected(&self) -> &[u8] {
        match self.0.get_ref() {
            Sink::Peer(_) => &[],
            Sink::Memory(all) => all,
        }
    }

    /// Makes writes fail if the destination reads nothing for this time.
    pub fn set_patience(&self, patience: Duration) -> io::Result<()> {
        match self.0.get_ref() {
            Sink::Peer(stream) => stream.set_write_timeout(Some(patience)),
            Sink::Memory(_) => Ok(()),
        }
    }

    /// Packs the frames from now on. The destination must have offered that.
    pub fn pack(&mut self) {
        self.1.get_or_insert_default();
    }

    /// Writes one frame. Returns its length in bytes.
    pub fn write<T: Serialize>(&mut self, part: &T) -> io::Result<usize> {
        let bytes = frame::encode_within(part, MAX_PROCESS_BYTES)?;
        let bytes = self
            .1
            .as_mut()
            .and_then(|packer| packer.pack(&bytes[4..]))
            .unwrap_or(&bytes);
        self.0.write_all(bytes)?;
        let length = bytes.len();
        // The destination decodes these while the next ones are packed.
        if self.1.is_some() && self.0.buffer().len() >= PACKED_BYTES {
            self.0.flush()?;
        }
        Ok(length)
    }

    /// Whether the destination's kernel has received everything that was written.
    pub fn is_received(&self) -> bool {
        let Sink::Peer(stream) = self.0.get_ref() else {
            return false;
        };
        let unacknowledged = tcp::unacknowledged(stream.socket().as_fd());
        // If the kernel does not tell, everything may have been received.
        unacknowledged.unwrap_or(0) == 0
    }

    /// Sends what is still in the buffer.
    pub fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The destination's end of the connection.
pub struct StateReader(BufReader<Bounded>, Unpacker);

/// Reads from a connection until a deadline, and at most a number of bytes.
struct Bounded {
    origin: Origin,
    until: Instant,
    bytes_left: u64,
}

enum Origin {
    Peer(Channel),
    Disk(Box<dyn Read + Send>),
}

fn too_much() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is more than this node has memory for")
}

impl Read for Bounded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if self.bytes_left == 0 {
            return Err(too_much());
        }
        let most = buffer.len().min(usize::try_from(self.bytes_left).unwrap_or(usize::MAX));
        let read = match &mut self.origin {
            Origin::Peer(stream) => {
                stream.set_read_timeout(Some(left))?;
                stream.read(&mut buffer[..most])?
            }
            Origin::Disk(stored) => stored.read(&mut buffer[..most])?,
        };
        self.bytes_left -= read as u64;
        Ok(read)
    }
}

impl StateReader {
    /// Reads at most `most` bytes of what a [`StateWriter`] has collected.
    pub fn stored(bytes: impl Read + Send + 'static, most: u64) -> StateReader {
        StateReader::new(Origin::Disk(Box::new(bytes)), most)
    }

    fn new(origin: Origin, most: u64) -> StateReader {
        let bounded = Bounded {
            origin,
            until: Instant::now(),
            bytes_left: most,
        };
        StateReader(BufReader::with_capacity(BUFFER_BYTES, bounded), Unpacker::default())
    }

    /// Sets the time within which everything that is read from now on has to come.
    pub fn set_patience(&mut self, patience: Duration) {
        self.0.get_mut().until = Instant::now() + patience;
    }

    fn read_any<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut header = [0; 4];
        self.0.read_exact(&mut header)?;
        let Some(body) = self.1.unpack(header, &mut self.0)? else {
            return frame::read_rest(&mut self.0, frame::read_length(&mut &header[..], MAX_PROCESS_BYTES)?);
        };
        let left = &mut self.0.get_mut().bytes_left;
        *left = left.checked_sub(body.len() as u64).ok_or_else(too_much)?;
        form::decode(body)
    }

    /// Reads one frame.
    pub fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.read_any().map_err(|error| {
            let why = match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => "it did not come in time".to_owned(),
                io::ErrorKind::UnexpectedEof => "the source has closed the connection".to_owned(),
                _ => error.to_string(),
            };
            io::Error::new(error.kind(), format!("reading the state of its processes: {why}"))
        })
    }
}

/// Connections that were opened by sources, and that their moves have not taken yet.
#[derive(Default)]
pub struct Transfers {
    waiting: Mutex<BTreeMap<MoveId, Channel>>,
    came: Condvar,
}

impl Transfers {
    /// Enters the connection of a move to this node.
    pub fn enter(&self, id: MoveId, stream: Channel) {
        lock(&self.waiting).insert(id, stream);
        self.came.notify_all();
    }

    /// Takes the connection of a move, and waits for it if necessary. At most `most` bytes are read from it.
    pub fn take(&self, id: MoveId, most: u64) -> io::Result<StateReader> {
        let waiting = lock(&self.waiting);
        let (mut waiting, _) = self
            .came
            .wait_timeout_while(waiting, Patience::time_for(ENTER_WITHIN), |waiting| {
                !waiting.contains_key(&id)
            })
            .ignore_poison();
        let stream = waiting
            .remove(&id)
            .ok_or_else(|| io::Error::other("the source has opened no connection for its processes"))?;
        Ok(StateReader::new(Origin::Peer(stream), most))
    }

    /// Closes the connection of a move that has ended, if it was not taken.
    pub fn forget(&self, id: MoveId) {
        lock(&self.waiting).remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    fn pair(most: u64) -> (StateWriter, StateReader) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let here = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let there = listener.accept().unwrap().0;
        let mut reader = StateReader::new(Origin::Peer(Channel::unencrypted(there)), most);
        reader.set_patience(Duration::from_secs(60));
        let sink = Sink::Peer(Channel::unencrypted(here));
        (StateWriter(BufWriter::new(sink), None), reader)
    }

    #[test]
    fn a_state_larger_than_a_message_arrives_whole() {
        let (mut writer, mut reader) = pair(u64::MAX);
        let large = "x".repeat(frame::MAX_FRAME_BYTES + 1);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                writer.write(&large).unwrap();
                writer.write(&"next").unwrap();
                writer.flush().unwrap();
            });
            assert!(reader.read::<String>().unwrap() == large);
            assert_eq!(reader.read::<String>().unwrap(), "next");
        });
    }

    #[test]
    fn a_peer_that_sends_without_end_meets_a_limit() {
        let (mut writer, mut reader) = pair(10_000);
        writer.write(&vec![1u8; 20_000]).unwrap();
        writer.flush().unwrap();
        let refused = reader.read::<Vec<u8>>().unwrap_err().to_string();
        assert!(refused.contains("memory"), "{refused}");
    }

    #[test]
    fn a_frame_like_the_last_is_small_and_counts_with_its_full_size() {
        let (mut writer, mut reader) = pair(50_000);
        let random = Vec::from_iter((0..2000).map(|_| dunlin_sys::random()));
        writer.pack();
        let sizes = [1, 2, 3].map(|pid| writer.write(&(pid, &random)).unwrap());
        assert!(sizes[1] < sizes[0] / 10, "{sizes:?}");
        writer.flush().unwrap();
        let mut read = || reader.read::<(i32, Vec<u64>)>();
        assert_eq!(read().unwrap(), (1, random));
        assert!(read().and_then(|_| read()).unwrap_err().to_string().contains("memory"));
    }

    #[test]
    fn a_peer_that_never_ends_its_frame_meets_a_deadline() {
        let (mut writer, mut reader) = pair(u64::MAX);
        writer.0.write_all(&[200, 0, 0, 0, 1]).unwrap();
        writer.flush().unwrap();
        reader.set_patience(Duration::from_millis(20));
        let refused = reader.read::<Vec<u8>>().unwrap_err().to_string();
        assert!(refused.contains("in time"), "{refused}");
    }
}
