//! Lets nodes join the cluster and leave it, and tells all members.
//!
//! Any voter can change the table of members, and the others ask one ([`changes`]). A majority of the voters decides, see
//! `dunlin_cluster::views`. Each change reaches all members that answer before the command returns. Those that were away ask
//! for the table when they are back, and now and then.
//!
//! `newcomer` is the other side: what a machine does that founds or joins a cluster.

mod amendments;
mod changes;
mod deaths;
mod disks;
mod leases;
pub mod newcomer;
mod register;
mod renewal;
mod votes;

pub use disks::disk_fault;

use crate::config::{NetworkConfig, NodeConfig};
use crate::events::Events;
use crate::timers::{self, Next, Timer};
use crate::untrusted::DeadlineStream;
use crate::{LOOK_WITHIN, PeerError, Peers, RequestHandlers, check_protocol, request};
use changes::{Admit, Enter, Leave};
use dunlin_proto::control::Failure;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, JoinReply, JoinRequest, Members, NodeKey, Token};
use dunlin_transport::Channel;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use votes::Votes;

pub use changes::is_name;
pub use leases::HeartbeatThread;

/// How often a node asks another one whether there is a newer table.
const ASK_EVERY: Duration = Duration::from_secs(3);
/// How long a starting node tries to reach any other one, and the pause between two attempts.
const NETWORK_WITHIN: Duration = Duration::from_secs(3);
const NETWORK_LOOK: Duration = Duration::from_millis(100);
/// How long a newcomer may take to read the answer.
const REPLY_WITHIN: Duration = Duration::from_secs(5);

/// Tells a node of a new table.
#[derive(Debug, Serialize, Deserialize)]
struct MembersUpdate {
    members: Members,
}

request!(MembersUpdate, "members", ());

/// Asks a node for its table, if that is newer.
#[derive(Debug, Serialize, Deserialize)]
struct GetMembers {
    newer_than: u64,
}

request!(GetMembers, "newer members", Option<Members>);

/// Changes who is a member.
pub struct Consensus {
    config: Arc<NodeConfig>,
    peers: Arc<Peers>,
    leases: Arc<HeartbeatThread>,
    votes: Arc<Votes>,
    amendments: amendments::Amendments,
    /// The number of the last table that this node has sent to all members. Held while it sends one.
    told: Mutex<u64>,
    events: Arc<Events>,
    /// Held while this node gets a new key.
    renewing: Mutex<()>,
    /// Held while refusals of leases are added to their file.
    refusing: Mutex<()>,
    /// Whether this node shuts down.
    is_retiring: AtomicBool,
}

impl Consensus {
    /// Changes nothing yet. Fails if the promises that this node has made in votes cannot be read.
    pub fn new(
        config: Arc<NodeConfig>,
        peers: Arc<Peers>,
        leases: HeartbeatThread,
        events: Arc<Events>,
    ) -> io::Result<Arc<Consensus>> {
        let leases = Arc::new(leases);
        Ok(Arc::new(Consensus {
            votes: Votes::open(&config, peers.clone(), leases.clone())?,
            leases,
            config,
            peers,
            events,
            amendments: Default::default(),
            told: Mutex::default(),
            renewing: Mutex::default(),
            refusing: Mutex::default(),
            is_retiring: AtomicBool::new(false),
        }))
    }

