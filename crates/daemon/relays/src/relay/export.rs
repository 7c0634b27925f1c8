//! The origin's side of a relay. It keeps the description of a moved process, and reads and writes for that process.

use super::Kind;
use super::buffers::Buffers;
use super::carrier::{Carried, Carrier, Step};
use crate::enlarged;
use crate::messages::{OpenStream, WakeRelay};
use crate::readers::Readers;
use crate::transfer::Inspector;
use crate::{CHECK_EVERY, LIMITED, RETRY_AFTER, Relays, directions, kind_of};
use dunlin_cluster::relay::{Access, Exchange, Exchanged, News, Origin, OriginHost, Side};
use dunlin_nest::{Entry, Nest, Record};
use dunlin_peers::exports::{Export, Exports, Table, check_limit};
use dunlin_peers::watcher::Watcher;
use dunlin_process::relaying::{Holder, Inode, Original, Relaying, Role};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::socket::unix::hidden::CallerMark;
use rustix::fs::{OFlags, fcntl_getfl};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// What init keeps of an export. The descriptors are those of [`Buffers::parts`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct ExportRecord {
    id: u64,
    /// The node of the proxy.
    node: Slot,
    inode: Inode,
    role: Role,
    /// Whether the proxy gets copies. No other relay may read meanwhile.
    is_exclusive: bool,
    /// Whether it is a pipe of a run. The limit of runs bounds these.
    #[serde(default)]
    is_stream: bool,
}

impl ExportRecord {
    fn new(id: u64, node: Slot, role: Role, fd: &OwnedFd) -> io::Result<ExportRecord> {
        Ok(ExportRecord {
            id,
            node,
            inode: Inode::of(fd)?,
            role,
            is_exclusive: false,
            is_stream: false,
        })
    }
}

impl Record for ExportRecord {
    const KIND: &'static str = "relay-export";
    const VERSION: u16 = 2;
}

/// What init keeps of the [copied callers](crate::named::copies) of a listener.
#[derive(Debug, Serialize, Deserialize)]
struct CopiedCallers {
    export: u64,
    marks: Vec<CallerMark>,
}

impl Record for CopiedCallers {
    const KIND: &'static str = "relay-copied-callers";
    const VERSION: u16 = 1;
}

pub(crate) struct RelayExport {
    pub fd: OwnedFd,
    pub kind: Arc<dyn Kind>,
    record: Mutex<ExportRecord>,
    /// See [`Proxy::courier`](super::proxy::Proxy::courier).
    courier: Option<u32>,
    buffers: Buffers,
    copied_callers: Mutex<Vec<CallerMark>>,
    /// Held during an exchange.
    answering: Mutex<()>,
    /// Held while the buffers are used.
    state: Mutex<State>,
    watcher: Watcher,
    /// Whether the next check wakes the proxy, whatever the original shows.
    must_wake: AtomicBool,
    /// Whether its thread polls, because output waits for the reader of an [`enlarged`] pipe.
    is_draining: AtomicBool,
}

struct State {
    origin: Origin,
    readers: Readers,
    inspector: Inspector,
    carrier: Box<dyn Carrier>,
}

impl RelayExport {
    /// Keeps a description for a proxy on another node.
    pub fn open(relays: &Relays, id: u64, node: Slot, original: &Original, courier: Option<u32>) -> io::Result<()> {
        let fd = relays.reclaim(original)?;
        if !kind_of(original.role, false).shows_owner() {
            return RelayExport::keep_shared(relays, (id, node), (original.role, original.inode.owner), fd).map(drop);
        }
        let record = ExportRecord::new(id, node, original.role, &fd)?;
        let export = RelayExport::enter(relays, RelayExport::new(record, courier, (Buffers::new()?, fd))?)?;
        export.kind.poll_original(relays, &export);
        Ok(())
    }

    /// The same for a description that no moving process has. It counts for the limit of `user`.
    pub fn keep_shared(
        relays: &Relays,
        (id, node): (u64, Slot),
        (role, user): (Role, u32),
        fd: OwnedFd,
    ) -> io::Result<Arc<RelayExport>> {
        let mut record = ExportRecord::new(id, node, role, &fd)?;
        record.inode.owner = user;
        RelayExport::add(relays, record, (Buffers::new()?, fd))
    }

