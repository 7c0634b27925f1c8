//! Carries the bytes of pipes, unix sockets and terminals between nodes, when one of their users has moved away.
//! [`streams`] does that for the standard streams of `dunlin run`. See docs/design/relays.md.
//!
//! The kernel object stays at its *origin*. There, an *export* keeps the description that a moved process had. The
//! process has a *proxy* instead, whose *pump* exchanges bytes with the export. The two sides are one *relay*.
//! [`dunlin_cluster::relay`] decides what each side does, `relay` carries it out, and `kinds` has what differs
//! between pipes, sockets, terminals and watches.
//!
//! A relay ends when the last process closes its proxy, or when one of the two nodes dies. It need not know how a move
//! ends, because the copy of a process that does not run closes its descriptors. Init has copies of everything that
//! the daemon holds, so programs only wait while there is no daemon.

mod census;
mod closes;
mod enlarged;
mod exits;
mod kinds;
mod lifecycle;
pub mod localhost;
pub mod messages;
mod named;
mod openers;
mod opening;
mod passed_fds;
mod passing;
mod read_size;
mod readers;
mod relay;
mod socket_calls;
pub mod streams;
mod transfer;

pub use exits::PendingOutput;
pub use kinds::acceptor::HeldAcceptors;
pub use kinds::datagrams::latecomers::HeldDatagrams;
pub use kinds::fifo::withheld::WithheldBytes;
pub use lifecycle::RelaysSubsystem;

use dunlin_cluster::relay::{Directions, Exchange};
use dunlin_nest::Nest;
use dunlin_pager::segments::Barrier;
use dunlin_peers::exports::{Exports, check_limit};
use dunlin_peers::failure::failure;
use dunlin_peers::{Peers, RequestHandlers};
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::image::space::{MappingKind, Space};
use dunlin_process::relaying::{Holder, Inode, Original, Relaying, Role, SharedQueues};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::{Pid, SegmentId, Slot};
use dunlin_storage::roots::FileRoots;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, descriptor_numbers, socket_inode};
use dunlin_sys::socket::unix::hidden::CallerMark;
use dunlin_tasks::Tasks;
use kinds::acceptor::{self, Acceptor};
use kinds::{datagrams, fifo, inotify};
use messages::{CloseRelay, OpenRelay, WakeRelay};
use relay::Kind;
use relay::export::RelayExport;
use relay::proxy::{FlushError, Proxy};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

/// What the limit for each user counts. Each export and each proxy has a thread and up to 17 descriptors.
const LIMITED: &str = "relayed descriptors";
/// How long a freeze, or the news of an exit, waits for a relay.
const FLUSH_WITHIN: Duration = Duration::from_secs(1);
/// How long the news of an exit waits for an origin that is slow or silent. Within this time, a daemon is started again or its
/// node is called dead. All exits share one such wait, because it is not known which of them the relay concerns.
const SILENT_AT_MOST: Duration = Duration::from_secs(15);
/// The pause after a request has failed.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// How often a node checks that the other sides of its relays still exist.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The relays of this node.
pub struct Relays {
    /// Message queues stay at their origins, too.
    queues: Arc<dyn SharedQueues + Send + Sync>,
    roots: Arc<FileRoots>,
    openings: opening::Openings,
    passed_fds: passed_fds::PassedFdsTable,
    forwarders: named::forwarders::Forwarders,
    localhost: localhost::Localhost,
    closes: closes::Closes,
    /// Whether the nest notifies listen(2).
    hears_listen: bool,
    nest: Nest,
    peers: Arc<Peers>,
    /// Whether a task of the nest is being moved, or runs no program. It may never read what is fetched for it.
    is_unsettled: Box<dyn Fn(Pid) -> bool + Send + Sync>,
    exports: Arc<Exports>,
    proxies: Mutex<BTreeMap<u64, Arc<Proxy>>>,
    /// The PIDs on this machine of the blanks that are connecting to a listener of their own move.
    local_callers: Mutex<BTreeSet<i32>>,
    /// Held while a proxy is connected. Its origin knows it before `proxies` does.
    connecting: Mutex<()>,
    /// Empties the pipe with this inode number if a run has it.
    make_room: OnceLock<Box<dyn Fn(u64) + Send + Sync>>,
    me: Weak<Relays>,
}

