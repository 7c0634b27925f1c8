//! A *carrier* moves the data of one kind between a relay's buffers and its end. See docs/design/unix-messages.md.

use super::buffers::Turn;
use super::proxy::Proxy;
use crate::Relays;
use dunlin_cluster::relay::{Buffer, Chunk, Enclosures, Side, Sizes};
use dunlin_proto::ids::Slot;
use std::io;
use std::net::Shutdown;

/// One side of a relay during a step.
pub(crate) struct Step<'a> {
    pub turn: Turn<'a>,
    pub id: u64,
    /// The node of the other side.
    pub node: Slot,
    /// `None` at the origin.
    pub proxy: Option<&'a Proxy>,
    /// `None` while the origin prepares an update, which has no enclosures.
    pub relays: Option<&'a Relays>,
}

impl<'a> Step<'a> {
    pub fn is_origin(&self) -> bool {
        self.proxy.is_none()
    }

    /// After the error, the origin wakes the proxy.
    pub fn in_exchange(&self) -> io::Result<&'a Relays> {
        self.relays.ok_or(io::ErrorKind::WouldBlock.into())
    }
}

/// The methods that [`Side`] also has take its place.
pub(crate) trait Carrier: Send {
    /// Completes what a killed daemon or a failed step has begun.
    fn resume(&mut self, _: &mut Step<'_>) -> io::Result<()> {
        Ok(())
    }

    /// What the next request or reply is to carry.
    fn tell(&mut self, _: &mut Step<'_>) -> io::Result<Option<Enclosures>> {
        Ok(None)
    }

    /// Takes what the other side has told, and up to where that has delivered. Returns whether another exchange is due.
    fn hear(&mut self, _: &mut Step<'_>, _: &Enclosures, _delivered: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// Whether an exchange is due, although no byte has moved.
    fn has_news(&mut self, _: &mut Step<'_>) -> io::Result<bool> {
        Ok(false)
    }

    fn take(&mut self, step: &mut Step<'_>, most: u64) -> io::Result<()> {
        step.turn.take(most)
    }

    fn deliver(&mut self, step: &mut Step<'_>, is_urgent: bool) -> io::Result<bool> {
        step.turn.deliver(is_urgent)
    }

    fn waiting(&mut self, step: &mut Step<'_>) -> io::Result<u64> {
        step.turn.waiting()
    }

    /// How much a proxy usually holds at most, if [`Carrier::waiting`] shows only a part of it.
    fn hidden_output(&self) -> Option<u64> {
        None
    }

    /// Whether such a proxy has output at another socket than its far end.
    fn has_output_aside(&self, _: &Step<'_>) -> bool {
        false
    }

    fn peek(&mut self, step: &mut Step<'_>, skip: u64) -> io::Result<Vec<Chunk>> {
        step.turn.peek(skip)
    }

    fn sizes(&self, step: &Step<'_>) -> Sizes {
        step.turn.sizes()
    }

    fn append(&mut self, step: &mut Step<'_>, bytes: &[u8]) -> io::Result<usize> {
        step.turn.append(bytes)
    }

    fn has_no_reader(&mut self, step: &mut Step<'_>) -> io::Result<bool> {
        step.turn.has_no_reader()
    }

    fn has_no_writer(&mut self, step: &mut Step<'_>) -> io::Result<bool> {
        step.turn.has_no_writer()
    }

    fn shut_down(&mut self, step: &mut Step<'_>, how: Shutdown) -> io::Result<()> {
        step.turn.shut_down(how)
    }
}

/// Carries bytes and nothing else.
pub(crate) struct Plain;

impl Carrier for Plain {}

/// Carries nothing. Each change of the original wakes the proxy, which has requests of its own.
pub(crate) struct WakeOnly;

impl Carrier for WakeOnly {
    fn has_news(&mut self, _: &mut Step<'_>) -> io::Result<bool> {
        Ok(true)
    }
}

/// The [`Side`] that a carrier makes of the buffers.
pub(crate) struct Carried<'a> {
    pub step: Step<'a>,
    pub carrier: &'a mut dyn Carrier,
}

impl<'a> Carried<'a> {
    pub fn begin(mut step: Step<'a>, carrier: &'a mut dyn Carrier) -> io::Result<Carried<'a>> {
        carrier.resume(&mut step).map(|()| Carried { step, carrier })
    }

    pub fn tell(&mut self) -> io::Result<Option<Enclosures>> {
        self.carrier.tell(&mut self.step)
    }

    pub fn hear(&mut self, told: Option<&Enclosures>, delivered: u64) -> io::Result<bool> {
        self.carrier
            .hear(&mut self.step, told.unwrap_or(&Enclosures::default()), delivered)
    }

    pub fn has_news(&mut self) -> io::Result<bool> {
        self.carrier.has_news(&mut self.step)
    }
}

impl Side for Carried<'_> {
    fn sizes(&self) -> Sizes {
        self.carrier.sizes(&self.step)
    }

    fn widen(&mut self) {
        self.step.turn.widen();
    }

    fn load(&mut self, buffer: Buffer) -> io::Result<u64> {
        self.step.turn.load(buffer)
    }

    fn store(&mut self, buffer: Buffer, word: u64) -> io::Result<()> {
        self.step.turn.store(buffer, word)
    }

    fn length(&mut self, buffer: Buffer) -> io::Result<u64> {
        self.step.turn.length(buffer)
    }

    fn discard(&mut self, buffer: Buffer) -> io::Result<()> {
        self.step.turn.discard(buffer)
    }

    fn take(&mut self, most: u64) -> io::Result<()> {
        self.carrier.take(&mut self.step, most)
    }

    fn withdraw(&mut self) -> io::Result<()> {
        self.step.turn.withdraw()
    }

    fn content(&mut self, skip: u64) -> io::Result<Vec<Chunk>> {
        self.step.turn.content(skip)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.carrier.append(&mut self.step, bytes)
    }

    fn deliver(&mut self, is_urgent: bool) -> io::Result<bool> {
        self.carrier.deliver(&mut self.step, is_urgent)
    }

    fn waiting(&mut self) -> io::Result<u64> {
        self.carrier.waiting(&mut self.step)
    }

    fn peek(&mut self, skip: u64) -> io::Result<Vec<Chunk>> {
        self.carrier.peek(&mut self.step, skip)
    }

    fn has_no_reader(&mut self) -> io::Result<bool> {
        self.carrier.has_no_reader(&mut self.step)
    }

    fn has_no_writer(&mut self) -> io::Result<bool> {
        self.carrier.has_no_writer(&mut self.step)
    }

    fn shut_down(&mut self, how: Shutdown) -> io::Result<()> {
        self.carrier.shut_down(&mut self.step, how)
    }
}
