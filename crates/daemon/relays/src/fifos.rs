//! The named pipes of a file root. See docs/design/named-pipes.md.
//!
//! Programs in a view open the pipe of their own kernel. Its [`door`] looks for partners at the [`origin`], and starts an
//! ordinary relay when there is one.

pub(super) mod door;
pub(super) mod origin;

use super::openers::Opener;
use super::proxy::{FlushError, Proxy};
use super::{FLUSH_WITHIN, Relays};
use dunlin_files::control::{SocketCall, SocketVerdict};
use dunlin_peers::watcher::{readiness, reopen};
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::files::{identify, proc_fd};
use dunlin_process::relaying::{Holder, Inode, Original, Role};
use dunlin_proto::ids::Slot;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use rustix::event::PollFlags;
use rustix::fs::{Access, AtFlags, CWD, OFlags, accessat};
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

impl Relays {
    /// Joins the named pipes of a blank with their origin, before its old copy closes them.
    pub fn join_fifos(&self, host: i32, files: &Files) -> io::Result<()> {
        for (description, number) in files.descriptions.iter().zip(files.numbers()) {
            let (DescriptionKind::Fifo(_), Some(number)) = (&description.kind, number) else {
                continue;
            };
            let file = reopen(take_descriptor(host, number)?, OFlags::PATH)?;
            let (device, _) = identify(proc_fd(&file)).ok_or(Errno::NOENT)?;
            if let Some((_, root)) = self.roots.devices().into_iter().find(|it| it.0 == device) {
                let door = knock(self, (root, file), ProcDir::process(host).status()?.uids[3], None)?;
                flush(self, |it| it.id == door.id).map_err(|error| io::Error::other(error.in_words()))?;
            }
        }
        Ok(())
    }
}

/// Returns when the open(2) of a program can find its partner on another node.
pub(super) fn before_open(relays: &Relays, call: &SocketCall, number: u64, flags: OFlags) -> SocketVerdict {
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
        let door = knock(relays, (call.root, file), user, Some(opener))?;
        // If the origin is silent, the door goes on asking.
        let _ = flush(relays, |it| it.id == door.id);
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

/// Programs take turns by closing one pipe and opening another. So the origin must hear of the close first.
fn pass_closes_on(relays: &Relays, thread: i32, user: u32) {
    for door in relays.proxies(|it| it.original.role == Role::Door) {
        lock(&door.openers).retain(|it| it.thread != thread);
    }
    let is_own = |it: &Proxy| it.fifo.is_some() && it.near.owner == user;
    let is_unused =
        |it: &Proxy| readiness(&it.far).is_ok_and(|ready| ready.intersects(PollFlags::HUP | PollFlags::ERR));
    let _ = flush(relays, |it| is_own(it) && is_unused(it));
    let _ = flush(relays, |it| is_own(it) && it.original.role == Role::Door);
}

/// Tells the door of a pipe (O_PATH) in the view of a node that it has a new user. The first one makes the door.
fn knock(
    relays: &Relays,
    (origin, file): (Slot, OwnedFd),
    owner: u32,
    opener: Option<Opener>,
) -> io::Result<Arc<Proxy>> {
    let fifo @ (_, number) = identify(proc_fd(&file)).ok_or(Errno::NOENT)?;
    let _turn = relays.openings.turn((origin, number))?;
    let door = match relays.door(Some(fifo)) {
        Some(door) => door,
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
            let door = Proxy::new(&relays.nest, id, (original, None), inode, file)?;
            relays.add(door.clone()).map(|()| door)?
        }
    };
    lock(&door.openers).extend(opener);
    door.has_newcomer.store(true, std::sync::atomic::Ordering::SeqCst);
    door.keep(&relays.nest).map(|()| door)
}

/// Waits for a flush of these proxies, or for their end. The doors come last, because they wait until an ended relay is dropped.
pub(super) fn flush(relays: &Relays, which: impl Fn(&Proxy) -> bool) -> Result<(), FlushError> {
    let (deadline, mut all) = (Instant::now() + FLUSH_WITHIN, relays.flush(which));
    all.sort_by_key(|(proxy, _)| proxy.original.role == Role::Door);
    all.into_iter()
        .try_for_each(|(proxy, ticket)| match proxy.await_flush(ticket, deadline) {
            Err(FlushError::Ended) => Ok(()),
            flushed => flushed,
        })
}