    /// The same for a description that was sent through a socket of `courier`.
    pub fn keep_passed(
        relays: &Relays,
        (id, node): (u64, Slot),
        (role, courier): (Role, u32),
        fd: OwnedFd,
    ) -> io::Result<Arc<RelayExport>> {
        let record = ExportRecord::new(id, node, role, &fd)?;
        let courier = (courier != record.inode.owner).then_some(courier);
        RelayExport::enter(relays, RelayExport::new(record, courier, (Buffers::new()?, fd))?)
    }

    /// The same for a socket that the daemon has made. No process can read it.
    pub fn keep_for(relays: &Relays, id: u64, node: Slot, role: Role, fd: OwnedFd) -> io::Result<Arc<RelayExport>> {
        let record = ExportRecord {
            is_exclusive: role.reads(),
            ..ExportRecord::new(id, node, role, &fd)?
        };
        RelayExport::add(relays, record, (Buffers::new()?, fd))
    }

    /// Keeps an end of a run's pipe for a proxy on another node.
    pub fn open_stream(relays: &Relays, node: Slot, request: &OpenStream, fd: OwnedFd) -> io::Result<()> {
        let record = ExportRecord {
            is_stream: true,
            ..ExportRecord::new(request.id, node, request.role, &fd)?
        };
        RelayExport::add(relays, record, (Buffers::receiving_at(request.position)?, fd)).map(drop)
    }

    fn add(relays: &Relays, record: ExportRecord, parts: (Buffers, OwnedFd)) -> io::Result<Arc<RelayExport>> {
        RelayExport::enter(relays, RelayExport::new(record, None, parts)?)
    }

    fn enter(relays: &Relays, export: Arc<RelayExport>) -> io::Result<Arc<RelayExport>> {
        let (id, record) = (export.id(), export.record());
        let mut table = relays.exports.lock();
        if !record.is_stream {
            let alike = table.all::<RelayExport>().filter(|it| it.courier == export.courier);
            let others = alike.map(RelayExport::record);
            let owners = others.filter(|other| !other.is_stream).map(|other| other.inode.owner);
            check_limit(owners, record.inode.owner, LIMITED)?;
        }
        if table.get::<RelayExport>(id).is_some() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        export.keep(&relays.nest)?;
        table.add(id, &export, Duration::ZERO).map(|()| export)
    }

    pub fn restore_all(nest: &Nest, exports: &Exports) -> io::Result<()> {
        let copied = nest.shelf::<CopiedCallers>().all()?.into_iter();
        let mut copied = BTreeMap::from_iter(copied.map(|entry| (entry.record.export, entry.record.marks)));
        for Entry { record, fds, .. } in nest.shelf::<ExportRecord>().all()? {
            let export = RelayExport::new(record, None, Buffers::from_parts(fds)?)?;
            *lock(&export.copied_callers) = copied.remove(&record.id).unwrap_or_default();
            exports.lock().add(record.id, &export, Duration::ZERO)?;
        }
        // An earlier daemon has died within the release of their exports.
        copied
            .keys()
            .try_for_each(|id| nest.shelf::<CopiedCallers>().forget(id))
    }

    fn new(
        record: ExportRecord,
        courier: Option<u32>,
        (buffers, fd): (Buffers, OwnedFd),
    ) -> io::Result<Arc<RelayExport>> {
        let kind = kind_of(record.role, record.is_stream);
        Ok(Arc::new(RelayExport {
            watcher: Watcher::new(kind.follows_original().then_some(&fd))?,
            fd,
            record: Mutex::new(record),
            courier,
            buffers,
            copied_callers: Mutex::default(),
            state: Mutex::new(State {
                origin: Origin::new(directions(record.role)),
                readers: Readers::of(record.inode),
                inspector: Inspector::default(),
                carrier: kind.carrier(),
            }),
            kind,
            answering: Mutex::default(),
            must_wake: AtomicBool::new(true),
            is_draining: AtomicBool::new(false),
        }))
    }

    fn record(&self) -> ExportRecord {
        *lock(&self.record)
    }

    pub fn id(&self) -> u64 {
        self.record().id
    }

    pub fn node(&self) -> Slot {
        self.record().node
    }

    pub fn is_stream(&self) -> bool {
        self.record().is_stream
    }

    /// Whether the proxy gets copies.
    pub fn is_exclusive(&self) -> bool {
        self.record().is_exclusive
    }

    pub fn inode(&self) -> Inode {
        self.record().inode
    }

    pub fn role(&self) -> Role {
        self.record().role
    }

