//! Tells a proxy that the peer of its original is closed. Until then, its datagrams are lost without an error.

use super::Datagrams;
use crate::Relays;
use crate::closes::{CloseWatch, Closes};
use crate::relay::Kind;
use crate::relay::export::RelayExport;
use dunlin_peers::{failure, timers};
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::{Descriptor, FileId, descriptors_of};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::pids;
use std::any::Any;
use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// How many peers a node remembers.
const MAX_KNOWN: usize = 64;

/// The results of the last searches, the newest first. Many short relays lead to one logger.
static KNOWN: Mutex<VecDeque<(FileId, Option<Descriptor>)>> = Mutex::new(VecDeque::new());
static SEARCHING: Mutex<()> = Mutex::new(());

#[derive(Default)]
pub(super) struct Peer {
    /// The inode of the last peer that was searched for.
    searched: AtomicU64,
    watch: Mutex<Option<CloseWatch>>,
}

impl Peer {
    /// Begins to watch a new peer. One that no process has open is not found, and is polled.
    pub fn poll(&self, relays: &Relays, export: &RelayExport) {
        let (id, own) = (export.id(), export.inode());
        if lock(&self.watch).as_ref().is_some_and(CloseWatch::is_reliable) {
            return;
        }
        if relays.openings.has_lost_peer(own.number) {
            return export.announce();
        }
        let found = relays.openings.relations(own.number).ok().flatten();
        if let Some(number) = found.and_then(|it| it.peer)
            && let Some(Descriptor { file: (device, _), .. }) = Descriptor::own(&export.fd)
            && self.searched.swap(number, SeqCst) != number
            && let Some(relays) = relays.me.upgrade()
        {
            let search = move || watch(&relays, id, (device, number));
            failure::log("watching a datagram socket", timers::spawn("datagram peer", search));
        }
    }
}

fn watch(relays: &Relays, id: u64, peer: FileId) {
    match find(peer) {
        // The copy keeps the peer open until the watch is in place.
        Some(Some(socket)) => set_watch(relays, id, Closes::watch(relays, socket.as_fd(), id, hear_close)),
        Some(None) => {}
        // The next census tries again.
        None => with_peer(relays, id, |it| it.searched.store(0, SeqCst)),
    }
}

/// Copies a socket from any process of the machine. `None` while another search goes on.
fn find(socket: FileId) -> Option<Option<OwnedFd>> {
    let copy = |holder: Descriptor| {
        let copy = take_descriptor(holder.thread, holder.number).ok();
        copy.filter(|it| Descriptor::own(it).is_some_and(|it| it.file == socket))
    };
    let known = lock(&KNOWN).iter().find(|it| it.0 == socket).map(|it| it.1.map(copy));
    if let Some(found @ (None | Some(Some(_)))) = known {
        return Some(found.flatten());
    }
    let _searching = SEARCHING.try_lock().ok()?;
    let holder = descriptors_of(pids().ok()?, socket).next();
    let mut known = lock(&KNOWN);
    known.retain(|it| it.0 != socket);
    known.truncate(MAX_KNOWN - 1);
    known.push_front((socket, holder));
    drop(known);
    Some(holder.and_then(copy))
}

/// The census goes on if the proxy asks before the kernel has released the peer.
fn hear_close(relays: &Relays, id: u64) {
    set_watch(relays, id, None);
    let export = relays.exports.lock().get::<RelayExport>(id);
    export.inspect(|it| it.announce());
}

fn set_watch(relays: &Relays, id: u64, watch: Option<CloseWatch>) {
    with_peer(relays, id, |it| *lock(&it.watch) = watch);
}

fn with_peer(relays: &Relays, id: u64, change: impl FnOnce(&Peer)) {
    let export = relays.exports.lock().get::<RelayExport>(id);
    let kind = export.as_ref().map(|it| &*it.kind as &dyn Kind as &dyn Any);
    if let Some(kind) = kind.and_then(<dyn Any>::downcast_ref::<Datagrams>) {
        change(&kind.peer);
    }
}
