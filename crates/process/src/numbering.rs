//! The form in which the device numbers of a process's files travel.

use dunlin_sys::stat_shim::sites::CallSites;
use serde::{Deserialize, Serialize};

/// What the source tells about the numbers of a process's files. Release 0.2.0 tells nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileNumbering {
    pub(crate) file_systems: FileSystems,
    /// The calls in the code that the destination would read over the network, by the addresses of the mappings.
    pub(crate) calls: Vec<(u64, CallSites)>,
    /// Whether its code must stay as it is.
    pub(crate) is_switched_off: bool,
    /// Whether an earlier move has found a database open. The flag that tells one does not outlast a move.
    pub(crate) had_database: bool,
}

/// The mounts of a process, with the numbers that its node's kernel gives.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileSystems {
    /// The upper ones come first.
    pub(crate) mounts: Vec<MountedDevice>,
    pub(crate) root: Option<(u64, u64)>,
    pub(crate) cwd: Option<(u64, u64)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountedDevice {
    #[serde(with = "dunlin_proto::bytes")]
    pub(crate) point: Vec<u8>,
    pub(crate) id: u64,
    pub(crate) device: u64,
    pub(crate) kind: String,
}
