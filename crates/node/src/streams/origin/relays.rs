//! The relays of a run's streams: their connections, and what they send.
//!
//! A relay serves the processes of the run that are on another node.

use super::{Place, Streams, Switch};
use crate::streams::PIECE_BYTES;
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::stream::{StreamFrame, StreamKind, StreamOpen, WINDOW_BYTES};
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::collections::VecDeque;
use std::io::{self, BufReader};
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread;

pub(super) struct RelayEnd {
    /// How many connections of relays the run had before the first one of this relay.
    pub(super) after: u64,
    pub(super) node: Slot,
    pub(super) stream: StreamKind,
    pub(super) link: Option<Sender<StreamFrame>>,
    /// Counts the connections of this relay, to tell them apart.
    pub(super) links: u64,
    /// Bytes of output that were received from the relay, and that were passed on.
    pub(super) received: u64,
    pub(super) passed: u64,
    /// Bytes of input that were sent to the relay, and those of them that it has not reported as taken.
    pub(super) sent: u64,
    pub(super) untaken: VecDeque<u8>,
    pub(super) end_sent: bool,
    /// Whether the relay's node understands a recall, and whether one was sent over this connection.
    takes_recalls: bool,
    recalled: bool,
    /// The number of the last unread input that came back.
    returned: u64,
}

impl RelayEnd {
    pub(super) fn send(&mut self, message: StreamFrame) {
        if self.link.as_ref().is_some_and(|link| link.send(message).is_err()) {
            self.link = None;
        }
    }

    /// Asks for the input that nobody has read. Returns `false` if the relay cannot be asked.
    pub(super) fn recall(&mut self, to: Slot) -> bool {
        if !self.takes_recalls || self.link.is_none() {
            return false;
        }
        self.recalled = true;
        self.send(StreamFrame::Recall { to });
        true
    }
}

/// How many relays of one run are remembered. Beyond that, the oldest one without a connection is forgotten.
const MAX_RELAYS: usize = 256;

impl Streams {
    /// Serves a relay's connection until it breaks.
    pub fn serve(self: &Arc<Self>, from: Slot, open: StreamOpen, stream: Channel) -> io::Result<()> {
        let mut frames = BufReader::new(stream.clone());
        let Some(number) = self.link_up(from, open, stream)? else {
            return Ok(());
        };
        let ended = loop {
            match frame::read(&mut frames).and_then(|message| self.frame(open.relay, message)) {
                Ok(()) => {}
                Err(e) => break e,
            }
        };
        let mut switch = lock(&self.switch);
        if let Some(relay) = switch.relays.get_mut(&open.relay).filter(|r| r.links == number) {
            relay.link = None;
        }
        match ended.kind() {
            io::ErrorKind::UnexpectedEof => Ok(()),
            _ => Err(ended),
        }
    }

    /// Registers a relay's connection, and sends what the relay has missed. Returns the number of the connection.
    /// `None` if the run is over.
    fn link_up(self: &Arc<Self>, from: Slot, open: StreamOpen, mut stream: Channel) -> io::Result<Option<u64>> {
        let mut switch = lock(&self.switch);
        if switch.closed {
            frame::write(&mut stream, &StreamFrame::Close)?;
            return Ok(None);
        }
        let (link, messages) = channel::<StreamFrame>();
        let top = switch.top;
        let recalled_to = match switch.place {
            Place::Leaving(node) if node == from && open.stream.stream == StreamKind::Stdin => switch.turns.next,
            _ => None,
        };
        self.make_room(&mut switch, from, &open);
        let after = switch.connections;
        switch.connections += 1;
        let relay = switch.relays.entry(open.relay).or_insert_with(|| RelayEnd {
            after,
            node: from,
            stream: open.stream.stream,
            link: None,
            links: 0,
            received: open.acked,
            passed: open.acked,
            sent: open.received,
            untaken: VecDeque::new(),
            end_sent: false,
            takes_recalls: open.takes_recalls,
            recalled: false,
            returned: 0,
        });
        let missing = relay
            .sent
            .checked_sub(open.received)
            .filter(|m| *m <= relay.untaken.len() as u64);
        let missing = missing.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a relay counts wrongly"))?;
        relay.links += 1;
        let number = relay.links;
        relay.link = Some(link);
        let (received, returned) = (relay.received, relay.returned);
        relay.send(match relay.takes_recalls {
            true => StreamFrame::Continue {
                received,
                top,
                returned,
            },
            false => StreamFrame::Resume { received, top },
        });
        let repeated: Vec<u8> = relay
            .untaken
            .iter()
            .copied()
            .skip(relay.untaken.len() - missing as usize)
            .collect();
        for piece in repeated.chunks(PIECE_BYTES) {
            relay.send(StreamFrame::Data(piece.to_vec()));
        }
        relay.send(StreamFrame::Taken(relay.passed));
        relay.end_sent = false;
        relay.recalled = false;
        if let Some(to) = recalled_to {
            relay.recall(to);
        }
        if switch.released
            && let Some(relay) = switch.relays.get_mut(&open.relay)
        {
            relay.send(StreamFrame::Release);
        }
        self.route(&mut switch);
        self.take_turns(&mut switch)?;
        drop(switch);
        thread::Builder::new().name("stream sender".into()).spawn(move || {
            for message in messages {
                if frame::write(&mut stream, &message).is_err() {
                    break;
                }
            }
            let _ = stream.shutdown(Shutdown::Both);
        })?;
        Ok(Some(number))
    }

