//! The origin's side of a relay. It reads and writes for the moved process.
//!
//! Bytes cannot be put back in front of a pipe. So they stay in the original as long as another process may need them:
//! - The only reader gets copies. The originals are taken out when it has read the copies.
//! - One of several readers gets as many bytes as it waits for.

use super::Directions;
use super::buffers::{ReceiveBuffer, SendBuffer, Side};
use super::messages::{Exchange, Exchanged, Receipt, Span, Supply, Update};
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
}

/// What the proxy must be told of a change. If that fails, it must be woken.
#[derive(Debug)]
pub enum News {
    /// The proxy has to ask.
    Wake,
    /// It need not.
    Update(Update),
}

/// What the origin knows of the pump.
#[derive(Debug, Clone, Copy)]
enum Peer {
    /// Any change wakes it.
    Asleep,
    /// It is about to ask.
    Woken,
    /// It takes updates.
    Told(Told),
}

/// The last exchange, and the updates since.
#[derive(Debug, Clone, Copy)]
struct Told {
    input: Receipt,
    read: u64,
    output: Receipt,
    is_broken: bool,
    has_ended: bool,
    is_exclusive: bool,
    taken: u64,
    /// The position after the last input that was sent.
    sent: u64,
}

/// Answers the exchanges of one relay. Each daemon begins with a new one.
#[derive(Debug)]
pub struct Origin {
    directions: Directions,
    last_sent_ns: u64,
    peer: Peer,
    is_wide: bool,
}

impl Origin {
    /// An origin that has seen no request.
    pub fn new(directions: Directions) -> Origin {
        Origin {
            directions,
            last_sent_ns: 0,
            peer: Peer::Asleep,
            is_wide: false,
        }
    }

    /// Fails for a request that is late. Its reader may have left since, and what is taken for it then would be lost.
    pub fn check_order(&self, request: &Exchange) -> io::Result<()> {
        match request.sent_ns > self.last_sent_ns {
            true => Ok(()),
            false => Err(io::Error::other("a later request of the relay has overtaken this one")),
        }
    }

    /// Carries out a request. After an error, any part of it may have been done.
    pub fn exchange(&mut self, host: &mut impl OriginHost, request: &Exchange) -> io::Result<Exchanged> {
        self.check_order(request)?;
        (self.last_sent_ns, self.peer) = (request.sent_ns, Peer::Asleep);
        if request.is_fast && !std::mem::replace(&mut self.is_wide, true) {
            host.side().widen();
        }
        let mut reply = Exchanged {
            is_wide: self.is_wide,
            ..Exchanged::default()
        };
        if self.directions.writes {
            (reply.output, reply.is_broken) = write(host.side(), request)?;
        }
        if self.directions.reads {
            read(host, request, &mut reply)?;
        }
        if request.takes_updates {
            self.peer = Peer::Told(Told {
                input: request.input,
                read: request.read,
                output: reply.output,
                is_broken: reply.is_broken,
                has_ended: reply.supply == Supply::End,
                is_exclusive: reply.is_exclusive,
                taken: reply.taken,
                sent: reply.input.end().max(request.input.accepted),
            });
        }
        Ok(reply)
    }

    /// Delivers waiting output and looks for input, because the original has changed. After an error, the proxy must be
    /// woken.
    pub fn look(&mut self, side: &mut impl Side) -> io::Result<Option<News>> {
        let mut told = match std::mem::replace(&mut self.peer, Peer::Woken) {
            Peer::Asleep => return Ok(Some(News::Wake)),
            Peer::Woken => return Ok(None),
            Peer::Told(told) => told,
        };
        let (mut has_new_room, mut input) = (false, Span::default());
        if self.directions.writes {
            let (output, is_broken) = write(side, &Exchange::default())?;
            if is_broken != told.is_broken {
                return Ok(Some(News::Wake));
            }
            has_new_room = output.has_room() && !told.output.has_room();
            told.output = output;
        }
        if self.directions.reads {
            let Some(copies) = told.further_copies(side)? else {
                return Ok(Some(News::Wake));
            };
            (told.sent, input) = (told.sent.max(copies.end()), copies);
        }
        self.peer = Peer::Told(told);
        let (after_ns, output) = (self.last_sent_ns, told.output);
        let is_news = has_new_room || !input.chunks.is_empty();
        Ok(is_news.then_some(News::Update(Update {
            after_ns,
            output,
            input,
        })))
    }
}

impl Told {
    /// The input for an update. `None` if the change needs an exchange.
    fn further_copies(&self, side: &mut impl Side) -> io::Result<Option<Span>> {
        let (has_no_writer, waiting) = (side.has_no_writer()?, side.waiting()?);
        // Only an exchange makes a relay exclusive. A flush must know whether there are copies to give back.
        if self.has_ended != (has_no_writer && waiting == 0) || !self.is_exclusive && waiting > 0 {
            return Ok(None);
        }
        // A receipt that crosses an update makes the reply repeat its bytes.
        let may_cross = self.sent.saturating_sub(self.read) >= side.sizes().short_bytes;
        let is_receipt_due = !self.input.has_room() || may_cross && self.sent > self.input.accepted;
        if self.taken + waiting <= self.sent || is_receipt_due {
            return Ok(Some(Span::default()));
        }
        if may_cross || self.sent < self.taken {
            return Ok(None);
        }
        let (start, chunks) = (self.sent, side.peek(self.sent - self.taken)?);
        Ok(Some(Span { start, chunks }))
    }
}

/// Returns the receipt, and whether the output has no reader any more.
fn write(side: &mut impl Side, request: &Exchange) -> io::Result<(Receipt, bool)> {
    let mut buffer = ReceiveBuffer::open(side)?;
    buffer.accept(side, &request.output)?;
    let is_read = buffer.deliver(side, request.is_urgent)?;
    let (receiving, sending) = request.shutdown;
    for (is_shut, how) in [(receiving, Shutdown::Read), (sending, Shutdown::Write)] {
        if is_shut {
            side.shut_down(how)?;
        }
    }
    Ok((buffer.receipt(), !is_read || side.has_no_reader()?))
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
            let start = reply.taken.max(accepted);
            let chunks = side.peek(start - reply.taken)?;
            reply.input = Span { start, chunks };
        }
    }
    reply.is_exclusive = access == Access::Exclusive;
    // In this order, because a writer may write and close in between.
    let has_no_writer = host.side().has_no_writer()?;
    reply.supply = match host.side().waiting()? {
        0 if has_no_writer => Supply::End,
        1.. if access == Access::Shared => Supply::OnDemand,
        _ => Supply::Nothing,
    };
    Ok(())
}
