//! What the voters keep beside the members: the drained nodes, the names, the services, the volumes, the custodians, the
//! private networks, the compose projects, the last pulls of images and the runs that sleep.

use crate::endpoint::Endpoint;
use crate::ids::{RunId, Slot};
use crate::networks::PrivateNetwork;
use crate::volumes::{Volume, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A part of the table of members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Register {
    /// The nodes that take no programs in. They are the gateway or start a service only if no other node can.
    #[serde(default)]
    pub drained: BTreeSet<Slot>,
    /// The nodes that are away because they have shut down in order.
    #[serde(default)]
    pub off: BTreeSet<Slot>,
    /// The programs that are started again, by name.
    #[serde(default)]
    pub services: BTreeMap<String, Service>,
    /// The directories that move with their programs, by path.
    #[serde(default)]
    pub volumes: BTreeMap<String, Volume>,
    /// Where the semaphore sets and message queues of a node are, if it has ever handed them over. An entry outlives its node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub custodians: Vec<(Slot, Custodian)>,
    /// The names of the runs that are no services. An entry outlives its run for some seconds.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub names: BTreeMap<String, Bearer>,
    /// The private networks of containers, by their host names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, PrivateNetwork>,
    /// The compose projects, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub projects: BTreeMap<String, crate::projects::Project>,
    /// The last pull from a registry, by the full name of the image.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, Pull>,
    /// The last `dunlin reboot`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reboots: Option<Box<crate::reboots::Reboots>>,
    /// The runs that sleep, in the order of their nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sleeping: Vec<SleepingRun>,
}

/// A run that sleeps on the disk of its origin, and what the others keep for it while that node is off.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepingRun {
    /// The run.
    pub bearer: Bearer,
    /// Its name, or else its PID.
    pub word: String,
    /// `None` unless it is a service.
    pub instance: Option<Instance>,
    /// Its volumes.
    pub volumes: BTreeSet<VolumeId>,
    /// The entries that steer its packets.
    pub endpoints: BTreeSet<Endpoint>,
    /// Those of its PIDs that other nodes have given out. They keep them free.
    #[serde(default)]
    pub foreign_ids: BTreeSet<crate::ids::Pid>,
}

impl SleepingRun {
    /// The node that has its checkpoint.
    pub fn node(&self) -> Slot {
        self.bearer.origin
    }
}

/// What a registry has given for a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// The id of the image.
    pub id: String,
    /// When, in milliseconds since 1970. The numbers of TOML have a sign.
    pub at_ms: i64,
}

/// The run that has a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bearer {
    origin: Slot,
    /// The numbers of TOML have a sign.
    nonce: i64,
    /// Its user.
    pub uid: u32,
}

impl Bearer {
    /// A run of this user.
    pub fn new(RunId { origin, nonce }: RunId, uid: u32) -> Bearer {
        let nonce = nonce as i64;
        Bearer { origin, nonce, uid }
    }

    /// The id of the run.
    pub fn run(self) -> RunId {
        let (origin, nonce) = (self.origin, self.nonce as u64);
        RunId { origin, nonce }
    }
}

/// Who has the semaphore sets and message queues that one node has made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Custodian {
    /// It answers the calls on them.
    pub node: Slot,
    /// How many votes there have been about them.
    pub epoch: u64,
}

impl Register {
    /// Who has the objects of this maker.
    pub fn custodian(&self, maker: Slot) -> Custodian {
        let first = Custodian { node: maker, epoch: 0 };
        let entry = self.custodians.iter().find(|(of, _)| *of == maker);
        entry.map_or(first, |(_, custodian)| *custodian)
    }

    /// Whether it has no entry.
    pub fn is_empty(&self) -> bool {
        *self == Register::default()
    }
}

/// When a service is started again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Restart {
    /// Unless it has exited with 0.
    OnFailure,
    /// Whenever it has ended.
    Always,
    /// Only if it was lost with its node or its memory, or killed by SIGKILL. That is the rule for a job with checkpoints.
    OnLoss,
}

/// One start of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Instance {
    /// A random number of the service, below 2^63.
    pub service: u64,
    /// How many instances there were before.
    pub number: u64,
}

/// A program that is started again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The only one that may run.
    pub instance: Instance,
    /// The node that starts it.
    pub node: Slot,
    /// The node of its file root.
    pub files: Slot,
    /// Whether it works in a shared directory, so that the files of any node will do.
    pub is_portable: bool,
    /// When it is started again.
    pub restart: Restart,
    /// How many instances in a row have ended early.
    pub failures: u32,
    /// Its user.
    pub uid: u32,
    /// How it is started. The daemon encodes that, and writes it as hexadecimal digits.
    pub launch: String,
}