    /// Forgets relays that will not come back: an earlier one for the same stream and node, and the oldest beyond
    /// [`MAX_RELAYS`].
    fn make_room(&self, switch: &mut Switch, from: Slot, open: &StreamOpen) {
        let dead = |r: &RelayEnd| r.link.is_none();
        let same = |r: &RelayEnd| r.node == from && r.stream == open.stream.stream;
        let superseded = switch
            .relays
            .iter()
            .find(|(id, r)| **id != open.relay && dead(r) && same(r))
            .map(|(id, _)| *id);
        if let Some(old) = superseded.and_then(|id| switch.relays.remove(&id)) {
            // The relay's daemon was restarted. Input that the relay had not passed on goes to its successor.
            old.untaken
                .into_iter()
                .rev()
                .for_each(|byte| switch.pending.push_front(byte));
        }
        if switch.relays.len() >= MAX_RELAYS
            && let Some(id) = switch.relays.iter().find(|(_, r)| dead(r)).map(|(id, _)| *id)
        {
            switch.relays.remove(&id);
        }
    }

    fn frame(self: &Arc<Self>, id: u64, message: StreamFrame) -> io::Result<()> {
        let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
        let mut switch = lock(&self.switch);
        let relay = switch
            .relays
            .get_mut(&id)
            .ok_or_else(|| invalid("the relay has left"))?;
        match message {
            StreamFrame::Data(bytes) => {
                relay.received += bytes.len() as u64;
                // When a stream is settled, the content of a full pipe is sent in addition to the window.
                if relay.received - relay.passed > 16 * WINDOW_BYTES {
                    return Err(invalid("a relay exceeds its window"));
                }
                let stream = relay.stream;
                let streams = Arc::downgrade(self);
                let credit = move |passed| {
                    if let Some(streams) = streams.upgrade() {
                        streams.passed(id, passed);
                    }
                };
                drop(switch);
                self.outbox.put(stream, &bytes, Some(Arc::new(credit)));
            }
            StreamFrame::Taken(total) => {
                let before = relay.sent - relay.untaken.len() as u64;
                let newly = total.saturating_sub(before);
                if newly > relay.untaken.len() as u64 {
                    return Err(invalid("a relay has taken more than it was sent"));
                }
                relay.untaken.drain(..newly as usize);
                drop(switch);
                self.taken(newly as usize);
            }
            StreamFrame::Flush(number) => relay.send(StreamFrame::Flushed(number)),
            // The answer to a recall is also the answer to this.
            StreamFrame::Leave if relay.recalled => {}
            StreamFrame::Leave => {
                relay.send(StreamFrame::Left);
                let node = relay.node;
                if relay.stream.takes_input() && switch.place == Place::At(node) && switch.is_holder(id) {
                    switch.place = Place::Leaving(node);
                }
                drop(switch);
            }
            StreamFrame::Unread { to, bytes } => self.unread(&mut switch, id, to, bytes),
            // It may have arrived just before the connection broke.
            StreamFrame::Return { number, .. } if number <= relay.returned => {}
            StreamFrame::Return { to, bytes, number } => {
                relay.returned = number;
                self.unread(&mut switch, id, to, bytes);
            }
            StreamFrame::Unused => {
                let (stream, node) = (relay.stream, relay.node);
                let unread = Vec::from(std::mem::take(&mut relay.untaken));
                switch.relays.remove(&id);
                if stream == StreamKind::Stdin {
                    switch.return_to_queue(unread);
                    self.leave_unused(&mut switch, node);
                }
                if switch.released
                    && !switch.is_elsewhere(stream)
                    && let Some(port) = self.port(stream)
                {
                    port.let_go();
                }
            }
            StreamFrame::Resume { .. }
            | StreamFrame::Continue { .. }
            | StreamFrame::Flushed(_)
            | StreamFrame::End
            | StreamFrame::Left
            | StreamFrame::Resize(_)
            | StreamFrame::Release
            | StreamFrame::Recall { .. }
            | StreamFrame::Close => return Err(invalid("a word of the origin's, from a relay")),
        }
        Ok(())
    }

    /// Takes back input that was not read on the node of a relay.
    fn unread(&self, switch: &mut Switch, id: u64, to: Slot, bytes: Vec<u8>) {
        let Some(relay) = switch.relays.get_mut(&id) else {
            return;
        };
        let node = relay.node;
        relay.recalled = false;
        // These bytes contain what was sent and not taken. The rest was reported as taken before.
        let untaken = std::mem::take(&mut relay.untaken).len();
        // The relay has also taken back the end of the input. It has to be sent again.
        relay.end_sent = false;
        switch.reported += bytes.len().saturating_sub(untaken);
        if switch.place == Place::Leaving(node) && switch.is_holder(id) {
            self.returned(switch, node, to, bytes);
        } else {
            // The relay had kept this for an earlier daemon of the origin.
            switch.exhausted &= bytes.is_empty();
            switch.return_to_queue(bytes);
            self.route(switch);
        }
    }

    fn passed(&self, id: u64, bytes: usize) {
        let mut switch = lock(&self.switch);
        if let Some(relay) = switch.relays.get_mut(&id) {
            relay.passed += bytes as u64;
            relay.send(StreamFrame::Taken(relay.passed));
        }
    }

    /// Tells the caller that input was taken, without the bytes of which it was told before.
    pub(super) fn taken(&self, bytes: usize) {
        let mut switch = lock(&self.switch);
        switch.turns.taken += bytes as u64;
        let known = bytes.min(switch.reported);
        switch.reported -= known;
        drop(switch);
        self.outbox.input_taken(bytes - known);
    }
}
