//! The form in which the device numbers of a process's files travel.

use dunlin_proto::volumes::VolumeId;
use dunlin_sys::stat_shim::renumbering::Renumbering;
use dunlin_sys::stat_shim::sites::CallSites;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::OnceLock;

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
    /// The volumes of its run and of its files.
    pub volumes: Vec<UsedVolume>,
}

impl FileNumbering {
    /// Whether the process has the plain directory of a volume.
    pub fn is_plain(&self, volume: VolumeId) -> bool {
        self.file_systems
            .volumes
            .iter()
            .any(|way| way.volume == volume && way.is_plain())
    }
}

/// A volume whose files must keep their inode numbers and ctimes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedVolume {
    /// Which one.
    pub volume: VolumeId,
    /// Where the process has a renumbering for it. It is empty if it has none.
    pub memory: Range<u64>,
    /// The tag of that, or 0.
    pub tag: u64,
}

/// The renumbering that some processes get for a volume at their destination.
#[derive(Debug)]
pub struct ArrivingNumbers {
    /// All rows from before the freeze.
    pub all: Renumbering,
    /// Those that the last rounds have changed.
    pub recent: OnceLock<Renumbering>,
    /// It tells the next move which processes have this one.
    pub tag: u64,
}

/// How a process reaches a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeWay {
    /// Which one.
    pub volume: VolumeId,
    /// The device number of its files.
    pub device: u64,
    /// The IDs of the mounts of its plain directory. A view needs none, because it has a device of its own.
    pub mounts: Vec<u64>,
    /// The type of the plain directory's file system in statfs(2), or 0.
    pub magic: u64,
}

impl VolumeWay {
    /// Whether it is not the view.
    pub fn is_plain(&self) -> bool {
        !self.mounts.is_empty()
    }
}

/// Files of a file root in the order of their [numbers](crate::files::FileRef::served), each with the device and inode numbers
/// of the source's kernel.
pub type HeldNumbers = Vec<(u64, (u64, u64))>;

/// The mounts of a process, with the numbers that its node's kernel gives.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSystems {
    /// The upper ones come first. Those of volumes are left out.
    pub mounts: Vec<MountedDevice>,
    /// The volumes that it has mounted.
    pub volumes: Vec<VolumeWay>,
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
