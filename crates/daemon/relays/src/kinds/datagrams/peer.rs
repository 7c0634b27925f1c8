//! Tells a proxy that the peer of its original is closed. Until then, its datagrams are lost without an error.

use super::Datagrams;
use crate::Relays;
use crate::closes::{CloseWatch, Closes};
use crate::readers::Readers;
use crate::relay::Kind;
use crate::relay::export::RelayExport;
use dunlin_peers::{failure, timers};
use dunlin_process::relaying::Inode;
use dunlin_sys::mutex::lock;
use std::any::Any;
use std::os::fd::AsFd;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

#[derive(Default)]
pub(super) struct Peer {
    /// The inode of the last peer that was searched for.
    searched: AtomicU64,
    watch: Mutex<Option<CloseWatch>>,
}

impl Peer {
    /// The search for a peer begins with the first census, because many relays carry a single datagram. A peer outside the
    /// nest is not found, and is polled.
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
            && self.searched.swap(number, SeqCst) != number
            && let Some(relays) = relays.me.upgrade()
        {
            let search = move || watch(&relays, id, Inode { number, ..own });
            failure::log("watching a datagram socket", timers::spawn("datagram peer", search));
        }
    }
}

fn watch(relays: &Relays, id: u64, peer: Inode) {
    // The copy keeps the peer open until the watch is in place.
    if let Some(socket) = Readers::of(peer).take(relays) {
        set_watch(relays, id, Closes::watch(relays, socket.as_fd(), id, hear_close));
    }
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
