//! Makes a cluster of daemons: who is a member, who is alive, and how one asks another. As the lowest crate of the
//! daemon, it also has the [configuration](config), the [timers] and the history of [events]. [`consensus`] has the
//! votes and the leases.
//!
//! A connection is encrypted, and both ends prove who they are, before anything else is read (the crate `transport`). Then
//! a greeting says for which [`Purpose`] it is. Only the [members] of the cluster may call, and new nodes
//! that bring a [token](tokens).
//! Requests ([`Request`]) use a small pool of idle connections, and a connection carries one request at a time.
//!
//! A request that may have reached a peer is never sent again: the caller gets [`PeerError::Lost`], and must find out
//! whether the request was carried out.

pub mod config;
mod connect;
mod connections;
pub mod consensus;
mod entrance;
pub mod events;
pub mod exports;
pub mod failure;
pub mod members;
mod overtime;
pub mod patience;
mod pool;
mod requests;
pub mod speed;
#[cfg(test)]
mod tests;
pub mod timers;
mod tokens;
pub mod transfer;
pub mod untrusted;
pub mod watcher;

use crate::config::NodeConfig;
use crate::members::Membership;
use crate::untrusted::DeadlineStream;
use connections::in_words;
use dunlin_files::barrier::Barrier;
use dunlin_proto::control::Failure;
use dunlin_proto::form;
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{JoinRequest, NodeKey};
use dunlin_proto::peer::{Hello, Purpose, Welcome};
use dunlin_proto::{OLDEST_PROTOCOL, PROTOCOL};
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_transport::{Channel, Endpoint, Identity};
use entrance::Entrance;
use overtime::{Allowance, PatientStream};
use patience::Manner;
use pool::Pool;
use requests::{Answer, Call};
use rustix::event::PollFlags;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, OnceLock, RwLock};
use std::time::{Duration, Instant};
use tokens::Tokens;

pub use connect::tune;
pub use entrance::Place;
pub use requests::{Reached, Request, RequestHandlers};

/// How long a peer may take to answer a request, unless the caller says otherwise.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How long connecting and the greeting may take.
const GREET_WITHIN: Duration = Duration::from_secs(3);
/// The longest greeting that is read.
const MAX_HELLO_BYTES: usize = 4096;
/// How many idle connections are kept for each peer, and how many spare ones.
const MAX_IDLE: usize = 4;
const MAX_SPARES: usize = 8;
/// How long a caller may take to prove itself, and a member to name the purpose of its connection.
const WAITS_FOR: Duration = Duration::from_secs(30);
/// How long a spare connection is used. The other end must not give it up just then.
const SPARE_LASTS: Duration = Duration::from_secs(20);

/// Why a request to a peer failed. Each variant says whether the peer may have carried it out.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The cluster has no node with this slot. Nothing was sent.
    #[error("{0} is no node of this cluster")]
    Unknown(Slot),
    /// The node has not started yet, or was voted dead. Nothing was sent.
    #[error("node {0} is away")]
    Away(String),
    /// No connection could be made, or the greeting failed. The request was not sent.
    #[error("node {name} at {address} does not answer: {source}")]
    Unreachable {
        /// The node's name.
        name: String,
        /// The node's address.
        address: SocketAddr,
        /// The error of the socket.
        source: io::Error,
    },
    /// The peer rejected the greeting. The request was not sent.
    #[error("node {name} refuses: {reason}")]
    Refused {
        /// The node's name.
        name: String,
        /// The reason that the peer gave.
        reason: String,
    },
    /// The connection broke, or the time ran out, after the request was sent. The peer may have carried it out.
    #[error("node {name} was lost before it answered `{request}`: {source}; what was asked may have been done")]
    Lost {
        /// The node's name.
        name: String,
        /// The request's name.
        request: String,
        /// The error of the socket.
        source: io::Error,
    },
    /// The peer answered that the request failed.
    #[error("{}", .0.message)]
    Failed(Failure),
    /// The peer runs a version that does not know the request, or not in this form. It did nothing.
    #[error("node {name} does not know the request {request:?}")]
    NotUnderstood {
        /// The node's name.
        name: String,
        /// The name of the request ([`Request::NAME`]).
        request: &'static str,
    },
}

/// The reply of each node that was asked.
pub type Replies<R> = Vec<(Slot, Result<<R as Request>::Reply, PeerError>)>;

/// How long the other nodes may take to answer while a user waits.
pub const LOOK_WITHIN: Duration = Duration::from_millis(1500);

