//! The proxy's side of a relay. It moves bytes between the proxy and the origin, one step at a time.
//!
//! A *flush* ends when the origin has all that was written before it began, and knows what was read.
//! The flush of a run's input also *gives back* its copies, because a process may leave while another one stays.

use super::Directions;
use super::buffers::{ReceiveBuffer, SendBuffer, Side, Withdrawal};
use super::messages::{Exchange, Exchanged, Receipt, Span, Supply, Update};
use std::io;
use std::net::Shutdown;
use std::time::Duration;

/// How long a flush waits for a reader to make room, before the original is enlarged.
const URGENT_AFTER: Duration = Duration::from_millis(20);
/// One of several readers asks after this time whether it has become the only one. Nothing announces that.
const ASK_AFTER: Duration = Duration::from_secs(2);
/// The time of [`Sizes::fast_bytes`](super::Sizes::fast_bytes).
const FAST_WITHIN: Duration = Duration::from_millis(100);
/// How long after an exchange a receipt may wait.
const RECEIPT_DELAY: Duration = Duration::from_millis(1);

/// The node of a [`Pump`]. The end of its [`Side`] is the daemon's end of the proxy.
pub trait PumpHost {
    /// The buffers and the proxy.
    fn side(&mut self) -> &mut impl Side;
    /// `None` if no process has the programs' end open.
    fn near(&mut self) -> io::Result<Option<Near>>;
    /// A position that programs have written at least. A TCP socket has output that the daemon's end does not show yet.
    fn written_at_least(&mut self) -> io::Result<u64> {
        Ok(0)
    }
    /// For how many bytes a program waits that is not being moved. The proxy is empty.
    fn demand(&mut self) -> u64;
    /// Whether the origin has announced a change since the last call.
    fn take_news(&mut self) -> bool;
    /// The update that has come since the last call. If there were several, the others count as news.
    fn take_update(&mut self) -> Option<Update>;
    /// Sends a request. `None` if the original is gone. After an error, the origin may still carry it out.
    fn ask(&mut self, request: &Exchange) -> io::Result<Option<Exchanged>>;
    /// Notes whether output may have left the proxy that has not reached the original.
    fn set_sending(&mut self, is_sending: bool);
    /// The ticket of the last flush that was asked for, unless it is done.
    fn open_ticket(&mut self) -> Option<u64>;
    /// Ends a flush. If the proxy `owns_input`, it has unread bytes that the original has no more.
    fn end_flush(&mut self, ticket: u64, owns_input: bool);
    /// Whether the closed proxy is still closed and has no output. If so, it gets no new user.
    fn retire(&mut self) -> io::Result<bool>;
}

/// The state of the programs' end while it is open.
#[derive(Debug, Default, Clone, Copy)]
pub struct Near {
    /// How many delivered bytes no program has read.
    pub unread: u64,
    /// Whether receiving is shut down, and whether sending.
    pub shutdown: (bool, bool),
}

/// When the next step is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// At once.
    Now,
    /// After a short pause, because nothing announces what the pump waits for.
    Soon,
    /// After this time, or as for [`Next::OnChange`].
    Within(Duration),
    /// When the proxy changes, the origin has news, or a flush is asked for.
    OnChange,
    /// The relay has ended.
    Never(End),
}

/// Why a relay has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The proxy is closed, or nothing can pass any more.
    Done,
    /// The proxy of a pipe was closed with bytes that were taken out of the original for it.
    Unread,
    /// The original is gone, with all that it held.
    Lost,
}

/// The decisions of one proxy. Each daemon begins with a new one: the buffers have the positions, and the origin tells
/// the rest again.
#[derive(Debug)]
pub struct Pump {
    id: u64,
    directions: Directions,
    /// Whether it carries a standard stream of a run. Only the origins of those take copies back.
    is_stream: bool,
    /// The last reply of the origin.
    origin: Exchanged,
    /// What the origin was last told.
    told: Progress,
    /// Up to where programs had read when their end was last seen open.
    read: u64,
    /// Whether the origin may have carried out a request since its last reply.
    is_in_doubt: bool,
    asked_at: Duration,
    flush: Option<Flush>,
    /// When the present measurement of the rate has begun, and how many bytes had passed by then.
    measured: (Duration, u64),
    is_fast: bool,
}

/// The fields of an [`Exchange`] whose change the origin must hear of.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
struct Progress {
    input: Receipt,
    read: u64,
    shutdown: (bool, bool),
}

#[derive(Debug, Clone, Copy)]
struct Flush {
    ticket: u64,
    /// The position up to which the output must be delivered.
    until: u64,
    since: Duration,
}

impl Pump {
    /// A pump that knows nothing of its origin.
    pub fn new(id: u64, directions: Directions, is_stream: bool) -> Pump {
        Pump {
            id,
            directions,
            is_stream,
            origin: Exchanged::default(),
            told: Progress::default(),
            read: 0,
            is_in_doubt: true,
            asked_at: Duration::ZERO,
            flush: None,
            measured: (Duration::ZERO, 0),
            is_fast: false,
        }
    }

