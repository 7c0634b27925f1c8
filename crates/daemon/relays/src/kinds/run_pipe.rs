//! The relays that carry the pipes of runs. They differ from others in three ways:
//! - The proxy names its original by the run, so it can open a relay anew.
//! - The proxy outlives its origin. A program must not die because its first node has.
//! - The processes of a node share one proxy, also for reading.

use crate::messages::OpenStream;
use crate::relay::Kind;
use crate::relay::export::RelayExport;
use crate::relay::proxy::{FlushError, Proxy};
use crate::relay::pump::{Course, Host};
use crate::relay::record::{ProxyRecord, Store};
use crate::transfer::or_nothing;
use crate::{CHECK_EVERY, Relays};
use dunlin_cluster::relay::{Buffer, Exchange, Next, Side};
use dunlin_peers::watcher::{readiness, reopen};
use dunlin_peers::{LOOK_WITHIN, PeerError};
use dunlin_process::relaying::{Holder, Inode, Original, Role};
use dunlin_proto::ids::{RunId, Slot};
use dunlin_proto::stream::{StreamKind, StreamRef};
use dunlin_sys::mutex::lock;
use rustix::buffer::spare_capacity;
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::pipe::{PipeFlags, fcntl_getpipe_size, fcntl_setpipe_size, pipe_with};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// How long a freeze waits for the origin of a run.
const SETTLE_WITHIN: Duration = Duration::from_secs(2);
/// How much output waits for an origin that is dead.
const WAITING_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct RunPipe {
    /// Whether its run is spread, so that the output is to be logged on this node.
    is_spread: AtomicBool,
    /// This node, once that is so.
    logger: OnceLock<Slot>,
}

impl Kind for RunPipe {
    fn attach(&self, proxy: &Proxy, record: ProxyRecord, _: Vec<OwnedFd>) -> io::Result<()> {
        if let Some(logger) = record.logger {
            self.logger.get_or_init(|| logger);
        }
        proxy.watcher.add(&proxy.far)
    }

    fn save(&self, mut record: ProxyRecord, store: Store<'_>) -> io::Result<()> {
        record.logger = self.other_node();
        store(record, &[])
    }

    fn other_node(&self) -> Option<Slot> {
        self.logger.get().copied()
    }

    fn before_step(&self, relays: &Relays, proxy: &Proxy) -> Course {
        let origin = proxy.far_node();
        let is_dead = relays.peers.is_dead(origin);
        if (is_dead || !proxy.is_sending.load(SeqCst)) && self.is_spread.swap(false, SeqCst) {
            // The origin has all that was sent. The next exchange opens a relay to this node.
            if self.logger.set(relays.peers.own()).is_ok() {
                dunlin_peers::failure::log("recording a spread run", proxy.keep(&relays.nest));
                proxy.tell_closed(relays, origin);
            }
            return Course::Restart;
        }
        match is_dead {
            false => Course::Step,
            true if outlive_origin(relays, proxy) => Course::Restart,
            true => Course::Close,
        }
    }

    fn outlives_origin(&self) -> bool {
        true
    }

    /// The origin has rebooted, or has not heard of this relay yet. Only output can go on in the middle.
    fn reopen(&self, host: &mut Host<'_>, request: &Exchange) -> io::Result<bool> {
        let (proxy, position) = (host.proxy, host.side.load(Buffer::Send)?);
        let may_open = proxy.original.role.writes() || (position, request.input.accepted) == (0, 0);
        let Some(stream) = proxy.stream.filter(|_| may_open) else {
            return Ok(false);
        };
        let request = OpenStream {
            id: proxy.id,
            stream,
            role: proxy.original.role,
            position,
        };
        host.relays
            .peers
            .ask(proxy.far_node(), &request)
            .map_err(io::Error::other)
    }

    fn schedule(&self, _: &Proxy, next: Next, _: Instant) -> Next {
        match next {
            Next::OnChange if self.is_spread.load(SeqCst) => Next::Soon,
            next => next,
        }
    }
}

impl Relays {
    /// Sets what is tried before the pipe of a run is enlarged for a flush. The function gets the inode number.
    pub(crate) fn make_room_by(&self, make_room: Box<dyn Fn(u64) + Send + Sync>) {
        assert!(self.make_room.set(make_room).is_ok(), "it is set once");
    }

    /// Opens the proxy of a stream for a process. `None` if the stream has ended.
    pub(crate) fn connect_stream(&self, stream: StreamRef, role: Role) -> io::Result<Option<OwnedFd>> {
        let _connecting = lock(&self.connecting);
        for proxy in self.proxies(|proxy| (proxy.stream, proxy.original.role) == (Some(stream), role)) {
            if let Some(near) = proxy.add_user()? {
                return Ok(Some(near));
            }
        }
        let (id, position) = (dunlin_sys::random(), 0);
        let request = OpenStream {
            id,
            stream,
            role,
            position,
        };
        // Ask before the process leaves its old node. Otherwise the pipe might have no user for a moment, and end.
        match self.peers.ask_within(stream.run.origin, &request, LOOK_WITHIN) {
            Ok(true) => {}
            Ok(false) => return Ok(None),
            Err(error @ PeerError::Failed(_)) => {
                return Err(io::Error::other(error));
            }
            Err(error) => tracing::warn!(%error, "a stream of a run is not connected yet"),
        }
        let (reading, writing) = pipe_with(PipeFlags::CLOEXEC)?;
        let (near, far) = if role.reads() {
            (reading, writing)
        } else {
            (writing, reading)
        };
        self.add_stream(id, stream, role, far).map(|()| Some(near))
    }

