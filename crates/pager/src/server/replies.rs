//! Sends the pages that a client has asked for: lent or copied on a fast link, compressed and paced on a slow one.

use super::ServeError;
use super::outlet::{Outlet, Outlets};
use super::source::Source;
use crate::compression::Compressor;
use dunlin_proto::pages::{Hello, Lane, PAGE_BYTES, REPLY_BYTES, ReplyHeader};
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How many pages are read and sent at once. They are still in the cache when they are sent.
const PIECE: u32 = 32;
/// How many bytes are sent at once while the bulk is paced. A fault waits for at most so many.
const PACED_BYTES: usize = 32 << 10;
/// Below this number of pages, copying is faster than waking the keeper.
const WORTH_LENDING: u32 = 16;
/// Replies are gathered up to this size and age. A write costs as much as compressing several pages.
const GATHER: (usize, Duration) = (48 << 10, Duration::from_millis(1));

/// What waits to be written together with the next replies.
#[derive(Default)]
struct Gathered {
    bytes: Vec<u8>,
    since: Option<Instant>,
}

impl Gathered {
    fn write(&mut self, stream: &Channel, data: &[u8], more: bool) -> io::Result<()> {
        if data.len() > GATHER.0 {
            self.flush(stream, true)?;
            return stream.write_with(data, more);
        }
        self.bytes.extend_from_slice(data);
        self.since.get_or_insert_with(Instant::now);
        Ok(())
    }

    fn is_due(&self) -> bool {
        self.bytes.len() > GATHER.0 || self.since.is_some_and(|since| since.elapsed() > GATHER.1)
    }

    fn flush(&mut self, stream: &Channel, more: bool) -> io::Result<()> {
        stream.write_with(&self.bytes, more)?;
        self.bytes.clear();
        self.since = None;
        Ok(())
    }
}

/// The sending side of one connection.
pub(super) struct Replies<'a> {
    stream: &'a Channel,
    image: &'a Source,
    hello: Hello,
    /// How many bytes this node has sent for faults.
    urgent: &'a AtomicU64,
    outlet: Arc<Outlet>,
    compressor: Compressor,
    out: Vec<u8>,
    gathered: Gathered,
}

impl<'a> Replies<'a> {
    pub(super) fn new(stream: &'a Channel, image: &'a Source, hello: Hello, outlets: &'a Outlets) -> io::Result<Self> {
        Ok(Replies {
            stream,
            image,
            hello,
            urgent: &outlets.urgent_bytes,
            outlet: outlets.to(stream.socket().peer_addr()?.ip()),
            compressor: Compressor::default(),
            out: vec![0; REPLY_BYTES + PIECE as usize * PAGE_BYTES],
            gathered: Gathered::default(),
        })
    }

    /// Puts a header before the next reply.
    pub(super) fn precede(&mut self, header: ReplyHeader) -> io::Result<()> {
        self.gathered.write(self.stream, &header.encode(), true)
    }

