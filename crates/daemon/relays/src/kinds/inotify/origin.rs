//! Makes the calls of inotify(7) on the node of a file root, for the programs of other nodes. A reply can be an error number.

use super::{NewWatch, error_number, last_number, last_watch, new_instance};
use crate::Relays;
use crate::relay::export::RelayExport;
use dunlin_peers::failure::failure;
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::relaying::{Original, Role};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Slot;
use dunlin_sys::rights::Rights;
use rustix::fs::inotify::remove_watch;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;

/// Makes an instance for a new relay. A repeated request gets the same one.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OpenWatcher {
    pub id: u64,
    pub rights: Rights,
}

request!(OpenWatcher, "watcher-open", Result<Original, i32>);

/// Watches the file with this number.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AddWatch {
    pub id: u64,
    pub file: u64,
    pub watch: NewWatch,
}

request!(AddWatch, "watcher-add", Result<i32, i32>);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RemoveWatch {
    pub id: u64,
    pub number: i32,
}

request!(RemoveWatch, "watcher-remove", Result<(), i32>);

/// Asks for the highest number of a watch, or 0.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LastWatch {
    pub id: u64,
}

request!(LastWatch, "watcher-last", i32);

/// The same with the watches that were removed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LastNumber {
    pub id: u64,
}

request!(LastNumber, "watcher-last-number", i32);

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, from, OpenWatcher { id, rights }| {
        let make =
            |_| RelayExport::keep_shared(relays, (id, from), (Role::Watcher, rights.user), new_instance(&rights)?);
        Ok(instance(relays, id, from)
            .or_else(make)
            .map(|it| it.original(relays))
            .map_err(error_number))
    });
    handlers.add(relays, |relays, from, AddWatch { id, file, watch }| {
        let added = instance(relays, id, from).and_then(|it| watch.add(&it.fd, &relays.roots.own_file(file)?));
        Ok(added.map_err(error_number))
    });
    handlers.add(relays, |relays, from, RemoveWatch { id, number }| {
        let removed = instance(relays, id, from).and_then(|it| Ok(remove_watch(&it.fd, number)?));
        Ok(removed.map_err(error_number))
    });
    handlers.add(relays, |relays, from, LastNumber { id }| {
        let last = instance(relays, id, from).and_then(|it| last_number(&it.fd));
        last.map_err(|error| failure(FailureKind::Other, error.to_string(), None))
    });
    handlers.add(relays, |relays, from, LastWatch { id }| {
        let last = instance(relays, id, from).and_then(|it| last_watch(&it.fd));
        last.map_err(|error| failure(FailureKind::Other, error.to_string(), None))
    });
}

fn instance(relays: &Relays, id: u64, from: Slot) -> io::Result<Arc<RelayExport>> {
    Ok(relays
        .export(id, from)
        .filter(|it| it.role() == Role::Watcher)
        .ok_or(Errno::IO)?)
}
