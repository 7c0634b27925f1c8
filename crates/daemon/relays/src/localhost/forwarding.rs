//! Accepts in the place of a server that has left, and has its node call it. The caller's socket becomes a proxy.

use super::routes::{MOST_OF_A_NODE, ServerRoute};
use crate::opening::Opening;
use crate::relay::export::RelayExport;
use crate::{CHECK_EVERY, RETRY_AFTER, Relays};
use dunlin_peers::failure::nest_failure;
use dunlin_peers::timers::{self, Next, Timer};
use dunlin_peers::{PeerError, Request, RequestHandlers, request};
use dunlin_process::descriptors::internet::canonical;
use dunlin_process::relaying::{Inode, Original, Role};
use dunlin_proto::ids::Slot;
use dunlin_sys::critical::Section;
use dunlin_sys::localhost::Diverter;
use dunlin_sys::mutex::lock;
use dunlin_sys::sockdiag::TcpEnd;
use dunlin_sys::socket::{give_to, in_network};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a caller waits for a server that is frozen or full, or whose daemon is silent.
const REACHED_WITHIN: Duration = Duration::from_secs(60);
/// A SYN over loopback is answered at once, or was dropped.
const CONNECTED_WITHIN: Duration = Duration::from_millis(50);
/// Each waiting caller has a thread.
const MOST_PENDING_OF_A_USER: usize = 256;
/// The owner of a caller's socket that is closed already, and shows none.
const NOBODY: u32 = 65534;

/// Asks a node about servers that have gone there.
#[derive(Debug, Serialize, Deserialize)]
struct FindServers(Vec<ServerRoute>);

request!(FindServers, "localhost-find", Vec<ServerPlace>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum ServerPlace {
    Here,
    /// It takes no connection at the moment.
    Busy,
    At(Slot),
    Nowhere,
}

/// Connects to such a server, and exports the socket. A repeated request gets the same one.
#[derive(Debug, Serialize, Deserialize)]
struct CallServer {
    id: u64,
    route: ServerRoute,
    user: u32,
    /// The family of the caller's socket, which the exported one replaces if the caller moves there.
    is_six: bool,
}

impl Request for CallServer {
    const NAME: &'static str = "localhost-call";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = Result<Original, ServerPlace>;
}

pub(super) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, _, FindServers(routes)| {
        let each = routes.into_iter().take(MOST_OF_A_NODE).map(|it| find(relays, it));
        each.collect::<io::Result<_>>().map_err(nest_failure)
    });
    handlers.add(relays, |relays, from, request| {
        call(relays, from, &request).map_err(nest_failure)
    });
}

/// Makes the kernel's table and starts its timers, unless that is done.
pub(super) fn begin(relays: &Arc<Relays>) -> io::Result<()> {
    let mut routes = lock(&relays.localhost.routes);
    if routes.diverter.is_none() {
        let diverter = Diverter::new(relays.openings.network.as_fd())?;
        let timer = Timer::new("localhost").woken_by_input(diverter.listener().try_clone_to_owned()?);
        timer.start(relays, |relays| {
            if let Err(error) = accept(relays) {
                tracing::debug!(%error, "a caller of a moved server is dropped");
            }
            Next::Idle
        })?;
        timers::every("moved servers", relays, CHECK_EVERY, |relays| review(relays))?;
        routes.diverter = Some(diverter);
    }
    Ok(())
}

/// Nothing announces that a listener has closed. A route to a silent node stays as it is.
fn review(relays: &Relays) {
    let (routes, began, mut by_node) = (&relays.localhost.routes, Instant::now(), BTreeMap::<_, Vec<_>>::new());
    lock(routes).remove(|it| relays.peers.is_dead(it.node));
    lock(routes)
        .all()
        .into_iter()
        .for_each(|it| by_node.entry(it.node).or_default().push(it));
    for (node, all) in by_node {
        let places = relays.peers.ask_within(node, &FindServers(all.clone()), CHECK_EVERY);
        for (route, place) in all.into_iter().zip(places.unwrap_or_default()) {
            let has_rival = matches!(relays.listener_at(route.address), Ok(Some(_)));
            match place {
                ServerPlace::At(next) if next != relays.peers.own() => lock(routes).follow(route, next),
                ServerPlace::Here | ServerPlace::Busy => lock(routes).review(route, began, true, has_rival),
                ServerPlace::At(_) | ServerPlace::Nowhere => lock(routes).review(route, began, false, has_rival),
            }
        }
    }
}

fn find(relays: &Relays, ServerRoute { address, owner, .. }: ServerRoute) -> io::Result<ServerPlace> {
    let routes = lock(&relays.localhost.routes);
    Ok(match routes.open(address) {
        _ if !address.ip().is_loopback() => ServerPlace::Nowhere,
        _ if routes.is_held(address) => ServerPlace::Busy,
        Some(next) if next.owner == owner => ServerPlace::At(next.node),
        None if relays.listener_at(address)?.is_some_and(|it| it.uid == owner) => ServerPlace::Here,
        _ => ServerPlace::Nowhere,
    })
}

