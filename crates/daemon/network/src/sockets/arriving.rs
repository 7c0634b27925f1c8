//! Makes the sockets of processes that arrive.
//!
//! They are made while the program still runs on the old node, get their state in the freeze, and may send after the
//! move is decided ([`Arriving::speak`]). Until then each is in repair, or has no peer yet, so it can be dropped
//! without consequences. Data from the source is checked by the kernel and by the table of socket options.

mod made;
mod port_sharing;

use crate::datapath::{Datapath, Undecided};
use crate::sockets::error::{ArriveError, about};
use crate::sockets::{endpoints, what};
use dunlin_process::descriptors::Common;
use dunlin_process::descriptors::socket::{FrozenSocket, Socket, SocketState};
use dunlin_process::parallel::map_parts;
use dunlin_sys::namespace::in_network;
use dunlin_sys::sockdiag::SockDiag;
use dunlin_sys::socket::options;
use dunlin_sys::socket::wire::Loop;
use made::{FEW, Made, Then, Ways, make};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex};

/// The new sockets of one move.
#[derive(Default)]
pub struct Arriving {
    made: BTreeMap<u64, Made>,
    /// The kernel takes tens of milliseconds to close a packet socket. So these are dropped only after the source was
    /// told that the processes run.
    ways: Option<Ways>,
    finished: Vec<(u64, Made)>,
    undecided: Option<Arc<Undecided>>,
}

impl Arriving {
    /// Makes planned sockets in the network of a nest. A copy of each descriptor goes to `common`, under the key of the
    /// socket.
    pub fn prepare<'a>(
        &mut self,
        datapath: &Datapath,
        network: BorrowedFd<'_>,
        sockets: impl Iterator<Item = (u64, &'a Socket)> + Send,
        common: &mut Common,
    ) -> Result<(), ArriveError> {
        let sockets: Vec<(u64, &Socket)> = sockets.filter(|(key, _)| !self.made.contains_key(key)).collect();
        if sockets.is_empty() {
            return Ok(());
        }
        let ways = self.open_ways(datapath, network).map_err(about(sockets[0].1))?;
        // The kernel takes milliseconds to attach the porter, so that does not wait for the freeze.
        if ways.entrance.is_none() && sockets.iter().any(|(_, socket)| socket.listening) {
            ways.entrance = datapath.entrance(network).map_err(about(sockets[0].1))?;
        }
        let make_one = |(key, socket): &(u64, &Socket)| make(socket).map(|made| (*key, made));
        let made = in_network(network, || {
            Ok(sockets.iter().map(make_one).collect::<Result<Vec<_>, _>>())
        });
        for (key, made) in made.map_err(about(sockets[0].1))?? {
            common.keep(key, made.fd.clone());
            self.made.insert(key, made);
        }
        Ok(())
    }

    /// Whether no socket waits to be rebuilt or to send.
    pub fn is_empty(&self) -> bool {
        self.made.is_empty()
    }

    fn open_ways(&mut self, datapath: &Datapath, network: BorrowedFd<'_>) -> io::Result<&mut Ways> {
        let ways = match self.ways.take() {
            Some(ways) => ways,
            None => Ways {
                around: in_network(network, Loop::open)?,
                injector: datapath.injector(network)?,
                diag: Mutex::new(in_network(network, SockDiag::open)?),
                entrance: None,
            },
        };
        Ok(self.ways.insert(ways))
    }

