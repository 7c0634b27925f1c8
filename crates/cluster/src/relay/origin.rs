//! The origin's side of a relay. It reads and writes for the moved process.
//!
//! Bytes cannot be put back in front of a pipe. So they stay in the original as long as another process may need them:
//! - The only reader gets copies. The originals are taken out when it has read the copies.
//! - One of several readers gets as many bytes as it waits for.

use super::Directions;
use super::buffers::{ReceiveBuffer, SendBuffer, Side};
use super::messages::{Exchange, Exchanged, Span, Supply};
use std::io;
use std::net::Shutdown;

/// How a relay may read the original.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Others may read, too.
    Shared,
    /// The proxy gets copies. This is stored, and holds until the relay ends or gives its copies back.
    Exclusive,
    /// Another relay is exclusive.
    Barred,
}

/// The node of an [`Origin`]. The end of its [`Side`] is the original.
pub trait OriginHost {
    /// The buffers and the original.
    fn side(&mut self) -> &mut impl Side;
    /// Makes the relay exclusive if nobody else can read.
    fn try_exclusive(&mut self) -> io::Result<()>;
    /// Makes the relay shared again.
    fn end_exclusive(&mut self) -> io::Result<()>;
    /// How the relay may read now.
    fn access(&mut self) -> Access;
    /// Whether nobody can read what is written to the original.
    fn has_no_reader(&mut self) -> io::Result<bool>;
    /// Whether nobody can write to the original any more.
    fn has_no_writer(&mut self) -> io::Result<bool>;
}

/// Answers the exchanges of one relay. Each daemon begins with a new one.
#[derive(Debug)]
pub struct Origin {
    directions: Directions,
    last_sent_ns: u64,
}

impl Origin {
    /// An origin that has seen no request.
    pub fn new(directions: Directions) -> Origin {
        Origin {
            directions,
            last_sent_ns: 0,
        }
    }

    /// Carries out a request. After an error, any part of it may have been done.
    pub fn exchange(&mut self, host: &mut impl OriginHost, request: &Exchange) -> io::Result<Exchanged> {
        // The reader may have left since, and what is taken for it then would be lost.
        if request.sent_ns <= self.last_sent_ns {
            return Err(io::Error::other("a later request of the relay has overtaken this one"));
        }
        self.last_sent_ns = request.sent_ns;
        let mut reply = Exchanged::default();
        if self.directions.writes {
            write(host, request, &mut reply)?;
        }
        if self.directions.reads {
            read(host, request, &mut reply)?;
        }
        Ok(reply)
    }
}

fn write(host: &mut impl OriginHost, request: &Exchange, reply: &mut Exchanged) -> io::Result<()> {
    let side = host.side();
    let mut buffer = ReceiveBuffer::open(side)?;
    buffer.accept(side, &request.output)?;
    let is_read = buffer.deliver(side, request.is_urgent)?;
    let (receiving, sending) = request.shutdown;
    for (is_shut, how) in [(receiving, Shutdown::Read), (sending, Shutdown::Write)] {
        if is_shut {
            side.shut_down(how)?;
        }
    }
    reply.is_broken = !is_read || host.has_no_reader()?;
    reply.output = buffer.receipt();
    Ok(())
}

fn read(host: &mut impl OriginHost, request: &Exchange, reply: &mut Exchanged) -> io::Result<()> {
    if !request.gives_back && host.side().waiting()? > 0 {
        host.try_exclusive()?;
    }
    let (mut access, accepted) = (host.access(), request.input.accepted);
    let side = host.side();
    let mut buffer = SendBuffer::open(side)?;
    buffer.acknowledge(side, accepted)?;
    match access {
        Access::Exclusive => {
            while buffer.take(side, request.read.saturating_sub(buffer.taken()))? {
                buffer.acknowledge(side, accepted)?;
            }
        }
        Access::Shared if request.read == buffer.taken() => {
            buffer.take(side, request.wanted)?;
        }
        Access::Shared | Access::Barred => {}
    }
    reply.taken = buffer.taken();
    if request.gives_back {
        if access == Access::Exclusive {
            host.end_exclusive()?;
            access = host.access();
        }
    } else if request.input.has_room() {
        if access != Access::Exclusive || !buffer.is_empty() {
            reply.input = buffer.after(side, accepted)?;
        } else if reply.taken + side.waiting()? > accepted {
            let (start, chunks) = (reply.taken, side.peek()?);
            reply.input = Span { start, chunks }.from(accepted);
        }
    }
    reply.is_exclusive = access == Access::Exclusive;
    // In this order, because a writer may write and close in between.
    let has_no_writer = host.has_no_writer()?;
    reply.supply = match host.side().waiting()? {
        0 if has_no_writer => Supply::End,
        1.. if access == Access::Shared => Supply::OnDemand,
        _ => Supply::Nothing,
    };
    Ok(())
}