fn call(relays: &Relays, from: Slot, request: &CallServer) -> io::Result<Result<Original, ServerPlace>> {
    if let Some(earlier) = relays.export(request.id, from) {
        return Ok(Ok(earlier.original(relays)));
    }
    let (_section, address) = (Section::begin(), request.route.address);
    match find(relays, request.route)? {
        ServerPlace::Here => {}
        other => return Ok(Err(other)),
    }
    let (family, ip) = match address.ip() {
        IpAddr::V4(four) if request.is_six => (AddressFamily::INET6, four.to_ipv6_mapped().into()),
        four @ IpAddr::V4(_) => (AddressFamily::INET, four),
        six @ IpAddr::V6(_) => (AddressFamily::INET6, six),
    };
    let make = || net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None);
    let socket = in_network(relays.openings.network.as_fd(), make)??;
    give_to(socket.as_fd(), request.user, NOBODY)?;
    sockopt::set_tcp_nodelay(&socket, true)?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(CONNECTED_WITHIN))?;
    // Another user may have taken the port since the look.
    if net::connect(&socket, &SocketAddr::new(ip, address.port())).is_err()
        || relays
            .listener_at(address)?
            .is_some_and(|it| it.uid != request.route.owner)
    {
        return Ok(Err(ServerPlace::Busy));
    }
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, None)?;
    Ok(Ok(RelayExport::keep_for(
        relays,
        request.id,
        from,
        Role::Loopback,
        socket,
    )?
    .original(relays)))
}

/// A caller leaves the listener's queue and becomes pending under one lock, so that a move finds it in either.
fn accept(relays: &Arc<Relays>) -> io::Result<()> {
    let mut routes = lock(&relays.localhost.routes);
    let listener = routes.diverter.as_ref().ok_or(io::ErrorKind::NotFound)?.listener();
    let far = net::accept_with(listener, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?;
    // A caller that gets no relay is reset.
    sockopt::set_socket_linger(&far, Some(Duration::ZERO))?;
    let to = canonical(net::getsockname(&far)?.try_into()?);
    let from = canonical(net::getpeername(&far)?.ok_or(io::ErrorKind::NotConnected)?.try_into()?);
    let caller = relays.openings.diagnose(|it| TcpEnd::find(it, from, to))?;
    let caller = caller.map(|it| it.socket).filter(|it| it.inode != 0);
    let near = Inode {
        number: caller.map_or(0, |it| it.inode.into()),
        owner: caller.map_or(NOBODY, |it| it.uid),
        ..Inode::of(&far)?
    };
    if routes.pending.iter().filter(|it| it.1 == near.owner).count() >= MOST_PENDING_OF_A_USER {
        return Err(io::ErrorKind::QuotaExceeded.into());
    }
    let (relays, entry) = (relays.clone(), (to, near.owner, from));
    timers::spawn("localhost call", move || {
        if let Err(error) = forward(&relays, to, (near, caller.is_some_and(|it| it.local.is_ipv6())), far) {
            tracing::info!(%to, %error, "a caller does not reach a moved server");
        }
        lock(&relays.localhost.routes).pending.remove(&entry);
    })?;
    routes.pending.insert(entry);
    Ok(())
}

fn forward(relays: &Relays, to: SocketAddr, (near, is_six): (Inode, bool), far: OwnedFd) -> io::Result<()> {
    relays.check_room(near.owner)?;
    let (routes, began, mut opening) = (&relays.localhost.routes, Instant::now(), Opening::new(relays, near));
    for pause in timers::backoff(RETRY_AFTER / 50, RETRY_AFTER).take_while(|_| began.elapsed() < REACHED_WITHIN) {
        let route = lock(routes).open(to).ok_or(io::ErrorKind::ConnectionRefused)?;
        let (id, user) = (opening.id, near.owner);
        match relays.peers.ask(
            route.node,
            &CallServer {
                id,
                route,
                user,
                is_six,
            },
        ) {
            Ok(Ok(original)) => {
                opening.original = Some(original);
                sockopt::set_socket_linger(&far, None)?;
                sockopt::set_tcp_nodelay(&far, true)?;
                return relays.add(opening.proxy(near, far)?);
            }
            Ok(Err(ServerPlace::At(next))) if next != relays.peers.own() => lock(routes).follow(route, next),
            Ok(Err(ServerPlace::At(_) | ServerPlace::Nowhere)) => return Err(io::ErrorKind::ConnectionRefused.into()),
            Err(error @ PeerError::Failed(_)) => {
                return Err(io::Error::other(error));
            }
            Ok(Err(ServerPlace::Here | ServerPlace::Busy)) | Err(_) => {}
        }
        std::thread::sleep(pause);
    }
    Err(io::ErrorKind::TimedOut.into())
}
