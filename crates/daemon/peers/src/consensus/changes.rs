//! Changes the table of members by a vote.

use super::votes::{Precedence, Undecided};
use super::{Consensus, MembersUpdate};
use crate::config::{NodeConfig, Tunnel};
use crate::failure::{failure, invalid, passing, unreachable};
use crate::members::member;
use crate::patience::{Manner, OVERTIME};
use crate::{LOOK_WITHIN, PeerError, Request, RequestHandlers, request};
use dunlin_cluster::views::{successor, voters};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, Members, NodeKey};
use dunlin_proto::register::Register;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a vote may take.
const DECIDE_WITHIN: Duration = Duration::from_secs(6);
/// How long a change may lose to others.
const CONTEND_WITHIN: Duration = Duration::from_secs(30);
/// How long a voter may take to answer: after the vote, it tells all members.
const CHANGE_WITHIN: Duration = Duration::from_secs(8);
/// The kind of the passing failure after which the next voter is asked.
const ABSTAINS: FailureKind = FailureKind::Other;

/// Asks a voter to let a node in. The reply is the new table.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Admit {
    pub name: String,
    pub slot: Option<Slot>,
    /// Whether it will only vote.
    #[serde(default)]
    pub is_witness: bool,
    pub address: std::net::SocketAddr,
    pub key: NodeKey,
    /// The newest protocol that it speaks.
    #[serde(default)]
    pub protocol: u32,
}

request!(Admit, "admit", Members);

/// Asks a voter to count on the calling node from now on.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Enter {
    /// Whether the node obeys leases.
    pub is_bound: bool,
}

request!(Enter, "enter", ());

/// Tells a voter that the calling node leaves the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Leave;

request!(Leave, "leave", ());

/// Asks a voter to remove nodes that are off.
#[derive(Debug, Serialize, Deserialize)]
struct Remove {
    slots: Vec<Slot>,
    /// Whether these nodes are so many that the others have no majority. Then the called node decides alone.
    is_forced: bool,
}

request!(Remove, "remove nodes", ());

pub(super) fn serve(consensus: &Arc<Consensus>, handlers: &mut RequestHandlers) {
    handlers.add(consensus, |consensus, _, request: Admit| consensus.register(&request));
    handlers.add(consensus, |consensus, from, Enter { is_bound }| {
        consensus.let_in(from, is_bound)
    });
    handlers.add(consensus, |consensus, from, Leave| consensus.dismiss(&[from]));
    handlers.add(consensus, |consensus, _, Remove { slots, is_forced }| match is_forced {
        true => consensus.impose(&slots),
        false => consensus.dismiss(&slots),
    });
}

impl Consensus {
    /// Removes nodes that are off. Their programs, and memory that was only there, count as lost on all members. Refuses while
    /// one of them answers: it has to leave by itself, so that its programs do not run on unknown.
    ///
    /// If the remaining voters are no majority, all nodes that do not answer must be named. Then the person who says that
    /// they are off takes the place of the vote.
    pub fn remove(&self, slots: &[Slot]) -> Result<(), Failure> {
        let table = self.peers.members.table();
        let members: Vec<Slot> = table.all().map(|node| node.slot).collect();
        let alive = self.answering();
        if let Some(slot) = slots.iter().find(|slot| alive.contains(slot)) {
            let message = format!("node {} is alive", self.peers.name(*slot));
            return invalid(message, "give `dunlin leave` there");
        }
        let voters = voters(&table);
        if voters.iter().filter(|voter| alive.contains(voter)).count() * 2 > voters.len() {
            let (slots, is_forced) = (slots.to_vec(), false);
            return self.ask_voter(&Remove { slots, is_forced });
        }
        let rest = || members.iter().filter(|slot| !slots.contains(slot));
        let silent = rest().filter(|slot| !alive.contains(slot));
        let silent: Vec<String> = silent.map(|slot| self.peers.name(*slot)).collect();
        if !silent.is_empty() {
            let message = format!(
                "without them, the cluster has no majority, and {} is silent, too",
                silent.join(", ")
            );
            return invalid(message, "start it, or name all nodes that are off");
        }
        // All ask the same node, so two persons cannot decide differently.
        let first = rest().next().copied().unwrap_or(self.peers.own());
        let (slots, is_forced) = (slots.to_vec(), true);
        let answer = self
            .peers
            .ask_within(first, &Remove { slots, is_forced }, CHANGE_WITHIN);
        answer.map_err(|error| unreachable(&error))
    }

