//! Lets sockets share a port again although the program has switched SO_REUSEPORT off since they got it.
//!
//! The kernel checks the option only in bind(2) and listen(2). So it is switched on for those calls.

use super::made::Made;
use dunlin_process::descriptors::internet::is_tcp;
use dunlin_process::descriptors::socket::Socket;
use dunlin_sys::socket::options;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The keys of the sockets that need the option, and do not have it.
pub(super) fn lacking(all: &BTreeMap<u64, Made>) -> Vec<u64> {
    let mut by_port: BTreeMap<_, Vec<(u64, SocketAddr, &Socket)>> = BTreeMap::new();
    for (key, Made { socket, .. }) in all {
        if let Some(local) = socket.local.filter(|_| socket.listening || !is_tcp(socket)) {
            let port = (socket.kind, socket.family, local.port());
            by_port.entry(port).or_default().push((*key, local, socket));
        }
    }
    let mut lacking = Vec::new();
    for group in by_port.values() {
        for (key, local, _) in group.iter().filter(|(.., socket)| !may_share(socket)) {
            let overlaps =
                |other: &SocketAddr| other == local || other.ip().is_unspecified() || local.ip().is_unspecified();
            if group.iter().any(|(its, other, _)| its != key && overlaps(other)) {
                lacking.push(*key);
            }
        }
    }
    lacking
}

/// For UDP, SO_REUSEADDR is enough.
fn may_share(socket: &Socket) -> bool {
    socket.options.iter().any(|option| {
        let (level, name, value) = (option.level, option.name, &*option.value);
        options::is_port_reuse(level, name, value) || !is_tcp(socket) && options::is_address_reuse(level, name, value)
    })
}
