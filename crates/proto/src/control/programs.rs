//! The commands about a program as a whole, and their answers.

use super::RunRow;
use crate::containers::ContainerId;
use crate::endpoint::Proto;
use crate::ids::Pid;
use crate::register::Restart;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A program is named by its name, or by the PID of its first process. It may have ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ProgramRequest {
    /// Ends all processes of a program, and a service for good. The answers are `Warning`…, and then `Done`.
    Stop {
        /// The program.
        program: String,
        /// How long it may take to end before it is killed, in place of the time that is kept with it.
        grace_seconds: Option<u32>,
    },
    /// The answer is `Inspected`.
    Inspect(String),
    /// Ends a service or a container, and starts it again. The answers are `Warning`…, and then `Restarted`.
    Restart {
        /// The program.
        program: String,
        /// As for `Stop`.
        grace_seconds: Option<u32>,
        /// Whether a service gets a new container from its image.
        #[serde(default)]
        is_fresh: bool,
    },
    /// Removes what a program has left. The answers are `Warning`…, and then `Done`.
    Remove {
        /// The program.
        program: String,
        /// Whether the data in the `VOLUME`s of its image goes too.
        with_data: bool,
    },
    /// Removes the files of all ended containers. The answers are `Warning`…, and then `Directories`.
    Prune {
        /// Whether the data in the `VOLUME`s of their images goes too.
        with_data: bool,
    },
    /// Fails if a new container of this run would be refused. It changes nothing. The answer is `Done`.
    Check(Box<super::RunSpec>),
    /// Waits until a program is healthy, if it has a health check. The answer is `Done`.
    AwaitHealth(String),
    /// The answer is `Programs`.
    List,
    /// Saves a program on the disk of its node, and frees its memory. The answer is `Slept` or `Refused`.
    Hibernate {
        /// The program.
        program: String,
        /// The programs that may fall asleep with it. With `None`, any may, and they wake by themselves after the next boot.
        named: Option<Vec<String>>,
        /// Whether its processes on other nodes are first moved to the node that has started it.
        #[serde(default)]
        recalls: bool,
    },
    /// Continues such a program. The answer is `Slept` or `Refused`.
    Wake(String),
}

/// What has gone to sleep or has woken. Runs that are tied to each other do that together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sleep {
    /// The first processes of the runs. There are none if nothing was to do.
    pub runs: Vec<Pid>,
    /// The number of their processes.
    pub processes: u32,
    /// The size of their checkpoint.
    pub bytes: u64,
}

/// A run that has processes, or a service that has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramRow {
    /// Its name.
    pub name: Option<String>,
    /// The name of the user who has started it.
    pub user: String,
    /// The beginning of the command line with which it was started.
    pub command: String,
    /// Its processes on all nodes. The first one leads, unless it has ended.
    pub processes: Vec<Pid>,
    /// The ports at which the cluster reaches it.
    pub ports: BTreeSet<(u16, Proto)>,
    /// The directories of `--volume`.
    pub volumes: Vec<String>,
    /// A name of its container's image, or the beginning of its id.
    pub image: Option<String>,
    /// `None` unless it runs and has a health check.
    pub health: Option<HealthState>,
    /// How often a service has started again.
    pub restarts: Option<u64>,
    /// The first process of its run, which has the log. It may have ended.
    pub first: Option<Pid>,
    /// Why a service does not run.
    pub waits: Option<crate::problem::Problem>,
    /// The age of its last checkpoint.
    #[serde(default)]
    pub checkpoint_age_seconds: Option<u64>,
}

/// What `dunlin inspect` shows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inspection {
    /// Its name.
    pub name: Option<String>,
    /// Its last start, unless that is forgotten.
    pub run: Option<RunRow>,
    /// The name of the node that has its first process. `None` if it does not run.
    pub node: Option<String>,
    /// When a service starts again, and how often it has.
    pub service: Option<(Restart, u64)>,
    /// How long its last start may take to stop, in seconds.
    pub stop_seconds: Option<u64>,
    /// Its arguments. Like the environment and the directory, they are kept only for a service or a container.
    pub argv: Option<Vec<String>>,
    /// Its environment.
    pub env: Option<Vec<String>>,
    /// Its working directory.
    pub cwd: Option<String>,
    /// Those of `--volume`.
    pub volumes: Vec<VolumeUse>,
    /// `None` for a plain program, or if the container's files are removed.
    pub container: Option<ContainerRow>,
    /// `None` unless it runs and has a health check.
    #[serde(default)]
    pub health: Option<Health>,
}

/// A volume, as one program has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUse {
    /// Its path in the nest.
    pub path: String,
    /// Its path for the program.
    pub point: String,
    /// Whether the program cannot write it.
    pub is_read_only: bool,
}

/// The part of an [`Inspection`] that only a container has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerRow {
    /// Its name.
    pub id: ContainerId,
    /// The id of its image.
    pub image: String,
    /// The names that the image had when the container was made.
    pub image_names: BTreeSet<String>,
    /// The user and the group of its first process.
    pub owner: (u32, u32),
    /// The mount points of `--tmpfs`.
    pub tmpfs: Vec<String>,
    /// The `VOLUME`s of its image that are among its own files.
    pub own_volumes: Vec<String>,
    /// The ports that its image exposes, such as `80/tcp`.
    pub ports: Vec<String>,
    /// The ports of its private network that are open. `None` if it has the cluster's network.
    #[serde(default)]
    pub published: Option<Vec<crate::networks::PublishedPort>>,
    /// The address of that network.
    #[serde(default)]
    pub address: Option<std::net::Ipv4Addr>,
    /// Its shared networks.
    #[serde(default)]
    pub networks: Vec<String>,
}

/// The results of a program's health checks on its present node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// What follows from them.
    pub state: HealthState,
    /// How many have failed in a row.
    pub failures: u32,
    /// Why the last one has failed, with the end of its output.
    pub fault: Option<String>,
}

/// Whether a container passes its health check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealthState {
    /// It has neither passed one, nor failed too many.
    #[default]
    Starting,
    /// It has passed one, and has not failed too many since.
    Healthy,
    /// It has failed as many in a row as its image allows.
    Unhealthy,
}
