//! Answers the calls of inotify(7) that programs make in a view.

use super::origin::{AddWatch, LastNumber, OpenWatcher, RemoveWatch};
use super::{Inotify, NewWatch, error_number, is_instance, last_number, new_instance, new_proxy};
use crate::opening::Opening;
use crate::relay::proxy::Proxy;
use crate::{RETRY_AFTER, Relays, SILENT_AT_MOST};
use dunlin_nest::Response;
use dunlin_peers::Request;
use dunlin_peers::timers;
use dunlin_process::files::{identify, proc_fd};
use dunlin_process::relaying::Inode;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::nr;
use dunlin_sys::rights::Rights;
use dunlin_sys::seccomp::Answerer;
use dunlin_tasks::calls::{Call, Handler, fail};
use rustix::fs::inotify::{WatchFlags, remove_watch};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

impl Relays {
    /// The handler of these calls.
    pub fn watch_handler(self: &Arc<Self>) -> Handler {
        Handler::of(Answerer::Watches, self, |relays, call| {
            let relays = relays.clone();
            call.answer_by(fail(Errno::NOMEM), move |call| {
                answer(&relays, call).unwrap_or_else(|error| Response::Errno(error_number(error)))
            });
        })
    }
}

fn answer(relays: &Relays, call: &Call) -> io::Result<Response> {
    let change = match call.nr {
        nr::INOTIFY_ADD_WATCH => add,
        nr::INOTIFY_RM_WATCH => remove,
        nr::INOTIFY_INIT1 => return open(relays, call, OFlags::from_bits_retain(call.number(0) as u32)),
        _ => return open(relays, call, OFlags::empty()),
    };
    let instance = call.descriptor(0)?;
    let near = Inode::of(&instance)?;
    let proxy = relays.proxies(|it| it.near == near && it.is::<Inotify>()).pop();
    match proxy.as_deref().and_then(|it| Some((it, it.kind_as::<Inotify>()?))) {
        Some((proxy, kind)) => Ok(Response::Value(change(relays, call, proxy, kind)?.into())),
        None if call.nr == nr::INOTIFY_ADD_WATCH && is_instance(&instance) && is_of_other_node(relays, call) => {
            tracing::info!(thread = %call.tid(), "an inotify instance that is not relayed cannot watch the files of another node");
            // Programs take this for the limit of watches, and poll.
            Err(Errno::NOSPC.into())
        }
        None => Ok(Response::Continue),
    }
}

/// The file of an inotify_add_watch(2), with O_PATH.
fn watched(call: &Call, rights: &Rights) -> io::Result<OwnedFd> {
    let mut flags = OFlags::empty();
    flags.set(
        OFlags::NOFOLLOW,
        call.number(2) as u32 & WatchFlags::DONT_FOLLOW.bits() != 0,
    );
    call.file(1, flags, rights)
}

/// Whether that file is in the caller's view of its file root.
fn is_of_other_node(relays: &Relays, call: &Call) -> bool {
    let place = || {
        let root = relays.roots.node_of(call.tid())?;
        let file = watched(call, &call.file_rights().ok()?).ok()?;
        Some((identify(proc_fd(&file))?.0, root))
    };
    place().is_some_and(|place| relays.roots.devices().contains(&place))
}

fn open(relays: &Relays, call: &Call, flags: OFlags) -> io::Result<Response> {
    let is_valid = (OFlags::NONBLOCK | OFlags::CLOEXEC).contains(flags);
    let Some(root) = relays
        .roots
        .node_of(call.tid())
        .filter(|root| is_valid && !relays.peers.is_dead(*root))
    else {
        return Ok(Response::Continue);
    };
    let ((near, far), rights) = (new_proxy()?, call.rights()?);
    fcntl_setfl(&near, flags & OFlags::NONBLOCK)?;
    let inode = Inode::of(&near)?;
    let mut opening = Opening::new(relays, inode);
    let opened = ask(relays, call, root, &OpenWatcher { id: opening.id, rights })?;
    opening.original = Some(opened.map_err(io::Error::from_raw_os_error)?);
    relays.add(opening.proxy(inode, far)?)?;
    Ok(call.install(near.as_fd(), flags.contains(OFlags::CLOEXEC)))
}

/// The origin watches the files of the file root, and this node all others. One sequence numbers the watches of both.
fn add(relays: &Relays, call: &Call, proxy: &Proxy, kind: &Inotify) -> io::Result<i32> {
    let (id, origin) = (proxy.id, proxy.far_node());
    let (mask, rights) = (call.number(2) as u32, call.file_rights()?);
    let found = watched(call, &rights)?;
    let (device, file) = identify(proc_fd(&found)).ok_or(Errno::NOENT)?;
    // Programs take that error for the limit of watches, and poll.
    if relays.roots.is_view_of_volume(device) {
        return Err(Errno::NOSPC.into());
    }
    let mut known = lock(&kind.last_watch);
    let last = match *known {
        Some(last) => last,
        None => {
            let there = ask(relays, call, origin, &LastNumber { id })?;
            there.max(kind.local.get().map_or(Ok(0), last_number)?)
        }
    };
    let watch = NewWatch {
        mask,
        number: last.checked_add(1).ok_or(Errno::NOSPC)?,
        rights,
    };
    let number = if relays.roots.devices().contains(&(device, origin)) {
        ask(relays, call, origin, &AddWatch { id, file, watch })?.map_err(io::Error::from_raw_os_error)?
    } else {
        if kind.local.get().is_none() {
            kind.set_local(proxy, new_instance(&call.rights()?)?)?;
            proxy.keep(&relays.nest)?;
        }
        watch.add(kind.local.wait(), &found)?
    };
    *known = Some(last.max(number));
    Ok(number)
}

fn remove(relays: &Relays, call: &Call, proxy: &Proxy, kind: &Inotify) -> io::Result<i32> {
    let (id, number) = (proxy.id, call.number(1) as i32);
    if kind
        .local
        .get()
        .is_none_or(|local| remove_watch(local, number).is_err())
    {
        ask(relays, call, proxy.far_node(), &RemoveWatch { id, number })?.map_err(io::Error::from_raw_os_error)?;
    }
    Ok(0)
}

/// Outlasts a restart of the other daemon.
fn ask<R: Request>(relays: &Relays, call: &Call, node: Slot, request: &R) -> io::Result<R::Reply> {
    let may_come = || !relays.peers.is_dead(node) && call.check_waiting().is_ok();
    let reply = timers::retry(
        SILENT_AT_MOST,
        RETRY_AFTER,
        || relays.peers.ask(node, request),
        |reply| reply.is_err() && may_come(),
    );
    reply.map_err(|error| {
        tracing::info!(%error, "a call of inotify does not reach the node of its files");
        Errno::IO.into()
    })
}
