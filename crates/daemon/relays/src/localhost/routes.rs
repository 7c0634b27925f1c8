//! Which addresses of the loopback device lead to other nodes, and which are held. The kernel's table follows each change.

use dunlin_nest::{Nest, Record};
use dunlin_peers::failure::log;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_sys::localhost::{Diversion, Diverter};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The limits of routes: for the servers of one user, and for all.
const MOST_OF_A_USER: usize = 1024;
pub(super) const MOST_OF_A_NODE: usize = 8192;
/// How long a route outlives its server. That is longer than the longest pause between two starts of a service.
const OUTLIVES: Duration = Duration::from_secs(120);
/// How long the listeners may lag behind a change: the old copy of a server closes late, and listen(2) is announced early.
const SETTLES_WITHIN: Duration = Duration::from_secs(2);

/// Where a server is. A listener of another user is never taken for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServerRoute {
    pub address: SocketAddr,
    pub node: Slot,
    pub owner: u32,
}

#[derive(Debug, Serialize, Deserialize)]
struct KeptRoutes {
    routes: Vec<ServerRoute>,
}

impl Record for KeptRoutes {
    const KIND: &'static str = "localhost-routes";
    const VERSION: u16 = 1;
}

struct Entry {
    route: ServerRoute,
    /// A closed route has no server, or a listener of this node has its address.
    is_open: bool,
    /// An earlier look at the listeners does not count.
    settled_at: Instant,
    seen_at: Instant,
}

pub(super) struct Routes {
    nest: Nest,
    /// The first hold or route of a daemon makes it.
    pub diverter: Option<Diverter>,
    entries: BTreeMap<SocketAddr, Entry>,
    holds: BTreeMap<MoveId, BTreeSet<SocketAddr>>,
    /// The address and the user of each caller that was accepted and has no relay yet, by its own address.
    pub pending: BTreeSet<(SocketAddr, u32, SocketAddr)>,
}

impl Routes {
    /// The routes of an earlier daemon are closed until their servers are seen.
    pub fn restore(nest: &Nest) -> io::Result<Routes> {
        let kept = nest
            .shelf::<KeptRoutes>()
            .get(0)?
            .into_iter()
            .flat_map(|it| it.record.routes);
        Ok(Routes {
            nest: nest.clone(),
            diverter: None,
            entries: kept
                .map(|route| (route.address, Entry::new(route, false, Duration::ZERO)))
                .collect(),
            holds: BTreeMap::new(),
            pending: BTreeSet::new(),
        })
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn all(&self) -> Vec<ServerRoute> {
        self.entries.values().map(|it| it.route).collect()
    }

    pub fn open(&self, address: SocketAddr) -> Option<ServerRoute> {
        self.entries.get(&address).filter(|it| it.is_open).map(|it| it.route)
    }

    pub fn is_held(&self, address: SocketAddr) -> bool {
        self.holds.values().any(|all| all.contains(&address))
    }

    /// A closed route replaces no other.
    pub fn add(&mut self, routes: &[ServerRoute], is_open: bool) {
        for route in routes {
            let of_user = self.entries.values().filter(|it| it.route.owner == route.owner).count();
            let is_known = self.entries.contains_key(&route.address);
            if !is_known && (of_user >= MOST_OF_A_USER || self.entries.len() >= MOST_OF_A_NODE) {
                tracing::warn!(address = %route.address, "too many servers have left, so this one is not forwarded to");
            } else if is_open || !is_known {
                self.entries
                    .insert(route.address, Entry::new(*route, is_open, SETTLES_WITHIN));
                self.apply(route.address);
            }
        }
        self.store_if(!routes.is_empty());
    }

    pub fn remove(&mut self, is_over: impl Fn(&ServerRoute) -> bool) {
        let over = Vec::from_iter(self.all().into_iter().filter(is_over));
        for route in &over {
            self.entries.remove(&route.address);
            self.apply(route.address);
        }
        self.store_if(!over.is_empty());
    }

    /// The server of a route has moved on.
    pub fn follow(&mut self, old: ServerRoute, node: Slot) {
        if let Some(entry) = self.entries.get_mut(&old.address).filter(|it| it.route == old) {
            entry.route.node = node;
            self.store_if(true);
        }
    }

    pub fn give_way(&mut self, addresses: &[SocketAddr]) {
        for address in addresses {
            if let Some(entry) = self.entries.get_mut(address) {
                *entry = Entry::new(entry.route, false, SETTLES_WITHIN);
                self.apply(*address);
            }
        }
    }

    /// Takes the result of a look that began `at` that time.
    pub fn review(&mut self, route: ServerRoute, at: Instant, has_server: bool, has_rival: bool) {
        let is_held = self.is_held(route.address);
        let entry = self.entries.get_mut(&route.address);
        let Some(entry) = entry.filter(|it| it.route == route && it.settled_at <= at && !is_held) else {
            return;
        };
        entry.is_open = has_server && !has_rival;
        if has_server {
            entry.seen_at = at;
        }
        match entry.seen_at.elapsed() > OUTLIVES {
            true => self.remove(|it| *it == route),
            false => self.apply(route.address),
        }
    }

    pub fn hold(&mut self, by: MoveId, addresses: &BTreeSet<SocketAddr>) {
        self.holds.entry(by).or_default().extend(addresses);
        addresses.iter().for_each(|it| self.apply(*it));
    }

    pub fn release(&mut self, by: MoveId) {
        self.holds
            .remove(&by)
            .into_iter()
            .flatten()
            .for_each(|it| self.apply(it));
    }

    fn apply(&self, address: SocketAddr) {
        let held = self.is_held(address).then_some(Diversion::Hold);
        let diversion = held.or(self.open(address).map(|_| Diversion::Accept));
        if let Some(diverter) = &self.diverter {
            log(
                "diverting connections to a moved server",
                diverter.set(address, diversion),
            );
        }
    }

    fn store_if(&self, has_changed: bool) {
        if has_changed {
            let stored = self.nest.shelf().keep_soon(0, &KeptRoutes { routes: self.all() }, &[]);
            log("storing where servers have gone", stored);
        }
    }
}

impl Entry {
    fn new(route: ServerRoute, is_open: bool, settles_within: Duration) -> Entry {
        let now = Instant::now();
        Entry {
            route,
            is_open,
            settled_at: now + settles_within,
            seen_at: now,
        }
    }
}