    /// Must be called before anything else is written to the connection.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.gathered.flush(self.stream, false)
    }

    fn end_reply(&mut self, has_more: bool) -> io::Result<()> {
        match has_more && self.hello.lane == Lane::Bulk && !self.gathered.is_due() {
            true => Ok(()),
            false => self.flush(),
        }
    }

    /// `has_more` tells that another reply follows at once.
    pub(super) fn send(&mut self, tag: u32, start: u64, present: u64, has_more: bool) -> Result<(), ServeError> {
        let header = ReplyHeader::Pages { tag, start, present };
        let (bytes, stream) = (REPLY_BYTES + header.payload_bytes(), self.stream);
        if self.hello.lane == Lane::Faults {
            self.urgent.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        if self.hello.lane == Lane::Faults || present == 0 {
            self.send_plainly(tag, start, present, has_more)?;
            return Ok(self.end_reply(has_more)?);
        }
        let backlog = self.outlet.begin(stream.socket(), bytes as u32)?;
        let mut uplink = lock(&self.outlet.uplink);
        let (now, urgent) = (Instant::now(), self.urgent.load(Ordering::Relaxed));
        uplink.observe(now, backlog, urgent);
        let plain_takes = uplink
            .is_slow()
            .then(|| uplink.time_for(u64::from(backlog.bytes) + bytes as u64));
        if plain_takes.is_none() {
            uplink.admit(now, bytes, urgent);
        }
        drop(uplink);
        match plain_takes {
            Some(plain_takes) => self.send_slowly(tag, start, present, plain_takes)?,
            None => self.send_plainly(tag, start, present, has_more)?,
        }
        self.end_reply(has_more)?;
        self.outlet.end(stream.socket());
        Ok(())
    }

    fn send_plainly(&mut self, tag: u32, start: u64, present: u64, has_more: bool) -> Result<(), ServeError> {
        let (header, stream) = (ReplyHeader::Pages { tag, start, present }, self.stream);
        // What is encrypted in this process must be copied.
        if present.count_ones() >= WORTH_LENDING
            && stream.is_transparent()
            && let Some(memory) = self.image.memory()
            && let Some(loan) = memory.borrow(start, present)
        {
            self.precede(header)?;
            self.gathered.flush(stream, true)?;
            memory.put_back(Some(loan.send(stream.socket(), has_more)?));
            return Ok(());
        }
        self.out[..REPLY_BYTES].copy_from_slice(&header.encode());
        let (mut from, mut left) = (REPLY_BYTES, present);
        loop {
            let piece = lowest(left, PIECE);
            left &= !piece;
            let end = from + piece.count_ones() as usize * PAGE_BYTES;
            self.image.read(start, piece, &mut self.out[from..end])?;
            self.gathered.write(stream, &self.out[..end], left != 0)?;
            from = 0;
            if left == 0 {
                return Ok(());
            }
        }
    }

    /// `plain_takes` is the time until the pages would have left without compression.
    fn send_slowly(&mut self, tag: u32, start: u64, present: u64, plain_takes: Duration) -> Result<(), ServeError> {
        let mut header = ReplyHeader::Pages { tag, start, present };
        self.out.resize(self.out.len().max(header.payload_bytes()), 0);
        self.image
            .read(start, present, &mut self.out[..header.payload_bytes()])?;
        let mut payload = &self.out[..header.payload_bytes()];
        if self.hello.takes_lz4
            && let Some(block) = self.compressor.compress(payload, plain_takes)
        {
            let bytes = block.len() as u32;
            (header, payload) = (
                ReplyHeader::Compressed {
                    tag,
                    start,
                    present,
                    bytes,
                },
                block,
            );
        }
        self.gathered.write(self.stream, &header.encode(), true)?;
        let is_paced = lock(&self.outlet.uplink).is_paced();
        for piece in payload.chunks(if is_paced { PACED_BYTES } else { usize::MAX }) {
            let urgent = self.urgent.load(Ordering::Relaxed);
            let pause = lock(&self.outlet.uplink).admit(Instant::now(), piece.len(), urgent);
            std::thread::sleep(pause);
            self.gathered.write(self.stream, piece, false)?;
            if is_paced {
                self.gathered.flush(self.stream, false)?;
            }
        }
        Ok(())
    }
}

impl Drop for Replies<'_> {
    fn drop(&mut self) {
        self.outlet.leave(self.stream.socket());
    }
}

/// The lowest `count` bits that are set in `bits`.
fn lowest(bits: u64, count: u32) -> u64 {
    let mut rest = bits;
    for _ in 0..count {
        rest &= rest.wrapping_sub(1);
    }
    bits & !rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_bits_are_taken() {
        assert_eq!(lowest(0b1011_0100, 2), 0b0001_0100);
        assert_eq!(lowest(0b1011_0100, 9), 0b1011_0100);
        assert_eq!(lowest(u64::MAX, 16), 0xffff);
        assert_eq!(lowest(0, 16), 0);
    }
}
