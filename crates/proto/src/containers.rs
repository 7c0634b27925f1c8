//! What the command line asks of a daemon about containers.

use crate::ids::Pid;
use crate::networks::Links;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Each container has a volume in this directory.
pub const CONTAINERS: &str = "/var/lib/dunlin-containers";

/// Has the directory of each named volume. Only root may enter, because those begin with the files of images.
pub const NAMED_VOLUMES: &str = "/var/lib/dunlin-volumes";

/// What podman hides from a container by default.
pub const MASKED_PATHS: [&str; 13] = [
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/dev/block",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
    "/sys/fs/selinux",
];
/// What it makes read-only.
pub const READ_ONLY_PATHS: [&str; 6] = [
    "/proc/asound",
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

/// Both of those.
pub fn guarded_paths() -> impl Iterator<Item = &'static str> {
    MASKED_PATHS.into_iter().chain(READ_ONLY_PATHS)
}

/// How many leading bits the containers of one service have in common.
const SHARED_BITS: u32 = 40;

/// A random number that names a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerId(pub u64);

impl ContainerId {
    /// The path of its volume.
    pub fn directory(self) -> String {
        format!("{CONTAINERS}/{:016x}", self.0)
    }

    /// The reverse of [`ContainerId::directory`].
    pub fn at(path: &str) -> Option<ContainerId> {
        Some(ContainerId(u64::from_str_radix(path.rsplit('/').next()?, 16).ok()?)).filter(|it| it.directory() == path)
    }

    /// A name for another start of the service that has this one. All of them begin with the same ten digits.
    pub fn sibling(self, random: u64) -> ContainerId {
        ContainerId(self.0 ^ random >> SHARED_BITS)
    }

    /// Whether both are of one service.
    pub fn is_sibling_of(self, other: ContainerId) -> bool {
        (self.0 ^ other.0).leading_zeros() >= SHARED_BITS
    }
}

/// The container in which a run starts. Its arguments, environment and directory add to the container's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Container {
    /// The daemon that is asked makes it. Each start of a service uses the same.
    New {
        /// Its name.
        id: ContainerId,
        /// The id of an image in that node's store.
        image: String,
        /// Where it has each of the run's volumes.
        points: Vec<String>,
    },
    /// That of this first process.
    Of(Pid),
}

/// Where a container with `--init` has that program.
pub const INIT: &str = "/.dunlin-init";

/// The options that a container keeps for each start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerOptions {
    /// The shared networks of its private network.
    pub links: Links,
    /// Its host name, in place of the name of its run.
    pub host_name: Option<String>,
    /// Further lines of its `/etc/hosts`. A name without an address stands for its present machine.
    pub hosts: Vec<(String, Option<IpAddr>)>,
    /// The number, the soft and the hard value of resource limits. See getrlimit(2).
    pub ulimits: Vec<(u32, u64, u64)>,
    /// Its limit of processes and threads, in place of the default.
    pub tasks: Option<u32>,
    /// Its capabilities, in place of the default ones.
    pub capabilities: Option<BTreeSet<String>>,
    /// Whether execve(2) gives its programs no further rights.
    pub forbids_new_privileges: bool,
    /// Further groups of its user, by names or numbers.
    pub groups: Vec<String>,
    /// Settings of its private network, such as `net.core.somaxconn`.
    pub sysctls: BTreeMap<String, String>,
    /// Whether [`INIT`] starts its program.
    pub has_init: bool,
    /// The files of which it has read-only copies.
    pub copies: Option<CopiedFiles>,
}

/// Files and directories that travel as an image of their own, so that any node can make the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedFiles {
    /// The id of that image. It has an entry for each point, named by its index.
    pub image: String,
    /// Where the container has them.
    pub points: Vec<String>,
}

/// The answer is `Directories`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerRequest {
    /// Asks where the node keeps images.
    Store,
    /// Removes the files of a container that has ended, or of all such without data in a `VOLUME`.
    Remove(Option<ContainerId>),
    /// Asks for the id of the image that the cluster has pulled last under this full name, if any. The node fetches it from
    /// another one if it can.
    LastPull(String),
    /// Tells that the node has just pulled an image.
    Pulled {
        /// Its full name.
        name: String,
        /// Its id.
        id: String,
    },
}

/// The AppArmor profile of a container. Its number rises with each change of its rules.
pub const PROFILE: &str = "dunlin-container-1";
