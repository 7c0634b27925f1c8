//! Finds what the programs of this node have of a volume: of its plain directory, or of its view.

use crate::roots::VolumeMount;
use dunlin_files::local::watched_by;
use dunlin_process::descriptors::glimpse::is_unix_socket;
use dunlin_process::files::proc_fd;
use dunlin_process::files::sandbox::{mount_of, mounts_of};
use dunlin_process::namespaces::has_own_users;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::{self, Descriptor};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::{FdInfo, LockKind};
use dunlin_sys::procfs::maps::{self, Mapping, VmFlags};
use dunlin_sys::procfs::mounts::MountInfo;
use dunlin_sys::socket::unix_name::file_of;
use dunlin_sys::stall::unless_stalled;
use dunlin_sys::stat_shim::SWITCHED_OFF;
use dunlin_sys::{nr, poll};
use rustix::event::PollFlags;
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, StatxFlags, makedev, statx};
use rustix::net::sockopt::{socket_acceptconn, socket_type};
use rustix::net::{SocketType, getpeername};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

const LOST: &str = "has a file of a mount that was removed";

/// One of the two ways to the files of a volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Plain,
    View,
}

/// A mount that shows a part of the volume.
#[derive(Clone)]
pub(super) struct Shown {
    /// The name of its namespace.
    pub namespace: PathBuf,
    pub point: PathBuf,
    /// That part, from the top of the volume.
    pub part: PathBuf,
    /// Whether it lies on a mount of the same part from the other side.
    pub covers_twin: bool,
}

/// A file that a process has.
pub(super) struct Held {
    /// A link in /proc that leads to it.
    pub link: PathBuf,
    /// Its path in the mount namespace of the process.
    pub path: PathBuf,
    /// The same from the top of the volume.
    pub within: PathBuf,
    pub inode: u64,
    pub mount: Shown,
}

/// All that one process has.
pub(super) struct User {
    pub pid: Pid,
    pub host: i32,
    pub descriptors: Vec<(Descriptor, FdInfo, Held)>,
    pub mappings: Vec<(Mapping, VmFlags, Held)>,
    pub directory: Option<Held>,
    /// On the view, unless it is of a container's own files.
    pub executable: Option<Held>,
    /// On the view: its listeners, each with the number of its file, and its inotify instances that watch a file there.
    pub listeners: Vec<(Descriptor, u64)>,
    pub instances: Vec<Descriptor>,
    /// The name of its mount namespace.
    pub namespace: PathBuf,
    /// The mounts by which its sandbox shows the volume.
    pub mounts: Vec<Shown>,
    /// Why it would be worse off if new files came from the other side.
    pub obstacle: Option<&'static str>,
}

impl User {
    pub fn files(&self) -> impl Iterator<Item = &Held> {
        let mapped = self.mappings.iter().map(|it| &it.2);
        self.descriptors
            .iter()
            .map(|it| &it.2)
            .chain(mapped)
            .chain(&self.directory)
            .chain(&self.executable)
    }

    /// Its ends of named pipes, each with the number of its file.
    pub fn pipes(&self) -> impl Iterator<Item = (Descriptor, u64)> {
        let ends = self.descriptors.iter().filter(|it| is_pipe_end(&it.0, &it.1));
        ends.map(|it| (it.0, it.2.inode))
    }

    /// The numbers of the files that it can write.
    pub fn written(&self) -> impl Iterator<Item = u64> {
        let open = self
            .descriptors
            .iter()
            .filter(|it| it.1.flags & OFlags::ACCMODE.bits() != 0);
        let mapped = self.mappings.iter().filter(|it| it.0.shared && it.1.contains(b"mw"));
        open.map(|it| it.2.inode).chain(mapped.map(|it| it.2.inode))
    }

    /// Whether it has something that works between nodes only if all use the view.
    pub fn needs_view(&self) -> bool {
        let is_exclusive = |info: &FdInfo| info.locks.iter().any(|it| it.write && it.kind == LockKind::Posix);
        !self.mappings.is_empty() || self.descriptors.iter().any(|it| is_exclusive(&it.1))
    }
}

/// A search of processes. It reads each mount namespace once.
pub(super) struct Search<'a> {
    volume: &'a VolumeMount,
    side: Side,
    /// The device of the files in stat(2).
    device: u64,
    /// The names of the namespaces that are no sandboxes.
    outer: Vec<PathBuf>,
    namespaces: BTreeMap<PathBuf, (OwnedFd, Vec<MountInfo>)>,
    /// These processes and their descendants count as users even without a file, because they may remember one.
    pub members: Vec<i32>,
}

