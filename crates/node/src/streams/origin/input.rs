//! Sends the input of a run to one node.

use super::{Place, Streams, Switch};
use crate::streams::PIECE_BYTES;
use crate::streams::port::{Port, Unread};
use dunlin_proto::ids::Slot;
use dunlin_proto::stream::{StreamFrame, StreamKind};
use dunlin_sys::mutex::lock;
use std::io::{self};
use std::sync::{Arc, MutexGuard};

impl Streams {
    /// Takes input from the run's caller.
    pub fn input(&self, bytes: &[u8]) {
        let mut switch = lock(&self.switch);
        switch.pending.extend(bytes);
        self.route(&mut switch);
    }

    /// Ends the input of the run.
    pub fn end_input(&self) {
        let mut switch = lock(&self.switch);
        switch.ended = true;
        self.route(&mut switch);
    }

    /// Sends the input after the run's first process, which moves from this node to `to`. What it has not read goes
    /// first.
    pub fn leave_here(&self, to: Slot) -> io::Result<()> {
        self.take_back_here(lock(&self.switch), to)
    }

    /// If this fails, the input stays here.
    pub(super) fn take_back_here(&self, mut switch: MutexGuard<'_, Switch>, to: Slot) -> io::Result<()> {
        let origin = self.run.origin;
        match switch.place {
            Place::At(node) if node == origin => switch.place = Place::Leaving(origin),
            Place::Leaving(node) if node == origin => {
                // Another thread is taking it back.
                switch.turns.instead = Some(to);
                return Ok(());
            }
            Place::At(_) | Place::Leaving(_) => return Ok(()),
        }
        drop(switch);
        let taken = self
            .input_port()
            .map_or(Ok(Unread::default()), |port| port.take_unread());
        let mut switch = lock(&self.switch);
        match taken {
            Ok(unread) => {
                switch.reported += unread.taken;
                self.returned(&mut switch, origin, to, unread.bytes);
                Ok(())
            }
            Err(e) => {
                (switch.turns.next, switch.turns.instead) = (None, None);
                self.arrive(&mut switch, origin, Vec::new());
                Err(e)
            }
        }
    }

    /// Sends the input to `node`, which says that it has the run's first process. Returns `false` if unread input must
    /// first come back from another node.
    pub fn is_at(&self, node: Slot) -> bool {
        let mut switch = lock(&self.switch);
        let at = match switch.place {
            Place::At(at) | Place::Leaving(at) => at,
        };
        if at == node && switch.place == Place::At(node) {
            return true;
        }
        // The unread input is given up only if the node that has it cannot be reached.
        let lost = at != self.run.origin && !switch.relays.values().any(|r| r.node == at && r.link.is_some());
        if lost {
            self.arrive(&mut switch, node, Vec::new());
            return true;
        }
        // The process may have come from another node than the input.
        let is_pipe = self.input_port().is_some_and(|port| port.stream() == StreamKind::Stdin);
        is_pipe && self.recall(switch, node)
    }

    pub(super) fn arrive(&self, switch: &mut Switch, node: Slot, unread: Vec<u8>) {
        switch.return_to_queue(unread);
        switch.place = Place::At(node);
        switch.holder = None;
        switch.given = 0;
        if node == self.run.origin
            && let Some(port) = self.input_port()
        {
            port.release_input();
        }
        self.route(switch);
    }

    /// Sends pending input to its node, if that can be reached.
    pub(super) fn route(&self, switch: &mut Switch) {
        let Place::At(place) = switch.place else { return };
        if place == self.run.origin {
            let Some(port) = self.input_port() else { return };
            let bytes: Vec<u8> = switch.pending.drain(..).collect();
            switch.given += bytes.len();
            if !bytes.is_empty() {
                port.input(&bytes);
            }
            if switch.ended {
                port.end_input();
            }
        } else {
            let pending = Vec::from(std::mem::take(&mut switch.pending));
            let Some(relay) = switch.relay_of_input(place) else {
                switch.pending = pending.into();
                return;
            };
            for piece in pending.chunks(PIECE_BYTES) {
                relay.untaken.extend(piece);
                relay.sent += piece.len() as u64;
                relay.send(StreamFrame::Data(piece.to_vec()));
            }
            switch.given += pending.len();
        }
        if switch.ended {
            let (exhausted, holder) = (switch.exhausted, switch.holder);
            let inputs = switch.relays.iter_mut().filter(|(_, r)| r.stream == StreamKind::Stdin);
            let inputs =
                inputs.filter(|(id, r)| r.link.is_some() && !r.end_sent && (exhausted || holder == Some(**id)));
            for (_, relay) in inputs {
                relay.send(StreamFrame::End);
                relay.end_sent = true;
            }
            if exhausted && let Some(port) = self.input_port() {
                port.release_input();
                port.end_input();
            }
        }
    }

    /// The local pipe or terminal that takes the run's input.
    pub fn input_port(&self) -> Option<Arc<Port>> {
        lock(&self.ports).values().find(|p| p.stream().takes_input()).cloned()
    }
}