    /// Gives each socket the state of the old one, in the freeze. Sockets that were opened since the plan are made now.
    pub fn rebuild(
        &mut self,
        datapath: &Datapath,
        network: BorrowedFd<'_>,
        frozen: &[FrozenSocket],
        common: &mut Common,
    ) -> Result<(), ArriveError> {
        // A socket whose address has changed since must be made again.
        for new in frozen {
            let Some(now) = &new.changed else { continue };
            let fits = |made: &Made| {
                what(&made.socket) == what(now) && made.socket.local == now.local && made.socket.owner == now.owner
            };
            if self.made.get(&new.key).is_some_and(|made| !fits(made)) {
                self.made.remove(&new.key);
                common.forget(new.key);
                common.sockets_remade = true;
            }
        }
        let open_keys: std::collections::BTreeSet<u64> = frozen.iter().map(|new| new.key).collect();
        // Drop the sockets that were closed since.
        self.made.retain(|key, _| open_keys.contains(key));
        let news = frozen.iter().filter_map(|new| Some((new.key, new.changed.as_ref()?)));
        self.prepare(datapath, network, news, common)?;
        let portals = datapath.set_portals(frozen.iter().flat_map(|new| &new.portals));
        portals.map_err(|error| ArriveError {
            what: "taking over connections with the world".into(),
            source: io::Error::other(error),
        })?;
        let hints = datapath.take_hints(frozen.iter().flat_map(|new| &new.hints));
        hints.map_err(|error| ArriveError {
            what: "taking over connections with other programs".into(),
            source: io::Error::other(error),
        })?;
        let Some(ways) = &mut self.ways else { return Ok(()) };
        let called =
            |new: &&FrozenSocket| matches!(&new.state, SocketState::Listening { callers, .. } if !callers.is_empty());
        if ways.entrance.is_none()
            && let Some(made) = frozen.iter().find(called).and_then(|new| self.made.get(&new.key))
        {
            ways.entrance = datapath.entrance(network).map_err(about(&made.socket))?;
        }
        let ways = &*ways;
        for new in frozen {
            if let Some(made) = self.made.get_mut(&new.key) {
                made.update(new).map_err(about(&made.socket))?;
            }
        }
        let lacking = port_sharing::lacking(&self.made);
        let reuse_ports = |all: &BTreeMap<u64, Made>, is_on| {
            let mut each = lacking.iter().filter_map(|key| all.get(key));
            each.try_for_each(|made| options::set_port_reuse(made.fd.as_fd(), is_on).map_err(about(&made.socket)))
        };
        reuse_ports(&self.made, true)?;
        let mut pairs = Vec::with_capacity(frozen.len());
        let mut news: BTreeMap<u64, &FrozenSocket> = frozen.iter().map(|new| (new.key, new)).collect();
        for (key, made) in &mut self.made {
            if let Some(new) = news.remove(key) {
                pairs.push((made, new));
            }
        }
        if let Some(key) = news.keys().next() {
            let source = io::Error::new(io::ErrorKind::InvalidData, format!("nothing is said of socket {key}"));
            let what = "making a socket".to_owned();
            return Err(ArriveError { what, source });
        }
        let unconnected = pairs.iter().filter(|(made, _)| made.socket.remote.is_none());
        let ports: Vec<_> = unconnected.flat_map(|(made, _)| endpoints::of(&made.socket)).collect();
        datapath.expect(&ports);
        // Rebuild the listening sockets first. They do not get in the way of the others, which are bound to their ports
        // already.
        let (mut listening, mut others): (Vec<_>, Vec<_>) =
            pairs.into_iter().partition(|(made, _)| made.socket.listening);
        let become_all = |part: &mut [(&mut Made, &FrozenSocket)]| {
            part.iter_mut().try_for_each(|(made, new)| {
                let done = made.rebuild(new, ways);
                done.map_err(about(&made.socket))
            })
        };
        become_all(&mut listening)?;
        let connections = others.iter().flat_map(|(made, _)| endpoints::of(&made.socket));
        self.undecided = Some(datapath.undecided(connections.collect()));
        // Nothing holds packets over loopback, and the timers of a send queue run in repair. So both ends of a connection must
        // exist before either has that queue, or the kernel would answer with a reset. They get it one right after the other.
        others.sort_by_key(|(made, _)| made.loopback_ports());
        map_parts(&mut others, |part| {
            part.iter()
                .try_for_each(|(made, new)| made.connect(new, ways).map_err(about(&made.socket)))
        })?;
        for (made, new) in &listening {
            made.let_own_callers_in(new, ways).map_err(about(&made.socket))?;
        }
        let are_ends = |one: &Made, other: &Made| {
            one.loopback_ports()
                .is_some_and(|it| other.loopback_ports() == Some(it))
        };
        let mut ends = Vec::from_iter(others.chunk_by_mut(|(one, _), (other, _)| are_ends(one, other)));
        map_parts(&mut ends, |part| part.iter_mut().try_for_each(|both| become_all(both)))?;
        reuse_ports(&self.made, false)
    }

    /// The description of a socket and the daemon's descriptor, by its key.
    pub fn socket(&self, key: u64) -> Option<(&Socket, BorrowedFd<'_>)> {
        self.made.get(&key).map(|made| (&made.socket, made.fd.as_fd()))
    }

    /// Compares the rebuilt sockets with the captured ones in full. The error says what differs.
    pub fn verify(&self, frozen: &[FrozenSocket]) -> Result<(), String> {
        for new in frozen {
            let made = self.made.get(&new.key).ok_or("a socket was not made")?;
            let differs = made.differs(new).map_err(|e| about(&made.socket)(e).to_string())?;
            if let Some(what) = differs {
                return Err(about(&made.socket)(io::Error::other(what)).to_string());
            }
        }
        Ok(())
    }

    /// The endpoints of all sockets and callers.
    fn endpoints(&self) -> Vec<dunlin_proto::endpoint::Endpoint> {
        let all = self.made.values().flat_map(|made| {
            let mut all = endpoints::of(&made.socket);
            if let Then::LetIn(callers) = &made.then {
                all.extend(endpoints::of_callers(
                    callers.iter().map(|caller| (caller.from, caller.to)),
                ));
            }
            all
        });
        let all: std::collections::BTreeSet<_> = all.collect();
        all.into_iter().collect()
    }

    /// Steers the packets of the sockets to this node and lets the sockets send, because the move is decided. Call
    /// [`Arriving::let_go`] soon after that.
    pub fn speak(&mut self, datapath: &Datapath) {
        self.undecided = None;
        let endpoints = datapath.inside().map_or(Vec::new(), |_| self.endpoints());
        let mut all: Vec<(u64, Made)> = std::mem::take(&mut self.made).into_iter().collect();
        let entrance = self.ways.as_ref().and_then(|ways| ways.entrance.as_ref());
        let speak = |part: &mut [(u64, Made)]| -> Result<(), std::convert::Infallible> {
            for (key, made) in part {
                if let Err(error) = made.speak(entrance) {
                    tracing::error!(key, %error, "a socket that came does not go on as it should");
                }
            }
            Ok(())
        };
        // Both can happen at the same time: answers to a socket that sends already wait at the source until they are
        // handed over.
        std::thread::scope(|scope| {
            let steer = || {
                if let Err(error) = datapath.arrive(&endpoints) {
                    tracing::error!(%error, "packets for sockets that came may not find them");
                }
            };
            match endpoints.len() {
                0 => {}
                1..FEW => steer(),
                _ => drop(scope.spawn(steer)),
            }
            let Ok(_) = map_parts(&mut all, speak);
        });
        self.finished = all;
    }

    /// Closes the daemon's copies of the sockets, because the processes run. A copy would keep a connection open after
    /// the program's close(2).
    pub fn let_go(&mut self) {
        self.finished.clear();
    }
}
