//! Finds processes of this node that talk to each other over TCP all the time.
//!
//! A move of one of them would put the network between the two, and each answer would take many times as long. So such
//! processes stay together, unless memory runs short. The kernel counts the segments of each connection (sock_diag(7)).

use super::Balance;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::sockdiag::InetSocket;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How many segments a second make a connection one that is used all the time.
const OFTEN: u64 = 200;
/// The least time in which segments are counted.
const LEAST: Duration = Duration::from_millis(500);

type Ends = (SocketAddr, SocketAddr);

/// The connections at the last look.
#[derive(Debug, Default)]
pub(super) struct Talks {
    before: Option<(Instant, BTreeMap<Ends, u32>)>,
    /// The inodes of the sockets that are used all the time, and whose peers are on this node, too.
    busy: BTreeSet<u32>,
}

impl Talks {
    fn learn(&mut self, now: Instant, connections: &[InetSocket]) {
        let elapsed = self.before.as_ref().map(|(at, _)| now.duration_since(*at));
        if elapsed.is_some_and(|elapsed| elapsed < LEAST) {
            return;
        }
        let ends = |socket: &InetSocket| (socket.local, socket.remote);
        let all: BTreeMap<Ends, u32> = connections
            .iter()
            .map(|socket| (ends(socket), socket.segments))
            .collect();
        if let (Some((_, before)), Some(elapsed)) = (&self.before, elapsed) {
            let is_busy = |socket: &&InetSocket| {
                let counted = before.get(&ends(socket));
                let new = counted.map_or(0, |counted| socket.segments.wrapping_sub(*counted));
                all.contains_key(&(socket.remote, socket.local))
                    && u128::from(new) * 1000 >= u128::from(OFTEN) * elapsed.as_millis()
            };
            self.busy = connections.iter().filter(is_busy).map(|socket| socket.inode).collect();
        }
        self.before = Some((now, all));
    }
}

impl Balance {
    /// Those of these processes that talk all the time to others on this node. Nobody does at the first call.
    pub(super) fn talkers(&self, pids: &[Pid]) -> io::Result<BTreeSet<Pid>> {
        let connections = self.datapath.connections().map_err(io::Error::other)?;
        let mut talks = lock(&self.talks);
        talks.learn(Instant::now(), &connections);
        let mut talkers = BTreeSet::new();
        if talks.busy.is_empty() {
            return Ok(talkers);
        }
        for pid in pids {
            if !self.proc.sockets(*pid)?.is_disjoint(&talks.busy) {
                talkers.insert(*pid);
            }
        }
        Ok(talkers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_must_be_here_and_talk() {
        let socket = |local: &str, remote: &str, inode, segments| InetSocket {
            local: local.parse().unwrap(),
            remote: remote.parse().unwrap(),
            state: 1,
            v6_only: false,
            uid: 0,
            inode,
            shutdown: 0,
            segments,
        };
        let at = |segments| {
            [
                socket("10.0.0.1:80", "10.0.0.1:5000", 1, segments),
                socket("10.0.0.1:5000", "10.0.0.1:80", 2, segments),
                socket("10.0.0.1:80", "192.0.2.1:5000", 3, segments),
                socket("10.0.0.1:81", "10.0.0.1:5001", 4, 7),
                socket("10.0.0.1:5001", "10.0.0.1:81", 5, 7),
            ]
        };
        let (mut talks, start) = (Talks::default(), Instant::now());
        talks.learn(start, &at(100));
        assert!(talks.busy.is_empty());
        talks.learn(start + Duration::from_secs(2), &at(1000));
        assert_eq!(talks.busy, BTreeSet::from([1, 2]));
        talks.learn(start + Duration::from_secs(4), &at(1100));
        assert!(talks.busy.is_empty());
    }
}
