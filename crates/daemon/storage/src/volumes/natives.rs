//! Finds what the programs of this node have of a volume without its view.

use crate::roots::VolumeMount;
use dunlin_files::local::watched_by;
use dunlin_process::files::sandbox::{mount_of, mounts_of};
use dunlin_process::namespaces::has_own_users;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::{self, Descriptor};
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::{FdInfo, LockKind};
use dunlin_sys::procfs::maps::{self, Mapping, VmFlags};
use dunlin_sys::procfs::mounts::MountInfo;
use dunlin_sys::socket::unix_name::file_of;
use dunlin_sys::stat_shim::SWITCHED_OFF;
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, StatxFlags, makedev, statx};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A file that a process has.
pub(super) struct Native {
    /// A link in /proc that leads to it.
    pub link: PathBuf,
    /// Its path in the mount namespace of the process.
    pub path: PathBuf,
    /// The same from the top of the volume.
    pub within: PathBuf,
}

/// All that one process has.
pub(super) struct User {
    pub pid: Pid,
    pub host: i32,
    pub descriptors: Vec<(Descriptor, FdInfo, Native)>,
    pub mappings: Vec<(Mapping, VmFlags, Native)>,
    pub directory: Option<Native>,
    /// The mounts by which its sandbox shows the directory, each with its point and the part that it shows.
    pub mounts: Vec<(PathBuf, PathBuf)>,
    /// Why it would be worse off if new files came through the view.
    pub obstacle: Option<&'static str>,
}

impl User {
    /// Whether it has something that works between nodes only if all use the view.
    pub fn needs_view(&self) -> bool {
        let is_exclusive = |info: &FdInfo| info.locks.iter().any(|it| it.write && it.kind == LockKind::Posix);
        !self.mappings.is_empty() || self.descriptors.iter().any(|it| is_exclusive(&it.1))
    }
}

/// A search of processes. It reads each mount namespace once.
pub(super) struct Search<'a> {
    volume: &'a VolumeMount,
    /// The device of the volume's own files in stat(2).
    device: u64,
    init: ProcDir,
    namespaces: BTreeMap<PathBuf, Vec<MountInfo>>,
}