/// The connections to all nodes of the cluster.
pub struct Peers {
    cluster: String,
    boot: u64,
    /// The source address of outgoing calls. `None` if this node listens on all addresses.
    source: Option<IpAddr>,
    /// The nodes of the cluster.
    pub members: Arc<Membership>,
    /// Encrypts in the name of this node. It is replaced when the node gets another key.
    endpoint: RwLock<Endpoint>,
    /// Connections for requests.
    idle: Pool,
    /// Connections that are encrypted already, and wait for a purpose.
    spares: Pool,
    /// The nodes that have used up the overtime of a request, and have answered none since. They get no more.
    hung: Mutex<BTreeSet<Slot>>,
    handlers: OnceLock<RequestHandlers>,
    /// The tokens with which new nodes may join.
    pub tokens: Arc<Tokens>,
    entrance: Entrance,
    /// The file service arms it.
    pub barrier: Barrier,
}

/// Who is at the other end of a connection that another node has opened.
pub enum Visitor {
    /// A member of the cluster, and what it wants.
    Member(Hello, Channel),
    /// A new node that may ask to join.
    Newcomer(Box<JoinRequest>, NodeKey, Channel),
}

impl Peers {
    /// A random number that identifies this run of the daemon.
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// Connects to no node yet. `boot` identifies this run of the daemon.
    pub fn new(config: &NodeConfig, members: Arc<Membership>, identity: &Identity, boot: u64) -> Peers {
        let ip = config.listen.ip();
        let tokens = Arc::<Tokens>::default();
        Peers {
            cluster: config.cluster.clone(),
            boot,
            source: (!ip.is_unspecified()).then_some(ip),
            endpoint: RwLock::new(endpoint(identity, &members, &tokens)),
            members,
            idle: Pool::new(MAX_IDLE, Duration::MAX),
            spares: Pool::new(MAX_SPARES, SPARE_LASTS),
            hung: Mutex::default(),
            handlers: OnceLock::new(),
            tokens,
            entrance: Entrance::default(),
            barrier: Barrier::default(),
        }
    }

    /// Proves this node by another key from now on. Open connections stay.
    pub fn use_identity(&self, identity: &Identity) {
        let new = endpoint(identity, &self.members, &self.tokens);
        *self.endpoint.write().ignore_poison() = new;
    }

    /// Closes what is open to and from nodes that are no members any more.
    pub fn close_others(&self) {
        let is_member = |slot| self.members.node(slot).is_some();
        self.entrance.close_others(is_member);
        self.idle.retain(is_member);
    }

    /// Forgets the idle connections to a node that has lost everything. If it has lost its power, it has closed none of them.
    pub fn forget_connections(&self, node: Slot) {
        self.idle.retain(|other| other != node);
        self.spares.retain(|other| other != node);
    }

    fn endpoint(&self) -> Endpoint {
        self.endpoint.read().ignore_poison().clone()
    }

    /// Sets the requests that this node answers. Panics if called twice.
    pub fn serve(&self, handlers: RequestHandlers) {
        assert!(
            self.handlers.set(handlers).is_ok(),
            "the handlers of a node are set once"
        );
    }

    /// Answers the requests on a connection that a peer has opened, until the peer closes it.
    pub fn answer_all(&self, from: Slot, stream: &mut Channel) -> io::Result<()> {
        loop {
            let call: Call = match frame::read(stream) {
                Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                read => read?,
            };
            let answer = self.answer(from, &call);
            if self.handlers.get().is_some_and(|all| all.is_of_programs(&call)) {
                self.await_caches();
            }
            frame::write(stream, &answer)?;
        }
    }

    /// Waits until no other node caches what programs here have changed. Call it before word of a program leaves this node.
    pub fn await_caches(&self) {
        self.barrier.pass();
    }

    fn answer(&self, from: Slot, call: &Call) -> Answer {
        self.handlers
            .get()
            .map_or(Answer::Unknown, |handlers| handlers.answer(from, call))
    }

    /// The slot of this node.
    pub fn own(&self) -> Slot {
        self.members.own()
    }

    /// Whether a node is dead, or has left the cluster.
    pub fn is_dead(&self, node: Slot) -> bool {
        node != self.own() && !self.members.table().is_living(node)
    }

    /// The slots of all other nodes, but those that are [away](dunlin_proto::members::ClusterNode::is_away).
    pub fn others(&self) -> Vec<Slot> {
        let mut others = self.members.others();
        others.retain(|slot| !slot.is_witness());
        others
    }