    /// Makes at most one exchange. `now` is a monotonic time that all daemons of the node share. After an error, the
    /// step is repeated.
    pub fn step(&mut self, host: &mut impl PumpHost, now: Duration) -> io::Result<Next> {
        let (mut send, mut receive) = (SendBuffer::open(host.side())?, ReceiveBuffer::open(host.side())?);
        if self.flush.is_none()
            && let Some(ticket) = host.open_ticket()
        {
            let (until, since) = (self.written(host, &send)?, now);
            self.flush = Some(Flush { ticket, until, since });
        }
        let sent = now.max(self.asked_at + Duration::from_nanos(1));
        if let Some(withdrawal) = Withdrawal::resume(host.side(), &send, receive.receipt())? {
            return self.give_back(host, withdrawal, sent);
        }
        // The reply to a later request has all that an update had.
        if let Some(update) = host.take_update()
            && !self.is_in_doubt
            && u128::from(update.after_ns) == self.asked_at.as_nanos()
        {
            // After an error, the next reply brings the bytes again.
            receive
                .accept(host.side(), &update.input)
                .inspect_err(|_| self.is_in_doubt = true)?;
            self.origin.output.delivered = self.origin.output.delivered.max(update.output.delivered);
        }
        receive.deliver(host.side(), false)?;
        let near = host.near()?;
        let progress = self.progress(host, &send, receive.receipt(), near)?;
        let is_starved = near.is_some() && progress.read == progress.input.accepted;
        let request = Exchange {
            id: self.id,
            sent_ns: sent.as_nanos() as u64,
            output: self.output(host, &mut send)?,
            is_urgent: self.flush.is_some_and(|flush| now > flush.since + URGENT_AFTER),
            // Each shutdown(2) wakes the export, so it is told only once.
            shutdown: match progress.shutdown == self.told.shutdown {
                true => (false, false),
                false => progress.shutdown,
            },
            input: progress.input,
            read: progress.read,
            wanted: match is_starved && self.origin.supply == Supply::OnDemand {
                true => host.demand(),
                false => 0,
            },
            gives_back: false,
            // A flush must hear of each delivery, also of a partial one.
            takes_updates: self.flush.is_none(),
            is_fast: self.is_fast,
            enclosures: None,
        };
        let is_due = self.origin.supply == Supply::OnDemand && now > self.asked_at + ASK_AFTER;
        let has_news = host.take_news() || self.is_in_doubt || is_due;
        let has_work = !request.output.chunks.is_empty() || request.wanted > 0 || request.is_urgent;
        if !has_news && !has_work {
            if progress == self.told {
                return self.conclude(host, &send, near, false);
            }
            if let Some(next) = near.and_then(|_| self.delay(host.side(), progress, now)) {
                return Ok(next);
            }
        }
        (self.is_in_doubt, self.asked_at) = (true, sent);
        let Some(mut reply) = host.ask(&request)? else {
            return Ok(Next::Never(End::Lost));
        };
        if reply.is_wide && !self.origin.is_wide {
            host.side().widen();
        }
        let input = std::mem::take(&mut reply.input);
        send.acknowledge(host.side(), reply.output.accepted)?;
        receive.accept(host.side(), &input)?;
        let has_moved = reply.output != self.origin.output || !input.chunks.is_empty();
        (self.origin, self.told, self.is_in_doubt) = (reply, progress, false);
        self.measure(host.side(), now);
        self.conclude(host, &send, near, has_moved)
    }

    /// Whether the output has no reader any more.
    pub fn is_broken(&self) -> bool {
        self.origin.is_broken
    }

    /// Whether the original still has bytes or a writer.
    pub fn leaves_input(&self) -> bool {
        self.directions.reads && self.origin.supply != Supply::End
    }

    /// Tells the origin that the copies are withdrawn. That ends a flush.
    fn give_back(&mut self, host: &mut impl PumpHost, withdrawal: Withdrawal, sent: Duration) -> io::Result<Next> {
        let read = withdrawal.read;
        let (accepted, delivered) = (read, read);
        let request = Exchange {
            id: self.id,
            sent_ns: sent.as_nanos() as u64,
            input: Receipt { accepted, delivered },
            read,
            gives_back: true,
            ..Exchange::default()
        };
        (self.is_in_doubt, self.asked_at) = (true, sent);
        let Some(reply) = host.ask(&request)? else {
            return Ok(Next::Never(End::Lost));
        };
        withdrawal.end(host.side())?;
        (self.told.input, self.told.read, self.read) = (request.input, read, read);
        (self.origin, self.is_in_doubt) = (reply, false);
        if let Some(flush) = self.flush.take() {
            host.end_flush(flush.ticket, false);
        }
        Ok(Next::Now)
    }

    fn measure(&mut self, side: &impl Side, now: Duration) {
        let passed = self.told.read.saturating_add(self.origin.output.delivered);
        if now > self.measured.0 + FAST_WITHIN {
            self.measured = (now, passed);
        }
        self.is_fast |= passed.saturating_sub(self.measured.1) >= side.sizes().fast_bytes;
    }

