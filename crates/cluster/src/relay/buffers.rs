//! The buffers of a relay, which lose and double no byte when the daemon is killed.
//!
//! A daemon cannot read or write bytes and count them in one step. But splice(2) moves bytes to or from a pipe in one
//! step, and the pipe's content then tells how many they were. So each buffer is a pipe, and one stored position: that
//! of the end at which nothing is spliced.

use super::messages::{Chunk, Receipt, Span};
use std::io;
use std::net::Shutdown;

/// Set in a stored position if the content of the buffer does not count.
const VOID: u64 = 1 << 63;

/// The proxy of a reader sends nothing. Its send buffer has one of these marks while it gives its copies back. With the
/// first, the content is what was withdrawn from the proxy. With the second, the other bits say how much was read.
const WITHDRAWING: u64 = 1 << 62;
const WITHDRAWN: u64 = 1 << 61;

/// One of the two buffers of a [`Side`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Buffer {
    /// Bytes that were taken from a program, until the other node has them.
    Send,
    /// Bytes from the other node, until a program has room for them.
    Receive,
}

/// The numbers of bytes at which a relay changes its pace. They decide nothing else.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// The receipt for less than this waits for the next exchange, and updates go on without it. A program often answers
    /// a short message at once, and its answer would have to wait for the receipt's round trip.
    pub short_bytes: u64,
    /// A relay that carries this much in a tenth of a second gets larger pipes.
    pub fast_bytes: u64,
}

/// What outlives the daemon on one side of a relay: two buffers, and an *end* of the programs' pipe or socket. Nobody
/// else uses the buffers during a step. No call blocks.
pub trait Side {
    /// They are the same in each call.
    fn sizes(&self) -> Sizes;
    /// Enlarges the buffers and the end, as far as the kernel allows.
    fn widen(&mut self);
    /// The word that was stored last. It is 0 at first.
    fn load(&mut self, buffer: Buffer) -> io::Result<u64>;
    /// Replaces the word in one step.
    fn store(&mut self, buffer: Buffer, word: u64) -> io::Result<()>;
    /// How many bytes a buffer holds.
    fn length(&mut self, buffer: Buffer) -> io::Result<u64>;
    /// Empties a buffer, in any number of steps.
    fn discard(&mut self, buffer: Buffer) -> io::Result<()>;
    /// Moves up to `most` bytes from the end to the send buffer.
    fn take(&mut self, most: u64) -> io::Result<()>;
    /// Moves all that the programs have not read from a pipe to the send buffer, in one step.
    fn withdraw(&mut self) -> io::Result<()>;
    /// Copies the content of the send buffer, without its first `skip` bytes.
    fn content(&mut self, skip: u64) -> io::Result<Vec<Chunk>>;
    /// Adds as many bytes to the receive buffer as fit, and returns their number.
    fn append(&mut self, bytes: &[u8]) -> io::Result<usize>;
    /// Moves as much as fits from the receive buffer to the end, which may grow if that `is_urgent`. Returns `false` if
    /// nobody reads there any more.
    fn deliver(&mut self, is_urgent: bool) -> io::Result<bool>;
    /// How many bytes wait at the end.
    fn waiting(&mut self) -> io::Result<u64>;
    /// Copies the first bytes that wait at the end, without `skip` of them.
    fn peek(&mut self, skip: u64) -> io::Result<Vec<Chunk>>;
    /// Whether nobody can read what is written to the end.
    fn has_no_reader(&mut self) -> io::Result<bool>;
    /// Whether no more bytes can come to the end.
    fn has_no_writer(&mut self) -> io::Result<bool>;
    /// Shuts down the end, which is a socket.
    fn shut_down(&mut self, how: Shutdown) -> io::Result<()>;
}

/// The position after the last byte that was taken from the end.
pub fn taken(side: &mut impl Side) -> io::Result<u64> {
    Ok(SendBuffer::open(side)?.taken())
}

/// How far a side is with the bytes of the other.
pub fn receipt(side: &mut impl Side) -> io::Result<Receipt> {
    Ok(ReceiveBuffer::open(side)?.receipt())
}

/// The stored position and the number of bytes. Content that does not count is discarded first.
fn open(side: &mut impl Side, buffer: Buffer) -> io::Result<(u64, u64)> {
    let word = side.load(buffer)?;
    if word & VOID == 0 {
        return Ok((word, side.length(buffer)?));
    }
    clear(side, buffer, word & !VOID)?;
    Ok((word & !VOID, 0))
}

/// Empties a buffer whose content is marked as void.
fn clear(side: &mut impl Side, buffer: Buffer, position: u64) -> io::Result<()> {
    side.discard(buffer)?;
    side.store(buffer, position)
}