impl<'a> Search<'a> {
    pub fn new(volume: &'a VolumeMount, (side, device): (Side, u64), outer: Vec<OwnedFd>) -> io::Result<Search<'a>> {
        let mut this = Search {
            volume,
            side,
            device,
            outer: Vec::new(),
            namespaces: BTreeMap::new(),
            members: Vec::new(),
        };
        for namespace in outer {
            let name = this.read_mounts(&proc_fd(&namespace))?;
            this.outer.push(name);
        }
        Ok(this)
    }

    /// Returns the name of the mount namespace that a link leads to.
    fn read_mounts(&mut self, link: &Path) -> io::Result<PathBuf> {
        let name = std::fs::read_link(link)?;
        if !self.namespaces.contains_key(&name) {
            let namespace = OwnedFd::from(File::open(link)?);
            let all = mounts_of(namespace.as_fd())?;
            self.namespaces.insert(name.clone(), (namespace, all));
        }
        Ok(name)
    }

    /// Reads the mounts of a process now.
    pub fn meet(&mut self, host: i32) -> io::Result<PathBuf> {
        self.read_mounts(&ProcDir::process(host).path("ns/mnt"))
    }

    /// A namespace that the search has met.
    pub fn namespace(&self, name: &Path) -> io::Result<BorrowedFd<'_>> {
        Ok(self.namespaces.get(name).ok_or(io::ErrorKind::NotFound)?.0.as_fd())
    }

    pub fn is_sandbox(&self, name: &Path) -> bool {
        self.outer.iter().all(|it| it != name)
    }

    /// The path from the top of the volume, of a path that leads into this mount.
    fn within(&self, side: Side, mount: &MountInfo, path: &Path) -> Option<PathBuf> {
        let (device, base) = match side {
            Side::Plain => (self.volume.below.0, &*self.volume.below.1),
            Side::View => (self.volume.mounted.device, Path::new("/")),
        };
        let rest = path
            .strip_prefix(&mount.point)
            .ok()
            .filter(|_| mount.device == device)?;
        Some(Path::new("/").join(mount.top.join(rest).strip_prefix(base).ok()?))
    }

    fn shown(&self, namespace: &Path, mount: &MountInfo) -> Shown {
        let part = self.within(self.side, mount, &mount.point);
        let other = if self.side == Side::View {
            Side::Plain
        } else {
            Side::View
        };
        let (all, by_id) = (&self.namespaces[namespace].1, |id| move |it: &&MountInfo| it.id == id);
        let below = all
            .iter()
            .find(by_id(mount.parent))
            .filter(|it| it.point == mount.point);
        // The volume's own directory may be a mount point, and has the first view on top.
        let is_added = |it: &&MountInfo| {
            self.is_sandbox(namespace)
                || all
                    .iter()
                    .find(by_id(it.parent))
                    .is_some_and(|it| it.device == mount.device)
        };
        Shown {
            namespace: namespace.into(),
            point: mount.point.clone(),
            covers_twin: below
                .filter(is_added)
                .is_some_and(|it| self.within(other, it, &it.point) == part),
            part: part.unwrap_or_default(),
        }
    }

    /// The mounts of this side that paths lead into. Outside of sandboxes, that is at most the one at the volume's path.
    fn visible(&self, namespace: &Path) -> impl Iterator<Item = &MountInfo> {
        let (all, is_sandbox) = (&self.namespaces[namespace].1, self.is_sandbox(namespace));
        all.iter().filter(move |it| {
            (is_sandbox || it.point == self.volume.path)
                && self.within(self.side, it, &it.point).is_some()
                && mount_of(all, &it.point) == Some(it.id)
        })
    }

    pub fn mounts_in(&self, namespace: &Path) -> Vec<Shown> {
        self.visible(namespace).map(|it| self.shown(namespace, it)).collect()
    }

    /// Those of the nest first, and then those of the file views. Only a container itself bypasses the view of its files.
    pub fn outer_mounts(&self) -> Vec<Shown> {
        self.outer
            .iter()
            .filter(|_| !self.volume.is_layer)
            .flat_map(|it| self.mounts_in(it))
            .collect()
    }

    fn held(&self, link: PathBuf) -> Option<Held> {
        let stat = statx(
            CWD,
            &link,
            AtFlags::STATX_DONT_SYNC,
            StatxFlags::MNT_ID | StatxFlags::INO,
        )
        .ok()?;
        (makedev(stat.stx_dev_major, stat.stx_dev_minor) == self.device).then_some(())?;
        let mut mounts = self
            .namespaces
            .iter()
            .flat_map(|(name, it)| it.1.iter().map(move |it| (name, it)));
        let ((namespace, mount), path) = (
            mounts.find(|it| it.1.id == stat.stx_mnt_id)?,
            std::fs::read_link(&link).ok()?,
        );
        Some(Held {
            within: self.within(self.side, mount, &path)?,
            inode: stat.stx_ino,
            mount: self.shown(namespace, mount),
            link,
            path,
        })
    }