impl Relays {
    /// Takes over the relays of an earlier daemon. Their proxies stand still until [`Relays::resume`].
    pub fn restore(
        tasks: &Tasks,
        exports: Arc<Exports>,
        queues: Arc<dyn SharedQueues + Send + Sync>,
        roots: Arc<FileRoots>,
    ) -> io::Result<Arc<Relays>> {
        RelayExport::restore_all(&tasks.nest, &exports)?;
        let proxies = Proxy::restore_all(&tasks.nest)?;
        let openings = opening::Openings::new(tasks.nest.init_pid())?;
        let passed_fds = passed_fds::PassedFdsTable::restore(&tasks.nest)?;
        let localhost = localhost::Localhost::restore(&tasks.nest)?;
        Ok(Arc::new_cyclic(|me| Relays {
            queues,
            roots,
            openings,
            passed_fds,
            forwarders: Default::default(),
            localhost,
            closes: Default::default(),
            hears_listen: tasks.config.network.is_some(),
            nest: tasks.nest.clone(),
            peers: tasks.peers.clone(),
            is_unsettled: tasks.unsettled(),
            exports,
            proxies: Mutex::new(proxies),
            local_callers: Mutex::default(),
            connecting: Mutex::default(),
            make_room: OnceLock::new(),
            me: me.clone(),
        }))
    }

