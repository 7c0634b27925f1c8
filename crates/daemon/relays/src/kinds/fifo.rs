//! The named pipes of a file root. See docs/design/named-pipes.md.
//!
//! Programs in a view open the pipe of their own kernel. Its [`rendezvous`] looks for partners at the [`origin`], and starts an
//! ordinary relay when there is one.

pub(crate) mod origin;
mod rendezvous;
mod spill;
pub(crate) mod unread;
pub(crate) mod waiters;
pub(crate) mod withheld;

pub(super) use rendezvous::FifoRendezvous;

use crate::messages::CloseRelay;
use crate::openers::Opener;
use crate::readers::Readers;
use crate::relay::Kind;
use crate::relay::carrier::{Carrier, Step};
use crate::relay::export::RelayExport;
use crate::relay::proxy::{FlushError, Proxy};
use crate::relay::pump::{self, Host};
use crate::relay::record::ProxyRecord;
use crate::transfer::is_at_end;
use crate::{FLUSH_WITHIN, Relays};
use dunlin_cluster::relay::{End, Pump};
use dunlin_files::control::{SocketCall, SocketVerdict};
use dunlin_peers::failure;
use dunlin_peers::watcher::{readiness, reopen};
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::files::{identify, proc_fd};
use dunlin_process::relaying::{Holder, Inode, Original, Role};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use rustix::event::PollFlags;
use rustix::fs::{Access, AtFlags, CWD, OFlags, accessat, fcntl_getfl};
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// The relay for one partner. [`Proxy::near`] names nothing.
#[derive(Default)]
pub(super) struct Fifo {
    /// See [`file_of`].
    file: OnceLock<Option<(u64, u64)>>,
    /// Whether it may have carried bytes.
    is_used: AtomicBool,
}

impl Kind for Fifo {
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::new(FifoBytes)
    }

    fn is_of_file_root(&self) -> bool {
        true
    }

    fn attach(&self, proxy: &Proxy, _: ProxyRecord, _: Vec<OwnedFd>) -> io::Result<()> {
        self.file.get_or_init(|| identify(proc_fd(&proxy.far)));
        self.is_used.store(proxy.is_restored, SeqCst);
        proxy.watcher.add(&proxy.far)
    }

    fn start(self: Arc<Self>, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
        let readers = file_of(&proxy).map_or(Readers::of(proxy.near), |file| Readers::of_fifo(file, false));
        pump::start(relays, readers, proxy)
    }

    fn before_bytes(&self, _: &Relays, _: &Proxy) {
        self.is_used.store(true, SeqCst);
    }

    /// A thread on its way into open(2) would get a pipe that is about to close.
    fn retire(&self, host: &mut Host<'_>) -> io::Result<bool> {
        let (proxy, way) = (host.proxy, usize::from(host.proxy.original.role.writes()));
        let rendezvous = file_of(proxy).and_then(|file| rendezvous_at(host.relays, file));
        let state = rendezvous.as_deref().and_then(Proxy::kind_as::<FifoRendezvous>);
        let may_join = |it: &Opener| it.access()[way] && it.may_be_opening();
        proxy.retire(|| state.is_some_and(|it| lock(&it.openers).iter().any(may_join)))
    }

    fn end(&self, relays: &Relays, proxy: &Proxy, pump: &Pump, end: End) {
        let rendezvous = file_of(proxy).and_then(|file| rendezvous_at(relays, file));
        if let Some(state) = rendezvous.as_deref().and_then(Proxy::kind_as::<FifoRendezvous>) {
            state.is_abandoned.store(pump.leaves_input(), SeqCst);
            if end != End::Lost && proxy.original.role.reads() && proxy.is_closed() {
                let returned = unread::give_back(relays, proxy, state);
                failure::log("returning the unread bytes of a named pipe", returned);
            }
        }
        pump::finish(relays, proxy, if end == End::Unread { End::Done } else { end });
        rendezvous.iter().for_each(|it| it.wake());
    }

    /// It can get another reader at any time.
    fn gives_copies(&self) -> bool {
        false
    }

    /// The next opener would take an end that is still open for a partner.
    fn close_export(&self, relays: &Relays, export: Arc<RelayExport>, _: &CloseRelay) {
        export.close_now(relays);
    }
}

