//! What the command line asks of a daemon about containers.

use crate::ids::Pid;
use serde::{Deserialize, Serialize};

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
