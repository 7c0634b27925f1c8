//! Reads the bulk connection of one image on a thread of its own.
//!
//! So data is copied out of the socket while another thread copies earlier data into the program's memory, and a fault
//! never waits for the socket. The reader does not know the requests; the [`Lane`](crate::lane::Lane) matches them. At
//! most [`AHEAD`] replies wait here. Then the socket's buffer fills up, and the holder stops sending. The thread ends
//! with its [`Reader`].

use crate::bell::Bell;
use crate::compression::decompress;
use crate::pool::Pool;
use dunlin_proto::pages::{REPLY_BYTES, ReplyHeader};
use dunlin_transport::Channel;
use std::io;
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};

/// How many replies may be read before they are installed.
const AHEAD: usize = 4;

/// One undecoded reply: its header, and a buffer that begins with its data.
pub(crate) type RawReply = ([u8; REPLY_BYTES], Vec<u8>);

/// The handle of the reading thread.
pub(crate) struct Reader {
    stream: Channel,
    buffers: Sender<Vec<u8>>,
    replies: Receiver<io::Result<RawReply>>,
    /// The number of replies in the channel. It is raised just before a reply is sent.
    ready: Arc<AtomicUsize>,
}

impl Reader {
    /// Starts to read a blocking stream. `bell` is rung for each reply.
    pub(crate) fn start(stream: Channel, bell: Arc<Bell>, pool: &mut Pool) -> io::Result<Reader> {
        let (buffers, empty) = channel();
        let (send, replies) = channel();
        let ready = Arc::new(AtomicUsize::new(0));
        for _ in 0..AHEAD {
            let _ = buffers.send(pool.take());
        }
        let (from, counter) = (stream.clone(), ready.clone());
        let work = move || {
            let mut block = Vec::new();
            while let Ok(buffer) = empty.recv() {
                let whole = read_one(&from, buffer, &mut block);
                let failed = whole.is_err();
                counter.fetch_add(1, Ordering::Release);
                if send.send(whole).is_err() {
                    return;
                }
                bell.ring();
                if failed {
                    return;
                }
            }
        };
        dunlin_sys::threads::spawn("dunlin-bulk", work)?;
        Ok(Reader {
            stream,
            buffers,
            replies,
            ready,
        })
    }

    /// Whether [`Reader::take`] will find a reply.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire) > 0
    }

    /// The next reply, if one has arrived. After the connection failed, the first call returns the reason.
    pub(crate) fn take(&mut self, pool: &mut Pool) -> io::Result<Option<RawReply>> {
        let whole = match self.replies.try_recv() {
            Ok(whole) => whole?,
            Err(TryRecvError::Empty) => return Ok(None),
            Err(TryRecvError::Disconnected) => return Err(io::ErrorKind::UnexpectedEof.into()),
        };
        self.ready.fetch_sub(1, Ordering::AcqRel);
        // If the thread has ended, the next call returns the reason.
        let _ = self.buffers.send(pool.take());
        Ok(Some(whole))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // This ends the thread's read. It fails if the other side has closed the connection first, which is just as
        // good.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

/// A compressed reply is read into `block`, and returned as a plain one.
pub(crate) fn read_one(stream: &Channel, mut buffer: Vec<u8>, block: &mut Vec<u8>) -> io::Result<RawReply> {
    let mut header = [0; REPLY_BYTES];
    stream.fill(&mut header)?;
    let sent = ReplyHeader::decode(&header)?;
    let plain = sent.plain();
    let payload = buffer
        .get_mut(..plain.payload_bytes())
        .ok_or(io::ErrorKind::InvalidData)?;
    if sent == plain {
        stream.fill(payload)?;
    } else {
        block.resize(sent.payload_bytes(), 0);
        stream.fill(block)?;
        decompress(block, payload)?;
    }
    Ok((plain.encode(), buffer))
}
