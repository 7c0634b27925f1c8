//! The daemon's connection to the server of a mirror.

use crate::image::{BLOCK, Image};
use dunlin_files::control::{receive, send};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::NodeKey;
use dunlin_proto::mirrors::Pairing;
use rustix::fs::{Mode, OFlags};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags};
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The first argument that makes `dunlin` the [processes](crate::process) of a mirror.
pub const ROLE: &str = "mirror";

/// How long a server waits for a change, and how long the daemon waits for any answer.
pub(crate) const QUIET_FOR: Duration = Duration::from_secs(10);
const PATIENCE: Duration = Duration::from_secs(15);

/// What the daemon asks of a server. Each answer is a [`ServerStatus`], or the reason of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerOrder {
    /// Nothing.
    Report,
    /// It answers when its pairing is not this one, or after some seconds.
    AwaitChange(Pairing),
    /// Comes with a TCP connection to the next standby.
    Pair {
        /// That node.
        node: Slot,
        /// The key that it will prove.
        key: NodeKey,
        /// The term of its copy.
        last_term: u64,
        /// The present term.
        term: u64,
    },
    /// The register has this term, and this node is the owner.
    Release(u64),
    /// Gives both images this larger size.
    Grow(u64),
    /// Begins to compare both copies.
    Scrub,
    /// Comes with the FUSE device of a snapshot, and a sparse file into which so many bytes may be set aside.
    Snapshot(u64),
    /// All requests fail from now on.
    Fail,
    /// The same, and it ends without an answer.
    End,
}

/// What a server knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// Its [`VERSION`](crate::wire::VERSION).
    pub version: u32,
    /// The key that it proves to a standby.
    pub key: NodeKey,
    /// What it has of a standby.
    pub pairing: Pairing,
    /// The bytes that are still to be compared with that copy.
    pub left: u64,
    /// The size of its image.
    pub bytes: u64,
    /// The last scrub of the present standby.
    pub scrub: Option<Scrub>,
    /// Whether a snapshot is mounted.
    pub has_snapshot: bool,
}

/// How far a scrub is, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scrub {
    /// What it has not compared yet.
    pub left: u64,
    /// What it has found to differ.
    pub differing: u64,
}

/// The server that listens at this path.
#[derive(Debug, Clone)]
pub struct Server(pub PathBuf);

/// What a server gets from its node.
#[derive(Debug, Clone, Copy)]
pub struct Surroundings<'a> {
    /// The program `dunlin`.
    pub exe: &'a Path,
    /// The directory of its log.
    pub state_dir: &'a Path,
    /// The nest's control group.
    pub cgroup: Option<&'a Path>,
    /// A pidfd of the nest's init, with which it ends.
    pub init: BorrowedFd<'a>,
}

impl Server {
    /// Starts it. Returns the mount of its file system, which is in no directory. The server ends when that is unmounted.
    pub fn start(&self, image: Image, node: Surroundings<'_>) -> io::Result<OwnedFd> {
        let socket = dunlin_files::service::listen_for_root(&self.0, SocketType::SEQPACKET)?;
        let (device, shown) = connect_file()?;
        let given = [socket.as_fd(), device.as_fd(), image.as_fd(), node.init];
        dunlin_files::process::start(node.exe, ROLE, node.state_dir, node.cgroup, &given)?;
        // If this process kept the device, it would wait for ever for a server that has died.
        drop((socket, device, image));
        mount_image(open_shown(&shown)?)
    }

    /// Mounts the present instant of its `image` read-only, in no directory. It takes so much room of the disk at most.
    pub fn snapshot(&self, image: &Path, room: u64) -> io::Result<OwnedFd> {
        let how = OFlags::TMPFILE | OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
        let aside = rustix::fs::open(image.parent().unwrap_or(image), how, Mode::RUSR | Mode::WUSR)?;
        rustix::fs::ftruncate(&aside, image.metadata()?.len())?;
        let (device, shown) = connect_file()?;
        let status = self.ask_with(ServerOrder::Snapshot(room), &[device.as_fd(), aside.as_fd()]);
        drop(device);
        status?.ok_or(io::ErrorKind::NotConnected)?;
        mount_ext4(open_shown(&shown)?, &["ro"])
    }

    /// `None` if there is no server.
    pub fn ask(&self, order: ServerOrder, fd: Option<BorrowedFd<'_>>) -> io::Result<Option<ServerStatus>> {
        self.ask_with(order, fd.as_slice())
    }

    fn ask_with(&self, order: ServerOrder, fds: &[BorrowedFd<'_>]) -> io::Result<Option<ServerStatus>> {
        let socket = net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        match net::connect(&socket, &SocketAddrUnix::new(&self.0)?) {
            Err(rustix::io::Errno::NOENT | rustix::io::Errno::CONNREFUSED) => return Ok(None),
            connected => connected?,
        }
        sockopt::set_socket_timeout(&socket, Timeout::Recv, Some(PATIENCE))?;
        send(&socket, &order, fds)?;
        let (answer, _): (Result<ServerStatus, String>, _) = receive(&socket)?;
        answer.map(Some).map_err(io::Error::other)
    }
}

/// The device of a new FUSE connection, and the mount of its one file.
fn connect_file() -> io::Result<(OwnedFd, OwnedFd)> {
    let device = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let number = device.as_raw_fd().to_string();
    let options = [
        ("fd", &*number),
        ("rootmode", "100600"),
        ("user_id", "0"),
        ("group_id", "0"),
    ];
    Ok((device, mount_new("fuse", &options, &[])?))
}

fn open_shown(shown: &OwnedFd) -> io::Result<OwnedFd> {
    let how = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = rustix::fs::open(dunlin_files::local::link_of(shown), how, Mode::empty())?;
    // The loop device of Linux 6.12 takes the size that the kernel has cached, without asking for it.
    rustix::fs::fstat(&file)?;
    Ok(file)
}

/// Mounts the ext4 in a file that is open with O_DIRECT, in no directory. Its loop device ends with the last mount.
pub fn mount_image(file: impl AsFd) -> io::Result<OwnedFd> {
    // A new image reads as zeros, so the tables of inodes need no writes.
    mount_ext4(file, &["noinit_itable"])
}

fn mount_ext4(file: impl AsFd, flags: &[&str]) -> io::Result<OwnedFd> {
    let (device, _open) = dunlin_sys::disk::attach_direct_loop(file.as_fd(), BLOCK as u32)?;
    let options = [("source", &*device.to_string_lossy()), ("errors", "remount-ro")];
    mount_new("ext4", &options, flags)
}

fn mount_new(kind: &str, options: &[(&str, &str)], flags: &[&str]) -> io::Result<OwnedFd> {
    let new = mount::fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    for (key, value) in options {
        mount::fsconfig_set_string(&new, *key, *value)?;
    }
    for flag in flags {
        mount::fsconfig_set_flag(&new, *flag)?;
    }
    mount::fsconfig_create(&new)?;
    Ok(mount::fsmount(
        &new,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::MOUNT_ATTR_NODEV,
    )?)
}
