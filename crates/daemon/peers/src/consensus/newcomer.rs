//! What a machine does that founds a cluster, or joins one. Its daemon does not run yet.

use crate::config::NodeConfig;
use crate::config::make_private;
use crate::members::{self, KEY, MEMBERS};
use crate::untrusted::DeadlineStream;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{JoinReply, JoinRequest, Members, Token};
use dunlin_proto::{OLDEST_PROTOCOL, PROTOCOL};
use dunlin_transport::{Endpoint, Identity};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

/// How long connecting and the handshake may take.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// How long the member may take to answer: the voters decide, and all members are told.
const JOIN_WITHIN: Duration = Duration::from_secs(15);
/// The longest answer that is read.
const MAX_REPLY_BYTES: usize = 4 << 20;

/// Why a machine could not found or join a cluster. It belongs to none then, unless the error says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum NewcomerError {
    /// The node belongs to a cluster already.
    #[error("node {name} belongs to a cluster already; hint: `dunlin leave` first, or name another --config")]
    Member {
        /// The node's name.
        name: String,
    },
    /// A file could not be read or written.
    #[error("{what}: {source}")]
    File {
        /// The file, or what it is for.
        what: String,
        /// The error of the system call.
        source: io::Error,
    },
    /// The member does not answer, or is another one than that which made the token.
    #[error("{address}: {source}; hint: is the address that of the node which made the token?")]
    Unreachable {
        /// The member's address.
        address: SocketAddr,
        /// The error of the connection.
        source: io::Error,
    },
    /// The cluster does not let this node in.
    #[error("{0}")]
    Refused(String),
}

/// What a node that joins wants to be.
#[derive(Debug, Clone, Default)]
pub struct Wishes {
    /// Its name.
    pub name: String,
    /// Its slot.
    pub slot: Option<Slot>,
    /// The address on which its daemon will listen. `None`: the one from which it reaches the member, and the same port.
    pub listen: Option<SocketAddr>,
    /// The cluster's name, if the configuration has one.
    pub cluster: Option<String>,
    /// The modulus, if the configuration has one.
    pub modulus: Option<u16>,
    /// Whether it only votes.
    pub is_witness: bool,
}

/// Founds a cluster with the node `config` as its only member.
pub fn found(config: &NodeConfig) -> Result<(), NewcomerError> {
    let identity = prepare(&config.name, &config.disk_dir)?;
    let own = members::member(&config.name, Slot(config.slot), config.listen, identity.public());
    let members = members::first_table(vec![own]).map_err(failed("random numbers"))?;
    write_members(&config.disk_dir, &members)
}

/// Joins the cluster of the member at `address`. Returns the configuration that it proposes for this node (TOML).
///
/// If the answer is lost, the cluster may have let the node in. Joining again is then enough, with another token.
pub fn join(address: SocketAddr, token: &Token, wishes: &Wishes, disk_dir: &Path) -> Result<String, NewcomerError> {
    let identity = prepare(&wishes.name, disk_dir)?;
    let unreachable = |source| NewcomerError::Unreachable { address, source };
    let deadline = Instant::now() + CONNECT_WITHIN;
    let stream = TcpStream::connect_timeout(&address, CONNECT_WITHIN).map_err(unreachable)?;
    let own: IpAddr = stream.local_addr().map_err(unreachable)?.ip();
    let listen = wishes.listen.unwrap_or(SocketAddr::new(own, address.port()));
    let trusted = token.key;
    let endpoint = Endpoint::new(&identity, move |key| *key == trusted);
    let channel = endpoint.connect(stream, &[trusted], deadline).map_err(unreachable)?;
    let request = JoinRequest {
        protocol: PROTOCOL,
        oldest: OLDEST_PROTOCOL,
        secret: token.secret,
        name: wishes.name.clone(),
        slot: wishes.slot,
        is_witness: wishes.is_witness,
        address: listen,
        cluster: wishes.cluster.clone(),
        modulus: wishes.modulus,
    };
    let mut until = DeadlineStream::new(&channel, Instant::now() + JOIN_WITHIN);
    let answer = until
        .write_frame(&request)
        .and_then(|()| until.read_frame(MAX_REPLY_BYTES));
    let refused = "it has closed the connection: the token was used or has ended, or another node has made it";
    let answer = answer.map_err(|error| match error.kind() {
        io::ErrorKind::TimedOut => unreachable(error),
        _ => unreachable(io::Error::new(error.kind(), refused)),
    })?;
    match answer {
        JoinReply::Joined {
            members, configuration, ..
        } => write_members(disk_dir, &members).map(|()| configuration),
        JoinReply::Refused { reason } => Err(NewcomerError::Refused(reason)),
    }
}

/// Makes the directory, and a key if there is none yet.
fn prepare(name: &str, disk_dir: &Path) -> Result<Identity, NewcomerError> {
    make_private("disk_dir", disk_dir).map_err(failed(disk_dir.display()))?;
    if disk_dir.join(MEMBERS).exists() {
        return Err(NewcomerError::Member { name: name.into() });
    }
    let path = disk_dir.join(KEY);
    members::identity(&path).map_err(failed(path.display()))
}

fn write_members(disk_dir: &Path, members: &Members) -> Result<(), NewcomerError> {
    let path = disk_dir.join(MEMBERS);
    members::write(&path, members).map_err(failed(path.display()))
}

fn failed(what: impl ToString) -> impl FnOnce(io::Error) -> NewcomerError {
    move |source| NewcomerError::File {
        what: what.to_string(),
        source,
    }
}