    /// How a proxy names a description that the daemon has made.
    pub fn original(&self, relays: &Relays) -> Original {
        let ExportRecord { id, inode, role, .. } = self.record();
        Original {
            origin: relays.here(),
            inode,
            role,
            holder: Holder::Relay(id),
            was_nonblocking: false,
        }
    }

    pub fn copied_callers(&self) -> Vec<CallerMark> {
        lock(&self.copied_callers).clone()
    }

    pub fn set_copied_callers(&self, relays: &Relays, marks: Vec<CallerMark>) -> io::Result<()> {
        let export = self.id();
        // No record may be stored after the release.
        let table = relays.exports.lock();
        table.get::<RelayExport>(export).ok_or(io::ErrorKind::NotFound)?;
        let record = CopiedCallers { export, marks };
        let shelf = relays.nest.shelf();
        match record.marks.is_empty() {
            true => shelf.forget(export)?,
            false => shelf.keep(export, &record, &[])?,
        }
        *lock(&self.copied_callers) = record.marks;
        Ok(())
    }

    /// A program can hold the lock of its pipe for any time. That may stop one thread, but no more.
    pub fn answer_alone(&self) -> io::Result<MutexGuard<'_, ()>> {
        self.answering
            .try_lock()
            .map_err(|_| io::Error::other("two requests of a relay have crossed"))
    }

    /// The table must be locked, so that no record is stored after the release.
    fn keep(&self, nest: &Nest) -> io::Result<()> {
        let record = self.record();
        nest.shelf().keep(record.id, &record, &self.buffers.parts(&self.fd))
    }

    pub fn exchange(&self, relays: &Relays, request: &Exchange) -> io::Result<Exchanged> {
        let _answering = self.answer_alone()?;
        let state = &mut *lock(&self.state);
        if let Some(make_room) = relays.make_room.get().filter(|_| request.is_urgent) {
            make_room(self.inode().number);
        }
        let mut host = Host {
            side: Carried::begin(self.step(Some(relays), &mut state.inspector)?, &mut *state.carrier)?,
            export: self,
            relays,
            readers: &mut state.readers,
        };
        state.origin.check_order(request)?;
        host.side.hear(request.enclosures.as_ref(), request.input.delivered)?;
        let reply = state.origin.exchange(&mut host, request)?;
        if !reply.output.has_room() && !self.is_draining.load(SeqCst) && enlarged::is(self.fd.as_fd()) {
            self.look_soon();
        }
        Ok(Exchanged {
            enclosures: host.side.tell()?,
            ..reply
        })
    }

    fn step<'a>(&'a self, relays: Option<&'a Relays>, inspector: &'a mut Inspector) -> io::Result<Step<'a>> {
        let ExportRecord { id, node, inode, .. } = self.record();
        Ok(Step {
            turn: self.buffers.turn(&self.fd, inode, inspector)?,
            id,
            node,
            proxy: None,
            relays,
        })
    }

    /// Has the export look for a change of its original.
    pub fn look_soon(&self) {
        self.watcher.wake();
    }

    /// Ends the export. Its thread closes the original soon.
    pub fn close(&self, relays: &Relays) {
        let id = self.id();
        relays.exports.lock().release::<RelayExport>(id);
        relays.passed_fds.release_all(id);
    }

    /// The same, but the original is closed on return.
    pub fn close_now(self: Arc<Self>, relays: &Relays) {
        self.close(relays);
        dunlin_peers::timers::wait_until(CHECK_EVERY, Duration::from_micros(50), || Arc::strong_count(&self) == 1);
    }

    fn look(&self) -> io::Result<Option<News>> {
        let State {
            origin,
            inspector,
            carrier,
            ..
        } = &mut *lock(&self.state);
        let mut side = Carried::begin(self.step(None, inspector)?, &mut **carrier)?;
        if side.has_news()? {
            Ok(Some(News::Wake))
        } else {
            origin.look(&mut side)
        }
    }

    /// Begins to send copies if nobody else can read. A process that moves has a relay before it closes its descriptor
    /// here, and the other way round. So the relays are checked before and after the processes.
    fn try_exclusive(&self, relays: &Relays, readers: &mut Readers) -> io::Result<()> {
        if !self.kind.gives_copies() {
            return Ok(());
        }
        let has_rivals = self.rivals(&relays.exports.lock()).next().is_some();
        if self.record().is_exclusive || has_rivals || !readers.are_only_ours(relays, self.fd.as_fd()) {
            return Ok(());
        }
        let table = relays.exports.lock();
        if self.rivals(&table).next().is_some() || table.get::<RelayExport>(self.record().id).is_none() {
            return Ok(());
        }
        lock(&self.record).is_exclusive = true;
        self.keep(&relays.nest)
    }

    /// Lets the other relays read again.
    fn end_exclusive(&self, relays: &Relays) -> io::Result<()> {
        let table = relays.exports.lock();
        table
            .get::<RelayExport>(self.record().id)
            .ok_or(io::ErrorKind::NotFound)?;
        lock(&self.record).is_exclusive = false;
        self.rivals(&table).for_each(RelayExport::announce);
        self.keep(&relays.nest)
    }

    /// Tells the proxy of a change that the kernel does not announce.
    pub fn announce(&self) {
        self.must_wake.store(true, SeqCst);
        self.watcher.wake();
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

/// Whether a descriptor has the inode and the direction of an original.
pub(super) fn is_same(original: &Original, fd: &OwnedFd) -> io::Result<bool> {
    let (inode, only_writes) = (Inode::of(fd)?, fcntl_getfl(fd)?.contains(OFlags::WRONLY));
    // A connection that the daemon has accepted belongs to its caller, until its server takes it.
    let is_kept = matches!(original.holder, Holder::Relay(_)) && inode.number == original.inode.number;
    Ok((is_kept || inode == original.inode) && only_writes == (original.role.writes() && !original.role.reads()))
}

/// An export during an exchange.
struct Host<'a> {
    side: Carried<'a>,
    export: &'a RelayExport,
    relays: &'a Relays,
    readers: &'a mut Readers,
}

