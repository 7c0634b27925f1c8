//! Finds out what the moving processes share with processes that stay.

mod descriptors;
pub mod mappings;
mod namespaces;
mod open_files;

pub(crate) use descriptors::is_open_on_machine;
pub use open_files::OpenFiles;

use crate::confinement::landlock::Comparison;
use crate::confinement::sharing;
use crate::confinement::sharing::Pairs;
use crate::error::CaptureError;
use crate::files::{FileRef, NestFiles, proc_fd};
use crate::halts::Halts;
use crate::labels;
use crate::memory::listing::Lister;
use crate::memory::shared::{self, Memory};
use crate::memory::space;
use crate::obstacle::obstacle;
use crate::relaying::Relaying;
use crate::semaphores::Sets;
use crate::terminal::PixelSize;
use crate::terminal::numbers::End;
use descriptors::numbered_files;
use dunlin_proto::control::Obstacle;
use dunlin_proto::endpoint::Inside;
use dunlin_proto::ids::{Pid, RunId, SegmentId, Slot};
use dunlin_sys::holders::{self, Descriptor};
use dunlin_sys::inspect;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::Lock;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::socket::{in_network, unix};
use mappings::{Unread, search};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, statx};
use std::cell::{OnceCell, RefCell};
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

/// For how long after a fork a child is new.
const NEW_FOR: Duration = Duration::from_secs(1);
/// For how long after a fork a move waits for the child to close a pipe or socket, before it relays that.
pub const CLOSES_WITHIN: Duration = Duration::from_millis(500);
/// The unit of start times: the kernel's USER_HZ.
const TICK_MS: u64 = 10;

/// The descriptors of the processes that stay, sorted: inode, device, the PID in the nest, the PID on this machine, and number.
type Holders = Vec<(u64, u64, Pid, i32, i32)>;

/// The shared mappings of some processes.
#[derive(Default)]
struct Mappers {
    /// One process for each device and inode.
    known: HashMap<(u64, u64), Pid>,
    unread: Vec<Unread>,
}

/// What must be asked of the PID namespace in which the processes live.
pub trait Namespace {
    /// The PID of its init on this machine.
    fn init(&self) -> i32;
    /// The relays of this node.
    fn relays(&self) -> &dyn Relaying;
    /// What earlier moves have read of its processes.
    fn open_files(&self) -> &OpenFiles;
    /// Whether the processes may leave others behind that use their memory, pipes and sockets.
    fn may_split(&self) -> bool;
    /// Whether the processes may leave their semaphore sets and message queues.
    fn may_leave_objects(&self) -> bool;
    /// Whether they end before their copies are made, as in a hibernation or a restore.
    fn end_first(&self) -> bool;
    /// The PID of a process that any thread with this user and group may inspect, unless Landlock forbids it. See
    /// [`landlock`](crate::confinement::landlock). The process exists as long as this value.
    fn outsider(&self, uid: u32, gid: u32) -> io::Result<Pid>;
    /// The processes that Landlock may confine.
    fn confined(&self) -> io::Result<Vec<Pid>>;

    /// The System V semaphores or message queues that keep a process here, in words. `None` if there are none.
    fn shared_objects(&self, pid: Pid) -> io::Result<Option<String>>;
    /// The segment that this memory is, or becomes before the processes move: its id, the node that manages it, and its
    /// length in bytes. `None` if only processes of one node can use it.
    fn segment(&self, memory: Memory) -> Option<(SegmentId, Slot, u64)>;
}