impl<'a> Search<'a> {
    pub fn new(volume: &'a VolumeMount, device: u64, init: i32) -> Search<'a> {
        let (init, namespaces) = (ProcDir::process(init), BTreeMap::new());
        Search {
            volume,
            device,
            init,
            namespaces,
        }
    }

    /// Returns the name of the mount namespace of a process.
    fn read_mounts(&mut self, dir: &ProcDir) -> io::Result<PathBuf> {
        let name = dir.link("ns/mnt")?;
        if !self.namespaces.contains_key(&name) {
            self.namespaces
                .insert(name.clone(), mounts_of(File::open(dir.path("ns/mnt"))?.as_fd())?);
        }
        Ok(name)
    }

    /// The path from the top of the volume, of a path that leads into this mount.
    fn within(&self, mount: &MountInfo, path: &Path) -> Option<PathBuf> {
        let (device, base) = &self.volume.below;
        let on_disk = mount.top.join(
            path.strip_prefix(&mount.point)
                .ok()
                .filter(|_| mount.device == *device)?,
        );
        Some(Path::new("/").join(on_disk.strip_prefix(base).ok()?))
    }

    fn native(&self, link: PathBuf) -> Option<Native> {
        let stat = statx(CWD, &link, AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID).ok()?;
        let is_on_disk = makedev(stat.stx_dev_major, stat.stx_dev_minor) == self.device;
        let mut mounts = self.namespaces.values().flatten().filter(|_| is_on_disk);
        let (mount, path) = (
            mounts.find(|it| it.id == stat.stx_mnt_id)?,
            std::fs::read_link(&link).ok()?,
        );
        let within = self.within(mount, &path)?;
        Some(Native { link, path, within })
    }

    fn has_name(&self, socket: &Descriptor) -> bool {
        let file = take_descriptor(socket.process, socket.number).and_then(|it| file_of(it.as_fd()));
        file.is_ok_and(|it| self.native(dunlin_process::files::proc_fd(&it)).is_some())
    }

    /// Whether a thread waits in open(2) for the other end of a named pipe there.
    fn awaits_pipe(&self, host: i32, thread: i32) -> Option<Native> {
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
        // No file server of a user is asked.
        let pipe = fs::openat2(start, path, how, Mode::empty(), resolve | ResolveFlags::CACHED).ok()?;
        self.native(dunlin_process::files::proc_fd(&pipe))
    }

    /// `None` if it has nothing, or has ended.
    pub fn look_at(&mut self, pid: Pid, host: i32) -> Option<User> {
        let (dir, init) = (ProcDir::process(host), self.init.clone());
        let (nests, own) = (self.read_mounts(&init).ok()?, self.read_mounts(&dir).ok()?);
        let (all, mut obstacle) = (&self.namespaces[&own], None);
        let mut descriptors = Vec::new();
        for it in holders::descriptors(host) {
            if it.kind == FileType::Socket && self.has_name(&it) {
                obstacle = Some("has a unix socket there");
            } else if it.file.0 == self.device
                && let Some((file, info)) = self.native(it.link()).zip(it.info())
            {
                if it.kind == FileType::Fifo {
                    obstacle = Some("has a named pipe open there");
                } else if info.locks.iter().any(|it| it.kind == LockKind::Lease) {
                    obstacle = Some("has a lease of a file there");
                }
                descriptors.push((it, info, file));
            }
        }
        if dir
            .threads()
            .ok()?
            .into_iter()
            .any(|it| self.awaits_pipe(host, it).is_some())
        {
            obstacle = Some("has a named pipe open there");
        }
        let native = |it: &Mapping| self.native(dir.path(&format!("map_files/{:x}-{:x}", it.start, it.end)));
        let is_wanted = |it: &Mapping| it.shared && it.has_file() && native(it).is_some();
        let mut mappings = Vec::new();
        if maps::parse(&dir.bytes("maps").ok()?).ok()?.iter().any(is_wanted) {
            let listed = maps::parse_with_flags(&dir.bytes("smaps").ok()?)
                .ok()?
                .into_iter()
                .filter(|it| it.0.shared);
            mappings.extend(listed.filter_map(|(it, flags)| native(&it).map(|file| (it, flags, file))));
        }
        let shown = all
            .iter()
            .filter(|it| own != nests && mount_of(all, &it.point) == Some(it.id));
        let shown = Vec::from_iter(shown.filter_map(|it| Some((it, self.within(it, &it.point)?))));
        if shown
            .iter()
            .any(|(mount, _)| all.iter().any(|it| it.parent == mount.id))
            || !shown.is_empty() && has_own_users(&dir)
        {
            obstacle = Some("has mounted it in a user namespace, or has a mount in it");
        } else if self.native(dir.path("root")).is_some() {
            obstacle = Some("has its root directory there");
        } else if mappings.iter().any(|it| it.1.contains(b"lo")) {
            obstacle = Some("has locked one of its files into memory");
        }
        let mounts = Vec::from_iter(shown.into_iter().map(|(it, part)| (it.point.clone(), part)));
        let directory = self.native(dir.path("cwd"));
        if descriptors.is_empty()
            && mappings.is_empty()
            && directory.is_none()
            && mounts.is_empty()
            && obstacle.is_none()
        {
            return None;
        }
        let environment = dir.bytes("environ").unwrap_or_default();
        if environment
            .split(|byte| *byte == 0)
            .any(|it| it == SWITCHED_OFF.as_bytes())
        {
            obstacle = Some("was started with --no-stat-shim");
        }
        Some(User {
            pid,
            host,
            descriptors,
            mappings,
            directory,
            mounts,
            obstacle,
        })
    }
}

/// Whether one of these processes has a directory, a watch or a socket of the view. The server knows of its open files.
pub(super) fn is_view_in_use(volume: &VolumeMount, init: i32, mut hosts: impl Iterator<Item = i32>) -> bool {
    let (sockets, below) = (
        ProcDir::process(init).bytes("net/unix").unwrap_or_default(),
        volume.path.join(""),
    );
    let below = [b" ", below.as_os_str().as_bytes()].concat();
    let is_of_view = |file: holders::FileId| file.0 == volume.mounted.device;
    let uses = |host| {
        let links = ["cwd", "root"].map(|it| holders::identify(ProcDir::process(host).path(it)));
        let held = holders::descriptors(host).flat_map(|it| watched_by(&it).into_iter().chain([it.file]));
        links.into_iter().flatten().chain(held).any(is_of_view)
    };
    sockets.windows(below.len()).any(|it| it == below) || hosts.any(uses)
}