    /// Starts to look for newer tables, and to renew the node's key.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        self.begin_beats()?;
        self.votes.start()?;
        self.watch_deaths()?;
        let mut turn = 0;
        // The news of a table may be lost.
        Timer::new("members").after(ASK_EVERY).start(self, move |this| {
            this.keep_up(turn);
            turn += 1;
            Next::Within(ASK_EVERY)
        })
    }

    /// Looks for a newer table on one other node after the other.
    fn keep_up(&self, turn: usize) {
        let others = self.peers.members.others();
        let asked = others.get(turn % others.len().max(1));
        self.ask_for_newer(asked.map_or(&[], std::slice::from_ref));
        if let Err(error) = self.renew_if_due() {
            tracing::info!(error = error.message, "the node keeps its key for now");
        }
    }

    /// Learns who has joined or left while this daemon did not run, and whether this node was called dead. After a reboot, the
    /// network may need a moment.
    pub fn catch_up(&self) {
        let is_reached = || self.ask_for_newer(&self.peers.members.others());
        timers::wait_until(NETWORK_WITHIN, NETWORK_LOOK, is_reached);
    }

    /// Returns `false` if none of these nodes can be reached.
    fn ask_for_newer(&self, nodes: &[Slot]) -> bool {
        let question = GetMembers {
            newer_than: self.peers.members.table().number,
        };
        let mut is_reached = nodes.is_empty();
        for (_, answer) in self.peers.ask_all(nodes, &question, LOOK_WITHIN) {
            is_reached |= match &answer {
                // The machine runs, and its daemon does not.
                Err(PeerError::Unreachable { source, .. }) => source.kind() == io::ErrorKind::ConnectionRefused,
                Err(_) => false,
                Ok(_) => true,
            };
            if let Ok(Some(members)) = answer {
                self.votes.learn(&members);
            }
        }
        is_reached
    }

    /// Registers the requests of other nodes that this module answers.
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |consensus, _, MembersUpdate { members }| {
            consensus.votes.learn(&members);
            Ok(())
        });
        handlers.add(self, |consensus, _, GetMembers { newer_than }| {
            let table = consensus.peers.members.table();
            Ok((table.number > newer_than).then(|| Members::clone(&table)))
        });
        changes::serve(self, handlers);
        deaths::serve(self, handlers);
        disks::serve(self, handlers);
        register::serve(self, handlers);
        renewal::serve(self, handlers);
        votes::serve(&self.votes, handlers);
    }

    /// Makes a token with which one node can join.
    pub fn token(&self) -> io::Result<Token> {
        let own = self.peers.members.node(self.peers.own());
        let own = own.ok_or_else(|| io::Error::other("this node was removed from the cluster"))?;
        Ok(Token {
            key: own.key,
            secret: self.peers.tokens.issue()?,
        })
    }

    /// Answers a node that wants to join.
    pub fn serve_newcomer(&self, request: &JoinRequest, key: NodeKey, stream: &Channel) -> io::Result<()> {
        const UNUSABLE: &str = "this token cannot be used: it was used before, is older than 15 minutes, or was made before \
                                the daemon was restarted; hint: `dunlin cluster token` makes another";
        let tokens = &self.peers.tokens;
        let joined = match tokens.take(request.secret) {
            Some(ends) => self
                .introduce(request, key)
                .inspect_err(|_| tokens.give_back(request.secret, ends)),
            None => Err(UNUSABLE.into()),
        };
        let reply = joined.unwrap_or_else(|reason| JoinReply::Refused { reason });
        DeadlineStream::new(stream, Instant::now() + REPLY_WITHIN).write_frame(&reply)
    }

    fn introduce(&self, request: &JoinRequest, key: NodeKey) -> Result<JoinReply, String> {
        check_protocol(request.protocol, request.oldest)?;
        let config = &self.config;
        if request.cluster.as_ref().is_some_and(|name| *name != config.cluster) {
            return Err(format!(
                "this is cluster {:?}; hint: correct `cluster` there",
                config.cluster
            ));
        }
        if request.modulus.is_some_and(|modulus| modulus != config.modulus) {
            return Err(format!(
                "the modulus here is {}; hint: correct `modulus` there",
                config.modulus
            ));
        }
        let admit = Admit {
            name: request.name.clone(),
            slot: request.slot,
            is_witness: request.is_witness,
            address: request.address,
            key,
            protocol: request.protocol,
        };
        let in_words = |failure: Failure| match failure.hint {
            Some(hint) => format!("{}; hint: {hint}", failure.message),
            None => failure.message,
        };
        let members = self.ask_voter(&admit).map_err(in_words)?;
        let joined = members.all().find(|node| node.key == key);
        let joined = joined.ok_or("the cluster has not entered it")?;
        Ok(JoinReply::Joined {
            slot: joined.slot,
            configuration: self.configuration_of(joined)?,
            members,
        })
    }

    /// A configuration for a new node: what must be the same everywhere, and else the defaults.
    fn configuration_of(&self, node: &ClusterNode) -> Result<String, String> {
        let config = NodeConfig {
            name: node.name.clone(),
            slot: node.slot.0,
            listen: node.address,
            shared: self.config.shared.clone(),
            cpu: self.config.cpu.clone(),
            network: self.config.network.clone().map(|network| NetworkConfig {
                outside_device: None,
                localhost_ports: Vec::new(),
                ..network
            }),
            ..NodeConfig::founding(&self.config.cluster, self.config.modulus, node.address)
        };
        config.to_text()
    }

    /// Whether the other nodes do not count on this one, because it has just joined, or was called dead.
    pub fn is_away(&self) -> bool {
        let own = self.peers.members.node(self.peers.own());
        own.is_some_and(|own| own.is_away) && !self.is_retiring.load(Ordering::Relaxed)
    }

    /// The members whose daemons answer.
    pub fn answering(&self) -> Vec<Slot> {
        let members = Vec::from_iter(self.peers.members.table().all().map(|node| node.slot));
        let answers = self
            .peers
            .ask_each(&members, &GetMembers { newer_than: u64::MAX }, LOOK_WITHIN);
        answers
            .into_iter()
            .filter_map(|(slot, answer)| answer.ok().map(|_| slot))
            .collect()
    }

    /// Has the other nodes count on this one. What they have called dead must have ended.
    pub fn enter(&self) -> Result<(), Failure> {
        self.ask_voter(&Enter { is_bound: true })
    }

    /// Has this node leave the cluster. From then on, the others refuse its calls.
    pub fn leave(&self) -> Result<(), Failure> {
        self.ask_voter(&Leave)
    }
}
