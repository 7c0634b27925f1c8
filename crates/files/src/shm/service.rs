//! Starts the shm service, and is the daemon's side of its mount.

use super::store::{self, Store, handle_of, open_below, open_content};
use super::wire::{Label, LockRival, ShmLock, StoreHandle};
use crate::local::{Inode, stat_at};
use crate::mount::{attach, new_connection};
use crate::wire::{MAX_DATA, ROOT};
use dunlin_proto::form;
use fuser::InitFlags;
use rustix::fs::{self, AtFlags, Mode, OFlags};
use rustix::mount::{FsMountFlags, MountAttrFlags, fsmount};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// The first argument of the service's process.
pub const ROLE: &str = "shm";
/// What the service needs of the kernel. Passthrough has come with Linux 6.9.
pub const NEEDED: InitFlags = InitFlags::FUSE_PASSTHROUGH
    .union(InitFlags::FUSE_DONT_MASK)
    .union(InitFlags::FUSE_POSIX_ACL)
    .union(InitFlags::FUSE_POSIX_LOCKS)
    .union(InitFlags::FUSE_FLOCK_LOCKS)
    .union(InitFlags::FUSE_PARALLEL_DIROPS);
/// With the numbers of a handle appended, this name leads the daemon to that inode.
pub const BY_HANDLE: &str = ".dunlin-handle-";
/// Whoever reads this extended attribute is the daemon. Only root may read such attributes.
pub const DAEMON: &str = "trusted.dunlin.daemon";
/// With an inode number appended, this attribute is the inode's handle. It comes when all calls have seen the present labels.
pub const HANDLE_OF: &str = "trusted.dunlin.handle.";
/// With an inode number and the fields of a [`ShmLock`] appended, this attribute tells what is in its way on this node.
pub const RIVAL_OF: &str = "trusted.dunlin.rival.";

/// Fails if this kernel cannot have the service.
pub fn probe() -> io::Result<()> {
    let (device, _connection) = new_connection(ROLE)?;
    let mut request = vec![0; 2 * MAX_DATA];
    rustix::io::read(&device, &mut request[..])?;
    // The first request is FUSE_INIT. These words are `flags` and `flags2` of `fuse_init_in`.
    let [low, high] = [13, 14].map(|word| u64::from(u32::from_ne_bytes(request.as_chunks().0[word])));
    match InitFlags::from_bits_retain(high << 32 | low).contains(NEEDED) {
        true => Ok(()),
        false => Err(io::Error::other("the kernel's FUSE has no passthrough")),
    }
}

/// Where a service runs.
#[derive(Debug)]
pub struct Site<'a> {
    /// The dunlin binary.
    pub exe: &'a Path,
    /// The node's state directory.
    pub state_dir: &'a Path,
    /// The nest's control group.
    pub cgroup: Option<&'a Path>,
    /// A pidfd of the nest's init.
    pub init: BorrowedFd<'a>,
    /// The nest's mount namespace.
    pub mounts: BorrowedFd<'a>,
}

/// The root directory of a service, as programs see it.
#[derive(Debug)]
pub struct ShmMount(OwnedFd);

impl ShmMount {
    /// Starts a service, and mounts it over `place`.
    pub fn make(site: &Site<'_>, store: &Store, place: &OwnedFd) -> io::Result<ShmMount> {
        store::set_label(&store.0, &Label::Public)?;
        let (device, connection) = new_connection(ROLE)?;
        let state_dir = fs::open(site.state_dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let fds = [device.as_fd(), store.0.as_fd(), state_dir.as_fd(), site.init];
        crate::process::start(site.exe, ROLE, site.state_dir, site.cgroup, &fds)?;
        drop(device);
        let flags = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
        let root = fsmount(&connection, FsMountFlags::FSMOUNT_CLOEXEC, flags)?;
        attach(&root, place, site.mounts)?;
        ShmMount::meet(root)
    }

    /// Tells the service of a directory that this process is the daemon. Fails if it has none.
    pub fn meet(root: OwnedFd) -> io::Result<ShmMount> {
        store::extended(&root, Some(DAEMON.as_bytes()))?;
        Ok(ShmMount(root))
    }

    /// The device number of its files. Their inode numbers are those of the store.
    pub fn device(&self) -> io::Result<u64> {
        Ok(Inode::of(&stat_at(&self.0, b"")?).0)
    }

    /// Waits until the service has ended the calls that it began before the last label was set.
    pub fn await_calls(&self) -> io::Result<()> {
        self.handle_of(ROOT).map(drop)
    }

    /// The handle of an inode that a program has open or mapped.
    pub fn handle_of(&self, inode: u64) -> io::Result<StoreHandle> {
        form::decode(&store::extended(
            &self.0,
            Some(format!("{HANDLE_OF}{inode}").as_bytes()),
        )?)
    }

    /// What is in the way of another node's lock.
    pub fn rival_of(&self, inode: u64, lock: ShmLock) -> io::Result<Option<LockRival>> {
        let (is_whole, write) = (u8::from(lock.is_whole), u8::from(lock.write));
        let name = format!("{RIVAL_OF}{inode}.{is_whole}.{write}.{}.{}", lock.start, lock.last);
        form::decode(&store::extended(&self.0, Some(name.as_bytes()))?)
    }

    /// Opens a file of the store for a program, by its path if that leads to it. This waits for the calls of programs.
    pub fn open(&self, file: &impl AsFd, path: Option<&[u8]>) -> io::Result<OwnedFd> {
        let inode = fs::fstat(file)?.st_ino;
        let named = path.and_then(|path| open_below(&self.0, path).ok());
        if let Some(found) = named.filter(|found| stat_at(found, b"").is_ok_and(|stat| stat.stx_ino == inode)) {
            return Ok(open_content(&found)?);
        }
        let StoreHandle(kind, bytes) = handle_of(file)?;
        let name = bytes
            .iter()
            .fold(format!("{BY_HANDLE}{kind}"), |name, byte| format!("{name}-{byte}"));
        let opened = open_content(&open_below(&self.0, name.as_bytes())?)?;
        // /proc then shows it as deleted.
        fs::unlinkat(&self.0, name, AtFlags::empty())?;
        Ok(opened)
    }
}
