//! Finds out which nodes are dead, and has the voters decide so.
//!
//! A voter that has not answered a node's heartbeats for some time asks all voters to refuse it leases until the next view. If a
//! majority does, the node has stopped its processes by then, and the next view says that it is away. See
//! `dunlin_cluster::lease` for why that is safe.

use super::Consensus;
use crate::events::What;
use crate::failure::nest_failure;
use crate::members::{REFUSED, read_optional, write};
use crate::timers::{self, Next, Timer};
use crate::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_cluster::lease::DEAD;
use dunlin_cluster::views::{beat_address, is_bound, plan, voters};
use dunlin_proto::control::Failure;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, Members};
use dunlin_sys::mutex::lock;
use rustix::net::addr::SocketAddrArg;
use rustix::net::{self, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

/// How often a voter tries to have a silent node called dead.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How late its first attempt may be. The other voters may have answered a later heartbeat.
const FIRST_WITHIN: Duration = Duration::from_millis(350);

/// How long nodes may take to show that they obey leases.
const BOUND_WITHIN: Duration = Duration::from_secs(2);

/// The nodes that this voter has promised to refuse, as they are stored. After a reboot, init must know them.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Refusals {
    view: u64,
    nodes: Vec<Slot>,
}

/// Asks a voter to refuse leases to nodes until the next view.
#[derive(Debug, Serialize, Deserialize)]
struct RefuseLeases {
    view: u64,
    nodes: Vec<Slot>,
}

request!(RefuseLeases, "refuse leases", Refused);

#[derive(Debug, Serialize, Deserialize)]
struct Refused {
    /// Those that get no leases from the voter.
    refused: Vec<Slot>,
    /// Those of which the voter knows that they stop their processes without leases.
    bound: Vec<Slot>,
}

pub(super) fn serve(consensus: &Arc<Consensus>, handlers: &mut RequestHandlers) {
    handlers.add(consensus, |consensus, _, RefuseLeases { view, nodes }| {
        consensus.refuse(view, nodes).map_err(nest_failure)
    });
}

impl Consensus {
    /// Has init hold and give leases.
    pub(super) fn begin_beats(&self) -> io::Result<()> {
        let table = self.peers.members.table();
        let address = beat_address(self.config.listen);
        let socket = beat_socket(address);
        let socket = socket.map_err(|error| io::Error::new(error.kind(), format!("UDP port {address}: {error}")))?;
        self.leases.begin(self.peers.own(), table.secret, socket)?;
        let known: Refusals = read_optional(&self.config.disk_dir.join(REFUSED))?.unwrap_or_default();
        self.leases.refuse(known.view, known.nodes, true)?;
        self.leases.adopt(plan(&table))
    }

    fn refuse(&self, view: u64, nodes: Vec<Slot>) -> io::Result<Refused> {
        let silences = self.leases.silence(nodes.clone())?;
        let bound = nodes.iter().zip(&silences).filter(|(_, silence)| silence.is_bound);
        let bound = bound.map(|(node, _)| *node).collect();
        let refused = match self.votes.abstention() {
            Some(_) => Vec::new(),
            None => self.leases.refuse(view, nodes, false)?,
        };
        if !refused.is_empty() {
            // These refusals replace those of the view before, which must not come back after a reboot.
            self.peers.members.store()?;
            let (_refusing, file) = (lock(&self.refusing), self.config.disk_dir.join(REFUSED));
            let stored = read_optional::<Refusals>(&file)?.filter(|known| known.view == view);
            let mut nodes = stored.unwrap_or_default().nodes;
            if refused.iter().any(|node| !nodes.contains(node)) {
                nodes.extend(&refused);
                write(&file, &Refusals { view, nodes })?;
            }
        }
        Ok(Refused { refused, bound })
    }

    /// The names of the living nodes that could not be called dead, because no voter knows that they obey leases. Empty if the
    /// cluster has no leases.
    pub fn unwatched(&self) -> Vec<String> {
        let table = self.peers.members.table();
        if table.leased_since == 0 {
            return Vec::new();
        }
        let living = table.all().filter(|node| !node.is_away).map(|node| node.slot);
        let unproven = self.unproven(&table, living.collect(), &voters(&table));
        unproven.into_iter().map(|node| self.peers.name(node)).collect()
    }

    /// Returns the nodes that are not known to obey leases. The table is read first, and the voters are asked about the rest.
    fn unproven(&self, table: &Members, mut nodes: Vec<Slot>, voters: &[Slot]) -> Vec<Slot> {
        nodes.retain(|node| !is_bound(table, *node));
        if nodes.is_empty() {
            return nodes;
        }
        // There is no view 0, so nobody is refused.
        let question = RefuseLeases {
            view: 0,
            nodes: nodes.clone(),
        };
        for (_, answer) in self.peers.ask_each(voters, &question, LOOK_WITHIN) {
            let bound = answer.map(|answer| answer.bound).unwrap_or_default();
            nodes.retain(|node| !bound.contains(node));
        }
        nodes
    }