impl OriginHost for Host<'_> {
    fn side(&mut self) -> &mut impl Side {
        &mut self.side
    }

    fn try_exclusive(&mut self) -> io::Result<()> {
        self.export.try_exclusive(self.relays, self.readers)
    }

    fn end_exclusive(&mut self) -> io::Result<()> {
        self.export.end_exclusive(self.relays)
    }

    fn access(&mut self) -> Access {
        if self.export.record().is_exclusive {
            return Access::Exclusive;
        }
        let table = self.relays.exports.lock();
        let is_barred = self.export.rivals(&table).any(|rival| rival.record().is_exclusive);
        if is_barred { Access::Barred } else { Access::Shared }
    }
}

impl Export for RelayExport {
    const NAME: &'static str = "export";

    /// The check also tells the proxy of a change, so it is due at once after one. An idle export leaves it to
    /// [`crate::census`]. The kernel announces room only in a pipe that was full, and an enlarged one is not kept full.
    fn wait(&self) {
        // In this order, because an exchange may add output meanwhile.
        self.is_draining.store(false, SeqCst);
        let is_draining = enlarged::is(self.fd.as_fd()) && self.buffers.has_undelivered();
        self.is_draining.store(is_draining, SeqCst);
        let check = self.must_wake.load(SeqCst).then_some(CHECK_EVERY);
        self.watcher.wait(is_draining.then_some(enlarged::LOOK_EVERY).or(check));
    }

    fn is_needed(&self, exports: &Exports) -> bool {
        let ExportRecord { id, node, .. } = self.record();
        let update = match (!self.must_wake.swap(false, SeqCst)).then(|| self.look()) {
            Some(Ok(None)) => return true,
            Some(Ok(Some(News::Update(update)))) => {
                exports.peers.await_caches();
                Some(update)
            }
            Some(Ok(Some(News::Wake)) | Err(_)) | None => None,
        };
        let answers = exports.ask(vec![node], &WakeRelay { id, update });
        if answers.0.get(&node) == Some(&None) {
            self.must_wake.store(true, SeqCst);
            // A busy original must not make a flood of attempts.
            std::thread::sleep(RETRY_AFTER);
        }
        answers.need(None, |exists| *exists)
    }

    /// Other users of the object see the same as if the process had closed it here.
    fn release(&self, nest: &Nest, table: &Table) -> io::Result<()> {
        self.rivals(table).chain([self]).for_each(RelayExport::announce);
        nest.shelf::<ExportRecord>().forget(self.id())?;
        match lock(&self.copied_callers).is_empty() {
            true => Ok(()),
            false => nest.shelf::<CopiedCallers>().forget(self.id()),
        }
    }
}