/// The send buffer during one step. An error ends the step.
pub(super) struct SendBuffer {
    /// The position of the first byte. It is the stored one.
    start: u64,
    length: u64,
}

impl SendBuffer {
    pub fn open(side: &mut impl Side) -> io::Result<SendBuffer> {
        open(side, Buffer::Send).map(|(start, length)| SendBuffer { start, length })
    }

    /// The position after the last byte that was taken.
    pub fn taken(&self) -> u64 {
        self.start + self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Takes up to `most` bytes from the end. Returns whether there were any.
    pub fn take(&mut self, side: &mut impl Side, most: u64) -> io::Result<bool> {
        let before = self.length;
        if most > 0 {
            side.take(most)?;
            self.length = side.length(Buffer::Send)?;
        }
        Ok(self.length > before)
    }

    /// A copy of the bytes that the other node has not accepted.
    pub fn after(&self, side: &mut impl Side, accepted: u64) -> io::Result<Span> {
        if self.is_empty() || accepted >= self.taken() {
            return Ok(Span::default());
        }
        let start = self.start.max(accepted);
        side.content(start - self.start).map(|chunks| Span { start, chunks })
    }

    /// Empties the buffer if the other node has accepted all of it.
    pub fn acknowledge(&mut self, side: &mut impl Side, accepted: u64) -> io::Result<()> {
        if self.is_empty() || accepted < self.taken() {
            return Ok(());
        }
        (self.start, self.length) = (self.taken(), 0);
        side.store(Buffer::Send, self.start | VOID)?;
        clear(side, Buffer::Send, self.start)
    }
}

/// Takes the copies out of a reader's proxy. Nothing is delivered from [`Withdrawal::begin`] until [`Withdrawal::end`].
pub(super) struct Withdrawal {
    /// The position up to which programs have read.
    pub read: u64,
}

impl Withdrawal {
    pub fn begin(side: &mut impl Side) -> io::Result<()> {
        side.store(Buffer::Send, WITHDRAWING)
    }

    /// Empties the proxy. `None` if no withdrawal has begun.
    pub fn resume(side: &mut impl Side, send: &SendBuffer, input: Receipt) -> io::Result<Option<Withdrawal>> {
        let read = match send.start {
            WITHDRAWING => {
                side.withdraw()?;
                let read = input.delivered - side.length(Buffer::Send)?;
                side.store(Buffer::Send, read | WITHDRAWN)?;
                read
            }
            word if word & WITHDRAWN != 0 => word & !WITHDRAWN,
            _ => return Ok(None),
        };
        Ok(Some(Withdrawal { read }))
    }

    /// Lets the input go on after the last byte that was read. The origin must know of it.
    pub fn end(self, side: &mut impl Side) -> io::Result<()> {
        side.store(Buffer::Receive, self.read | VOID)?;
        clear(side, Buffer::Send, 0)
    }
}

/// The receive buffer during one step. An error ends the step.
pub(super) struct ReceiveBuffer {
    /// The position after the last byte. It is the stored one.
    end: u64,
    length: u64,
}

impl ReceiveBuffer {
    pub fn open(side: &mut impl Side) -> io::Result<ReceiveBuffer> {
        open(side, Buffer::Receive).map(|(end, length)| ReceiveBuffer { end, length })
    }

    pub fn receipt(&self) -> Receipt {
        Receipt {
            accepted: self.end,
            delivered: self.end.saturating_sub(self.length),
        }
    }

    /// Accepts as much of a span as fits, if the buffer is empty. Bytes that came before are skipped.
    pub fn accept(&mut self, side: &mut impl Side, span: &Span) -> io::Result<()> {
        if self.length > 0 || span.chunks.is_empty() || span.start > self.end {
            return Ok(());
        }
        let mut known = (self.end - span.start) as usize;
        side.store(Buffer::Receive, self.end | VOID)?;
        for chunk in &span.chunks {
            let new = chunk.0.get(known..).unwrap_or_default();
            known = known.saturating_sub(chunk.0.len());
            let written = side.append(new)?;
            self.length += written as u64;
            if written < new.len() {
                break;
            }
        }
        self.end += self.length;
        side.store(Buffer::Receive, self.end)
    }

    /// See [`Side::deliver`].
    pub fn deliver(&mut self, side: &mut impl Side, is_urgent: bool) -> io::Result<bool> {
        if self.length == 0 {
            return Ok(true);
        }
        let is_read = side.deliver(is_urgent)?;
        self.length = side.length(Buffer::Receive)?;
        Ok(is_read)
    }
}