    fn is_member(&self, host: i32) -> bool {
        const DEEPEST: usize = 256;
        let parent = |it: &i32| Some(ProcDir::process(*it).status().ok()?.ppid).filter(|it| *it > 1);
        let mut line = std::iter::successors(Some(host), parent).take(DEEPEST);
        !self.members.is_empty() && line.any(|it| self.members.contains(&it))
    }

    /// Whether a link leads to a file of the view whose mount is in no namespace.
    fn is_lost(&self, link: PathBuf) -> bool {
        self.side == Side::View
            && holders::identify(&link).is_some_and(|it| it.0 == self.device)
            && self.held(link).is_none()
    }

    /// A socket that callers can find in the volume, with the number of its file. An accepted one only shows its listener's name.
    fn named(&self, socket: &Descriptor) -> Option<(OwnedFd, u64)> {
        // A copy can outlive the close(2) of a running program, so none is taken in vain.
        is_unix_socket(&socket.link()).then_some(())?;
        let socket = take_descriptor(socket.process, socket.number).ok()?;
        let link = file_of(socket.as_fd()).ok()?;
        let (device, inode) = holders::identify(proc_fd(&link))?;
        let is_ours = match self.side {
            Side::View => device == self.device,
            Side::Plain => self.held(proc_fd(&link)).is_some(),
        };
        let is_found = || socket_type(&socket) == Ok(SocketType::DGRAM) || getpeername(&socket).is_err();
        (is_ours && is_found() && !is_deleted(&proc_fd(&link))).then_some((socket, inode))
    }

    /// Whether a thread waits in open(2) for the other end of a named pipe there.
    fn awaits_pipe(&self, host: i32, thread: i32) -> Option<Held> {
        let dir = ProcDir::thread(host, thread);
        dir.text("wchan")
            .ok()
            .filter(|it| ["wait_for_partner", "fifo_open"].contains(&it.as_str()))?;
        let (start, address) = match dir.call()? {
            (nr::OPEN, [path, ..]) => (-1, path),
            (_, [start, path, ..]) => (start as i32, path),
        };
        let mut bytes = vec![0; 4096];
        File::open(dir.path("mem")).ok()?.read_at(&mut bytes, address).ok()?;
        let path = Path::new(OsStr::from_bytes(bytes.split(|it| *it == 0).next()?));
        let (start, resolve) = match start {
            _ if path.is_absolute() => ("root".into(), ResolveFlags::IN_ROOT),
            ..0 => ("cwd".into(), ResolveFlags::empty()),
            _ => (format!("fd/{start}"), ResolveFlags::empty()),
        };
        let how = OFlags::PATH | OFlags::CLOEXEC;
        let start = fs::open(dir.path(&start), how, Mode::empty()).ok()?;
        // A view caches no names, and the path may lead to a file server of a user.
        let path = path.to_owned();
        let pipe = unless_stalled(thread, move || fs::openat2(start, path, how, Mode::empty(), resolve))?.ok()?;
        self.held(proc_fd(&pipe))
    }

    /// `None` if it has nothing, or has ended.
    pub fn look_at(&mut self, pid: Pid, host: i32) -> Option<User> {
        self.meet(host).ok()?;
        self.look_in_met(pid, host)
    }