    /// Waits until the voters know of each living node that it obeys leases. With the third node of a cluster, leases become
    /// necessary, and a node that died before it has shown that would not be called dead.
    pub(super) fn await_bound(&self) {
        let names = || self.unwatched().join(", ");
        let nodes = timers::retry(BOUND_WITHIN, Duration::from_millis(20), names, |names| {
            !names.is_empty()
        });
        if !nodes.is_empty() {
            tracing::warn!(
                nodes,
                "if one of these nodes dies, nobody will notice: does the UDP port after its TCP port reach it?"
            );
        }
    }

    pub(super) fn watch_deaths(self: &Arc<Self>) -> io::Result<()> {
        let members = self.peers.members.when_changed_or(|_| false);
        let timer = Timer::new("deaths").after(LOOK_EVERY).polls(LOOK_EVERY, members);
        timer.start(self, |this| {
            this.look_for_dead().unwrap_or_else(|error| {
                tracing::warn!(error = error.message, "looking for dead nodes");
                Next::Within(LOOK_EVERY)
            })
        })
    }

    /// Looks for nodes that this voter has not answered for a while. The next look is due when the first could be dead.
    fn look_for_dead(&self) -> Result<Next, Failure> {
        let table = self.peers.members.table();
        let voters = voters(&table);
        if voters.len() < 2 || !voters.contains(&self.peers.own()) {
            return Ok(Next::Idle);
        }
        let others = self.peers.members.others();
        let silences = self.leases.silence(others.clone()).map_err(nest_failure)?;
        let longest = silences.iter().map(|it| it.lasts).max().unwrap_or_default();
        if longest < DEAD {
            return Ok(Next::Within(DEAD - longest + FIRST_WITHIN));
        }
        let is_silent = others
            .iter()
            .zip(&silences)
            .filter(|(_, silence)| silence.lasts >= DEAD);
        self.declare_dead(&table, &voters, is_silent.map(|(node, _)| *node).collect())?;
        Ok(Next::Within(LOOK_EVERY))
    }

    /// Has those of the silent nodes declared dead that a majority of the voters refuses.
    fn declare_dead(&self, table: &Members, voters: &[Slot], mut silent: Vec<Slot>) -> Result<(), Failure> {
        // One voter is enough, and several would hinder each other.
        let first = || {
            voters
                .iter()
                .find(|voter| !silent.contains(voter) && !self.abstains(**voter))
        };
        if first() != Some(&self.peers.own()) {
            return Ok(());
        }
        let asked: Vec<Slot> = voters.iter().copied().filter(|voter| !silent.contains(voter)).collect();
        // Do not refuse leases to a node that cannot be called dead. The refusal would last until the members change.
        let unproven = self.unproven(table, silent.clone(), &asked);
        silent.retain(|node| !unproven.contains(node));
        if silent.is_empty() {
            return Ok(());
        }
        let question = RefuseLeases {
            view: table.number,
            nodes: silent.clone(),
        };
        let answers = self.peers.ask_each(&asked, &question, LOOK_WITHIN);
        let answers: Vec<Refused> = answers.into_iter().filter_map(|(_, answer)| answer.ok()).collect();
        let is_dead = |node: &Slot| {
            let refusing = answers.iter().filter(|answer| answer.refused.contains(node)).count();
            let mut has_shown_it = answers.iter().map(|answer| answer.bound.contains(node));
            refusing * 2 > voters.len() && (is_bound(table, *node) || has_shown_it.any(|has| has))
        };
        let dead: Vec<Slot> = silent.into_iter().filter(is_dead).collect();
        if dead.is_empty() {
            return Ok(());
        }
        for node in &dead {
            self.events.record(&What::Silent(self.peers.name(*node)));
        }
        self.change(|nodes: &mut Vec<ClusterNode>, number| {
            // The voters refuse them only until the next view.
            if number == table.number + 1 {
                let dead = nodes.iter_mut().filter(|node| dead.contains(&node.slot));
                dead.for_each(|node| node.is_away = true);
            }
            Ok(())
        })
        .map(drop)
    }
}

/// Makes the socket for heartbeats. Init still has that of the daemon before, so both must be allowed to use the port.
fn beat_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let family = address.as_any().address_family();
    let socket = net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    net::sockopt::set_socket_reuseport(&socket, true)?;
    // A machine that shuts down may have lost the address. The option also holds for IPv6.
    net::sockopt::set_ip_freebind(&socket, true)?;
    net::bind(&socket, &address)?;
    Ok(UdpSocket::from(socket))
}
