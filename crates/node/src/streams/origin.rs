//! The streams of one run at its origin: the local pipes or terminal, and the connections of relays on other nodes.
//!
//! Input goes to one node at a time, at first to that of the run's first process. When that process moves, the input
//! that it has not read comes back to the front of the queue before anything goes to the new node. If processes on
//! several nodes have the input open, the node changes until one reads it ([`turns`]). Input that a relay has not
//! reported as taken is kept, and sent again over the relay's next connection.
//!
//! The end of the input follows the last byte. The other nodes see it when no byte is left that could still go there.

mod input;
mod relays;
mod turns;

use super::outbox::Outbox;
use super::port::{Hold, Identity, Port};
use super::{Side, terminal};
use dunlin_proto::control::WindowSize;
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::stream::{StreamFrame, StreamKind, TtyState};
use dunlin_sys::mutex::lock;
use relays::RelayEnd;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, Weak};
use turns::Turns;

/// The node that gets the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    At(Slot),
    /// The input goes elsewhere next. What was not read on this node has still to come back.
    Leaving(Slot),
}

struct Switch {
    place: Place,
    /// Input that was not sent anywhere yet.
    pending: VecDeque<u8>,
    ended: bool,
    /// The input has ended, and everything was read.
    exhausted: bool,
    /// The relay that has got the input on the present node, unless that is the origin.
    holder: Option<u64>,
    /// Bytes that went to the present node since it became that.
    given: usize,
    turns: Turns,
    /// How many bytes came back after the caller was told that they were taken.
    reported: usize,
    top: Option<Pid>,
    tty: Option<TtyState>,
    relays: BTreeMap<u64, RelayEnd>,
    /// How many connections relays have made to this run.
    connections: u64,
    /// The run's first process has ended. Each stream lasts for as long as a process uses it.
    released: bool,
    /// The outputs that no process uses any more.
    unused: BTreeSet<StreamKind>,
    closed: bool,
}

/// An event that the owner of a run's streams has to handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum News {
    /// The input has ended. Copies of its writing end must be closed, so that the program sees the end.
    InputEnded,
    /// The run's first process has ended, and no process can write any more.
    Unused,
}

/// The streams of a run at its origin.
pub struct Streams {
    run: RunId,
    ports: Mutex<BTreeMap<StreamKind, Arc<Port>>>,
    outbox: Arc<Outbox>,
    switch: Mutex<Switch>,
    tell: Box<dyn Fn(News) + Send + Sync>,
}

struct LocalSide(Weak<Streams>, Arc<Outbox>);

impl Streams {
    /// Makes the streams of a run, with no pipe or terminal yet. `tell` is called for each event.
    pub fn new(run: RunId, outbox: Arc<Outbox>, tell: impl Fn(News) + Send + Sync + 'static) -> Arc<Streams> {
        let switch = Switch {
            place: Place::At(run.origin),
            pending: VecDeque::new(),
            ended: false,
            exhausted: false,
            holder: None,
            given: 0,
            turns: Turns::default(),
            reported: 0,
            top: None,
            tty: None,
            relays: BTreeMap::new(),
            connections: 0,
            released: false,
            unused: BTreeSet::new(),
            closed: false,
        };
        let (ports, switch) = (Mutex::default(), Mutex::new(switch));
        Arc::new(Streams {
            run,
            ports,
            outbox,
            switch,
            tell: Box::new(tell),
        })
    }

    /// Adds a pipe, and returns the end for the program.
    pub fn add_pipe(self: &Arc<Self>, stream: StreamKind) -> io::Result<OwnedFd> {
        let side = Arc::new(LocalSide(Arc::downgrade(self), self.outbox.clone()));
        let (port, near) = Port::pipe(stream, Hold::WithoutUsers, side)?;
        self.add(port)?;
        Ok(near)
    }

    /// Adds a stream by the daemon's end: a terminal's master, or an end that the nest has kept.
    pub fn adopt(self: &Arc<Self>, stream: StreamKind, far: OwnedFd) -> io::Result<()> {
        let side = Arc::new(LocalSide(Arc::downgrade(self), self.outbox.clone()));
        self.add(Port::adopt(stream, far, Hold::WithoutUsers, side)?)
    }

    fn add(&self, port: Arc<Port>) -> io::Result<()> {
        port.start()?;
        lock(&self.ports).insert(port.stream(), port);
        Ok(())
    }

    /// The run that these streams belong to.
    pub fn run(&self) -> RunId {
        self.run
    }

    /// The queue of the run's output.
    pub fn outbox(&self) -> &Arc<Outbox> {
        &self.outbox
    }

    /// The local pipe or terminal of a stream. `None` if the run does not have it, or is over.
    pub fn port(&self, stream: StreamKind) -> Option<Arc<Port>> {
        lock(&self.ports).get(&stream).cloned()
    }

    /// The stream whose local pipe or terminal this is.
    pub fn identify(&self, identity: Identity) -> Option<StreamKind> {
        lock(&self.ports)
            .values()
            .find(|p| p.identity() == identity)
            .map(|p| p.stream())
    }

    /// Passes on everything that programs on this node have written.
    pub fn drain(&self) {
        let ports: Vec<_> = lock(&self.ports).values().cloned().collect();
        ports.iter().for_each(|p| p.drain());
    }