    /// The names of the nodes and witnesses that are [away](dunlin_proto::members::ClusterNode::is_away).
    pub fn away(&self) -> Vec<String> {
        let table = self.members.table();
        let away = table.all().filter(|node| node.is_away && node.slot != self.own());
        away.map(|node| node.name.clone()).collect()
    }

    /// The name of a node, or its slot as text if the cluster does not have it.
    pub fn name(&self, slot: Slot) -> String {
        self.members
            .node(slot)
            .map_or_else(|| slot.to_string(), |node| node.name)
    }

    /// The slot of the node with this name.
    pub fn slot_of(&self, name: &str) -> Option<Slot> {
        self.members.slot_of(name)
    }

    /// Sends a request and waits up to [`ANSWER_WITHIN`] for the answer, or as the thread's [`patience`] says. A request to
    /// this node itself uses no connection.
    pub fn ask<R: Request>(&self, to: Slot, request: &R) -> Result<R::Reply, PeerError> {
        self.ask_within(to, request, ANSWER_WITHIN)
    }

    /// Like [`Peers::ask`], with another limit than [`ANSWER_WITHIN`].
    pub fn ask_within<R: Request>(&self, to: Slot, request: &R, within: Duration) -> Result<R::Reply, PeerError> {
        self.ask_in(&Manner::of_thread(), to, request, within)
    }

    fn ask_in<R: Request>(
        &self,
        manner: &Manner,
        to: Slot,
        request: &R,
        within: Duration,
    ) -> Result<R::Reply, PeerError> {
        let lost = |source| self.lost(to, R::NAME, source);
        if manner.has_given_up(to) {
            return Err(lost(io::ErrorKind::TimedOut.into()));
        }
        let call = Call::of(request).map_err(lost)?;
        if R::IS_OF_PROGRAMS {
            self.await_caches();
        }
        let answer = match to == self.own() {
            true => self.answer(to, &call),
            false => self
                .exchange(&call, Allowance::new(self, manner, to, within))
                .inspect_err(|_| manner.give_up(to))?,
        };
        match answer {
            Answer::Reply(bytes) => form::decode(&bytes).map_err(lost),
            Answer::Failed(failure) => Err(PeerError::Failed(failure)),
            Answer::Unknown => Err(PeerError::NotUnderstood {
                name: self.name(to),
                request: R::NAME,
            }),
        }
    }

    /// Sends a request over an idle connection, or a new one, and waits for the answer.
    fn exchange(&self, call: &Call, mut allowance: Allowance<'_>) -> Result<Answer, PeerError> {
        let to = allowance.node;
        let stream = match self.idle.take(to) {
            Some(stream) => stream,
            None => self.open_within(&mut allowance, Purpose::Rpc)?,
        };
        let lost = |source| self.lost(to, call.name(), source);
        let mut patient = PatientStream::new(&stream, allowance);
        frame::write(&mut patient, call).map_err(lost)?;
        patient.flush().map_err(lost)?;
        let answer = frame::read(&mut patient).map_err(lost)?;
        lock(&self.hung).remove(&to);
        if patient.finish().is_ok() {
            self.idle.put(to, stream);
        }
        Ok(answer)
    }

    fn lost(&self, node: Slot, request: &str, source: io::Error) -> PeerError {
        let (name, request, source) = (self.name(node), request.to_owned(), in_words(source));
        PeerError::Lost { name, request, source }
    }

    /// Sends a request to all other nodes at the same time, and waits for their answers. No node gets overtime, so that a
    /// slow one does not hold up work that can do without it.
    pub fn ask_others<R: Request<Reply: Send> + Sync>(&self, request: &R, within: Duration) -> Replies<R> {
        self.ask_each(&self.others(), request, within)
    }

    /// Like [`Peers::ask_others`], for these nodes only.
    pub fn ask_each<R: Request<Reply: Send> + Sync>(
        &self,
        slots: &[Slot],
        request: &R,
        within: Duration,
    ) -> Replies<R> {
        self.ask_each_in(&Manner::of_thread().without_overtime(), slots, request, within)
    }

    /// Like [`Peers::ask_each`], for work that needs all answers. Each request has the [`patience`] of this thread.
    pub fn ask_all<R: Request<Reply: Send> + Sync>(&self, slots: &[Slot], request: &R, within: Duration) -> Replies<R> {
        self.ask_each_in(&Manner::of_thread(), slots, request, within)
    }