    /// Has a voter carry out a request. Repeating these requests does no harm, so a patient thread does that while a
    /// majority is only slow.
    pub(super) fn ask_voter<R: Request>(&self, request: &R) -> Result<R::Reply, Failure> {
        self.ask_which_voter(request).map(|(_, reply)| reply)
    }

    /// The same, with the voter that has answered.
    pub(super) fn ask_which_voter<R: Request>(&self, request: &R) -> Result<(Slot, R::Reply), Failure> {
        let manner = Manner::of_thread();
        let limit = Instant::now() + CHANGE_WITHIN + OVERTIME;
        loop {
            let began = Instant::now();
            let answer = self.ask_voters_in_turn(request);
            let is_unanswered = matches!(&answer, Err(failure) if failure.kind == FailureKind::Unreachable);
            let is_late = is_unanswered && began.elapsed() > LOOK_WITHIN;
            if !(is_late && manner.has_overtime() && Instant::now() < limit && self.majority_can_vote()) {
                return answer;
            }
        }
    }

    /// Asks the voters, one after the other, until one answers. None gets overtime, because the next one may be quick.
    fn ask_voters_in_turn<R: Request>(&self, request: &R) -> Result<(Slot, R::Reply), Failure> {
        let manner = Manner::of_thread().without_overtime();
        let mut voters = voters(&self.peers.members.table());
        // This node comes first, if it is one.
        voters.sort_by_key(|slot| *slot != self.peers.own());
        let (mut silent, mut abstention) = (Vec::new(), None);
        for voter in voters {
            match self.peers.ask_in(&manner, voter, request, CHANGE_WITHIN) {
                Ok(reply) => return Ok((voter, reply)),
                Err(PeerError::Failed(failure)) if failure.is_passing && failure.kind == ABSTAINS => {
                    abstention = Some(failure)
                }
                Err(PeerError::Failed(failure)) => return Err(failure),
                Err(_) => silent.push(self.peers.name(voter)),
            }
        }
        let message = format!("no node answers that keeps the table of members: {}", silent.join(", "));
        let hint = "start one of them; `dunlin cluster remove` removes nodes that will not come back";
        Err(abstention.unwrap_or_else(|| failure(FailureKind::Unreachable, message, Some(hint))))
    }

    fn undecided(&self, why: Undecided) -> Failure {
        match why {
            Undecided::NoMajority => {
                let message =
                    "the nodes that keep the table of members have not agreed: a majority of them must answer";
                let hint = "`dunlin nodes` shows who is silent; the change may still be made when they are back";
                passing(FailureKind::Unreachable, message, hint)
            }
            Undecided::Abstains(error) => passing(
                ABSTAINS,
                self.cannot_store(&error),
                "make room there, or mend that disk",
            ),
        }
    }

    fn register(&self, request: &Admit) -> Result<Members, Failure> {
        self.change(|nodes, _| {
            if nodes.iter().any(|node| node.key == request.key) {
                // It has joined before, and the answer was lost.
                return Ok(());
            }
            let slot = place_of(request, nodes, &self.config)?;
            let at = nodes.partition_point(|node| node.slot < slot);
            let new = member(&request.name, slot, request.address, request.key);
            let (is_away, protocol) = (true, request.protocol);
            nodes.insert(
                at,
                ClusterNode {
                    is_away,
                    protocol,
                    ..new
                },
            );
            Ok(())
        })
    }

