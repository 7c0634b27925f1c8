//! What the source and the destination of a move send each other in addition to the messages of the protocol.
//!
//! The protocol passes these payloads on without reading them. They have a fixed size; everything that grows with the
//! processes travels on a connection of its own ([`crate::transfer`]).

use crate::memory::shared::SharedPlace;
use dunlin_process::files::sandbox::TmpfsChanges;
use dunlin_process::image::{Essence, Plan};
use dunlin_proto::form;
use dunlin_proto::ids::{ImageId, MoveId, Pid};
use dunlin_proto::pages::MapImage;
use dunlin_sys::namespace::pids::PidSettings;
use dunlin_tasks::surrogates::job_control::LastApplied;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeSet;
use std::io;

/// Announces the plans of a move's processes, parents first. They follow on the move's own connection: first the
/// [`Lineage`](dunlin_process::image::Lineage) of each, then each [`ForkGroup`], the
/// [parts](dunlin_process::image::ForkedPart) of their memory, and a [`Prepared`] for each process.
#[derive(Debug, Serialize, Deserialize)]
pub struct Prepare {
    /// The number of processes.
    pub processes: u32,
    /// The number of groups with forked memory.
    #[serde(default)]
    pub fork_groups: u32,
}

/// Processes whose forked memory travels once.
#[derive(Debug, Serialize, Deserialize)]
pub struct ForkGroup {
    /// The first one is the ancestor of the others.
    pub pids: Vec<Pid>,
    /// Its control groups.
    pub grouping: dunlin_nest::Grouping,
}

/// The plan of one process.
#[derive(Debug, Serialize, Deserialize)]
pub struct Prepared<P = Plan> {
    /// The plan.
    pub plan: P,
    /// The ID of the image from which its pages will be served.
    pub image: ImageId,
    /// The offsets of its time namespace from the monotonic clocks of its node, in nanoseconds.
    pub clock_offsets_ns: [i64; 2],
    /// Whether its pages are served from now on, while it still runs.
    pub ahead: bool,
    /// How many of [`FilePart`](dunlin_process::descriptors::nameless::bulk::FilePart) follow.
    #[serde(default)]
    pub parts: u64,
    /// Its control groups.
    #[serde(default)]
    pub grouping: dunlin_nest::Grouping,
    /// The ranges (first address, number of pages) of its group's forked memory that it has.
    #[serde(default)]
    pub inherited: Vec<(u64, u64)>,
}

/// How the processes of the freeze differ from those of the plans. A [`Prepared`] follows for each latecomer, parents first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MemberChanges {
    /// Those that have ended, or executed another program.
    pub gone: Vec<Pid>,
    /// The number of processes without a plan. Each is the child of a member, or an orphan in the session of one.
    pub latecomers: u32,
}

/// Announces what is sent during the freeze, on the same connection: the [`MemberChanges`], if any, a [`FrozenProcess`]
/// for each process, in the order of the plans, then a [`FrozenSocket`](dunlin_process::descriptors::socket::FrozenSocket) for each socket.
#[derive(Debug, Serialize, Deserialize)]
pub struct Frozen {
    /// The number of sockets.
    pub sockets: u32,
    /// Whether the [`Belongings`](dunlin_network::datapath::private::Belongings) of a private network come last.
    #[serde(default)]
    pub has_network: bool,
    /// Whether [`MemberChanges`] come first.
    #[serde(default)]
    pub has_changes: bool,
}

/// What is sent of one process during the freeze.
#[derive(Debug, Serialize, Deserialize)]
pub struct FrozenProcess {
    /// What has changed since the plan, and what only the freeze can tell.
    pub essence: Essence,
    /// Its page map, if the source does not have all of its pages.
    pub map: Option<MapImage>,
    /// A digest of its memory, if the copy has to be compared before it may run.
    pub digest: Option<dunlin_checkpoint::digest::Digest>,
    /// The images that the map names, and the moves that have left them.
    pub images: Vec<(ImageId, MoveId)>,
    /// The large shared memory that it has mapped. Its pages are fetched on demand.
    #[serde(default)]
    pub shared: Vec<SharedPlace>,
    /// The last job signal from each node that it has applied.
    pub last_applied: LastApplied,
    /// If its pages were sent ahead: which of them are out of date.
    pub ahead: Option<PreCopied>,
    /// Whether all pages must have come before it may run.
    #[serde(default)]
    pub all_first: bool,
    /// The state of the namespace of which it is PID 1.
    #[serde(default)]
    pub pid_settings: Option<PidSettings>,
    /// Those of the move's sandbox. The first process brings them.
    #[serde(default)]
    pub tmpfs_changes: TmpfsChanges,
}

impl FrozenProcess {
    /// Whether all its pages must come before it may run.
    pub fn needs_all_pages(&self) -> bool {
        self.digest.is_some() || self.all_first
    }
}

/// What the destination must know about the memory that was sent ahead.
#[derive(Debug, Serialize, Deserialize)]
pub struct PreCopied {
    /// Ranges (first address, number of pages) whose pages may have been written after they were fetched.
    pub stale: Vec<(u64, u64)>,
    /// What has changed in some of the stale pages.
    #[serde(default)]
    pub edits: Vec<dunlin_process::memory::edits::PageEdit>,
}

/// What the destination needs for its first checks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Proposal {
    /// The processes, the root first.
    pub pids: Vec<Pid>,
    /// Their resident memory in bytes.
    pub resident_bytes: u64,
    /// The CPU features that they may use, as flags of /proc/cpuinfo.
    pub cpu_features: Vec<String>,
    /// Whether the destination is to abort the move where it would ask for the commit.
    #[serde(default)]
    pub is_trial: bool,
}

/// The value of [`Proposal::cpu_features`] for these plans.
pub fn cpu_flags<'a>(plans: impl Iterator<Item = &'a Plan>) -> Vec<String> {
    let used: BTreeSet<&String> = plans.flat_map(|plan| &plan.cpu_features).collect();
    let mut flags = dunlin_sys::inspect::cpu_flags();
    flags.retain(|flag| used.contains(flag));
    flags
}

/// Encodes a payload.
pub fn encode<T: Serialize>(payload: &T) -> Vec<u8> {
    form::encode(payload).unwrap_or_default()
}

/// Decodes a payload from a peer.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    form::decode(bytes).map_err(|e| io::Error::new(e.kind(), format!("a payload does not parse: {e}")))
}
