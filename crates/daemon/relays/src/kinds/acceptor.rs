//! An *acceptor* is the proxy of a unix listener. Its near end is the program's listener, and its far end is the socket file.
//! For an abstract name, the far end is a memfd with that name as its content.
//!
//! Its thread fetches one caller at a time from the origin, and calls the program in that user's name. The relay begins when
//! the program has accepted. All other callers wait at the origin, so they are no obstacle to a move.

use crate::closes::{CloseWatch, Closes};
use crate::messages::{CloseRelay, OpenRelay};
use crate::named::forwarders;
use crate::named::origin::{BeginListening, FetchCaller, FetchedCaller};
use crate::opening::{Opening, SocketFile};
use crate::readers::Readers;
use crate::relay::Kind;
use crate::relay::carrier::{Carrier, WakeOnly};
use crate::relay::export::RelayExport;
use crate::relay::proxy::{FlushError, Proxy};
use crate::relay::record::ProxyRecord;
use crate::transfer::check_socket_counts;
use crate::{CHECK_EVERY, RETRY_AFTER, Relays};
use dunlin_files::control::FileSet;
use dunlin_peers::timers;
use dunlin_process::files::{identify, proc_fd};
use dunlin_process::relaying::{Inode, Original};
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::unix_name::{bind_without_file, file_of};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{SocketAddrUnix, SocketType, connect};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// The pauses between looks whether the program has accepted.
const MIN_PAUSE: Duration = Duration::from_micros(50);
const MAX_PAUSE: Duration = Duration::from_millis(20);
/// How long a move waits for that before its freeze.
const ACCEPTED_WITHIN: Duration = Duration::from_millis(200);
/// How long other relays wait for the end of a closed acceptor.
const CLOSED_WITHIN: Duration = Duration::from_secs(1);
/// The origin has checked the caller's permission.
const CAP_DAC_OVERRIDE: u64 = 1 << 1;

/// Whether an acceptor fetches callers.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
enum Intake {
    /// Not before a program is seen to have it. It may belong to a blank, or to a process that has left.
    #[default]
    Unknown,
    Open,
    /// The processes with these PIDs on this machine are about to leave with it.
    Held(Vec<i32>),
    Left,
}

#[derive(Default)]
pub(crate) struct Acceptor {
    intake: Mutex<Intake>,
    listener: OnceLock<Option<CloseWatch>>,
    /// Whether that watch has reported the close.
    is_closed: AtomicBool,
    /// Whether the original may not listen yet.
    is_deferred: AtomicBool,
    /// Those with which the program has bound it, if this daemon has seen that.
    rights: OnceLock<Rights>,
}

impl Kind for Acceptor {
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::new(WakeOnly)
    }

    fn is_of_file_root(&self) -> bool {
        true
    }

    /// Its far end cannot be polled.
    fn attach(&self, proxy: &Proxy, _: ProxyRecord, _: Vec<OwnedFd>) -> io::Result<()> {
        self.is_deferred.store(proxy.is_restored, SeqCst);
        Ok(())
    }

    fn start(self: Arc<Self>, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
        start(self, relays, proxy)
    }

    fn check_leaving(&self) -> Result<(), &'static str> {
        let is_held = matches!(*lock(&self.intake), Intake::Held(_));
        is_held.then_some(()).ok_or("it has just got its name")
    }

    /// The news of the server's exit waits for this, and so do its later bytes. So the listener and its forwarders end first.
    fn close_export(&self, relays: &Relays, export: Arc<RelayExport>, _: &CloseRelay) {
        let listener = export.inode().number;
        let is_forwarded = relays.forwarders.lead_to(listener);
        export.close_now(relays);
        if is_forwarded && matches!(relays.openings.relations(listener), Ok(None)) {
            forwarders::tell(relays);
        }
    }
}

/// Lets an acceptor fetch callers.
pub(crate) fn open(proxy: &Proxy) {
    set_intake(proxy, Intake::Open);
}

