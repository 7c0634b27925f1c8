//! What both the server and the client find out about the files and processes of this node.

use crate::wire::{NewTime, NodeAttributes};
use dunlin_sys::holders::{Descriptor, FileId};
use dunlin_sys::procfs::fdinfo::FdInfo;
use dunlin_sys::procfs::{ProcDir, parse_call};
use rustix::fs::{self, AtFlags, Statx, StatxFlags, StatxTimestamp};
use rustix::io::{Errno, Result, pread};
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, SystemTime};

/// The largest file that is compared by its digest.
pub const MAX_DIGESTED: u64 = 256 << 20;
/// The size limit of an attribute's value, and of the list of names. See xattr(7).
pub const MAX_EXTENDED: usize = 64 << 10;
/// What has changed a moment ago is likely to change again. After this time, a change also gives a new ctime.
const QUIET_FOR: Duration = Duration::from_secs(1);

/// Where a volume's directory has its state, and what is set aside.
pub const VOLUME_DIRECTORY: &str = ".dunlin-volume";
/// In that: the copy that a node has set aside.
pub const VOLUME_COPY: &str = "copy";
/// Where fsck(8) puts the files that have lost their names.
pub const LOST_AND_FOUND: &str = "lost+found";

/// The device and the inode number of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Inode(pub u64, pub u64);

impl Inode {
    /// The numbers that statx(2) has given.
    pub fn of(stat: &Statx) -> Inode {
        Inode(fs::makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino)
    }
}

/// Whether a name in the directory of a volume belongs to its node's disk, and not to the volume.
pub fn is_reserved(name: &[u8]) -> bool {
    name == VOLUME_DIRECTORY.as_bytes() || name == LOST_AND_FOUND.as_bytes()
}

/// lstat(2) of a name, or of the descriptor itself without one. No file server is asked.
pub fn stat_at(directory: &impl AsFd, name: &[u8]) -> Result<Statx> {
    let how = AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    fs::statx(directory, name, how, StatxFlags::BASIC_STATS)
}

/// The files that an inotify instance watches. Any other descriptor has none.
pub fn watched_by(descriptor: &Descriptor) -> Vec<FileId> {
    let is_instance = || std::fs::read_link(descriptor.link()).is_ok_and(|it| it.as_os_str() == "anon_inode:inotify");
    let info = || ProcDir::process(descriptor.thread).text(&format!("fdinfo/{}", descriptor.number));
    let text = (fs::major(descriptor.file.0) == 0 && is_instance()).then(info);
    let watch = |line: &str| {
        let field = |name| u64::from_str_radix(line.split(' ').find_map(|it| it.strip_prefix(name))?, 16).ok();
        // The kernel has the minor number in 20 bits.
        let device = field("sdev:")? as u32;
        Some((fs::makedev(device >> 20, device & 0xf_ffff), field("ino:")?))
    };
    text.into_iter()
        .flatten()
        .flat_map(|it| Vec::from_iter(it.lines().filter_map(watch)))
        .collect()
}

/// The attributes, with the inode in place of the node's number.
pub fn attributes_of(stat: &Statx) -> NodeAttributes {
    NodeAttributes {
        node: stat.stx_ino,
        mode: stat.stx_mode.into(),
        owner: (stat.stx_uid, stat.stx_gid),
        links: stat.stx_nlink,
        size: stat.stx_size,
        blocks: stat.stx_blocks,
        block_size: stat.stx_blksize,
        device: fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor) as u32,
        times: [stat.stx_atime, stat.stx_mtime, stat.stx_ctime].map(|time| (time.tv_sec, time.tv_nsec)),
        ..NodeAttributes::default()
    }
}

/// Sets the last access and the last modification.
pub fn set_times(file: &impl AsFd, times: [Option<NewTime>; 2]) -> Result<()> {
    let [last_access, last_modification] = times.map(|time| {
        let (tv_sec, tv_nsec) = match time {
            None => (0, fs::UTIME_OMIT),
            Some(NewTime::Now) => (0, fs::UTIME_NOW),
            Some(NewTime::At((seconds, nanoseconds))) => (seconds, nanoseconds.into()),
        };
        fs::Timespec { tv_sec, tv_nsec }
    });
    let times = fs::Timestamps {
        last_access,
        last_modification,
    };
    fs::utimensat(fs::CWD, link_of(file), &times, AtFlags::empty())
}

/// A file system whose changes all pass through this kernel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    /// One on a local disk.
    Disk,
    /// A tmpfs.
    Memory,
    /// An overlayfs.
    Overlay,
}

/// `None` for network file systems, FUSE and those of the kernel.
pub fn file_system(file: &OwnedFd) -> Option<FileSystem> {
    match fs::fstatfs(file).ok()?.f_type as u32 {
        // ext4, XFS, Btrfs and F2FS.
        0xef53 | 0x5846_5342 | 0x9123_683e | 0xf2f5_2010 => Some(FileSystem::Disk),
        // ZFS, bcachefs, SquashFS and EROFS.
        0x2fc1_2fc1 | 0xca45_1a4e | 0x7371_7368 | 0xe0f5_e1e2 => Some(FileSystem::Disk),
        0x0102_1994 => Some(FileSystem::Memory),
        0x794c_7630 => Some(FileSystem::Overlay),
        _ => None,
    }
}

/// An earlier time counts as 1970.
pub fn since_1970(time: StatxTimestamp) -> Duration {
    Duration::from_secs(time.tv_sec.max(0) as u64) + Duration::from_nanos(time.tv_nsec.into())
}

/// How long ago a file with this ctime has changed. `None` unless it is quiet.
pub fn age(changed: Duration) -> Option<Duration> {
    let age = SystemTime::UNIX_EPOCH.elapsed().ok()?.checked_sub(changed);
    age.filter(|age| *age >= QUIET_FOR)
}

/// The BLAKE3 hash of a file.
pub fn digest(file: &OwnedFd) -> Result<[u8; 32]> {
    let (mut hasher, mut buffer) = (blake3::Hasher::new(), vec![0; 256 << 10]);
    while hasher.count() <= MAX_DIGESTED {
        match pread(file, &mut buffer, hasher.count())? {
            0 => return Ok(hasher.finalize().into()),
            length => hasher.update(&buffer[..length]),
        };
    }
    Err(Errno::FBIG)
}

/// The system call of a thread that is about to sleep in it. `None` if the thread is gone.
pub fn awaited_call(thread: i32) -> Option<(i64, [u64; 6])> {
    loop {
        // /proc shows the call once the thread sleeps.
        let text = ProcDir::process(thread).text("syscall").ok()?;
        if !text.starts_with("running") {
            return parse_call(&text);
        }
        std::thread::sleep(Duration::from_micros(20));
    }
}

/// The offset of a thread's descriptor. A read(2) or write(2) changes it only when it returns.
pub fn offset_in(thread: i32, descriptor: i32) -> Option<u64> {
    let text = ProcDir::process(thread).text(&format!("fdinfo/{descriptor}")).ok()?;
    Some(FdInfo::parse(&text).ok()?.position)
}

/// The path by which calls without a variant for descriptors reach this very file, also a symbolic link.
pub fn link_of(file: &impl AsFd) -> String {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd())
}
