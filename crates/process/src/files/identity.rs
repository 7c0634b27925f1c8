//! Decides whether two nodes see one file.
//!
//! A handle identifies a file only within its file system, and disks that were cloned from one image have equal handles.
//! So a handle comes with its [`Provider`], which tells file systems apart.

use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::sync::OnceLock;

/// The `f_type` of NFS, see statfs(2).
pub(super) const NFS: i64 = 0x6969;
/// The file systems whose clients may each have another state of a file in their cache: NFS, CIFS, SMB 2, 9P and FUSE.
const CACHING: [i64; 5] = [NFS, 0xff53_4d42, 0xfe53_4d42, 0x0102_1997, 0x6573_5546];
/// The file systems that only one kernel can have mounted: ext4, XFS, Btrfs, ZFS, F2FS, bcachefs, JFS, NILFS, FAT, exFAT,
/// NTFS, tmpfs, ramfs and overlayfs.
const LOCAL: [i64; 14] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0x2fc1_2fc1,
    0xf2f5_2010,
    0xca45_1a4e,
    0x3153_464a,
    0x3434,
    0x4d44,
    0x2011_bab0,
    0x7366_746e,
    0x0102_1994,
    0x8584_58f6,
    0x794c_7630,
];

/// Identifies a file among the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileHandle {
    /// The type of the file system, as `f_type` of statfs(2).
    pub file_system: i64,
    /// The type of the handle, see name_to_handle_at(2). [`FileHandle::INODE`] if the file system has no handles.
    pub kind: i32,
    /// The handle. It contains the inode and its generation.
    pub bytes: Vec<u8>,
    /// Who has the file system. `None` for a network file system other than NFS.
    #[serde(default)]
    pub provider: Option<Provider>,
}

/// Who has a file system.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Provider {
    /// One kernel has it, on a disk or in memory.
    Kernel {
        /// The kernel's boot ID.
        boot: String,
        /// The device number of the file.
        device: u64,
    },
    /// The NFS server at this address. It is empty if it is not known.
    Server(String),
    /// The NFS server at a loopback address of the kernel with this boot ID.
    Loopback(String),
}

impl Provider {
    /// The provider of a file on this node. `server` is asked only for NFS.
    pub(super) fn of(file_system: i64, device: u64, server: impl FnOnce() -> String) -> Option<Provider> {
        if file_system != NFS {
            return is_local(file_system).then(|| Provider::Kernel { boot: boot(), device });
        }
        let server = server();
        Some(match server.parse::<IpAddr>() {
            Ok(address) if address.is_loopback() => Provider::Loopback(boot()),
            Ok(_) | Err(_) => Provider::Server(server),
        })
    }
}

fn boot() -> String {
    static BOOT: OnceLock<String> = OnceLock::new();
    let read = || std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    BOOT.get_or_init(|| read().trim().to_owned()).clone()
}

/// Whether no other machine can have a file system of this type mounted.
pub fn is_local(file_system: i64) -> bool {
    LOCAL.contains(&file_system)
}

/// Why two nodes do not share a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Apart {
    /// Each node has a local file system there.
    #[error("each node has a file system of its own there")]
    Local,
    /// One node has a network file system there, and the other a local one or one of another type.
    #[error("the nodes have file systems of different types there")]
    Types,
    /// Nothing shows that the NFS servers are one.
    #[error("the nodes mount it from different addresses")]
    Servers,
    /// The nodes have different directories of NFS there.
    #[error("the nodes have different directories mounted there")]
    Directories,
    /// The directory is missing.
    #[error("the destination has no such directory")]
    Missing,
}

impl Apart {
    /// What the user can do about it.
    pub fn hint(self) -> &'static str {
        match self {
            Apart::Local | Apart::Directories | Apart::Missing => {
                "mount one shared file system there on every node, or take the directory out of `shared`"
            }
            Apart::Types => "mount the shared file system there on every node, on its server too",
            Apart::Servers => {
                "mount it from the same address on every node, or name it in `shared` if it is one server"
            }
        }
    }
}

impl FileHandle {
    /// For a file system without handles: `bytes` is only the inode number. A later file can get the same number, so
    /// this proves nothing.
    pub const INODE: i32 = -1;

    /// Whether the file is on NFS.
    pub fn is_nfs(&self) -> bool {
        self.file_system == NFS
    }

    /// Whether each node may have another state of the file in its cache.
    pub fn is_cached(&self) -> bool {
        CACHING.contains(&self.file_system)
    }

    /// Whether the handles of two nodes are of one file. With `is_listed`, `shared` names the place, and so vouches for
    /// a server with several addresses.
    pub(super) fn is_same(&self, other: &FileHandle, is_listed: bool) -> Result<bool, Apart> {
        use Provider::{Kernel, Loopback, Server};
        if self.file_system != other.file_system {
            let are_local = is_local(self.file_system) && is_local(other.file_system);
            return Err(if are_local { Apart::Local } else { Apart::Types });
        }
        match (&self.provider, &other.provider) {
            (Some(one @ Kernel { .. }), Some(other)) if one != other => Err(Apart::Local),
            (Some(Loopback(one)), Some(Loopback(other))) if one != other => Err(Apart::Local),
            (Some(Loopback(_)), Some(Loopback(_))) => Ok(()),
            (Some(Server(one)), Some(Server(other))) if one == other && !one.is_empty() => Ok(()),
            _ if is_listed => Ok(()),
            _ => Err(Apart::Servers),
        }?;
        Ok(self.kind == other.kind && self.bytes == other.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handle(file_system: i64, provider: Option<Provider>) -> FileHandle {
        FileHandle {
            file_system,
            kind: 1,
            bytes: vec![1, 2, 3],
            provider,
        }
    }

    #[test]
    fn equal_handles_on_cloned_disks_are_not_one_file() {
        let disk = |boot: &str| {
            let (boot, device) = (boot.into(), 7);
            handle(0xef53, Some(Provider::Kernel { boot, device }))
        };
        assert_eq!(disk("a").is_same(&disk("a"), true), Ok(true));
        assert_eq!(disk("a").is_same(&disk("b"), true), Err(Apart::Local));
        assert_eq!(disk("a").is_same(&handle(0xef53, None), true), Ok(true));
    }

    #[test]
    fn nfs_needs_no_entry_if_both_nodes_use_one_address() {
        let from = |address: &str| handle(NFS, Provider::of(NFS, 0, || address.into()));
        let (one, other) = (from("10.0.0.1"), from("10.0.0.2"));
        assert_eq!(one.is_same(&one, false), Ok(true));
        assert_eq!(one.is_same(&other, false), Err(Apart::Servers));
        assert_eq!(one.is_same(&other, true), Ok(true));
        assert_eq!(from("").is_same(&from(""), false), Err(Apart::Servers));
        let elsewhere = handle(NFS, Some(Provider::Loopback("another kernel".into())));
        assert_eq!(from("127.0.1.1").is_same(&elsewhere, true), Err(Apart::Local));
        assert_eq!(one.is_same(&handle(0xef53, None), true), Err(Apart::Types));
    }
}