struct FifoBytes;

impl Carrier for FifoBytes {
    fn has_no_writer(&mut self, step: &mut Step<'_>) -> io::Result<bool> {
        is_at_end(step.turn.end)
    }
}

/// The device and the inode of the named pipe of a relay or a rendezvous. `None` if its view has ended.
pub(crate) fn file_of(proxy: &Proxy) -> Option<(u64, u64)> {
    match proxy.kind_as::<Fifo>() {
        Some(relay) => *relay.file.get()?,
        None => *proxy.kind_as::<FifoRendezvous>()?.file.get()?,
    }
}

/// Whether a relay may have carried bytes.
fn has_carried_bytes(relay: &Proxy) -> bool {
    relay.kind_as::<Fifo>().is_some_and(|it| it.is_used.load(SeqCst))
}

fn rendezvous_at(relays: &Relays, file: (u64, u64)) -> Option<Arc<Proxy>> {
    relays
        .proxies(|it| it.is::<FifoRendezvous>() && file_of(it) == Some(file))
        .pop()
}

impl Relays {
    /// Joins the named pipes of a blank with their origin, before its old copy closes them.
    pub fn join_fifos(&self, (pid, host): (Pid, i32), files: &Files) -> io::Result<()> {
        for (description, number) in files.descriptions.iter().zip(files.numbers()) {
            let (DescriptionKind::Fifo(_), Some(number)) = (&description.kind, number) else {
                continue;
            };
            let fd = take_descriptor(host, number)?;
            let file = reopen(&fd, OFlags::PATH)?;
            let (device, _) = identify(proc_fd(&file)).ok_or(Errno::NOENT)?;
            if let Some((_, root)) = self.roots.devices().into_iter().find(|it| it.0 == device) {
                let rendezvous = enter(self, (root, file), ProcDir::process(host).status()?.uids[3], None)?;
                note_users(self, &rendezvous, &[pid]);
                flush(self, |it| it.id == rendezvous.id).map_err(|error| io::Error::other(error.in_words()))?;
                if !fcntl_getfl(&fd)?.contains(OFlags::WRONLY) && unread::lacks_room(self, &rendezvous) {
                    return Err(io::Error::other(unread::NO_ROOM));
                }
            }
        }
        Ok(())
    }
}

/// Returns when the open(2) of a program can find its partner on another node.
pub(crate) fn before_open(relays: &Relays, call: &SocketCall, number: u64, flags: OFlags) -> SocketVerdict {
    let (opener, user) = (Opener::new(call.thread, flags), call.rights.user);
    let prepare = || -> io::Result<()> {
        let (file, [reads, writes], mut access) = (
            relays.roots.file_in_view(call.root, number)?,
            opener.access(),
            Access::empty(),
        );
        access.set(Access::READ_OK, reads);
        access.set(Access::WRITE_OK, writes);
        // The kernel checks that only after the verdict.
        call.rights
            .lend(|| accessat(CWD, proc_fd(&file), access, AtFlags::EACCESS))??;
        pass_closes_on(relays, call.thread, user);
        let rendezvous = enter(relays, (call.root, file), user, Some(opener))?;
        if writes {
            note_users(relays, &rendezvous, &lineage(call.process, relays.nest.init_pid()));
        }
        // If the origin is silent, the rendezvous goes on asking.
        if flush(relays, |it| it.id == rendezvous.id).is_ok() && reads && unread::lacks_room(relays, &rendezvous) {
            tracing::warn!(user, "a named pipe is not opened: {}", unread::NO_ROOM);
            return Err(Errno::NOBUFS.into());
        }
        Ok(())
    };
    match (!flags.contains(OFlags::PATH)).then(prepare) {
        None | Some(Ok(())) => SocketVerdict::Local,
        Some(Err(error)) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::TimedOut) => {
            SocketVerdict::Again
        }
        Some(Err(error)) => SocketVerdict::Failed(error.raw_os_error().unwrap_or_else(|| {
            tracing::warn!(%error, user, "a named pipe is not opened");
            Errno::NFILE.raw_os_error()
        })),
    }
}

