//! Brings [passed descriptors](super::passed_fds) to the node that delivers their message. Each object stays where it is,
//! and is relayed or served. An attempt that is repeated does no harm, because an unused relay ends.

use super::messages::{FetchDescriptor, PassedObject};
use super::opening::Opening;
use super::relay::export::RelayExport;
use super::relay::proxy::Proxy;
use super::transfer::UNUSED;
use super::{Relays, kind_of};
use dunlin_cluster::relay::Enclosure;
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::failure;
use dunlin_peers::watcher::reopen;
use dunlin_process::descriptors::passed::PassedFile;
use dunlin_process::descriptors::template::Template;
use dunlin_process::files::proc_fd;
use dunlin_process::relaying::{Inode, Original, Relaying};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Slot;
use dunlin_storage::roots::Root;
use dunlin_sys::rights::Rights;
use rustix::fs::{MemfdFlags, OFlags, fcntl_getfl, fcntl_setfl, memfd_create};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

/// A descriptor that is about to be sent to a program.
pub(super) struct Passed {
    pub fd: OwnedFd,
    proxy: Option<Arc<Proxy>>,
}

impl Passed {
    /// It waits in the socket of the relay `carrier`. If that is a proxy which is left, another node fetches it again.
    pub fn has_arrived(&self, relays: &Relays, carrier: u64) {
        if let Some(proxy) = &self.proxy {
            proxy.may_have_left.store(false, SeqCst);
            proxy.passed_by.get_or_init(|| carrier);
            let is_left = relays
                .proxies(|it| it.id == carrier)
                .iter()
                .any(|it| it.may_have_left.load(SeqCst));
            relays.proxy(carrier).inspect(|it| proxy.writers.add(it.writers.all()));
            proxy.may_have_left.fetch_or(is_left, SeqCst);
        }
    }
}

pub(super) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, from, request: FetchDescriptor| {
        let Some(passed) = relays
            .passed_fds
            .get(request.relay, request.position)
            .filter(|it| it.record.node == from)
        else {
            return Ok(Err("its relay has ended".into()));
        };
        let Some(fd) = passed.descriptors.get(usize::from(request.index)) else {
            return Ok(Err("its message lacks it".into()));
        };
        // A user's file system can hold up one request, but no more.
        let mut lender = passed
            .lender
            .try_lock()
            .map_err(|_| failure(FailureKind::Other, "an earlier request still waits", None))?;
        Ok(
            offer(relays, (request.id, from), (fd, passed.record.owner), &mut lender)
                .map_err(|error| format!("{:?}: {error}", std::fs::read_link(proc_fd(fd)).unwrap_or_default())),
        )
    });
}

fn offer(
    relays: &Relays,
    relay: (u64, Slot),
    (fd, courier): (&OwnedFd, u32),
    lender: &mut Option<Root>,
) -> io::Result<(PassedObject, u32)> {
    let (flags, root) = (
        fcntl_getfl(fd)?,
        lender.take().map_or_else(|| relays.roots.open(None), Ok)?,
    );
    let root = lender.insert(root);
    if relays.roots.confines(fd)? {
        return Err(io::Error::other(
            "a directory or a read-only file cannot leave its mount namespace",
        ));
    }
    if !flags.contains(OFlags::PATH)
        && let Some(file) = PassedFile::of(fd.as_fd(), root, relays.nest.root())?
    {
        return Ok((PassedObject::File(file), flags.bits()));
    }
    let (role, template) = Template::of(fd.as_fd())?.map_err(io::Error::other)?;
    let is_named_pipe = matches!(template, Template::Pipe(_)) && std::fs::read_link(proc_fd(fd))?.is_absolute();
    let is_special = |it: Original| !kind_of(it.role, false).can_be_passed();
    if is_named_pipe || relays.original_of(Inode::of(fd)?.number).is_some_and(is_special) {
        return Err(io::Error::other(
            "a named pipe, an inotify instance or a relayed terminal cannot be passed",
        ));
    }
    let export = RelayExport::keep_passed(relays, relay, (role, courier), fd.try_clone()?)?;
    let original = Original {
        was_nonblocking: flags.contains(OFlags::NONBLOCK),
        ..export.original(relays)
    };
    Ok((PassedObject::Relayed(original, template), flags.bits()))
}

impl Relays {
    /// The descriptors of a message from the other side of a relay. One that cannot cross becomes a descriptor on which each
    /// call fails, so that the others keep their places. An error means that the node is silent.
    pub(super) fn fetch_descriptors(
        &self,
        (relay, node): (u64, Slot),
        courier: u32,
        enclosure: &Enclosure,
    ) -> io::Result<Vec<Passed>> {
        let fetch = |index| {
            let mut opening = Opening::new(self, Inode::none(0));
            let reply = match self.peers.ask(
                node,
                &FetchDescriptor {
                    relay,
                    position: enclosure.position,
                    index,
                    id: opening.id,
                },
            ) {
                Err(error) if self.peers.is_dead(node) => Err(error.to_string()),
                reply => reply.map_err(io::Error::other)?,
            };
            let opened = reply.map_err(io::Error::other).and_then(|(object, flags)| {
                open(self, &mut opening, courier, &object, OFlags::from_bits_retain(flags))
            });
            opened.or_else(|error| {
                tracing::error!(%error, "a descriptor does not pass a relayed socket; hint: run both processes on one node");
                dead_descriptor().map(|fd| Passed { fd, proxy: None })
            })
        };
        (0..enclosure.descriptors).map(fetch).collect()
    }
}

/// A descriptor on which each call fails.
pub(crate) fn dead_descriptor() -> io::Result<OwnedFd> {
    reopen(memfd_create("dunlin: not passed", MemfdFlags::CLOEXEC)?, OFlags::PATH)
}

fn open(
    relays: &Relays,
    opening: &mut Opening<'_>,
    courier: u32,
    object: &PassedObject,
    flags: OFlags,
) -> io::Result<Passed> {
    let (original, template) = match object {
        PassedObject::Relayed(original, template) => (original, template),
        PassedObject::File(file) => {
            // It is not known who will write.
            let rights = Rights {
                user: UNUSED,
                group: UNUSED,
                groups: Vec::new(),
                capabilities: 0,
            };
            return Ok(Passed {
                fd: file.open(flags, &relays.roots.open(None)?, &rights)?,
                proxy: None,
            });
        }
    };
    opening.original = Some(*original);
    let courier = (courier != original.inode.owner).then_some(courier);
    relays.check_room_with(original.inode.owner, courier)?;
    kind_of(original.role, false).check_kernel()?;
    let (near, far) = template.proxy(original, relays.openings.network.as_fd(), true)?;
    template.set_options(&near)?;
    fcntl_setfl(&near, flags & (OFlags::NONBLOCK | OFlags::APPEND))?;
    let proxy = opening.proxy(Inode::of(&near)?, far)?;
    proxy.may_have_left.store(true, SeqCst);
    if let Some(courier) = courier {
        proxy.courier.get_or_init(|| courier);
    }
    relays.add(proxy.clone())?;
    Ok(Passed {
        fd: near,
        proxy: Some(proxy),
    })
}