    /// Starts the census and the restored proxies. It must be known by now which tasks are unsettled.
    pub fn resume(self: &Arc<Self>) -> io::Result<()> {
        dunlin_peers::timers::every("relays", self, CHECK_EVERY, |relays| census::take(relays))?;
        let mut proxies = self.proxies(|_| true).into_iter();
        proxies.try_for_each(|proxy| self.start(proxy))?;
        socket_calls::serve(self);
        localhost::resume(self);
        Ok(())
    }

    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        let failed = |error: io::Error| failure(FailureKind::Other, error.to_string(), None);
        named::origin::serve(self, handlers);
        named::copies::serve(self, handlers);
        named::volumes::serve(self, handlers);
        socket_calls::unconnected::serve(self, handlers);
        named::forwarders::serve(self, handlers);
        inotify::origin::serve(self, handlers);
        fifo::origin::serve(self, handlers);
        fifo::waiters::serve(self, handlers);
        fifo::unread::serve(self, handlers);
        datagrams::latecomers::serve(self, handlers);
        localhost::serve(self, handlers);
        passing::serve(self, handlers);
        handlers.add(self, move |relays, from, OpenRelay { id, original, courier }| {
            RelayExport::open(relays, id, from, &original, courier).map_err(failed)
        });
        handlers.add(self, move |relays, from, request: Exchange| {
            let export = relays.export(request.id, from);
            let answer = export.map(|export| export.exchange(relays, &request));
            answer.transpose().map_err(failed)
        });
        handlers.add(self, |relays, from, request: CloseRelay| {
            if let Some(export) = relays.export(request.id, from) {
                export.kind.clone().close_export(relays, export, &request);
            }
            Ok(())
        });
        handlers.add(self, |relays, from, census::ListRelays| Ok(census::list(relays, from)));
        handlers.add(self, |relays, from, WakeRelay { id, update }| {
            let may_come = relays.connecting.try_lock().is_err() || relays.openings.has(id);
            let proxy = lock(&relays.proxies)
                .get(&id)
                .filter(|it| it.far_node() == from)
                .cloned();
            Ok(proxy.inspect(|proxy| proxy.hear(update)).is_some() || may_come)
        });
    }

    /// A process with these descriptors has arrived, and gets the callers of its unix listeners from now on.
    pub fn open_acceptors(&self, host: i32, files: &Files) {
        let dir = ProcDir::process(host);
        let listeners = files
            .table
            .iter()
            .filter(|it| files.descriptions[it.description as usize].acceptor().is_some());
        for link in listeners.flat_map(|it| dir.link(&format!("fd/{}", it.number))) {
            let inode = socket_inode(link.as_os_str().as_encoded_bytes()).map(u64::from);
            self.proxies(|it| Some(it.near.number) == inode)
                .iter()
                .for_each(|it| acceptor::open(it));
        }
    }

    /// A program is about to call listen(2) for this unix socket. Callers on all nodes must find it afterwards.
    pub fn before_unix_listen(&self, inode: u64) {
        self.openings.await_end([inode; 2]);
        for proxy in self.proxies(|it| it.near.number == inode && it.is::<Acceptor>()) {
            // The acceptor's thread tries again.
            let _ = acceptor::listen_at_origin(self, &proxy);
        }
    }

    /// The move of the stopped processes with these PIDs on this machine is given up. So the next close of their sockets,
    /// and of those that wait in them, is that of a program.
    pub fn note_stay(&self, hosts: &[i32]) {
        let marked = self.proxies(|it| it.near.is_socket && it.may_have_left.load(SeqCst));
        if marked.is_empty() {
            return;
        }
        let mut sockets = BTreeSet::new();
        for (thread, numbers) in hosts.iter().copied().map(descriptor_numbers) {
            let dir = ProcDir::process(thread);
            let links = numbers.iter().flat_map(|number| dir.link(&format!("fd/{number}")));
            sockets.extend(links.filter_map(|link| socket_inode(link.as_os_str().as_encoded_bytes()).map(u64::from)));
        }
        let open = BTreeSet::from_iter(
            marked
                .iter()
                .filter(|it| sockets.contains(&it.near.number))
                .map(|it| it.id),
        );
        for proxy in marked {
            if open.contains(&proxy.id) || proxy.passed_by.get().is_some_and(|id| open.contains(id)) {
                proxy.may_have_left.store(false, SeqCst);
            }
        }
    }

    /// Notes that a process with these descriptors may order its writes by locks in the segments that it has mapped.
    pub fn order_by_segments(&self, files: &Files, space: &Space) -> io::Result<()> {
        for description in &files.descriptions {
            let DescriptionKind::Relayed(relayed) = &description.kind else {
                continue;
            };
            let mut segments = BTreeSet::new();
            for mapping in &space.mappings {
                if let MappingKind::Segment { segment, .. } = mapping.kind {
                    segments.insert(segment);
                }
            }
            for proxy in self.proxies(|proxy| proxy.writes_to(&relayed.original)) {
                proxy.add_segments(&self.nest, &segments)?;
            }
        }
        Ok(())
    }

    /// A function that flushes what the users of a segment have written to proxies. Its result tells whether that is
    /// done, and is `None` if there is nothing to wait for. It never blocks.
    pub fn barriers(self: &Arc<Self>) -> impl Fn(SegmentId) -> Option<Barrier> + Send + Sync + use<> {
        let relays = self.clone();
        move |segment| {
            let flushes = relays.flush(|proxy| proxy.has_segment(segment) && proxy.has_output());
            if flushes.is_empty() {
                return None;
            }
            Some(Box::new(move || {
                flushes.iter().all(|(proxy, ticket)| proxy.is_flushed(*ticket))
            }))
        }
    }

    /// Waits until other nodes have no proxies of pipes or sockets here, apart from the streams of runs and what belongs
    /// to its file root. Returns whether that is so.
    pub(crate) fn await_no_exports(&self, within: Duration) -> bool {
        let is_exempt = |export: &RelayExport| export.is_stream() || export.kind.is_of_file_root();
        self.exports
            .wait_until(within, |table| table.all::<RelayExport>().all(is_exempt))
    }

    /// The inode number of each proxy, what it stands for, and whether that is a stream of a run.
    pub fn originals(&self) -> Vec<(u64, Original, bool)> {
        let all = self.proxies(|proxy| !proxy.kind.is_of_file_root()).into_iter();
        let remote = all.filter(|proxy| proxy.far_node() == proxy.original.origin);
        remote
            .map(|proxy| (proxy.near.number, proxy.original, proxy.stream.is_some()))
            .collect()
    }

    /// Fails if a user may have no more proxies.
    fn check_room(&self, owner: u32) -> io::Result<()> {
        self.check_room_with(owner, None)
    }

    /// The same for the proxies that have this [courier](Proxy::courier).
    fn check_room_with(&self, owner: u32, courier: Option<u32>) -> io::Result<()> {
        let others = self.proxies(|proxy| proxy.stream.is_none() && proxy.courier.get().copied() == courier);
        check_limit(others.iter().map(|proxy| proxy.original.inode.owner), owner, LIMITED)
    }

    fn add(&self, proxy: Arc<Proxy>) -> io::Result<()> {
        let mut all = lock(&self.proxies);
        if all.values().any(|other| proxy.passes_for(other)) {
            drop(all);
            proxy.close(self);
            return Err(io::Error::other("its proxy has got the inode number of another one"));
        }
        all.insert(proxy.id, proxy.clone());
        drop(all);
        self.start(proxy.clone()).inspect_err(|_| proxy.close(self))
    }

    /// Waits until the other node of a relay knows of the listeners that programs here have closed.
    fn pass_closes_on(&self, relay: &Proxy) {
        acceptor::pass_closes_on(self, relay);
    }

    fn start(&self, proxy: Arc<Proxy>) -> io::Result<()> {
        proxy.kind.clone().start(self, proxy)
    }

    fn flush(&self, which: impl Fn(&Proxy) -> bool) -> Vec<(Arc<Proxy>, u64)> {
        let proxies = self.proxies(which).into_iter();
        proxies.map(|proxy| (proxy.clone(), proxy.begin_flush())).collect()
    }

    fn proxies(&self, which: impl Fn(&Proxy) -> bool) -> Vec<Arc<Proxy>> {
        let all = lock(&self.proxies);
        all.values().filter(|proxy| which(proxy)).cloned().collect()
    }

    fn proxy(&self, id: u64) -> Option<Arc<Proxy>> {
        lock(&self.proxies).get(&id).cloned()
    }

    fn export(&self, id: u64, node: Slot) -> Option<Arc<RelayExport>> {
        let export = self.exports.lock().get::<RelayExport>(id);
        export.filter(|export| export.node() == node)
    }
}

