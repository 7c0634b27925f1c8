//! Mounts a view, and opens the files in it that a process has brought. The daemon does this, because the service must
//! never wait for itself.
//!
//! A view is the root directory of a mount namespace of its own. Directories of this node, such as /proc, are mounted in it.

mod devices;
mod points;
mod volumes;

pub use volumes::{slide_beneath, stack, take_off, unmount};

use crate::DELETED;
use crate::control::{Expectation, FileSet, Fulfilled, HAS_RECORDS, IDENTIFY, IS_UNCACHED, Order, SHARES_OFFSET};
use crate::link::Link;
use crate::wire::{EntryName, RangeLock};
use dunlin_proto::ids::Slot;
use dunlin_sys::fdcalls::ask_words;
use dunlin_sys::namespace::{attach_mount, in_copy_of_mounts, in_mounts};
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::unix_name::{bind_below, in_own_thread};
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, StatxFlags};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, FsPickFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags};
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};

/// The device through which the kernel talks to a FUSE server.
pub const DEVICE: &str = "/dev/fuse";

/// Two such reads are under way, which fills a link of 1 Gbit/s. A page fault reads as much, and waits for all of it.
const READ_AHEAD_KIB: &str = "512";

/// A view that is mounted.
#[derive(Debug)]
pub struct Mounted {
    /// The files that it shows.
    pub set: FileSet,
    /// Its mount namespace.
    pub namespace: OwnedFd,
    /// The directory from which the paths of its files begin.
    pub root: OwnedFd,
    /// The device number of its top directory.
    pub device: u64,
    others: Arc<Mutex<devices::Others>>,
}

/// The device and the inode of a file, and its type. No server is asked.
fn identify(file: impl AsFd) -> io::Result<(u64, u64, FileType)> {
    let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let stat = fs::statx(file, "", cached, StatxFlags::INO | StatxFlags::TYPE)?;
    let device = fs::makedev(stat.stx_dev_major, stat.stx_dev_minor);
    Ok((device, stat.stx_ino, FileType::from_raw_mode(stat.stx_mode.into())))
}

fn look_up(root: impl AsFd, path: &Path) -> io::Result<OwnedFd> {
    let how = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    Ok(fs::openat2(root, path, how, Mode::empty(), resolve)?)
}

