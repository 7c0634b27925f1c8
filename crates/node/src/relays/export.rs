//! The origin's side of a relay. It keeps the description of a moved process, and reads and writes for that process.
//!
//! Bytes cannot be put back in front of a pipe. So they stay in the original as long as another process may need them:
//! - The only reader gets copies. The originals are taken out when it has read the copies.
//! - One of several readers gets as many bytes as it waits for.

use super::buffers::Buffers;
use super::messages::{Exchange, Exchanged, Span, Supply, WakeRelay};
use super::readers::Readers;
use super::transfer::{self, Watcher, readiness};
use super::{CHECK_EVERY, LIMITED, Relays};
use crate::exports::{Export, Exports, Table, check_limit};
use dunlin_nest::{Entry, Nest, Record};
use dunlin_process::relaying::{Inode, Original, Relaying, Role};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use rustix::event::PollFlags;
use rustix::io::ioctl_fionread;
use rustix::net::{Shutdown, shutdown};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// What init keeps of an export. The descriptors are those of [`Buffers::parts`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct KeptExport {
    id: u64,
    /// The node of the proxy.
    node: Slot,
    inode: Inode,
    role: Role,
    /// Whether the proxy gets copies. No other relay may read until this one has ended.
    is_exclusive: bool,
}

impl Record for KeptExport {
    const KIND: &'static str = "relay-export";
    const VERSION: u16 = 1;
}

pub(super) struct RelayExport {
    pub fd: OwnedFd,
    record: Mutex<KeptExport>,
    buffers: Buffers,
    /// Held during an exchange.
    state: Mutex<State>,
    watcher: Watcher,
    /// Whether the proxy is told of the next change.
    is_armed: AtomicBool,
}

struct State {
    last_sent_ns: u64,
    readers: Readers,
    has_reported_descriptors: bool,
}

impl RelayExport {
    /// Keeps a description for a proxy on another node.
    pub fn open(relays: &Relays, id: u64, node: Slot, original: &Original) -> io::Result<()> {
        let Original { inode, role, .. } = *original;
        let record = KeptExport {
            id,
            node,
            inode,
            role,
            is_exclusive: false,
        };
        let export = RelayExport::new(record, (Buffers::new()?, relays.reclaim(original)?))?;
        let mut table = relays.exports.lock();
        let owners = table.all::<RelayExport>().map(|other| other.inode().owner);
        check_limit(owners, inode.owner, LIMITED)?;
        if table.get::<RelayExport>(id).is_some() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        export.keep(&relays.nest)?;
        table.add(id, &export, Duration::ZERO)
    }

    pub fn restore_all(nest: &Nest, exports: &Exports) -> io::Result<()> {
        for Entry { record, fds, .. } in nest.shelf::<KeptExport>().all()? {
            let export = RelayExport::new(record, Buffers::from_parts(fds)?)?;
            exports.lock().add(record.id, &export, Duration::ZERO)?;
        }
        Ok(())
    }

    fn new(record: KeptExport, (buffers, fd): (Buffers, OwnedFd)) -> io::Result<Arc<RelayExport>> {
        Ok(Arc::new(RelayExport {
            watcher: Watcher::new((record.role != Role::Listener).then_some(&fd))?,
            fd,
            record: Mutex::new(record),
            buffers,
            state: Mutex::new(State {
                last_sent_ns: 0,
                readers: Readers::of(record.inode),
                has_reported_descriptors: false,
            }),
            is_armed: AtomicBool::new(true),
        }))
    }

    fn record(&self) -> KeptExport {
        *lock(&self.record)
    }

    pub fn node(&self) -> Slot {
        self.record().node
    }

    pub fn inode(&self) -> Inode {
        self.record().inode
    }

    /// The table must be locked, so that no record is stored after the release.
    fn keep(&self, nest: &Nest) -> io::Result<()> {
        let record = self.record();
        nest.shelf().keep(record.id, &record, &self.buffers.parts(&self.fd))
    }

    pub fn exchange(&self, relays: &Relays, request: &Exchange) -> io::Result<Exchanged> {
        // A program can hold the lock of its pipe for any time. That may stop one thread, but no more.
        let state = self.state.try_lock().ok();
        let state = state.filter(|state| request.sent_ns >= state.last_sent_ns);
        let mut state = state.ok_or_else(|| io::Error::other("two requests of a relay have crossed"))?;
        state.last_sent_ns = request.sent_ns;
        let _turn = self.buffers.turn()?;
        self.is_armed.store(true, SeqCst);
        let (role, mut reply) = (self.record().role, Exchanged::default());
        if role.writes() {
            self.write(request, &mut reply)?;
        }
        if role.reads() {
            self.read(relays, &mut state, request, &mut reply)?;
        }
        Ok(reply)
    }