/// Notes that a program with these rights has just bound the socket.
pub(crate) fn await_listen(proxy: &Proxy, rights: &Rights) {
    if let Some(acceptor) = proxy.kind_as::<Acceptor>() {
        acceptor.rights.get_or_init(|| rights.clone());
        acceptor.is_deferred.store(true, SeqCst);
    }
}

/// Has the original listen, because the program does.
pub(crate) fn listen_at_origin(relays: &Relays, proxy: &Proxy) -> io::Result<()> {
    let Some(acceptor) = proxy.kind_as::<Acceptor>().filter(|it| it.is_deferred.load(SeqCst)) else {
        return Ok(());
    };
    let request = BeginListening {
        acceptor: proxy.id,
        rights: acceptor.rights.get().cloned(),
    };
    let origin = proxy.original.origin;
    relays.peers.ask(origin, &request).map_err(io::Error::other)?;
    acceptor.is_deferred.store(false, SeqCst);
    Ok(())
}

fn set_intake(proxy: &Proxy, intake: Intake) {
    if let Some(acceptor) = proxy.kind_as::<Acceptor>() {
        *lock(&acceptor.intake) = intake;
        proxy.watcher.wake();
    }
}

/// Lets an acceptor end as soon as its program closes this listener.
pub(crate) fn watch(relays: &Relays, proxy: &Proxy, listener: BorrowedFd<'_>) {
    if let Some(acceptor) = proxy.kind_as::<Acceptor>() {
        let watch = || Closes::watch(relays, listener, proxy.id, hear_close);
        acceptor.listener.get_or_init(watch);
    }
}

fn hear_close(relays: &Relays, id: u64) {
    if let Some(proxy) = relays.proxy(id)
        && let Some(acceptor) = proxy.kind_as::<Acceptor>()
    {
        acceptor.is_closed.store(true, SeqCst);
        proxy.watcher.wake();
    }
}

/// A server often closes its listener, and then tells a client. So the origin must hear of the close before this relay goes on.
pub(crate) fn pass_closes_on(relays: &Relays, relay: &Proxy) {
    if !Closes::catch_up(relays) {
        return;
    }
    let is_closed = |it: &Acceptor| it.is_closed.load(SeqCst);
    let is_due = |it: &Proxy| it.kind_as().is_some_and(is_closed) && it.far_node() == relay.far_node();
    let deadline = Instant::now() + CLOSED_WITHIN;
    for (acceptor, ticket) in relays.flush(is_due) {
        let _ = acceptor.await_flush(ticket, deadline);
    }
}

/// Makes an acceptor of the socket of a blank.
pub(crate) fn make(
    relays: &Relays,
    original: &Original,
    near: BorrowedFd<'_>,
    (file, address): (u64, &[u8]),
) -> io::Result<()> {
    check_socket_counts()?;
    let (inode, file) = (Inode::of(near)?, (original.origin, file));
    let (mut opening, _turn) = (Opening::new(relays, inode), relays.openings.turn(file)?);
    let far = if let [0, name @ ..] = address {
        relays.forwarders.bind(near, name)?;
        let far = memfd_create("dunlin-name", MemfdFlags::CLOEXEC)?;
        rustix::io::write(&far, name)?;
        far
    } else {
        relays
            .roots
            .bind_socket(near, (FileSet::Root(file.0), file.1), address)?;
        file_of(near)?
    };
    let request = OpenRelay {
        id: opening.id,
        original: *original,
        courier: None,
    };
    relays.peers.ask(original.origin, &request).map_err(io::Error::other)?;
    opening.original = Some(*original);
    let proxy = opening.proxy(inode, far)?;
    watch(relays, &proxy, near);
    relays.add(proxy)
}

/// Whether a process here can call the program itself. `host` is its PID on this machine.
pub(crate) fn takes_caller(relays: &Relays, file: SocketFile, host: i32) -> bool {
    let all = relays.proxies(|proxy| proxy.is::<Acceptor>());
    all.iter().filter(|proxy| file_for(proxy) == file).any(|proxy| {
        match intake(relays, proxy, &mut Readers::of(proxy.near)) {
            Intake::Open => true,
            Intake::Held(moving) => moving.contains(&host),
            Intake::Unknown | Intake::Left => false,
        }
    })
}