/// All processes of the nest, as seen from those that move.
pub struct Surroundings<'a> {
    /// Identifies a standard stream of a run by its local end.
    pub identify: &'a dyn Fn(BorrowedFd<'_>) -> Option<(RunId, u8)>,
    /// The PIDs on this machine of the processes that move.
    pub moving: Vec<i32>,
    /// All other programs' processes in the nest: the PID on this machine and the PID in the nest.
    pub staying: Vec<(i32, Pid)>,
    /// The PIDs on this machine of all processes that existed when this value was made.
    known: HashSet<i32>,
    /// When this value was made, as time since the boot.
    made_at: Duration,
    /// The addresses of the nest.
    pub inside: Option<Inside>,
    nest: Box<dyn Namespace>,
    namespaces: OnceCell<Vec<PathBuf>>,
    labels: OnceCell<Vec<String>>,
    /// The files of the nest.
    pub files: NestFiles<'a>,
    /// What was found out about the mappings of the moving processes.
    pub mappings: space::Findings,
    /// Lists those mappings.
    pub lister: Lister,
    /// Tells which obstacles of running processes count.
    pub suspects: crate::suspects::Suspects,
    /// Keeps processes that run from closing the descriptors of which we have copies.
    pub halts: Halts,
    holders: OnceCell<Holders>,
    /// Whether any other process has a named pipe open, by its device and inode.
    open_fifos: RefCell<HashMap<(u64, u64), bool>>,
    memory_readers: OnceCell<Vec<(i32, Pid)>>,
    /// Those of `staying` that are not known to share nothing by clone(2). It is set with `holders`.
    may_share: OnceCell<Vec<i32>>,
    /// The processes that were forked since, and the files that they have open.
    newcomers: RefCell<HashMap<i32, Vec<(u64, u64)>>>,
    diagnosis: OnceCell<OwnedFd>,
    sockets: OnceCell<HashSet<u64>>,
    mapped: OnceCell<Mappers>,
    pairs: OnceCell<Pairs>,
    /// The rows of /proc/locks.
    pub held_locks: OnceCell<Vec<Lock>>,
    terminals: OnceCell<Vec<(End, PixelSize)>>,
    semaphores: OnceCell<Sets>,
    findings: namespaces::Findings,
    /// By mount, device and inode, and the path that /proc shows.
    directories: RefCell<HashMap<([u64; 3], PathBuf), FileRef>>,
}

