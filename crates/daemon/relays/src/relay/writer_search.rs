//! Finds the [writers](super::writers) of a proxy that no move and no open(2) has shown.

use super::proxy::Proxy;
use crate::{CHECK_EVERY, Relays};
use dunlin_nest::tasks::descendants_of;
use dunlin_peers::{failure, timers};
use dunlin_sys::holders::{Descriptor, descriptors_of};

/// Adds the processes that have got the proxy without a move, and gives init the list. That happens in the background, and
/// at most once a second.
pub(super) fn start(relays: &Relays, proxy: &Proxy) {
    if !proxy.carries_output() || !proxy.writers.begin_search(CHECK_EVERY) {
        return;
    }
    let (Some(relays), Some(far)) = (relays.me.upgrade(), Descriptor::own(&proxy.far)) else {
        return;
    };
    let (id, near) = match proxy.near.is_socket {
        true => (proxy.id, (far.file.0, proxy.near.number)),
        false => (proxy.id, far.file),
    };
    // No proxy is held during the search, because that would keep its pipe open.
    let search = move || {
        let mut found = descendants_of(relays.nest.init_pid());
        found.retain(|(_, host)| descriptors_of([*host], near).next().is_some());
        if let Some(proxy) = relays.proxy(id) {
            proxy.writers.add(found.into_iter().map(|(pid, _)| pid));
            failure::log("recording the writers of a relay", proxy.keep(&relays.nest));
        }
    };
    failure::log("searching for writers", timers::spawn("relay writers", search));
}