    /// The same for a process that the search [has met](Search::meet).
    pub fn look_in_met(&self, pid: Pid, host: i32) -> Option<User> {
        let (dir, is_view) = (ProcDir::process(host), self.side == Side::View);
        let (namespace, open) = (dir.link("ns/mnt").ok()?, Vec::from_iter(holders::descriptors(host)));
        let (all, mut obstacle) = (
            &self.namespaces.get(&namespace)?.1,
            self.is_lost(dir.path("cwd")).then_some(LOST),
        );
        let (mut descriptors, mut listeners, mut instances) = (Vec::new(), Vec::new(), Vec::new());
        for it in open {
            if it.kind == FileType::Socket
                && let Some((socket, file)) = self.named(&it)
            {
                match is_view && socket_acceptconn(socket) == Ok(true) {
                    true => listeners.push((it, file)),
                    false => obstacle = Some("has a unix socket there"),
                }
            } else if is_view && watched_by(&it).iter().any(|it| it.0 == self.device) {
                instances.push(it);
            } else if it.file.0 == self.device
                && let Some((file, info)) = self.held(it.link()).zip(it.info())
            {
                if it.kind == FileType::Fifo && !(is_view && info.locks.is_empty()) {
                    obstacle = Some("has a named pipe open there");
                } else if info.locks.iter().any(|it| it.kind == LockKind::Lease) {
                    obstacle = Some("has a lease of a file there");
                }
                descriptors.push((it, info, file));
            } else if it.file.0 == self.device && self.is_lost(it.link()) {
                obstacle = Some(LOST);
            }
        }
        // A stop interrupts a waiting open(2), which then finds the pipe of the plain directory. That works only for a process that
        // stays stopped until the mounts have changed, so it must use the volume in another way too.
        let may_wait = is_view && (self.is_member(host) || self.held(dir.path("cwd")).is_some());
        let awaits_pipe = |thread| self.awaits_pipe(host, thread).is_some();
        if !may_wait && dir.threads().ok()?.into_iter().any(awaits_pipe) {
            obstacle = Some("has a named pipe open there");
        }
        // A private mapping of the plain directory shows the same pages as the server's files. Those of a container are its code.
        let is_container = is_view && self.volume.is_layer;
        let held = |it: &Mapping| {
            let is_meant = match is_view {
                true => makedev(it.device.0, it.device.1) == self.device && (it.shared || !is_container),
                false => it.shared && it.has_file(),
            };
            is_meant.then(|| self.held(dir.path(&format!("map_files/{:x}-{:x}", it.start, it.end))))?
        };
        let (mut mappings, space) = (Vec::new(), maps::parse(&dir.bytes("maps").ok()?).ok()?);
        if space.iter().any(|it| held(it).is_some()) {
            let listed = maps::parse_with_flags(&dir.bytes("smaps").ok()?).ok()?.into_iter();
            mappings.extend(listed.filter_map(|(it, flags)| held(&it).map(|file| (it, flags, file))));
        }
        let root = self.held(dir.path("root"));
        let is_inside = is_container
            && root
                .as_ref()
                .is_some_and(|it| it.path == it.mount.point && it.path.parent().is_none());
        // Any copy of the nest's namespace has the view of a container's files.
        let counts = self.is_sandbox(&namespace) && is_inside == is_container;
        let shown = Vec::from_iter(self.visible(&namespace).filter(|_| counts));
        let has_mounts = |mount: &&MountInfo| all.iter().any(|it| it.parent == mount.id);
        if shown
            .iter()
            .filter(|it| !is_inside || it.point.parent().is_some())
            .any(has_mounts)
            || !shown.is_empty() && has_own_users(&dir)
        {
            obstacle = Some("has mounted it in a user namespace, or has a mount in it");
        } else if root.is_some() && !is_inside {
            obstacle = Some("has its root directory there");
        } else if mappings.iter().any(|it| it.1.contains(b"lo")) {
            obstacle = Some("has locked one of its files into memory");
        } else if mappings.iter().any(|it| it.1.contains(b"sl")) {
            obstacle = Some("has sealed the mapping of one of its files");
        }
        let mounts = Vec::from_iter(shown.into_iter().map(|it| self.shown(&namespace, it)));
        let directory = self.held(dir.path("cwd"));
        let executable = (is_view && !is_container).then(|| self.held(dir.path("exe"))).flatten();
        if descriptors.is_empty()
            && mappings.is_empty()
            && directory.is_none()
            && listeners.is_empty()
            && instances.is_empty()
            && mounts.is_empty()
            && obstacle.is_none()
            && !self.is_member(host)
        {
            return None;
        }
        let environment = dir.bytes("environ").unwrap_or_default();
        if environment
            .split(|byte| *byte == 0)
            .any(|it| it == SWITCHED_OFF.as_bytes())
        {
            obstacle = Some("was started with --no-stat-shim");
        } else if space.last().is_some_and(|it| it.end <= 1 << 32) {
            obstacle = Some("is a 32-bit program");
        } else if is_container && !is_inside {
            obstacle = Some("is outside the container");
        }
        Some(User {
            pid,
            host,
            descriptors,
            mappings,
            directory,
            executable,
            listeners,
            instances,
            namespace,
            mounts,
            obstacle,
        })
    }
}

pub(super) fn is_pipe_end(it: &Descriptor, info: &FdInfo) -> bool {
    it.kind == FileType::Fifo && info.flags & OFlags::PATH.bits() == 0
}

/// Whether a caller or an event waits in a listener or an inotify instance. Neither can be put into another queue.
pub(super) fn has_queue(it: &OwnedFd) -> bool {
    poll::until(it, PollFlags::IN, Instant::now()).unwrap_or(true)
}

/// Whether the file that a link leads to is known to have no name. No server is asked.
pub(super) fn is_deleted(link: &Path) -> bool {
    statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::NLINK).is_ok_and(|it| it.stx_nlink == 0)
}
