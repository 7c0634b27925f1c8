//! Finds the ports that are open in the nest, and announces those that were opened or closed.
//!
//! A port that moves is not announced here. Its source does that at the hand-over. Any other news of it could reach the
//! destination after the socket, and source and destination would then send its packets to each other.
//!
//! A move can begin or end while the sockets are read. So each decision is made, and its news is queued, under the lock of the
//! steering table. The lock is taken for one port at a time, because moves need it in their freeze.

use super::news::Open;
use crate::datapath::{Datapath, EdgeError, Inner, kernel, name, next_epoch};
use dunlin_proto::endpoint::{Endpoint, Family, Proto};
use dunlin_proto::peer::SocketNews;
use dunlin_sys::mutex::lock;
use dunlin_sys::sockdiag::{CLOSED, LISTENING};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// How long a program that opens a port waits until all peers know of it.
const TOLD_WITHIN: Duration = Duration::from_millis(300);
/// How long a program may take to open a port after it was announced.
const OPENED_WITHIN: Duration = Duration::from_secs(1);

impl Datapath {
    /// Reads the sockets of the nest, and announces the ports that were opened or closed since the last scan. Returns
    /// what was announced.
    pub fn scan(&self) -> Result<Vec<SocketNews>, EdgeError> {
        let inner = self.inner()?;
        let open = ports(self, &[(Proto::Tcp, &[LISTENING]), (Proto::Udp, &[CLOSED])])?;
        let now = Instant::now();
        let is_due = |known: &Open| known.expected.is_none_or(|until| until <= now);
        let (mut opened, mut closed) = (Vec::new(), Vec::new());
        let mut board = inner.news.board();
        opened.extend(open.keys().filter(|port| !board.ports.contains_key(port)));
        for (port, known) in &mut board.ports {
            if open.contains_key(port) {
                known.expected = None;
            } else if is_due(known) {
                closed.push(*port);
            }
        }
        drop(board);
        let mut news = Vec::new();
        for port in opened {
            let _turn = inner.turn();
            let is_elsewhere = self.node_of(&port)?.is_some_and(|node| node != inner.own);
            if !is_elsewhere && !inner.news.is_arriving(&port) {
                news.extend(inner.announce_open(port, None)?);
            }
        }
        for port in closed {
            let _turn = inner.turn();
            // Meanwhile the socket may have moved, or a program may have begun to open the port again.
            let is_closed = inner.news.board().ports.get(&port).is_some_and(is_due);
            if is_closed {
                news.extend(inner.announce_closed(port)?);
            }
        }
        Ok(news)
    }

    /// Announces ports that a program here is about to open. Returns when all peers that answer know of them, or after
    /// 300 ms.
    pub fn open_now(&self, ports: &[Endpoint]) -> Result<(), EdgeError> {
        let inner = self.inner()?;
        let turn = inner.turn();
        let expected = Some(Instant::now() + OPENED_WITHIN);
        let mut has_news = false;
        for port in ports {
            // The program may have closed a known port. A scan must not announce that while it opens the port again.
            let renew = |known: &mut Open| known.expected = expected;
            let is_known = inner.news.board().ports.get_mut(port).map(renew).is_some();
            has_news |= !is_known && inner.announce_open(*port, expected)?.is_some();
        }
        drop(turn);
        if has_news && !inner.news.wait_told(TOLD_WITHIN) {
            tracing::info!(port = %ports[0], "some peers learn of an open port later");
        }
        Ok(())
    }
}

impl Inner {
    /// Steers a port to this node and queues that news, unless the port is held. The caller has the lock of the table.
    fn announce_open(&self, endpoint: Endpoint, expected: Option<Instant>) -> Result<Option<SocketNews>, EdgeError> {
        let name = name(&endpoint);
        let old = self.entry_of(&name)?;
        if old.is_some_and(|entry| entry.hold) {
            return Ok(None);
        }
        let (node, epoch) = (self.own, next_epoch(old));
        self.set(&name, old, node, false, epoch)?;
        self.news.board().ports.insert(endpoint, Open { epoch, expected });
        let news = SocketNews::At { endpoint, node, epoch };
        self.news.tell(std::slice::from_ref(&news));
        Ok(Some(news))
    }

    /// Removes the entry of a port and queues that news, unless the port is held or another node has it now. The caller has
    /// the lock of the table.
    fn announce_closed(&self, endpoint: Endpoint) -> Result<Option<SocketNews>, EdgeError> {
        let old = self.entry_of(&name(&endpoint))?;
        if old.is_some_and(|entry| entry.hold) {
            return Ok(None);
        }
        self.news.board().ports.remove(&endpoint);
        if old.is_some_and(|entry| entry.hop != self.own.0) {
            return Ok(None);
        }
        self.remove(&endpoint)?;
        let news = SocketNews::Closed { endpoint };
        self.news.tell(std::slice::from_ref(&news));
        Ok(Some(news))
    }
}

/// The ports of the inside address that sockets in these states have, with the inodes of the sockets. Datagram ports of the
/// node's own slice are left out, because every node knows from the number where they are. The published ports of this node's
/// containers are added, without inodes.
pub fn ports(datapath: &Datapath, of: &[(Proto, &[u8])]) -> Result<BTreeMap<Endpoint, BTreeSet<u32>>, EdgeError> {
    let inner = datapath.inner()?;
    let published = datapath.published().into_iter();
    let mut found = BTreeMap::from_iter(published.map(|port| (port, BTreeSet::new())));
    let mut diag = lock(&inner.diag);
    for (proto, states) in of {
        let listed = diag.list_both(proto.number(), states);
        for socket in listed.map_err(kernel("looking for sockets of", proto))? {
            // A datagram socket with a port of our slice has most likely got it from the kernel.
            if *proto != Proto::Udp || inner.slices.node(socket.local.port()) != Some(inner.own) {
                for port in answers_for(*proto, socket.local, socket.v6_only) {
                    found.entry(port).or_default().insert(socket.inode);
                }
            }
        }
    }
    Ok(found)
}

/// The ports of the inside address at which a socket is reached that is bound to `local`. There are none for a loopback
/// address, and two for a socket of both families.
pub fn answers_for(proto: Proto, local: SocketAddr, v6_only: bool) -> Vec<Endpoint> {
    let of = |family| Endpoint::port(proto, family, local.port());
    match local.ip().to_canonical() {
        // Datagram sockets are listed even before they are bound.
        _ if local.port() == 0 => Vec::new(),
        ip if ip.is_loopback() || ip.is_multicast() => Vec::new(),
        IpAddr::V4(_) => vec![of(Family::V4)],
        IpAddr::V6(ip) if ip.is_unspecified() && !v6_only => vec![of(Family::V6), of(Family::V4)],
        IpAddr::V6(_) => vec![of(Family::V6)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_answers_for_the_families_it_takes() {
        let families = |local: &str, v6_only| -> Vec<Family> {
            let endpoints = answers_for(Proto::Tcp, local.parse().unwrap(), v6_only);
            endpoints.iter().map(|e| e.family).collect()
        };
        assert_eq!(families("0.0.0.0:80", false), [Family::V4]);
        assert_eq!(families("[::]:80", false), [Family::V6, Family::V4]);
        assert_eq!(families("[::]:80", true), [Family::V6]);
        assert_eq!(families("[::ffff:10.0.0.1]:80", false), [Family::V4]);
        assert_eq!(families("127.0.0.1:80", false), []);
        assert_eq!(families("[::1]:80", false), []);
        assert_eq!(families("224.0.0.251:80", false), []);
        assert_eq!(families("0.0.0.0:0", false), []);
    }
}
