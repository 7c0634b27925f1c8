//! The form in which the device numbers of a process's files travel.

use dunlin_sys::stat_shim::sites::CallSites;
use serde::{Deserialize, Serialize};

/// What the source tells about the numbers of a process's files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileNumbering {
    /// The devices that the process sees.
    pub file_systems: FileSystems,
    /// The calls in the code that the destination would read over the network, by the addresses of the mappings.
    pub calls: Vec<(u64, CallSites)>,
    /// Whether its code must stay as it is.
    pub is_switched_off: bool,
    /// Whether an earlier move has found a database open. The flag that tells one does not outlast a move.
    pub had_database: bool,
    /// The files of its file root that it has open.
    #[serde(default)]
    pub held: HeldNumbers,
}

/// Files of a file root in the order of their [numbers](crate::files::FileRef::served), each with the device and inode numbers
/// of the source's kernel.
pub type HeldNumbers = Vec<(u64, (u64, u64))>;

/// The mounts of a process, with the numbers that its node's kernel gives.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSystems {
    /// The upper ones come first.
    pub mounts: Vec<MountedDevice>,
    /// The device and inode numbers of its root directory.
    pub root: Option<(u64, u64)>,
    /// Those of its working directory.
    pub cwd: Option<(u64, u64)>,
    /// The subvolumes of a view in which it works or has a file open, each with its device and its tag.
    #[serde(default)]
    pub subvolumes: Vec<(u64, u64)>,
}

/// A row of /proc/PID/mountinfo.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountedDevice {
    /// The mount point.
    #[serde(with = "dunlin_proto::bytes")]
    pub point: Vec<u8>,
    /// The mount ID.
    pub id: u64,
    /// The device number of its files.
    pub device: u64,
    /// The type of the file system.
    pub kind: String,
    /// The inode number of its top directory, or 0 if that is unknown.
    #[serde(default)]
    pub top: u64,
}