/// Notes possible [writers](crate::relay::writers) for the present relay of a rendezvous, and for later ones.
fn note_users(relays: &Relays, rendezvous: &Proxy, pids: &[Pid]) {
    for proxy in relays.proxies(|it| file_of(it).is_some() && file_of(it) == file_of(rendezvous)) {
        proxy.writers.add(pids.iter().copied());
    }
}

/// A process and its ancestors below init, who may wait for it before they end.
fn lineage(host: i32, init: i32) -> Vec<Pid> {
    const MAX_DEPTH: usize = 16;
    let status = |host: i32| ProcDir::process(host).status().ok().filter(|_| host != init);
    let all = std::iter::successors(status(host), |it| status(it.ppid)).take(MAX_DEPTH);
    all.map(|it| Pid(it.nest_pid())).collect()
}

/// Programs take turns by closing one pipe and opening another. So the origin must hear of the close first.
fn pass_closes_on(relays: &Relays, thread: i32, user: u32) {
    for rendezvous in relays.proxies(|it| it.is::<FifoRendezvous>()) {
        if let Some(state) = rendezvous.kind_as::<FifoRendezvous>() {
            lock(&state.openers).retain(|it| it.thread != thread);
        }
    }
    let is_own = |it: &Proxy| file_of(it).is_some() && it.near.owner == user;
    let is_unused =
        |it: &Proxy| readiness(&it.far).is_ok_and(|ready| ready.intersects(PollFlags::HUP | PollFlags::ERR));
    let _ = flush(relays, |it| is_own(it) && is_unused(it));
    let _ = flush(relays, |it| is_own(it) && it.is::<FifoRendezvous>());
    // A relay that began just after the close of its writer shows that only now. It would be in the way of a reader.
    let _ = flush(relays, |it| is_own(it) && is_unused(it));
}

/// Tells the rendezvous of a pipe (O_PATH) in the view of a node that it has a new user. The first one makes the rendezvous.
fn enter(
    relays: &Relays,
    (origin, file): (Slot, OwnedFd),
    owner: u32,
    opener: Option<Opener>,
) -> io::Result<Arc<Proxy>> {
    let fifo @ (_, number) = identify(proc_fd(&file)).ok_or(Errno::NOENT)?;
    let _turn = relays.openings.turn((origin, number))?;
    let rendezvous = match rendezvous_at(relays, fifo) {
        Some(rendezvous) => rendezvous,
        None => {
            relays.check_room(owner)?;
            let (id, inode) = (dunlin_sys::random(), Inode::none(owner));
            let original = Original {
                origin,
                inode,
                role: Role::Door,
                holder: Holder::Relay(id),
                was_nonblocking: false,
            };
            let rendezvous = Proxy::new(&relays.nest, id, (original, None), inode, file)?;
            relays.add(rendezvous.clone()).map(|()| rendezvous)?
        }
    };
    let state = rendezvous
        .kind_as::<FifoRendezvous>()
        .ok_or(io::ErrorKind::InvalidData)?;
    lock(&state.openers).extend(opener);
    state.has_newcomer.store(true, SeqCst);
    rendezvous.keep(&relays.nest).map(|()| rendezvous)
}

/// Waits for a flush of these proxies, or for their end. A rendezvous comes last, because it waits until an ended relay is dropped.
pub(crate) fn flush(relays: &Relays, which: impl Fn(&Proxy) -> bool) -> Result<(), FlushError> {
    let (deadline, mut all) = (Instant::now() + FLUSH_WITHIN, relays.flush(which));
    all.sort_by_key(|(proxy, _)| proxy.is::<FifoRendezvous>());
    all.into_iter()
        .try_for_each(|(proxy, ticket)| match proxy.await_flush(ticket, deadline) {
            Err(FlushError::Ended) => Ok(()),
            // The programs of the view have written these bytes themselves, and a move carries them.
            Err(FlushError::OwnsInput) if proxy.is::<Fifo>() && !has_carried_bytes(&proxy) => Ok(()),
            flushed => flushed,
        })
}