    fn write(&self, request: &Exchange, reply: &mut Exchanged) -> io::Result<()> {
        let (buffer, is_socket) = (&self.buffers.receive, self.inode().is_socket);
        buffer.accept(&request.output)?;
        let is_read = buffer.deliver(self.fd.as_fd(), is_socket, request.is_urgent)?;
        let (receiving, sending) = request.shutdown;
        for (is_shut, how) in [(receiving, Shutdown::Read), (sending, Shutdown::Write)] {
            if is_shut {
                shutdown(&self.fd, how)?;
            }
        }
        reply.is_broken = !is_read || readiness(&self.fd)?.intersects(PollFlags::ERR | PollFlags::HUP);
        reply.output = buffer.receipt()?;
        Ok(())
    }

    fn read(&self, relays: &Relays, state: &mut State, request: &Exchange, reply: &mut Exchanged) -> io::Result<()> {
        let (buffer, fd, inode) = (&self.buffers.send, self.fd.as_fd(), self.inode());
        if ioctl_fionread(fd)? > 0 {
            self.try_exclusive(relays, &mut state.readers)?;
        }
        let is_exclusive = self.record().is_exclusive;
        let is_barred = self
            .rivals(&relays.exports.lock())
            .any(|rival| rival.record().is_exclusive);
        if inode.is_socket && (is_exclusive || request.wanted > 0) && !state.has_reported_descriptors {
            state.has_reported_descriptors = transfer::report_descriptors(fd, inode.number);
        }
        buffer.acknowledge(request.input.accepted)?;
        if is_exclusive {
            while request.read > buffer.taken()? && buffer.take(fd, request.read - buffer.taken()?)? > 0 {
                buffer.acknowledge(request.input.accepted)?;
            }
        } else if !is_barred && request.read == buffer.taken()? {
            buffer.take(fd, request.wanted)?;
        }
        reply.taken = buffer.taken()?;
        if request.input.has_room() {
            let start = reply.taken;
            let input = match (is_exclusive && buffer.is_empty()?, inode.is_socket) {
                (true, true) => transfer::peek_socket(fd).map(|chunks| Span { start, chunks }),
                (true, false) => transfer::peek_pipe(fd).map(|chunks| Span { start, chunks }),
                (false, _) => buffer.content(),
            };
            reply.input = input?.from(request.input.accepted);
        }
        // In this order, because a writer may write and close in between.
        let has_no_writer = readiness(fd)?.intersects(PollFlags::HUP | PollFlags::RDHUP);
        reply.supply = match ioctl_fionread(fd)? {
            0 if has_no_writer => Supply::End,
            1.. if !is_exclusive && !is_barred => Supply::OnDemand,
            _ => Supply::Nothing,
        };
        Ok(())
    }

    /// Begins to send copies if nobody else can read. A process that moves has a relay before it closes its descriptor
    /// here, and the other way round. So the relays are checked before and after the processes.
    fn try_exclusive(&self, relays: &Relays, readers: &mut Readers) -> io::Result<()> {
        let has_rivals = self.rivals(&relays.exports.lock()).next().is_some();
        if self.record().is_exclusive || has_rivals || !readers.are_gone(relays) {
            return Ok(());
        }
        let table = relays.exports.lock();
        if self.rivals(&table).next().is_some() || table.get::<RelayExport>(self.record().id).is_none() {
            return Ok(());
        }
        lock(&self.record).is_exclusive = true;
        self.keep(&relays.nest)
    }

    /// The other exports that read the same object.
    fn rivals<'a>(&self, table: &'a Table) -> impl Iterator<Item = &'a RelayExport> + use<'a> {
        let own = self.record();
        table.all::<RelayExport>().filter(move |other| {
            let other = other.record();
            other.id != own.id && other.inode == own.inode && other.role.reads()
        })
    }
}

impl Export for RelayExport {
    const NAME: &'static str = "export";

    /// The check also tells the proxy of a change, so it is due at once after one.
    fn wait(&self) {
        let began = Instant::now();
        self.watcher.wait(CHECK_EVERY);
        while !self.is_armed.swap(false, SeqCst) && began.elapsed() < CHECK_EVERY {
            self.watcher.wait(CHECK_EVERY);
        }
    }

    fn is_needed(&self, exports: &Exports) -> bool {
        let KeptExport { id, node, .. } = self.record();
        exports.ask(vec![node], &WakeRelay { id }).need(None, |exists| *exists)
    }

    /// Other users of the object see the same as if the process had closed it here.
    fn release(&self, nest: &Nest, table: &Table) -> io::Result<()> {
        for export in self.rivals(table).chain([self]) {
            export.is_armed.store(true, SeqCst);
            export.watcher.wake();
        }
        nest.shelf::<KeptExport>().forget(self.record().id)
    }
}