/// An abstract name has the number 0.
fn file_for(proxy: &Proxy) -> SocketFile {
    let file = identify(proc_fd(&proxy.far)).filter(|_| abstract_address(proxy).is_none());
    (proxy.original.origin, file.unwrap_or_default().1)
}

/// A socket file cannot be read.
fn abstract_address(proxy: &Proxy) -> Option<SocketAddrUnix> {
    let mut name = [0; size_of::<SocketAddrUnix>()];
    let length = rustix::io::pread(&proxy.far, &mut name, 0).ok()?;
    SocketAddrUnix::new_abstract_name(&name[..length]).ok()
}

fn intake(relays: &Relays, proxy: &Proxy, readers: &mut Readers) -> Intake {
    let Some(acceptor) = proxy.kind_as::<Acceptor>() else {
        return Intake::Left;
    };
    let mut intake = lock(&acceptor.intake);
    if *intake == Intake::Unknown && readers.has_program(relays) {
        *intake = Intake::Open;
    }
    intake.clone()
}

/// The acceptors of processes that move. They fetch no callers until this is dropped.
#[derive(Default)]
pub struct HeldAcceptors(Vec<Arc<Proxy>>);

impl HeldAcceptors {
    /// Adds the acceptors of these listeners, and lets their programs accept what was fetched. `moving` has PIDs on this machine.
    pub fn add(&mut self, relays: &Relays, listeners: &[u64], moving: &[i32]) {
        let new = relays.proxies(|it| it.is::<Acceptor>() && listeners.contains(&it.near.number));
        for proxy in &new {
            set_intake(proxy, Intake::Held(moving.to_vec()));
        }
        let deadline = Instant::now() + ACCEPTED_WITHIN;
        let is_idle = |proxy: &Arc<Proxy>| proxy.await_flush(proxy.begin_flush(), deadline).is_ok();
        // The freeze checks that again.
        timers::wait_until(ACCEPTED_WITHIN, 4 * MIN_PAUSE, || new.iter().all(is_idle));
        self.0.extend(new);
    }

    /// The processes belong to another node.
    pub fn leave(&mut self) {
        self.0.drain(..).for_each(|proxy| set_intake(&proxy, Intake::Left));
    }
}

impl Drop for HeldAcceptors {
    fn drop(&mut self) {
        self.0.iter().for_each(|proxy| open(proxy));
    }
}

fn start(kind: Arc<Acceptor>, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
    let relays = relays.me.clone();
    proxy.wake();
    timers::spawn("acceptor", move || {
        let mut readers = Readers::of(proxy.near);
        if let Some(relays) = relays.upgrade().filter(|_| proxy.is_restored)
            && let Some(listener) = Readers::of(proxy.near).take(&relays)
        {
            watch(&relays, &proxy, listener.as_fd());
        }
        while let Some(relays) = relays.upgrade() {
            let fetcher = Fetcher {
                kind: &kind,
                relays: &relays,
                proxy: &proxy,
            };
            match fetcher.step(&mut readers) {
                Ok(Some(pause)) => drop(proxy.watcher.wait(pause)),
                Ok(None) => return proxy.close(&relays),
                Err(error) => {
                    tracing::info!(inode = proxy.near.number, %error, "a caller does not reach a moved server");
                    std::thread::sleep(RETRY_AFTER);
                    proxy.wake();
                }
            }
        }
    })
}

/// The thread of an acceptor.
struct Fetcher<'a> {
    kind: &'a Acceptor,
    relays: &'a Relays,
    proxy: &'a Proxy,
}