    fn let_in(&self, slot: Slot, is_bound: bool) -> Result<(), Failure> {
        let change = |nodes: &mut Vec<ClusterNode>, number: u64| {
            for node in nodes.iter_mut().filter(|node| node.slot == slot && node.is_away) {
                node.is_away = false;
                node.entered = if is_bound { number } else { 0 };
            }
            Ok(())
        };
        self.change(change)?;
        self.await_bound();
        Ok(())
    }

    fn dismiss(&self, slots: &[Slot]) -> Result<(), Failure> {
        let change = |nodes: &mut Vec<ClusterNode>, _: u64| {
            nodes.retain(|node| !slots.contains(&node.slot));
            Ok(())
        };
        self.change(change).map(drop)
    }

    /// Removes nodes without a vote.
    fn impose(&self, slots: &[Slot]) -> Result<(), Failure> {
        let table = self.peers.members.table();
        let mut nodes: Vec<ClusterNode> = table.all().cloned().collect();
        nodes.retain(|node| !slots.contains(&node.slot));
        if nodes.first().map(|node| node.slot) != Some(self.peers.own()) {
            let message = format!("node {} has another table of members", self.config.name);
            return invalid(message, "try again");
        }
        let decided = self.votes.decide_alone(&successor(&table, nodes));
        decided.map_err(|why| self.undecided(why))?;
        self.send_table();
        Ok(())
    }

    /// Has the voters decide on a change, and tells all members. `change` gets the nodes, and the number that the next table will
    /// have. It is repeated if another change is decided first, until it has nothing left to do.
    pub(super) fn change(
        &self,
        change: impl Fn(&mut Vec<ClusterNode>, u64) -> Result<(), Failure>,
    ) -> Result<Members, Failure> {
        self.change_table(Precedence::Replaces, |table, nodes, _| change(nodes, table.number + 1))
    }

    /// The same for any change. It gets the present table, and copies of its members and its register.
    pub(super) fn change_table(
        &self,
        precedence: Precedence,
        change: impl Fn(&Members, &mut Vec<ClusterNode>, &mut Register) -> Result<(), Failure>,
    ) -> Result<Members, Failure> {
        let latest = Instant::now() + CONTEND_WITHIN;
        let mut has_changed = false;
        loop {
            let table = self.peers.members.table();
            let mut nodes: Vec<ClusterNode> = table.all().cloned().collect();
            let mut changed = Members::clone(&table);
            change(&table, &mut nodes, &mut changed.register)?;
            if nodes.iter().eq(table.all()) && changed.register == table.register {
                if has_changed {
                    self.send_table();
                }
                return Ok(Members::clone(&table));
            }
            // Each decision shows that a majority answers, also if it is about another change.
            let deadline = latest.min(Instant::now() + DECIDE_WITHIN);
            let next = || {
                if precedence == Precedence::Yields {
                    self.amendments.add_to(&table, &mut changed.register);
                }
                successor(&changed, nodes)
            };
            let decided = self.votes.decide(table.number + 1, next, precedence, deadline);
            decided.map_err(|why| self.undecided(why))?;
            has_changed = true;
        }
    }

    /// Tells all members of the present table, unless the thread of another change has done so.
    fn send_table(&self) {
        let number = self.peers.members.table().number;
        let mut told = lock(&self.told);
        if *told >= number {
            return;
        }
        let members = Members::clone(&self.peers.members.table());
        *told = members.number;
        let others = self.peers.members.others();
        for (slot, answer) in self.peers.ask_each(&others, &MembersUpdate { members }, LOOK_WITHIN) {
            if let Err(error) = answer {
                tracing::info!(node = %self.peers.name(slot), %error, "it learns of the new members later");
            }
        }
    }
}