    fn add_stream(&self, id: u64, stream: StreamRef, role: Role, far: OwnedFd) -> io::Result<()> {
        let inode = Inode::of(&far)?;
        let original = Original {
            origin: stream.run.origin,
            inode,
            role,
            holder: Holder::Relay(id),
            was_nonblocking: false,
        };
        self.add(Proxy::new(&self.nest, id, (original, Some(stream)), inode, far)?)
    }

    /// Keeps an end of a run's pipe for the node that has asked.
    pub(crate) fn export_stream(&self, node: Slot, request: &OpenStream, fd: OwnedFd) -> io::Result<()> {
        RelayExport::open_stream(self, node, request, fd)
    }

    /// Has the output of these spread runs logged on this node, from the next byte on that their origins do not have.
    pub(crate) fn log_here(&self, runs: &BTreeSet<RunId>) {
        let is_output =
            |it: StreamRef| runs.contains(&it.run) && matches!(it.stream, StreamKind::Stdout | StreamKind::Stderr);
        for proxy in self.proxies(|proxy| proxy.stream.is_some_and(is_output) && proxy.far_node() != self.peers.own()) {
            if let Some(pipe) = proxy.kind_as::<RunPipe>() {
                pipe.is_spread.store(true, SeqCst);
                proxy.wake();
            }
        }
    }

    /// The stream that the proxy with this inode carries.
    pub(crate) fn stream_of(&self, inode: Inode) -> Option<StreamRef> {
        let proxy = self.proxies(|proxy| proxy.near.number == inode.number).pop()?;
        proxy
            .stream
            .filter(|_| Inode::of(&proxy.far).is_ok_and(|it| it == inode))
    }

    /// Returns when the origins have all that was written to these streams, and know what was read.
    pub(crate) fn settle_streams(&self, which: impl Fn(StreamRef, Role) -> bool) -> io::Result<()> {
        let deadline = Instant::now() + SETTLE_WITHIN;
        let is_due = |proxy: &Proxy| {
            let role = proxy.original.role;
            proxy.stream.is_some_and(|stream| which(stream, role)) && (role.reads() || proxy.has_output())
        };
        for (proxy, ticket) in self.flush(is_due) {
            match proxy.await_flush(ticket, deadline) {
                // An output that has ended holds nothing for others.
                Err(FlushError::Ended) if proxy.original.role.writes() => {}
                Err(FlushError::Ended) if rustix::io::ioctl_fionread(&proxy.far)? == 0 => {}
                Err(why) => return Err(io::Error::other(why.in_words())),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// The nodes that have proxies of these local objects.
    pub(crate) fn users_of(&self, inodes: impl Fn(u64) -> bool) -> Vec<Slot> {
        let table = self.exports.lock();
        let exports = table
            .all::<RelayExport>()
            .filter(|export| inodes(export.inode().number));
        Vec::from_iter(exports.map(RelayExport::node).collect::<BTreeSet<_>>())
    }
}

/// Lets the programs of a stream run on while its origin is dead: no flush waits, and a full output is emptied. Blocks
/// until the proxy changes, or for a moment. Returns `false` if the proxy has nothing left to wait for.
fn outlive_origin(relays: &Relays, proxy: &Proxy) -> bool {
    if let Some(ticket) = proxy.open_ticket() {
        proxy.end_flush(ticket, None);
    }
    let is_unused = readiness(&proxy.far).is_ok_and(|ready| ready.intersects(PollFlags::HUP | PollFlags::ERR));
    let may_return = relays
        .peers
        .members
        .table()
        .all()
        .any(|node| node.slot == proxy.original.origin);
    let has_output = proxy.original.role.writes() && proxy.is_sending.load(SeqCst);
    if is_unused && (!may_return || !has_output && proxy.retire(|| false).unwrap_or(true)) {
        return false;
    }
    if proxy.original.role.writes() {
        dunlin_peers::failure::log("dropping output for a dead node", drop_if_full(&proxy.far));
    }
    proxy.watcher.wait(CHECK_EVERY);
    true
}

/// Enlarges a full pipe once, and after that drops its content.
fn drop_if_full(far: &OwnedFd) -> io::Result<()> {
    let is_full = || io::Result::Ok(!readiness(reopen(far, OFlags::WRONLY)?)?.contains(PollFlags::OUT));
    // Closing a writing end wakes the watcher if no other one is open.
    if readiness(far)? != PollFlags::IN || !is_full()? {
        return Ok(());
    }
    if fcntl_getpipe_size(far)? < WAITING_BYTES {
        return Ok(fcntl_setpipe_size(far, WAITING_BYTES).map(drop)?);
    }
    let mut dropped = Vec::with_capacity(WAITING_BYTES);
    or_nothing(rustix::io::read(far, spare_capacity(&mut dropped))).map(drop)
}