/// A new FUSE file system: the descriptor for its server, and the one for fsmount(2).
pub(crate) fn new_connection(name: &str) -> io::Result<(OwnedFd, OwnedFd)> {
    let device = fs::open(DEVICE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let new = mount::fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let number = device.as_raw_fd().to_string();
    let options = [
        ("source", name),
        ("subtype", "dunlin"),
        ("fd", &number),
        ("rootmode", "40000"),
        ("user_id", "0"),
        ("group_id", "0"),
    ];
    for (key, value) in options {
        mount::fsconfig_set_string(&new, key, value)?;
    }
    mount::fsconfig_set_flag(&new, "allow_other")?;
    mount::fsconfig_set_flag(&new, "default_permissions")?;
    mount::fsconfig_create(&new)?;
    Ok((device, new))
}

/// A mount of a new view, which is in no directory yet. `order` gets its device number.
fn new_view(link: &Link, order: impl FnOnce(u64) -> Order, name: &str, flags: MountAttrFlags) -> io::Result<OwnedFd> {
    let (connection, new) = new_connection(name)?;
    // A device number may mean another device here.
    let root = mount::fsmount(
        &new,
        FsMountFlags::FSMOUNT_CLOEXEC,
        flags | MountAttrFlags::MOUNT_ATTR_NODEV,
    )?;
    let (device, ..) = identify(&root)?;
    link.tell(&order(device), Some(connection.as_fd()))?;
    drop(connection);
    let (major, minor) = (fs::major(device), fs::minor(device));
    // /sys may be read-only. The default is 128 KiB.
    let _ = std::fs::write(format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb"), READ_AHEAD_KIB);
    Ok(root)
}

pub(crate) fn attach(tree: &OwnedFd, place: &OwnedFd, namespace: BorrowedFd<'_>) -> io::Result<()> {
    in_mounts(namespace, || attach_mount(tree, place))
}

/// The handle of a description of a view.
pub fn handle_of(file: BorrowedFd<'_>) -> io::Result<u64> {
    Ok(ask_words(file, IDENTIFY)?[0])
}

impl Mounted {
    /// Mounts a new view of a node's files, in a copy of the nest's mount namespace. `name` is the source in its mountinfo.
    pub fn make(link: &Link, node: Slot, name: &str, nest: BorrowedFd<'_>) -> io::Result<Mounted> {
        let root = new_view(
            link,
            |_| Order::Serve(FileSet::Root(node)),
            name,
            MountAttrFlags::empty(),
        )?;
        // setns(2) gives a process the topmost mount as its root.
        let (namespace, ()) = in_copy_of_mounts(nest, || {
            Ok(mount::move_mount(
                &root,
                "",
                CWD,
                "/",
                MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
            )?)
        })?;
        Mounted::of(FileSet::Root(node), namespace, root)
    }

    /// A view that was mounted before.
    pub fn of(set: FileSet, namespace: OwnedFd, root: OwnedFd) -> io::Result<Mounted> {
        let (device, ..) = identify(&root)?;
        Ok(Mounted {
            set,
            namespace,
            root,
            device,
            others: Arc::default(),
        })
    }

    /// Mounts a directory of the nest, and the mounts below it, at the same path in the view.
    pub fn bind(&self, link: &Link, nest: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
        let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
        let tree = in_mounts(nest, || Ok(mount::open_tree(CWD, path, how)?))?;
        self.graft(link, &tree, path)
    }

    fn graft(&self, link: &Link, tree: &OwnedFd, path: &Path) -> io::Result<()> {
        link.tell(&Order::Pin(self.set, path.as_os_str().as_bytes().to_vec()), None)?;
        attach(tree, &look_up(&self.root, path)?, self.namespace.as_fd())
    }

    /// Has the kernel drop the names that no process uses. A remount does that.
    pub fn prune(&self) -> io::Result<()> {
        let how = FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC;
        let others = self.other_roots();
        for root in others.iter().map(|it| &*it.1).chain([&self.root]) {
            mount::fsconfig_reconfigure(mount::fspick(root, "", how)?)?;
        }
        Ok(())
    }

    /// Opens a node with O_PATH, under its true name. `path` is where its process has last seen it.
    pub fn find(&self, link: &Link, number: u64, path: &[u8]) -> io::Result<OwnedFd> {
        if let Some(file) = self.found(number, path) {
            return Ok(file);
        }
        let now = self.locate(link, number)?;
        let hidden = || {
            self.look_below_mounts(Path::new(OsStr::from_bytes(&now)))
                .ok()
                .filter(|file| self.is_node(file, number))
        };
        if let Some(file) = self.found(number, &now).or_else(hidden) {
            return Ok(file);
        }
        self.find_at(link, number, &now)
    }

    /// Like [`Mounted::find`], but the node has the given path in any case. The server knows no paths of a sandbox.
    pub fn find_at(&self, link: &Link, number: u64, path: &[u8]) -> io::Result<OwnedFd> {
        if let Some(file) = self.found(number, path) {
            return Ok(file);
        }
        // The view answers that the last name leads to the node. The next lookup takes the name away again.
        let (directory, mut name) = self.place_of(path.strip_suffix(DELETED).unwrap_or(path))?;
        let open = |name: &[u8]| {
            fs::openat(
                &directory,
                name,
                OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                Mode::empty(),
            )
        };
        let other = fs::statx(
            &directory,
            &name[..],
            AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC,
            StatxFlags::TYPE,
        );
        if other.is_ok_and(|it| {
            FileType::from_raw_mode(it.stx_mode.into()) == FileType::Directory
                || it.stx_attributes.contains(fs::StatxAttributes::MOUNT_ROOT)
        }) {
            // The processes that work in that directory would lose its path. A mount would be taken off.
            name = format!("#{number}").into_bytes();
        }
        let graft = |name: Vec<u8>| {
            let at = EntryName {
                parent: identify(&directory)?.1,
                name: name.clone(),
            };
            self.expecting(link, Expectation::Name(at, number), || Ok(open(&name)?))
                .inspect(|_| drop(open(&name)))
        };
        // The view refuses a name on which a sandbox has a mount.
        let file = match graft(name) {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => graft(format!("#{number}").into_bytes()),
            file => file,
        }?;
        Some(file)
            .filter(|file| self.is_node(file, number))
            .ok_or(rustix::io::Errno::STALE.into())
    }

    /// Opens a node that [`Mounted::find`] has found, without asking its server. [`Mounted::bind_openings`] must follow.
    pub fn open_blank(&self, link: &Link, file: &OwnedFd, flags: OFlags) -> io::Result<OwnedFd> {
        let ((_, number, _), own) = (identify(file)?, format!("/proc/self/fd/{}", file.as_raw_fd()));
        if !flags.contains(OFlags::TMPFILE) {
            let how = (flags - (OFlags::CREATE | OFlags::EXCL | OFlags::TRUNC | OFlags::NOFOLLOW)) | OFlags::CLOEXEC;
            return self.expecting(link, Expectation::Blank(number), || {
                Ok(fs::open(&own, how, Mode::empty())?)
            });
        }
        // Only a file that the kernel has made without a name can get its first.
        let (directory, _) = self.place_of(fs::readlink(&own, Vec::new())?.as_bytes())?;
        let open = || Ok(fs::openat(&directory, ".", flags | OFlags::CLOEXEC, Mode::empty())?);
        self.expecting(link, Expectation::Blank(number), open)
    }

    /// Binds a socket to a node that exists. `address` is what getsockname(2) shows. One such call at a time may name a node.
    pub fn bind_socket(&self, link: &Link, socket: BorrowedFd<'_>, number: u64, address: &[u8]) -> io::Result<()> {
        // Any lookup of the name drops what is below it: that of the next call, and that of a user who could guess it.
        static SECRET: LazyLock<u64> = LazyLock::new(dunlin_sys::random);
        let name = format!(".dunlin-{:x}-{number:x}", *SECRET);
        // The kernel finds a socket by the inode of its file, and each device has its own inodes.
        let root = self.other_root_for(link, number)?;
        let bind = || {
            let scaffold = look_up(root.as_deref().unwrap_or(&self.root), Path::new(&name))?;
            bind_below(&scaffold, socket, Path::new(OsStr::from_bytes(address))).map(|()| scaffold)
        };
        in_own_thread(|| self.expecting(link, Expectation::Socket(number), bind)).map(drop)
    }

    /// Makes blank handles stand for these openings. Writes to each will have the given rights.
    pub fn bind_openings(&self, link: &Link, all: &[(u64, u64, &Rights)]) -> io::Result<()> {
        let each = all
            .iter()
            .map(|(handle, opening, rights)| (*handle, *opening, (*rights).clone()));
        link.tell(&Order::Bind(self.set, each.collect()), None)
    }

    /// The opening of a description of this view, and the record locks that the process `host` has set through it.
    pub fn opening_of(&self, link: &Link, file: BorrowedFd<'_>, host: i32) -> io::Result<(u64, Vec<RangeLock>)> {
        match ask_words(file, IDENTIFY)? {
            [_, opening, bits] if bits & HAS_RECORDS == 0 => Ok((opening, Vec::new())),
            [handle, opening, _] => match link.ask(&Order::Records(self.set, handle, host), None)? {
                (Fulfilled::Locks(locks), _) => Ok((opening, locks)),
                _ => Err(io::ErrorKind::InvalidData.into()),
            },
        }
    }

    /// Whether other nodes use the offset of a description of this view. `None` if they could not, because this kernel caches
    /// its reads.
    pub fn shares_offset(&self, file: BorrowedFd<'_>) -> io::Result<Option<bool>> {
        let [.., bits] = ask_words(file, IDENTIFY)?;
        Ok((bits & (IS_UNCACHED | SHARES_OFFSET) != 0).then_some(bits & SHARES_OFFSET != 0))
    }

    /// See [`Order::ShareOffset`].
    pub fn share_offset(&self, link: &Link, file: BorrowedFd<'_>, is_newer: bool) -> io::Result<()> {
        let ([handle, ..], user) = (
            ask_words(file, IDENTIFY)?,
            (std::process::id() as i32, file.as_raw_fd()),
        );
        link.tell(&Order::ShareOffset(self.set, handle, user, is_newer), None)
    }

    fn locate(&self, link: &Link, number: u64) -> io::Result<Vec<u8>> {
        match link.ask(&Order::Locate(self.set, number), None)? {
            (Fulfilled::Path(path), _) => Ok(path),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn is_node(&self, file: &OwnedFd, number: u64) -> bool {
        identify(file).is_ok_and(|(device, inode, _)| inode == number && self.has(device))
    }

    fn found(&self, number: u64, path: &[u8]) -> Option<OwnedFd> {
        look_up(&self.root, Path::new(OsStr::from_bytes(path)))
            .ok()
            .filter(|file| self.is_node(file, number))
    }

    /// Finds the other node's own file below a directory that both share.
    fn look_below_mounts(&self, path: &Path) -> io::Result<OwnedFd> {
        let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        look_up(
            in_mounts(self.namespace.as_fd(), || Ok(mount::open_tree(&self.root, "", how)?))?,
            path,
        )
    }

    /// The last name of a path, and the nearest of its directories that is in the view.
    fn place_of(&self, path: &[u8]) -> io::Result<(OwnedFd, Vec<u8>)> {
        let path = Path::new(OsStr::from_bytes(path));
        let is_ours =
            |it: &OwnedFd| identify(it).is_ok_and(|(device, _, kind)| kind == FileType::Directory && self.has(device));
        let directory = path
            .ancestors()
            .skip(1)
            .find_map(|above| look_up(&self.root, above).ok().filter(is_ours));
        let name = path.file_name().map(|name| name.as_bytes().to_vec());
        directory.zip(name).ok_or(io::ErrorKind::NotFound.into())
    }

    fn expecting<T>(
        &self,
        link: &Link,
        expectation: Expectation,
        open: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let thread = rustix::thread::gettid().as_raw_nonzero().get() as u32;
        link.tell(&Order::Expect(self.set, thread, Some(expectation)), None)?;
        let opened = open();
        link.tell(&Order::Expect(self.set, thread, None), None).and(opened)
    }
}