/// The slot that a new node gets. The error says what is in the way.
fn place_of(request: &Admit, members: &[ClusterNode], config: &NodeConfig) -> Result<Slot, Failure> {
    let taken = |slot: Slot| members.iter().find(|node| node.slot == slot);
    if let Some(node) = members.iter().find(|node| node.name == request.name) {
        let message = format!("there is a node {} already, at {}", node.name, node.address);
        return invalid(message, "choose another name by --name");
    }
    if let Some(node) = members.iter().find(|node| node.address == request.address) {
        let message = format!("node {} has the address {}", node.name, node.address);
        return invalid(message, "choose another address by --listen");
    }
    let tunnels = config
        .network
        .as_ref()
        .is_some_and(|network| network.tunnel == Tunnel::Always);
    if tunnels && (!request.address.is_ipv4() || request.address.port() != config.listen.port()) {
        let message = format!("{} does not fit `tunnel = true`", request.address);
        return invalid(message, "all nodes listen on IPv4, at the same port");
    }
    if !is_name(&request.name) {
        let message = format!("{:?} is no name for a node", request.name);
        return invalid(
            message,
            "a name has up to 63 letters, digits and hyphens, and begins with a letter",
        );
    }
    if request.slot.is_some_and(|slot| slot.is_witness() != request.is_witness) {
        return invalid("this slot is not one of its kind", "leave out --slot");
    }
    if let Some(slot) = request.slot {
        return match taken(slot) {
            Some(node) => invalid(format!("node {} has {slot}", node.name), "leave out --slot"),
            None if slot.0 >= config.modulus && !request.is_witness => invalid(
                format!("{slot} is not below the modulus {}", config.modulus),
                "leave out --slot",
            ),
            None => Ok(slot),
        };
    }
    let witnesses = Slot::FIRST_WITNESS.0..=u16::MAX;
    // Slot 0 comes last, because people count from 1.
    let nodes = (1..config.modulus).chain([0]);
    let free = match request.is_witness {
        true => witnesses.map(Slot).find(|slot| taken(*slot).is_none()),
        false => nodes.map(Slot).find(|slot| taken(*slot).is_none()),
    };
    let full = format!("all {} slots are taken", config.modulus);
    free.map_or(invalid(full, "another node must leave first"), Ok)
}

/// Whether a name can be part of a host name (RFC 1123), which it is in the nests.
pub fn is_name(name: &str) -> bool {
    let is_fine = |c: char| c.is_ascii_alphanumeric() || c == '-';
    name.len() <= 63 && name.starts_with(|c: char| c.is_ascii_alphabetic()) && name.chars().all(is_fine)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(name: &str, slot: Option<u16>, address: &str) -> Admit {
        Admit {
            name: name.into(),
            slot: slot.map(Slot),
            is_witness: false,
            address: address.parse().unwrap(),
            key: NodeKey([9; 32]),
            protocol: dunlin_proto::PROTOCOL,
        }
    }

    #[test]
    fn a_node_gets_a_free_slot_or_a_reason() {
        let config = NodeConfig::founding("test", 3, "10.0.0.1:7117".parse().unwrap());
        let mut members = Vec::new();
        let mut place = |name: &str, slot, address| -> Result<u16, String> {
            let request = request(name, slot, address);
            let slot = place_of(&request, &members, &config).map_err(|failure| failure.message)?;
            members.push(member(name, slot, request.address, request.key));
            Ok(slot.0)
        };
        assert_eq!(place("a", None, "10.0.0.1:7117"), Ok(1));
        assert!(
            place("a", None, "10.0.0.2:7117")
                .unwrap_err()
                .contains("node a already")
        );
        assert!(place("b", None, "10.0.0.1:7117").unwrap_err().contains("node a has"));
        assert!(place("b", Some(1), "10.0.0.2:7117").unwrap_err().contains("node a has"));
        assert!(place("b", Some(3), "10.0.0.2:7117").unwrap_err().contains("modulus 3"));
        assert!(place("b.c", None, "10.0.0.2:7117").unwrap_err().contains("no name"));
        assert_eq!(place("b", None, "10.0.0.2:7117"), Ok(2));
        assert_eq!(place("c", None, "10.0.0.3:7117"), Ok(0));
        assert!(place("d", None, "10.0.0.4:7117").unwrap_err().contains("all 3 slots"));
    }
}