impl<'a> Surroundings<'a> {
    /// `others` are processes of the nest that hold nothing of a program, such as surrogates and keepers.
    pub fn new(
        identify: &'a dyn Fn(BorrowedFd<'_>) -> Option<(RunId, u8)>,
        moving: Vec<i32>,
        staying: Vec<(i32, Pid)>,
        others: Vec<i32>,
        inside: Option<Inside>,
        nest: Box<dyn Namespace>,
        files: NestFiles<'a>,
    ) -> Surroundings<'a> {
        Surroundings {
            identify,
            made_at: since_boot(),
            known: moving
                .iter()
                .copied()
                .chain(others)
                .chain(staying.iter().map(|(host, _)| *host))
                .collect(),
            moving,
            staying,
            inside,
            nest,
            namespaces: OnceCell::new(),
            labels: OnceCell::new(),
            files,
            mappings: Default::default(),
            lister: Lister::default(),
            suspects: Default::default(),
            halts: Halts::default(),
            holders: OnceCell::new(),
            open_fifos: RefCell::default(),
            memory_readers: OnceCell::new(),
            may_share: OnceCell::new(),
            newcomers: RefCell::default(),
            diagnosis: OnceCell::new(),
            sockets: OnceCell::new(),
            mapped: OnceCell::new(),
            pairs: OnceCell::new(),
            held_locks: OnceCell::new(),
            terminals: OnceCell::new(),
            semaphores: OnceCell::new(),
            findings: Default::default(),
            directories: RefCell::default(),
        }
    }

    /// The view of the namespace, for a caller that wants its outsiders to end later.
    pub fn into_namespace(self) -> Box<dyn Namespace> {
        self.nest
    }

    /// Notes a child of a frozen process. If it was forked after this value was made, it stays on this node with its
    /// parent's descriptors, and so do its own children.
    pub fn meet(&self, host: i32) {
        if self.known.contains(&host) || self.newcomers.borrow().contains_key(&host) {
            return;
        }
        self.newcomers.borrow_mut().insert(host, open_files(host));
        for child in ProcDir::process(host).children().unwrap_or_default() {
            self.meet(child);
        }
    }

    /// Reads everything that may be asked later, so that it need not be read during the freeze.
    pub fn look(&self) {
        self.holders();
        self.pairs();
        let _ = self.namespaces();
        let _ = self.labels();
        for host in &self.moving {
            let status = ProcDir::process(*host).status();
            let _ = status.map(|status| self.comparison(&status, (status.uids[0], status.gids[0])));
        }
        // On an error, the first use tries again and reports it.
        let _ = self.diagnosis();
        let _ = self.semaphores();
    }

    /// Makes an obstacle pass if a moving process has just forked a child that stays. Most children soon end, or close
    /// what they have inherited. The reason names the child, or a series of children would count as one
    /// obstacle that lasts. A child that has executed a program counts only if no older process has the file with this
    /// `inode` open.
    pub fn unless_new_child(&self, found: Obstacle, inode: Option<u64>) -> Obstacle {
        let is_theirs = inode.is_some_and(|inode| self.is_open_in_passing(inode));
        let now = since_boot();
        let newcomers = self.newcomers.borrow();
        let staying = self.staying.iter().map(|(host, _)| host).chain(newcomers.keys());
        let children = staying.filter_map(|host| {
            let stat = ProcDir::process(*host).stat().ok()?;
            let age = now.saturating_sub(Duration::from_millis(TICK_MS * stat.start_time));
            ((is_theirs || stat.is_only_forked()) && age < NEW_FOR && self.moving.contains(&stat.ppid))
                .then_some((age, *host))
        });
        match children.max() {
            Some((_, oldest)) => Obstacle {
                why: format!("{}; process {} was just forked", found.why, nest_pid(oldest)),
                is_passing: true,
                ..found
            },
            None => found,
        }
    }

    /// The namespaces of the nest, but the mount namespace of the processes' file root. See [`crate::namespaces`].
    pub fn namespaces(&self) -> io::Result<&[PathBuf]> {
        if let Some(namespaces) = self.namespaces.get() {
            return Ok(namespaces);
        }
        let mut found = crate::namespaces::of(&ProcDir::process(self.nest.init()))?;
        if let Some(root) = self.files.file_root() {
            found[crate::namespaces::MOUNTS] = std::fs::read_link(proc_fd(&root.namespace()))?;
        }
        Ok(self.namespaces.get_or_init(|| found))
    }

    /// Describes the working or root directory behind a link of /proc. Processes that have the same one share that work.
    pub fn directory(&self, link: &Path) -> io::Result<FileRef> {
        let place = || {
            let it = statx(
                CWD,
                link,
                AtFlags::STATX_DONT_SYNC,
                StatxFlags::INO | StatxFlags::MNT_ID,
            )
            .ok()?;
            Some((
                [it.stx_mnt_id, it.stx_dev_minor.into(), it.stx_ino],
                std::fs::read_link(link).ok()?,
            ))
        };
        let before = (self.moving.len() > 1).then(place).flatten();
        let mut known = self.directories.borrow_mut();
        if let Some(found) = before.as_ref().and_then(|it| known.get(it)) {
            return Ok(found.clone());
        }
        let found = self.files.describe(link)?;
        // A running process may have changed its directory meanwhile.
        known.extend(
            before
                .filter(|it| place().as_ref() == Some(it))
                .map(|it| (it, found.clone())),
        );
        Ok(found)
    }

    /// The security labels that the processes of the nest inherit.
    pub fn labels(&self) -> io::Result<&[String]> {
        if let Some(labels) = self.labels.get() {
            return Ok(labels);
        }
        let found = labels::of(&ProcDir::process(self.nest.init()))?;
        Ok(self.labels.get_or_init(|| found))
    }

    /// Reports one of these threads of a process that has other labels than those.
    pub fn labelled(
        &self,
        pid: Pid,
        host: i32,
        threads: impl IntoIterator<Item = i32>,
    ) -> io::Result<Option<Obstacle>> {
        labels::of_their_own(pid, host, threads, self.labels()?)
    }

    /// The comparison by which a process shows whether Landlock confines it, see [`crate::confinement::landlock`].
    /// `None` if the kernel has no Landlock, or if the process could not see the outsider.
    pub fn comparison(&self, process: &Status, (uid, gid): (u32, u32)) -> Result<Option<Comparison>, CaptureError> {
        if !inspect::has_landlock()
            || process.inner_ids().is_some()
            || self.has_own(&ProcDir::process(process.tgid), crate::namespaces::USERS)?
        {
            return Ok(None);
        }
        let outsider = self.nest.outsider(uid, gid).map_err(|error| CaptureError::Kernel {
            what: "making the outsider by which Landlock is recognised",
            source: error.into(),
        })?;
        Ok(Some(Comparison {
            process: Pid(process.nest_pid()),
            outsider,
        }))
    }

    /// The semaphore sets of the nest.
    pub fn semaphores(&self) -> io::Result<&Sets> {
        if let Some(sets) = self.semaphores.get() {
            return Ok(sets);
        }
        let sets = Sets::of(self.nest.init())?;
        Ok(self.semaphores.get_or_init(|| sets))
    }

    /// Reports System V semaphores and message queues that the process may use. If it begins to use one between this
    /// check and its stop, that is missed.
    pub fn shared_objects(&self, pid: Pid) -> io::Result<Option<Obstacle>> {
        let what = self.nest.shared_objects(pid)?;
        Ok(what.map(|what| {
            obstacle(
                pid,
                "sharing",
                format_args!("process {pid}"),
                format!("it uses {what}, which would stay on this node"),
                "`dunlin move` moves it; it then depends on this node",
            )
        }))
    }

    /// Reports a process with which this one shares memory, a descriptor table or a working directory. It does not
    /// matter whether the other one moves, too.
    pub fn partner(&self, pid: Pid, host: i32) -> Option<Obstacle> {
        let newcomers = self.newcomers.borrow();
        let newly = newcomers
            .keys()
            .find_map(|other| Some((*other, sharing::between(host, *other)?)));
        // Check again, because the sharing may have been that of a vfork(2) that is over by now.
        let (other, what) = newly.or_else(|| {
            let (other, _) = self.pairs().partner(host)?;
            Some((other, sharing::between(host, other)?))
        })?;
        Some(sharing::refused(pid, nest_pid(other), what))
    }

    /// See [`Namespace::segment`].
    pub fn segment(&self, memory: Memory) -> Option<(SegmentId, Slot, u64)> {
        self.nest
            .segment(memory)
            .filter(|_| !matches!(memory, Memory::SystemV(_)) || self.shares_ipc(self.nest.init()))
    }

    /// Whether no process stays that could share anything.
    pub fn is_alone(&self) -> bool {
        self.staying.is_empty() && self.newcomers.borrow().is_empty()
    }

    /// A netlink socket for the kernel's socket diagnosis in the nest, see sock_diag(7).
    pub fn diagnosis(&self) -> io::Result<BorrowedFd<'_>> {
        if let Some(socket) = self.diagnosis.get() {
            return Ok(socket.as_fd());
        }
        let host = self
            .own_networks()
            .values()
            .next()
            .or(self.moving.first())
            .copied()
            .unwrap_or_default();
        let network = std::fs::File::open(ProcDir::process(host).path("ns/net"))?;
        let socket = in_network(network.as_fd(), unix::diagnosis)??;
        Ok(self.diagnosis.get_or_init(|| socket).as_fd())
    }

    /// Whether a moving process has a socket open. `socket` is its inode.
    pub fn moves(&self, socket: u64) -> io::Result<bool> {
        Ok(self.sockets.get_or_init(|| self.moving_sockets()).contains(&socket))
    }

    /// The same for a socket that a running process may have got since the first question. It reads all tables again.
    pub fn moves_by_now(&self, socket: u64) -> io::Result<bool> {
        Ok(self.moves(socket)? || self.moving_sockets().contains(&socket))
    }

    fn moving_sockets(&self) -> HashSet<u64> {
        let mut found = HashSet::new();
        for host in &self.moving {
            let dir = ProcDir::process(*host);
            // One that has ended since has no sockets.
            for number in dir.numbers("fd").unwrap_or_default() {
                let link = dir.link(&format!("fd/{number}")).unwrap_or_default();
                let inode = link
                    .to_str()
                    .and_then(|link| link.strip_prefix("socket:[")?.strip_suffix(']'));
                found.extend(inode.and_then(|inode| inode.parse::<u64>().ok()));
            }
        }
        found
    }

    /// Whether the process with this PID moves.
    pub fn is_moving(&self, pid: Pid) -> bool {
        self.moving.iter().any(|host| nest_pid(*host) == pid)
    }

    /// The same for a PID that their own /proc shows.
    pub(crate) fn is_moving_in_proc(&self, pid: Pid) -> bool {
        match self.files.sandbox() {
            Some(_) => self
                .moving
                .iter()
                .any(|host| ProcDir::process(*host).status().is_ok_and(|it| it.own_pid() == pid.0)),
            None => self.is_moving(pid),
        }
    }

    /// Whether a process that stays has the file behind this link open. It may be through another description, so the
    /// answer may be `true` without need.
    pub fn shared_outside(&self, _host: i32, link: &Path) -> io::Result<bool> {
        let meta = std::fs::metadata(link)?;
        let file = (meta.dev(), meta.ino());
        let newly = self
            .newcomers
            .borrow()
            .values()
            .any(|open_files| open_files.contains(&file));
        Ok(newly || self.descriptors_of(file).next().is_some())
    }

    /// A process that stays and shares a mapping of this file or memory, which has this device and inode.
    /// Fails if none is found, but one that may map it could not be read.
    pub fn maps_outside(&self, device: u64, inode: u64) -> Result<Option<Pid>, Unread> {
        let file = (device, inode);
        let newcomers = self.newcomers.borrow();
        let mut unread = Vec::new();
        for (host, files) in newcomers.keys().zip(search(newcomers.keys().copied(), shared::of)) {
            match files {
                Ok(files) if files.contains(&file) => return Ok(Some(nest_pid(*host))),
                Ok(_) => {}
                Err(process) => unread.push(process),
            }
        }
        let mapped = self.mapped.get_or_init(|| self.staying_mappers());
        if let Some(mapper) = mapped.known.get(&file) {
            return Ok(Some(*mapper));
        }
        unread.extend(&mapped.unread);
        Unread::that_may_map(&unread, || self.open_moving(file)).map_or(Ok(None), Err)
    }

    /// Opens, with O_PATH, a file or memory that a moving process has mapped or open.
    fn open_moving(&self, file: (u64, u64)) -> Option<OwnedFd> {
        self.moving.iter().find_map(|host| {
            let of_descriptor = || {
                let link = holders::descriptors_of([*host], file).next()?.link();
                let opened = rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
                (Descriptor::own(&opened)?.file == file).then_some(opened)
            };
            shared::open_path(*host, file).or_else(of_descriptor)
        })
    }

    fn staying_mappers(&self) -> Mappers {
        let mut mappers = Mappers::default();
        let found = search(self.staying.iter().map(|(host, _)| *host), shared::of);
        for (&(host, pid), files) in self.staying.iter().zip(found) {
            let counts = |file: &(u64, u64)| file.0 != shared::SYSTEM_V || self.shares_ipc(host);
            match files {
                Ok(files) => mappers
                    .known
                    .extend(files.into_iter().filter(counts).map(|file| (file, pid))),
                Err(unread) => mappers.unread.push(unread),
            }
        }
        mappers
    }

    fn pairs(&self) -> &Pairs {
        self.pairs.get_or_init(|| {
            if let Some(others) = self.may_share.get() {
                return Pairs::with(&self.moving, others);
            }
            if self.moving.iter().all(|host| self.nest.open_files().is_loner(*host)) {
                return Pairs::default();
            }
            let staying = self.staying.iter().map(|(other, _)| *other);
            Pairs::with(&self.moving, &Vec::from_iter(staying))
        })
    }

    fn holders(&self) -> &Holders {
        self.holders.get_or_init(|| {
            let mut holders = Holders::new();
            let may_share = self
                .nest
                .open_files()
                .each(&self.staying, &self.moving, |host, pid, files| {
                    holders.extend(
                        files
                            .iter()
                            .map(|((device, inode), number)| (*inode, *device, pid, host, *number)),
                    );
                });
            let _ = self.may_share.set(may_share);
            holders.sort_unstable();
            holders
        })
    }
}

fn since_boot() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// Whether a process was forked less than [`CLOSES_WITHIN`] ago.
pub fn is_young(host: i32) -> bool {
    is_younger(host, CLOSES_WITHIN)
}

/// Whether a process was forked less than this time ago.
pub fn is_younger(host: i32, age: Duration) -> bool {
    let stat = ProcDir::process(host).stat();
    stat.is_ok_and(|stat| Duration::from_millis(TICK_MS * stat.start_time) + age > since_boot())
}

/// The PID in the nest; 0 if the process has ended.
pub fn nest_pid(host: i32) -> Pid {
    Pid(ProcDir::process(host).status().map_or(0, |status| status.nest_pid()))
}

/// The device and inode of each open file of a process. Empty if it has ended.
fn open_files(host: i32) -> Vec<(u64, u64)> {
    numbered_files(host).into_iter().map(|(file, _)| file).collect()
}
