//! Finds the node whose processes read the input, if processes on several nodes have it open.
//!
//! On one machine, such processes share a pipe, and whoever reads gets the next bytes. Here the input is on one node at
//! a time. If nobody reads it there for a while, it is recalled and goes to the next node. A node whose processes have
//! read a part keeps it. When nothing comes back and the input has ended, it is exhausted, and all nodes see its end.

use super::{Place, Streams, Switch};
use dunlin_proto::ids::Slot;
use dunlin_proto::stream::StreamKind;
use dunlin_sys::mutex::lock;
use std::io;
use std::sync::{Arc, MutexGuard, Weak};
use std::thread;
use std::time::Duration;

/// How long input waits on a node for a reader. It doubles, up to [`MOST_DOUBLINGS`] times, while nobody reads anywhere.
const TURN: Duration = Duration::from_millis(100);
const MOST_DOUBLINGS: u32 = 4;

#[derive(Default)]
pub(super) struct Turns {
    /// A thread changes the node of the input.
    is_running: bool,
    /// The node that gets the input which was recalled.
    pub(super) next: Option<Slot>,
    /// The node to which the first process has moved while the input was taken back for another one.
    pub(super) instead: Option<Slot>,
    /// How often the input has come back since a process read a part of it.
    unread: u32,
    /// Bytes that went into pipes since the run began, and how many these were at the last look.
    pub(super) taken: u64,
    seen: u64,
}

impl Streams {
    /// Starts to look for the reader of the input, if a relay may have it.
    pub(super) fn take_turns(self: &Arc<Self>, switch: &mut Switch) -> io::Result<()> {
        if switch.turns.is_running || !switch.is_elsewhere(StreamKind::Stdin) {
            return Ok(());
        }
        let streams = Arc::downgrade(self);
        thread::Builder::new()
            .name("input turns".into())
            .spawn(move || run(&streams))?;
        switch.turns.is_running = true;
        Ok(())
    }

    /// Recalls the input if nobody has read it on its node. Returns how long to wait for the next turn, or `None` if no
    /// other node has the input open any more.
    fn turn(&self) -> Option<Duration> {
        let mut switch = lock(&self.switch);
        if switch.closed || !switch.is_elsewhere(StreamKind::Stdin) {
            switch.turns.is_running = false;
            return None;
        }
        let taken = switch.turns.taken;
        let is_read = std::mem::replace(&mut switch.turns.seen, taken) != taken;
        let is_unread = switch.given > 0 || (switch.ended && !switch.exhausted);
        if let (Place::At(node), true, false) = (switch.place, is_unread, is_read)
            && let Some(next) = self.next_node(&switch, node)
        {
            self.recall(switch, next);
            switch = lock(&self.switch);
        }
        Some(TURN * 2u32.pow(switch.turns.unread.min(MOST_DOUBLINGS)))
    }

    /// The node after `node` on which processes have the input open.
    fn next_node(&self, switch: &Switch, node: Slot) -> Option<Slot> {
        let relays = switch.relays.values();
        let linked = relays.filter(|r| r.stream == StreamKind::Stdin && r.link.is_some());
        let mut nodes: Vec<Slot> = linked.map(|r| r.node).filter(|n| *n != node).collect();
        if node != self.run.origin
            && self
                .input_port()
                .is_some_and(|port| port.has_readers().unwrap_or(false))
        {
            nodes.push(self.run.origin);
        }
        let after = nodes.iter().copied().filter(|n| *n > node).min();
        after.or_else(|| nodes.into_iter().min())
    }

    /// Sends the input elsewhere if no process on `node` has it open any more.
    pub(super) fn leave_unused(&self, switch: &mut Switch, node: Slot) {
        let is_there = switch.place == Place::At(node) || switch.place == Place::Leaving(node);
        if is_there && switch.relay_of_input(node).is_none() {
            let next = self.next_node(switch, node).unwrap_or(self.run.origin);
            return self.arrive(switch, next, Vec::new());
        }
        self.route(switch);
    }

    /// Takes back the input that was not read, and sends it to `to` unless a part was read. Returns `false` if the node
    /// that has it cannot be asked now.
    pub(super) fn recall(&self, mut switch: MutexGuard<'_, Switch>, to: Slot) -> bool {
        let Place::At(node) = switch.place else { return false };
        if node == self.run.origin {
            switch.turns.next = Some(to);
            let taken = self.take_back_here(switch, to);
            return taken
                .inspect_err(|e| tracing::warn!("the input of a run stays where it is: {e}"))
                .is_ok();
        }
        let Some(relay) = switch.relay_of_input(node) else {
            return false;
        };
        let is_asked = relay.recall(to);
        if is_asked {
            switch.turns.next = Some(to);
            switch.place = Place::Leaving(node);
        }
        is_asked
    }

    /// Sends on input that has come back from `node`: to `to`, or to the node again if it was recalled and processes
    /// there had read a part.
    pub(super) fn returned(&self, switch: &mut Switch, node: Slot, to: Slot, unread: Vec<u8>) {
        let was_read = unread.len() < switch.given;
        switch.turns.unread = if was_read { 0 } else { switch.turns.unread + 1 };
        switch.exhausted = switch.ended && unread.is_empty() && switch.pending.is_empty();
        let to = switch.turns.instead.take().unwrap_or(to);
        let is_recalled = switch.turns.next.take() == Some(to);
        let to = if is_recalled && was_read { node } else { to };
        self.arrive(switch, to, unread);
    }
}

fn run(streams: &Weak<Streams>) {
    let mut wait = Some(TURN);
    while let Some(turn) = wait {
        thread::sleep(turn);
        wait = streams.upgrade().and_then(|streams| streams.turn());
    }
}
