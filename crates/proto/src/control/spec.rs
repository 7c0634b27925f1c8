//! What a caller says about a program that is to start.

use super::{CheckpointSchedule, Limits};
use crate::containers::{Container, ContainerId, ContainerOptions};
use crate::mirrors::MirrorWish;
use crate::networks::PublishedPort;
use crate::register::Restart;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A program to start, and its surroundings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RunSpec {
    /// The program and its arguments; not empty. The program is looked up in the `PATH` of `env`.
    pub argv: Vec<Vec<u8>>,
    /// The whole environment, as `KEY=VALUE`.
    pub env: Vec<Vec<u8>>,
    /// The path in the nest.
    pub cwd: Vec<u8>,
    /// The file mode creation mask, see umask(2).
    pub umask: u32,
    /// Write the output to a log, and read the input from `/dev/null` unless it has a terminal.
    pub detach: bool,
    /// The size of a new pseudo-terminal, which becomes the program's controlling terminal. `None` for pipes.
    pub tty: Option<WindowSize>,
    /// Where it starts.
    #[serde(default)]
    pub placement: Placement,
    /// The most that it may use on each node.
    #[serde(default)]
    pub limits: Limits,
    /// What is to be remembered of it.
    #[serde(default)]
    pub labels: Labels,
    /// Whether it has the files of the node that is asked, wherever it starts.
    #[serde(default)]
    pub takes_files: bool,
    /// The absolute paths of the directories that move with it.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// Makes it a service.
    #[serde(default)]
    pub restart: Option<Restart>,
    /// Where it has its files and namespaces, in place of the nest.
    #[serde(default)]
    pub container: Option<Container>,
    /// The options that it shares with podman.
    #[serde(default)]
    pub options: RunOptions,
}

/// Where a new program starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// On the node that is asked.
    #[default]
    Here,
    /// On the least loaded node if the cluster balances itself and the files follow, else on the node that is asked.
    Automatic,
    /// On the least loaded of these nodes, by their names; of all nodes if there are none.
    Best(Vec<String>),
    /// The same as `Here`. Only stored services have it.
    NeedsStopSignal,
}

/// What a user has said about a program when he started it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Labels {
    /// A name for it, which commands take in place of its PID.
    #[serde(default)]
    pub name: Option<String>,
    /// It moves only by command.
    #[serde(default)]
    pub stays: bool,
    /// The group of programs that should run on different nodes.
    #[serde(default)]
    pub apart: Option<String>,
    /// A hash of what its compose file says of it.
    #[serde(default)]
    pub fingerprint: Option<String>,
    /// It gets checkpoints, which need all its processes on one node. So the balancer leaves it alone.
    #[serde(default)]
    pub is_job: bool,
}

/// Rows and columns of a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowSize {
    /// Rows.
    pub rows: u16,
    /// Columns.
    pub cols: u16,
}

/// The options of `dunlin run` that it shares with podman.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOptions {
    /// What ends it, in place of the image's signal or SIGTERM.
    pub stop_signal: Option<i32>,
    /// How long it may take to stop before it is killed, in place of the default.
    #[serde(default)]
    pub stop_seconds: Option<u32>,
    /// Whose run it is, in place of the caller's. Only root may name another user.
    pub starter: Option<Starter>,
    /// Whether it takes the place and the volumes of the program that has its name.
    pub replaces: bool,
    /// `USER[:GROUP]` in its container, by names or numbers.
    pub user: Option<String>,
    /// Replaces the entry point and the command of its image.
    pub entry_point: Option<Vec<String>>,
    /// The mount points of the volumes that its container cannot write.
    pub read_only: BTreeSet<String>,
    /// The directories of its container that are in memory, and new at each start.
    pub tmpfs: Vec<Tmpfs>,
    /// Whether the health check of its image is left out.
    pub skips_health_check: bool,
    /// What becomes of the writes to its container's own files.
    #[serde(default)]
    pub root: RootUse,
    /// Gives its container a private network, which has these ports open.
    #[serde(default)]
    pub published: Option<Vec<PublishedPort>>,
    /// The size of its container's /dev/shm.
    #[serde(default)]
    pub shm_bytes: Option<u64>,
    /// The files and directories of its file root that its container reads, by their mount points. The daemon that is asked
    /// puts each read-only mount here that is no volume.
    #[serde(default)]
    pub binds: BTreeMap<String, String>,
    /// Whether a directory with the machine's own files may become a volume of its container.
    #[serde(default)]
    pub adopts: bool,
    /// Makes its new volumes mirrors.
    #[serde(default)]
    pub mirror: Option<MirrorWish>,
    /// The mirrors of which it sees one instant.
    #[serde(default)]
    pub snapshots: Vec<String>,
    /// What its health check has in place of the image's settings and the defaults.
    #[serde(default)]
    pub health: HealthOptions,
    /// What its container keeps for each start.
    #[serde(default)]
    pub kept: ContainerOptions,
    /// Makes it a job, which goes on from its last checkpoint when it is lost.
    #[serde(default)]
    pub checkpoints: Option<CheckpointSchedule>,
}

/// The options of a health check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthOptions {
    /// The program and its arguments.
    pub argv: Option<Vec<String>>,
    /// The pause between two checks.
    pub interval: Option<Duration>,
    /// A check that takes longer has failed.
    pub timeout: Option<Duration>,
    /// For so long after the start, failures do not count.
    pub start_period: Option<Duration>,
    /// So many failures in a row make the program unhealthy.
    pub retries: Option<u32>,
}

/// What a container may do with the files of its image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RootUse {
    /// It changes them, and each start has the changes.
    #[default]
    Kept,
    /// It cannot change them.
    ReadOnly,
    /// It changes them, and each start has those of the image.
    Ephemeral,
}

impl RunSpec {
    /// Whether it uses the files of a node. A container does so only by its binds.
    pub fn needs_file_root(&self) -> bool {
        self.container.is_none() || !self.options.binds.is_empty()
    }

    /// The ids of the images from which its container is made: its own, and that of its copied files.
    pub fn images(&self) -> Vec<String> {
        let Some(Container::New { image, .. }) = &self.container else {
            return Vec::new();
        };
        let of_files = self.options.kept.copies.iter().map(|copies| &copies.image);
        Vec::from_iter([image].into_iter().chain(of_files).cloned())
    }

    /// The image of a service that gets a new container at each start, and so can start on any node. The checkpoints of a job
    /// have its container.
    pub fn disposable(&self) -> Option<(ContainerId, &str)> {
        let Some(Container::New { id, image, .. }) = &self.container else {
            return None;
        };
        let is_service = self.restart.is_some() && !self.labels.is_job;
        (is_service && self.options.root != RootUse::Kept).then_some((*id, image))
    }
}

/// The user for whom a program is started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Starter {
    /// The effective user ID.
    pub uid: u32,
    /// The effective group ID.
    pub gid: u32,
    /// The supplementary groups.
    pub groups: Vec<u32>,
}

/// A directory of `--tmpfs`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tmpfs {
    /// Its path in the container.
    pub point: String,
    /// Its permissions.
    pub mode: u32,
    /// Its user and its group.
    pub owner: (u32, u32),
    /// Whether programs in it can be executed.
    pub allows_programs: bool,
    /// Its size. `None` leaves the kernel's default, which is half of the node's memory.
    #[serde(default)]
    pub size_bytes: Option<u64>,
    /// Whether it begins with what the container's files have at its path.
    #[serde(default)]
    pub copies_up: bool,
}