impl Fetcher<'_> {
    /// Returns the longest pause before the next step. `None` if the acceptor has ended.
    fn step(&self, readers: &mut Readers) -> io::Result<Option<Duration>> {
        let Fetcher { relays, proxy, .. } = *self;
        let ticket = proxy.open_ticket();
        let Some(is_listening) = self.is_listening()? else {
            return Ok(None);
        };
        // No daemon may have heard the call. The acceptor after a move would not know of it.
        is_listening.then(|| listen_at_origin(relays, proxy)).transpose()?;
        ticket.into_iter().for_each(|ticket| proxy.end_flush(ticket, None));
        if !proxy.has_news.load(SeqCst) {
            return Ok(Some(CHECK_EVERY));
        }
        // Nothing announces listen(2), or the end of a move that an earlier daemon has begun.
        if !is_listening || intake(relays, proxy, readers) != Intake::Open {
            return Ok(Some(MAX_PAUSE));
        }
        proxy.has_news.store(false, SeqCst);
        Ok(self.pass_caller()?.then_some(CHECK_EVERY))
    }

    /// `None` if it will never take a caller.
    fn is_listening(&self) -> io::Result<Option<bool>> {
        let is_over = *lock(&self.kind.intake) == Intake::Left || self.relays.peers.is_dead(self.proxy.original.origin);
        let is_over = is_over || self.kind.is_closed.load(SeqCst);
        let found = self.relays.openings.relations(self.proxy.near.number)?;
        Ok(found
            .filter(|it| !is_over && it.peer.is_none() && it.shutdown & 1 == 0)
            .map(|it| it.is_listening()))
    }

    /// Passes the next caller on, if there is one. Returns `false` if the origin has no listener.
    fn pass_caller(&self) -> io::Result<bool> {
        let Fetcher { relays, proxy, .. } = *self;
        let listener = relays
            .openings
            .relations(proxy.near.number)?
            .ok_or(io::ErrorKind::NotFound)?;
        let far = relays.openings.socket(SocketType::from_raw(listener.kind.into()))?;
        let inode = Inode::of(&far)?;
        let mut opening = Opening::new(relays, inode);
        let request = FetchCaller {
            acceptor: proxy.id,
            id: opening.id,
        };
        let caller = match self.until(|| Ok(relays.peers.ask(proxy.original.origin, &request).ok()))? {
            FetchedCaller::One(caller) => caller,
            FetchedCaller::Nobody => return Ok(true),
            FetchedCaller::Never => return Ok(false),
        };
        opening.original = Some(caller.original);
        proxy.wake();
        if let Some(path) = &caller.peer_path {
            bind_without_file(far.as_fd(), path)?;
        }
        let rights = Rights {
            capabilities: CAP_DAC_OVERRIDE,
            ..caller.peer.ok_or(io::ErrorKind::InvalidData)?
        };
        self.until(|| self.call(&far, &rights))?;
        let near = self.until(|| relays.openings.other_end(inode))?;
        relays.add(opening.proxy(near, far)?).map(|()| true)
    }

    /// `None` while the program's queue is full, or the file's node is silent.
    fn call(&self, far: &OwnedFd, rights: &Rights) -> io::Result<Option<()>> {
        use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
        let to = abstract_address(self.proxy).map_or_else(|| SocketAddrUnix::new(proc_fd(&self.proxy.far)), Ok)?;
        let turn = self.relays.openings.turn(file_for(self.proxy));
        match turn.and_then(|_turn| rights.run(|| Ok(connect(far, &to)?))) {
            Err(error) if matches!(error.kind(), WouldBlock | TimedOut | Interrupted) => Ok(None),
            called => called.map(Some),
        }
    }

    /// Repeats an attempt for as long as the program listens. The program cannot leave meanwhile.
    fn until<T>(&self, attempt: impl Fn() -> io::Result<Option<T>>) -> io::Result<T> {
        for pause in timers::backoff(MIN_PAUSE, MAX_PAUSE) {
            // A program may accept, answer and close its listener between any two looks.
            let (ticket, is_last) = (self.proxy.open_ticket(), self.is_listening()?.is_none());
            match attempt()? {
                Some(result) => return Ok(result),
                None if is_last => break,
                None => ticket
                    .into_iter()
                    .for_each(|it| self.proxy.end_flush(it, Some(FlushError::OwnsCaller))),
            }
            self.proxy.watcher.wait(pause);
        }
        Err(io::Error::other("the server listens no more"))
    }
}