/// Gives the modules that the kinds are built on a kind for a new relay.
fn kind_of(role: Role, is_of_run: bool) -> Arc<dyn Kind> {
    kinds::of(role, is_of_run)
}

fn directions(role: Role) -> Directions {
    let (reads, writes) = (role.reads(), role.writes());
    Directions { reads, writes }
}

impl Relaying for Relays {
    fn here(&self) -> Slot {
        self.peers.own()
    }

    fn queues(&self) -> &dyn SharedQueues {
        &*self.queues
    }

    fn is_exported(&self, inode: u64) -> bool {
        let table = self.exports.lock();
        table
            .all::<RelayExport>()
            .any(|export| export.inode().number == inode && !export.kind.is_of_file_root())
    }

    fn original_of(&self, inode: u64) -> Option<Original> {
        // A connection that was closed before its relay began has no inode, and neither has a file.
        let is_it = |proxy: &Proxy| inode != 0 && proxy.near.number == inode && !proxy.is::<Acceptor>();
        Some(
            self.proxies(|proxy| is_it(proxy) && proxy.stream.is_none())
                .pop()?
                .original,
        )
    }

    fn is_proxy(&self, inode: Inode) -> bool {
        !self.proxies(|proxy| proxy.near == inode).is_empty()
    }

    fn listener_of(&self, acceptor: Inode) -> Option<Original> {
        Some(
            self.proxies(|proxy| proxy.near == acceptor && proxy.is::<Acceptor>())
                .pop()?
                .original,
        )
    }

    fn await_opening(&self, inodes: [u64; 2]) -> bool {
        self.openings.await_end(inodes)
    }

    fn accept_for(&self, original: &Original, near: BorrowedFd<'_>, name: (u64, &[u8])) -> io::Result<()> {
        acceptor::make(self, original, near, name)
    }

    fn note_copied_callers(&self, original: &Original, marks: Vec<CallerMark>) -> io::Result<()> {
        named::copies::note(self, original, marks)
    }

    fn calling_locally(&self, host: i32, call: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        lock(&self.local_callers).insert(host);
        let called = call();
        lock(&self.local_callers).remove(&host);
        called
    }

