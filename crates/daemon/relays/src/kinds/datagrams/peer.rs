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
    let export = || relays.exports.lock().get::<RelayExport>(id);
    match find(peer, || export().is_some()) {
        // The copy keeps the peer open until the watch is in place.
        Some(socket) => set_watch(relays, id, Closes::watch(relays, socket.as_fd(), id, hear_close)),
        // It may have been closed during the search.
        None => export()
            .filter(|it| relays.openings.has_lost_peer(it.inode().number))
            .into_iter()
            .for_each(|it| it.announce()),
    }
}

/// Copies a socket from any process of the machine. Searches take turns, and one is left out unless it `is_needed` then.
fn find(socket: FileId, is_needed: impl FnOnce() -> bool) -> Option<OwnedFd> {
    let copy = |holder: Descriptor| {
        let copy = take_descriptor(holder.thread, holder.number).ok();
        copy.filter(|it| Descriptor::own(it).is_some_and(|it| it.file == socket))
    };
    let recall = || {
        let holder = lock(&KNOWN).iter().find(|it| it.0 == socket)?.1;
        holder.map_or(Some(None), |it| copy(it).map(Some))
    };
    if let Some(found) = recall() {
        return found;
    }
    let _searching = lock(&SEARCHING);
    if let Some(found) = if is_needed() { recall() } else { Some(None) } {
        return found;
    }
    let holder = descriptors_of(pids().ok()?, socket).next();
    let mut known = lock(&KNOWN);
    known.retain(|it| it.0 != socket);
    known.truncate(MAX_KNOWN - 1);
    known.push_front((socket, holder));
    drop(known);
    holder.and_then(copy)
}

/// The census goes on if the proxy asks before the kernel has released the peer.
fn hear_close(relays: &Relays, id: u64) {
    set_watch(relays, id, None);
    let export = relays.exports.lock().get::<RelayExport>(id);
    export.inspect(|it| it.announce());
}

fn set_watch(relays: &Relays, id: u64, watch: Option<CloseWatch>) {
    let export = relays.exports.lock().get::<RelayExport>(id);
    let kind = export.as_ref().map(|it| &*it.kind as &dyn Kind as &dyn Any);
    if let Some(kind) = kind.and_then(<dyn Any>::downcast_ref::<Datagrams>) {
        *lock(&kind.peer.watch) = watch;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixDatagram;

    #[test]
    fn a_search_that_begins_during_another_finds_its_peer() {
        let sockets = [(); 2].map(|()| UnixDatagram::unbound().unwrap());
        let [one, other] = sockets.each_ref().map(|it| Descriptor::own(it).unwrap().file);
        let mut second = None;
        // This closure runs in the turn of the first search.
        let first = find(one, || {
            second = Some(std::thread::spawn(move || find(other, || true)));
            true
        });
        assert!(first.is_some() && second.unwrap().join().unwrap().is_some());
    }
}