    /// The other nodes on which processes have an output of the run.
    pub fn writing_nodes(&self) -> Vec<Slot> {
        let switch = lock(&self.switch);
        let outputs = switch.relays.values().filter(|r| r.stream.gives_output());
        Vec::from_iter(outputs.map(|r| r.node).collect::<BTreeSet<_>>())
    }

    /// Sets the size of the run's terminal, on all nodes that have it.
    pub fn resize(&self, size: WindowSize) -> io::Result<()> {
        let mut switch = lock(&self.switch);
        for relay in switch.relays.values_mut().filter(|r| r.stream == StreamKind::Tty) {
            relay.send(StreamFrame::Resize(size));
        }
        drop(switch);
        match self.port(StreamKind::Tty).and_then(|p| p.far()) {
            Some(master) => terminal::resize(&master, size),
            None => Ok(()),
        }
    }

    /// Sets the PID of the run's first process.
    pub fn set_top(&self, pid: Pid) {
        lock(&self.switch).top = Some(pid);
    }

    /// The terminal's settings on the node that used it last, if that was not this one.
    pub fn tty(&self) -> Option<TtyState> {
        lock(&self.switch).tty
    }

    /// Stores the terminal's settings from another node.
    pub fn set_tty(&self, state: TtyState) {
        lock(&self.switch).tty = Some(state);
    }

    /// Lets each stream end with its last user, on this node or another, because the run's first process has ended.
    pub fn release(&self) {
        let mut switch = lock(&self.switch);
        switch.released = true;
        for relay in switch.relays.values_mut() {
            relay.send(StreamFrame::Release);
        }
        let outputs = self.outputs();
        for port in outputs.iter().filter(|p| !switch.is_elsewhere(p.stream())) {
            port.let_go();
        }
        drop(switch);
        if outputs.is_empty() {
            (self.tell)(News::Unused);
        }
    }

    /// No process on this node uses an output. Returns `true` if the output stays open.
    fn unused_here(&self, port: &Port) -> bool {
        let mut switch = lock(&self.switch);
        if switch.closed {
            return false;
        }
        if !switch.released || switch.is_elsewhere(port.stream()) {
            // Its users may come back. Keep the lock: the last relay has to find that the stream is held.
            return port.hold().is_ok();
        }
        if port.is_used() {
            return true;
        }
        switch.unused.insert(port.stream());
        let all = self.outputs().iter().all(|p| switch.unused.contains(&p.stream()));
        drop(switch);
        if all {
            (self.tell)(News::Unused);
        }
        false
    }

    fn outputs(&self) -> Vec<Arc<Port>> {
        let ports = lock(&self.ports);
        ports.values().filter(|p| p.stream().gives_output()).cloned().collect()
    }

    /// Closes every end without telling anyone, as if the daemon had died.
    #[cfg(test)]
    pub fn cut(&self) {
        let mut switch = lock(&self.switch);
        switch.relays.values_mut().for_each(|relay| relay.link = None);
        switch.relays.clear();
        drop(switch);
        let ports = std::mem::take(&mut *lock(&self.ports));
        ports.values().for_each(|p| p.close());
    }

    /// Closes all streams, here and on other nodes.
    pub fn close(&self) {
        let mut switch = lock(&self.switch);
        switch.closed = true;
        for relay in switch.relays.values_mut() {
            relay.send(StreamFrame::Close);
            relay.link = None;
        }
        drop(switch);
        let ports = std::mem::take(&mut *lock(&self.ports));
        ports.values().for_each(|p| p.close());
    }
}

impl Switch {
    /// The relay that takes the input on `node`. `None` if there is none, or it has no connection now.
    fn relay_of_input(&mut self, node: Slot) -> Option<&mut RelayEnd> {
        let takes = |r: &RelayEnd| r.node == node && r.stream.takes_input();
        if !self.holder.and_then(|id| self.relays.get(&id)).is_some_and(takes) {
            // A relay that is no longer used exists until all its output has arrived. The newest one is in use.
            let linked = self.relays.iter().filter(|(_, r)| takes(r) && r.link.is_some());
            self.holder = linked.max_by_key(|(_, r)| r.after).map(|(id, _)| *id);
        }
        self.relays.get_mut(&self.holder?).filter(|r| r.link.is_some())
    }

    /// Whether this relay has the input, if its node has it.
    fn is_holder(&self, relay: u64) -> bool {
        self.holder.is_none_or(|holder| holder == relay)
    }

    /// Puts unread input before all that was not sent yet.
    fn return_to_queue(&mut self, unread: Vec<u8>) {
        unread.into_iter().rev().for_each(|byte| self.pending.push_front(byte));
    }

    /// Whether processes on other nodes use this stream.
    fn is_elsewhere(&self, stream: StreamKind) -> bool {
        self.relays.values().any(|r| r.stream == stream)
    }
}

impl Side for LocalSide {
    fn wait_for_room(&self) -> bool {
        self.1.wait_for_room()
    }

    fn output(&self, stream: StreamKind, bytes: &[u8]) {
        self.1.put(stream, bytes, None);
    }

    fn taken(&self, bytes: usize) {
        if let Some(streams) = self.0.upgrade() {
            streams.taken(bytes);
        }
    }

    fn input_ended(&self) {
        if let Some(streams) = self.0.upgrade() {
            (streams.tell)(News::InputEnded);
        }
    }

    fn unused(&self, port: &Port) -> bool {
        self.0.upgrade().is_some_and(|streams| streams.unused_here(port))
    }
}
