//! Keeps 127.0.0.1 and ::1 working when a move parts a server from its callers. See docs/design/localhost.md.
//!
//! The callers' node has one of the `routes` to the server's node. It accepts in the server's place, and its `forwarding`
//! makes a relay of each connection. A move changes the routes by a [`Departure`] and an [`Arrival`].

mod calls;
mod forwarding;
mod moving;
mod routes;

pub use moving::{Arrival, Departure};

use crate::Relays;
use dunlin_nest::Nest;
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::log;
use dunlin_sys::localhost::CallRecord;
use dunlin_sys::mutex::lock;
use dunlin_sys::sockdiag::{InetSocket, TcpEnd};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};

pub(crate) struct Localhost {
    routes: Mutex<routes::Routes>,
    arrivals: moving::Arrivals,
    /// `None` if this kernel cannot record calls.
    calls: Option<CallRecord>,
}

impl Localhost {
    pub fn restore(nest: &Nest) -> io::Result<Localhost> {
        Ok(Localhost {
            routes: Mutex::new(routes::Routes::restore(nest)?),
            arrivals: Mutex::default(),
            calls: calls::open(nest),
        })
    }
}

impl Relays {
    /// The listener of a program here that has this address.
    pub fn listener_at(&self, address: SocketAddr) -> io::Result<Option<InetSocket>> {
        self.openings.diagnose(|it| TcpEnd::listener(it, address))
    }

    /// A program here is about to listen at this address, and comes before a server that has left.
    pub fn yield_to_listener(&self, local: SocketAddr, v6_only: bool) {
        lock(&self.localhost.routes).give_way(&addresses_of(local, v6_only));
    }
}

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    forwarding::serve(relays, handlers);
    moving::serve(relays, handlers);
}

/// Takes up the routes of an earlier daemon.
pub(crate) fn resume(relays: &Arc<Relays>) {
    if !lock(&relays.localhost.routes).is_empty() {
        log("forwarding connections to moved servers", forwarding::begin(relays));
    }
}

/// The addresses of the loopback device at which programs usually call a listener.
pub fn addresses_of(local: SocketAddr, v6_only: bool) -> Vec<SocketAddr> {
    let (four, six) = (IpAddr::from(Ipv4Addr::LOCALHOST), IpAddr::from(Ipv6Addr::LOCALHOST));
    let all = match local.ip().to_canonical() {
        ip if ip.is_loopback() => vec![ip],
        ip if !ip.is_unspecified() => vec![],
        IpAddr::V4(_) => vec![four],
        IpAddr::V6(_) if v6_only => vec![six],
        IpAddr::V6(_) => vec![four, six],
    };
    all.into_iter().map(|ip| SocketAddr::new(ip, local.port())).collect()
}