    fn bind_abstract(&self, socket: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
        self.forwarders.bind(socket, name)
    }

    fn settle(&self, inode: u64) -> Result<(), &'static str> {
        let (proxy, ticket) = self
            .flush(|proxy| proxy.near.number == inode)
            .pop()
            .ok_or(FlushError::Ended.in_words())?;
        proxy.may_have_left.store(true, SeqCst);
        for passed in self.proxies(|it| it.passed_by.get() == Some(&proxy.id)) {
            passed.may_have_left.store(true, SeqCst);
        }
        proxy.kind.check_leaving()?;
        proxy
            .await_flush(ticket, Instant::now() + FLUSH_WITHIN)
            .map_err(FlushError::in_words)
    }

    fn settle_fifo(&self, file: (u64, u64)) -> Result<(), &'static str> {
        fifo::flush(self, |proxy| fifo::file_of(proxy) == Some(file)).map_err(FlushError::in_words)
    }

    fn has_message(&self, inode: u64) -> bool {
        let proxy = self.proxies(|proxy| proxy.near.number == inode).pop();
        proxy.is_some_and(|proxy| datagrams::has_message(&proxy).unwrap_or(false))
    }

    fn reclaim(&self, original: &Original) -> io::Result<OwnedFd> {
        let closed = || io::Error::other("the descriptor was closed meanwhile");
        let fd = match original.holder {
            Holder::Process(pid, number) => take_descriptor(self.nest.host_pid(pid)?.ok_or_else(closed)?, number)?,
            Holder::Relay(id) => {
                let export = self.exports.lock().get::<RelayExport>(id);
                let export = export.ok_or_else(closed)?;
                named::copies::drop_all(self, &export)?;
                export.fd.try_clone()?
            }
        };
        let is_same = kind_of(original.role, false).is_original(original, &fd)?;
        is_same.then_some(fd).ok_or_else(closed)
    }

    fn connect(&self, original: &Original, user: u32, near: OwnedFd, far: OwnedFd) -> io::Result<OwnedFd> {
        kind_of(original.role, false).check_kernel()?;
        let _connecting = lock(&self.connecting);
        // All writers of a pipe on this node share one proxy, which keeps their writes in order.
        if original.role.writes() && !original.role.reads() {
            for proxy in self.proxies(|proxy| proxy.writes_to(original)) {
                if let Some(fd) = proxy.add_user()? {
                    return Ok(fd);
                }
            }
        }
        let courier = (user != original.inode.owner).then_some(user);
        self.check_room_with(original.inode.owner, courier)?;
        let (id, original) = (dunlin_sys::random(), *original);
        let opened = self.peers.ask(original.origin, &OpenRelay { id, original, courier });
        opened.map_err(io::Error::other)?;
        let proxy = Proxy::new(&self.nest, id, (original, None), Inode::of(&near)?, far)?;
        proxy.kind.inspect_near(&self.nest, &proxy, &near)?;
        if let Some(courier) = courier {
            proxy.courier.get_or_init(|| courier);
        }
        self.add(proxy).map(|()| near)
    }

    fn connect_watcher(&self, original: &Original, local: Option<OwnedFd>) -> io::Result<OwnedFd> {
        inotify::connect(self, original, local)
    }

    fn local_watches(&self, inode: u64) -> io::Result<Option<OwnedFd>> {
        let proxy = self.proxies(|proxy| proxy.near.number == inode).pop();
        proxy
            .and_then(|proxy| proxy.kind_as::<inotify::Inotify>()?.local.get().map(OwnedFd::try_clone))
            .transpose()
    }

    fn last_watch_number(&self, original: &Original) -> Option<i32> {
        let Holder::Relay(id) = original.holder else {
            return None;
        };
        self.peers
            .ask(original.origin, &inotify::origin::LastNumber { id })
            .ok()
    }

    fn has_watches(&self, original: &Original) -> io::Result<bool> {
        let Holder::Relay(id) = original.holder else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        Ok(self
            .peers
            .ask(original.origin, &inotify::origin::LastWatch { id })
            .map_err(io::Error::other)?
            > 0)
    }
}