    /// When to go on if the news is only a receipt that can wait: a short one, or one that the reader is about to outdate.
    fn delay(&self, side: &impl Side, progress: Progress, now: Duration) -> Option<Next> {
        let told = self.told;
        let left = (self.asked_at + RECEIPT_DELAY).checked_sub(now)?;
        if self.flush.is_some() || progress.shutdown != told.shutdown {
            return None;
        }
        match progress.input.accepted < told.read + side.sizes().short_bytes && told.input.has_room() {
            // One of several readers gets its next bytes only when it is seen to wait.
            true if self.origin.is_exclusive => Some(Next::Within(left)),
            is_short => (is_short || progress.read < progress.input.accepted).then_some(Next::Soon),
        }
    }

    /// Ends what is done, now that both sides know the same.
    fn conclude(
        &mut self,
        host: &mut impl PumpHost,
        send: &SendBuffer,
        near: Option<Near>,
        has_moved: bool,
    ) -> io::Result<Next> {
        let Directions { reads, writes } = self.directions;
        host.set_sending(!self.is_delivered(send.taken()));
        let owns_input = self.origin.taken > self.told.read;
        // The end waits until all input is read. What a process then has is an ordinary pipe or socket.
        let has_ended = self.origin.supply == Supply::End && !owns_input;
        if near.is_none() && self.is_delivered(self.written(host, send)?) && host.retire()? {
            let is_unread = reads && !writes && self.origin.taken + host.side().waiting()? > self.told.input.delivered;
            return Ok(Next::Never(if is_unread { End::Unread } else { End::Done }));
        }
        if (reads || writes) && (!reads || has_ended) && (!writes || self.origin.is_broken) {
            return Ok(Next::Never(End::Done));
        }
        if let Some(near) = near.filter(|_| reads && writes) {
            if has_ended && !near.shutdown.0 {
                host.side().shut_down(Shutdown::Write)?;
            }
            if self.origin.is_broken && !near.shutdown.1 {
                host.side().shut_down(Shutdown::Read)?;
            }
        }
        let is_shutdown_told = near.is_none_or(|near| near.shutdown == self.told.shutdown);
        if let Some(flush) = self.flush
            && self.is_delivered(flush.until)
            && is_shutdown_told
        {
            // Bytes that this relay has not delivered cannot be given back.
            let owns_input = owns_input || near.is_some_and(|near| near.unread > self.told.input.delivered);
            if self.is_stream && self.origin.is_exclusive && !owns_input {
                Withdrawal::begin(host.side())?;
            } else {
                host.end_flush(flush.ticket, owns_input);
                self.flush = None;
            }
            return Ok(Next::Now);
        }
        let awaits_reader = self.told.read < self.told.input.accepted || self.origin.supply == Supply::OnDemand;
        Ok(match (has_moved, awaits_reader || self.flush.is_some()) {
            (true, _) => Next::Now,
            (false, true) => Next::Soon,
            (false, false) => Next::OnChange,
        })
    }

    fn progress(
        &mut self,
        host: &mut impl PumpHost,
        send: &SendBuffer,
        input: Receipt,
        near: Option<Near>,
    ) -> io::Result<Progress> {
        let Some(near) = near else {
            // A pipe keeps its content when its last reader closes it.
            if self.directions.reads && !self.directions.writes {
                self.read = input.delivered.saturating_sub(host.side().waiting()?);
            }
            // A socket that is closed with bytes that seem unread resets its peer. So a delayed receipt is still sent.
            let (read, shutdown) = (self.read, self.told.shutdown);
            return Ok(Progress { input, read, shutdown });
        };
        self.read = input.delivered.saturating_sub(near.unread);
        let has_sent_all = near.shutdown.1 && self.is_delivered(self.written(host, send)?);
        Ok(Progress {
            input,
            read: self.read,
            shutdown: (near.shutdown.0, has_sent_all),
        })
    }

    /// The position after the last byte that programs have written.
    fn written(&self, host: &mut impl PumpHost, send: &SendBuffer) -> io::Result<u64> {
        match self.directions.writes {
            true => Ok(host.written_at_least()?.max(send.taken() + host.side().waiting()?)),
            false => Ok(0),
        }
    }

    fn is_delivered(&self, position: u64) -> bool {
        self.origin.is_broken || self.origin.output.delivered >= position
    }

    /// The next bytes for the origin, if it has room.
    fn output(&self, host: &mut impl PumpHost, send: &mut SendBuffer) -> io::Result<Span> {
        if !self.origin.output.has_room() || self.is_delivered(self.written(host, send)?) {
            return Ok(Span::default());
        }
        if send.is_empty() {
            host.set_sending(true);
            // The buffer's slots are the limit. A limit in bytes could cut a write in two.
            send.take(host.side(), u64::MAX)?;
        }
        send.after(host.side(), self.origin.output.accepted)
    }
}