    fn ask_each_in<R: Request<Reply: Send> + Sync>(
        &self,
        manner: &Manner,
        slots: &[Slot],
        request: &R,
        within: Duration,
    ) -> Replies<R> {
        if let [slot] = *slots {
            return vec![(slot, self.ask_in(manner, slot, request, within))];
        }
        std::thread::scope(|scope| {
            let calls: Vec<_> = slots
                .iter()
                .map(|slot| (*slot, scope.spawn(|| self.ask_in(manner, *slot, request, within))))
                .collect();
            let lost = |slot| self.lost(slot, R::NAME, io::Error::other("the call panicked"));
            calls
                .into_iter()
                .map(|(slot, call)| (slot, call.join().unwrap_or_else(|_| Err(lost(slot)))))
                .collect()
        })
    }

    /// Asks all other nodes for something that a user waits for. Returns the replies, and the names of the nodes that did not
    /// answer within [`LOOK_WITHIN`].
    pub fn survey<R: Request<Reply: Send> + Sync>(&self, request: &R) -> (Vec<R::Reply>, Vec<String>) {
        let (mut replies, mut silent) = (vec![], vec![]);
        for (slot, reply) in self.ask_others(request, LOOK_WITHIN) {
            match reply {
                Ok(reply) => replies.push(reply),
                Err(_) => silent.push(self.name(slot)),
            }
        }
        (replies, silent)
    }

    /// Enters a connection that somebody has opened. Keep the result as long as the connection.
    pub fn expect(&self, stream: &TcpStream) -> io::Result<Place> {
        self.entrance.enter(stream)
    }

    /// Finds out who has opened a connection. Strangers learn nothing but that TLS is spoken here. A member that is refused is
    /// told why before this returns the error.
    pub fn greet(&self, stream: TcpStream, place: &Place) -> io::Result<Visitor> {
        connect::tune(&stream)?;
        // A busy node would fall further behind by the handshakes of callers who have given up.
        if dunlin_sys::poll::until(&stream, PollFlags::RDHUP, Instant::now())? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // Either end may be slow. The entrance limits the number of strangers who make use of that.
        let deadline = Instant::now() + WAITS_FOR;
        let (channel, key) = self.endpoint().accept(stream, deadline)?;
        let Some(from) = self.members.owner_of(&key) else {
            let request = DeadlineStream::new(&channel, deadline).read_frame(MAX_HELLO_BYTES)?;
            return Ok(Visitor::Newcomer(request, key, channel));
        };
        place.belongs_to(from);
        // A member may have made the connection ahead of time.
        let mut waiting = DeadlineStream::new(&channel, Instant::now() + WAITS_FOR);
        let hello: Hello = waiting.read_frame(MAX_HELLO_BYTES)?;
        let deadline = Instant::now() + GREET_WITHIN;
        let welcome = match self.admit(&hello, from) {
            Ok(()) => Welcome::Accepted { boot: self.boot },
            Err(reason) => Welcome::Refused { reason },
        };
        DeadlineStream::new(&channel, deadline).write_frame(&welcome)?;
        match welcome {
            Welcome::Accepted { .. } => Ok(Visitor::Member(hello, channel)),
            Welcome::Refused { reason } => Err(io::Error::new(io::ErrorKind::PermissionDenied, reason)),
        }
    }

    fn admit(&self, hello: &Hello, from: Slot) -> Result<(), String> {
        check_protocol(hello.protocol, hello.oldest)?;
        if hello.cluster != self.cluster {
            return Err(format!(
                "this node is of cluster {:?}, not of {:?}",
                self.cluster, hello.cluster
            ));
        }
        if hello.from != from {
            return Err(format!("it calls itself {}, and its key is that of {from}", hello.from));
        }
        Ok(())
    }
}

/// Whether a node with these protocol versions and this one understand each other. The error is for people.
pub fn check_protocol(newest: u32, oldest: u32) -> Result<(), String> {
    if newest < OLDEST_PROTOCOL || oldest > PROTOCOL {
        return Err(format!(
            "protocol {newest} is not spoken here, {OLDEST_PROTOCOL} to {PROTOCOL} are; hint: install the same \
             release on all members (\"Upgrading\" in the manual)"
        ));
    }
    Ok(())
}

/// Encrypts in the name of `identity`, and trusts the members. While there are tokens, it also accepts other keys, with which
/// [`Peers::greet`] allows nothing but to join.
fn endpoint(identity: &Identity, members: &Arc<Membership>, tokens: &Arc<Tokens>) -> Endpoint {
    let (members, tokens) = (members.clone(), tokens.clone());
    Endpoint::new(identity, move |key| {
        members.owner_of(key).is_some() || tokens.are_there()
    })
}
