//! Checks that the other side of each relay still exists, with one request for each node. So idle relays can sleep.
//!
//! This decides nothing. A side whose partner is not listed is woken, and asks for itself.

use super::Relays;
use super::relay::export::RelayExport;
use dunlin_peers::failure;
use dunlin_peers::request;
use dunlin_peers::timers;
use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Asks for the sides of relays that a node has with the caller.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ListRelays;

request!(ListRelays, "relay-list", RelayList);

/// The ids, in ascending order.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RelayList {
    proxies: Vec<u64>,
    exports: Vec<u64>,
}

pub(super) fn list(relays: &Relays, node: Slot) -> RelayList {
    let proxies = relays.proxies(|proxy| proxy.far_node() == node);
    let table = relays.exports.lock();
    let exports = table.all::<RelayExport>().filter(|export| export.node() == node);
    RelayList {
        proxies: proxies.iter().map(|proxy| proxy.id).collect(),
        exports: exports.map(RelayExport::id).collect(),
    }
}

/// A dead node lists nothing.
pub(super) fn take(relays: &Relays) {
    look_for_silent_changes(relays);
    release_passed_fds(relays);
    super::named::forwarders::tell(relays);
    let mut nodes = BTreeSet::from_iter(relays.users_of(|_| true));
    // No proxy is held during the request, because that would keep its pipe open.
    nodes.extend(relays.proxies(|_| true).iter().map(|proxy| proxy.far_node()));
    let answers = relays.exports.ask(Vec::from_iter(nodes), &ListRelays);
    for proxy in relays.proxies(|_| true) {
        if !answers.need(Some(proxy.far_node()), |list| {
            list.exports.binary_search(&proxy.id).is_ok()
        }) {
            proxy.wake();
        }
    }
    for export in relays.exports.lock().all::<RelayExport>() {
        if !answers.need(Some(export.node()), |list| {
            list.proxies.binary_search(&export.id()).is_ok()
        }) {
            export.announce();
        }
    }
}

/// The kernel announces neither the close of a datagram socket, nor the new size of a terminal.
fn look_for_silent_changes(relays: &Relays) {
    for export in relays.exports.lock().all::<RelayExport>() {
        export.kind.poll_original(relays, export);
    }
}

/// Closes the descriptors in flight whose relays have ended with another node, or without a daemon.
fn release_passed_fds(relays: &Relays) {
    let has_ended = |id: &u64| {
        relays.proxies(|it| it.id == *id).is_empty() && relays.exports.lock().get::<RelayExport>(*id).is_none()
    };
    for id in relays.passed_fds.relays().into_iter().filter(has_ended) {
        let relays = relays.me.upgrade();
        let release = move || relays.iter().for_each(|it| it.passed_fds.release_all(id));
        failure::log("closing descriptors in flight", timers::spawn("passed_fds", release));
    }
}
