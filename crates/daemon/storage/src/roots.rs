//! The file roots of this node's processes. See docs/design/files.md.
//!
//! The file service (`dunlin_files`) does the work. This room starts it, connects it with the services of other nodes, and
//! mounts its views. [`Root`] is the file root of the processes of one move.

mod devices;
mod guard;
mod mount_points;
mod openers;
mod root;
mod sandboxes;
mod service;
mod sleepers;
mod sockets;
mod traces;
mod volumes;

pub(crate) use service::Ticket;
pub(crate) use volumes::{VolumeMount, top_at};
pub(crate) use ways::Way;
pub mod waits;
mod ways;

pub use root::Root;

use dunlin_files::control::{FileSet, Traffic};
use dunlin_files::link::WaitingCall;
use dunlin_files::mount::{DEVICE, Mounted};
use dunlin_nest::{Nest, Record};
use dunlin_peers::config::NodeConfig;
use dunlin_peers::failure::log;
use dunlin_peers::{Peers, RequestHandlers, request};
use dunlin_process::files::{KERNEL_TREES, NestFiles, SharedDirectory, nfs_mounts, proc_fd};
use dunlin_process::tracee::install::Installer;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::NodeKey;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::NestProc;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

/// A process writes to the journal of the node where it runs.
const JOURNAL: &str = "/run/systemd/journal";

/// Asks a node for the directories that it may share with others: those of `shared`, and its NFS mounts.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetSharedDirectories;

request!(GetSharedDirectories, "shared-directories", Vec<SharedDirectory>);

/// Init keeps the mount namespace and the root directory of a view with this record. Its [devices](Mounted::kept_devices)
/// come before those two.
#[derive(Debug, Serialize, Deserialize)]
struct ViewRecord {
    node: Slot,
    /// The key of the service that answers for it. The view ends with that service.
    service: NodeKey,
    bound: Vec<Vec<u8>>,
}

impl Record for ViewRecord {
    const KIND: &'static str = dunlin_nest::store::VIEW_KIND;
    const VERSION: u16 = 1;
}

/// The files of another node, or those of this one for its [openers].
#[derive(Debug)]
struct View {
    node: Slot,
    mounted: Mounted,
    service: NodeKey,
    /// The link of its mount namespace in /proc.
    name: PathBuf,
    /// The directories of this node that are mounted in it.
    bound: Mutex<Vec<PathBuf>>,
    /// The volumes that are known to be mounted in it.
    volumes: Mutex<BTreeSet<VolumeId>>,
    outcomes: Mutex<devices::Outcomes>,
}

/// Knows the file roots of this node's processes.
pub struct FileRoots {
    config: Arc<NodeConfig>,
    nest: Nest,
    proc: Arc<NestProc>,
    peers: Arc<Peers>,
    installer: Arc<Installer>,
    /// The nest's mount namespace.
    mounts: File,
    /// Whether the nodes share their root directory, so that no files have to follow.
    shares_all: bool,
    service: service::Service,
    views: Mutex<BTreeMap<Slot, Arc<View>>>,
    volumes: Mutex<BTreeMap<VolumeId, Arc<volumes::VolumeMount>>>,
    /// Held while a view is made or changed.
    mounting: Mutex<()>,
    kept_points: Mutex<mount_points::KeptPoints>,
    socket_calls: OnceLock<Box<dyn Fn(WaitingCall) + Send + Sync>>,
}

impl FileRoots {
    /// Takes over the service and the views of an earlier daemon. `exe` is the program that starts a service.
    pub fn restore(tasks: &Tasks, exe: &Path) -> io::Result<Arc<FileRoots>> {
        let (config, nest) = (tasks.config.clone(), tasks.nest.clone());
        let this = Arc::new(FileRoots {
            proc: tasks.proc.clone(),
            peers: tasks.peers.clone(),
            installer: tasks.installer.clone(),
            mounts: File::open(ProcDir::process(nest.init_pid()).path("ns/mnt"))?,
            shares_all: shared_paths(&config, &nest).iter().any(|path| path == Path::new("/")),
            service: service::Service::new(exe),
            views: Mutex::default(),
            volumes: Mutex::default(),
            mounting: Mutex::default(),
            kept_points: Mutex::default(),
            socket_calls: OnceLock::new(),
            config,
            nest,
        });
        for mut entry in this.nest.shelf::<ViewRecord>().all()? {
            let ViewRecord { node, service, bound } = entry.record;
            let (Some(root), Some(namespace)) = (entry.fds.pop(), entry.fds.pop()) else {
                continue;
            };
            let bound = bound.iter().map(|path| OsStr::from_bytes(path).into()).collect();
            // A view whose service has ended cannot even be looked at.
            if let Ok(view) = Mounted::of(FileSet::Root(node), namespace, root)
                .and_then(|mounted| mounted.with_devices(entry.fds))
                .and_then(|mounted| View::new(node, mounted, service, bound))
            {
                lock(&this.views).insert(node, view);
            }
        }
        this.restore_volumes()?;
        if this.config.state_dir.join(dunlin_files::control::SOCKET_NAME).exists() {
            log("taking over the file service", this.service().map(drop));
        }
        mount_points::follow_mounts(&this)?;
        Ok(this)
    }

    /// Registers these requests.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |roots, _, GetSharedDirectories| {
            Ok(NestFiles::new(roots.nest.root(), &shared_paths(&roots.config, &roots.nest)).shared_directories())
        });
        self.serve_connections(handlers);
        self.serve_volumes(handlers);
        devices::serve(self, handlers);
        waits::serve(self, handlers);
    }

    /// Whether the nodes share their root directory, so that no files have to follow a program.
    pub fn shares_all(&self) -> bool {
        self.shares_all
    }

    /// The node whose files a process here has, unless that is this one.
    pub fn node_of(&self, pid: Pid) -> Option<Slot> {
        if lock(&self.views).is_empty() {
            return None;
        }
        let sandboxed = || {
            if self.has_own_files(pid) {
                None
            } else {
                self.view_around(self.nest.host_pid(pid).ok()??)
            }
        };
        Some(
            self.view_named(|| self.proc.mount_namespace(pid))
                .or_else(sandboxed)?
                .node,
        )
    }

    /// Whether a process here has this node's files. One that has ended has none.
    pub fn has_own_files(&self, pid: Pid) -> bool {
        self.proc
            .mount_namespace(pid)
            .is_some_and(|its| self.proc.mount_namespace(Pid(1)) == Some(its))
    }

    /// The file root of the process with this PID on the machine. `is_kept` tells whether the files of a node follow it.
    pub fn of_process(self: &Arc<Self>, host: i32, is_kept: impl Fn(Slot) -> bool) -> Root {
        let (view, own) = (self.view_around(host), self.peers.own());
        let node = view
            .as_ref()
            .map(|view| view.node)
            .or((!self.shares_all).then_some(own));
        let mut root = Root::new(self.clone(), node.filter(|node| is_kept(*node)), view);
        root.may_lend = is_kept(own);
        root
    }

    /// The file root for a process that is to have the files of this node. Without one, it gets the nest's.
    pub fn open(self: &Arc<Self>, node: Option<Slot>) -> io::Result<Root> {
        Ok(Root::new(self.clone(), node, self.view_unless_own(node)?))
    }

    /// The device numbers of all views, each with its node.
    pub fn devices(&self) -> Vec<(u64, Slot)> {
        lock(&self.views)
            .iter()
            .flat_map(|(node, view)| view.mounted.devices().into_iter().map(|it| (it, *node)))
            .collect()
    }

    /// The file roots of all views.
    pub fn all_views(self: &Arc<Self>) -> Vec<Root> {
        self.listed_views()
            .into_iter()
            .map(|view| Root::new(self.clone(), None, Some(view)))
            .collect()
    }

    /// Like [`FileRoots::open`], but first mounts in the view what the two nodes have begun to share, and the
    /// new file systems of the other one.
    pub fn open_anew(self: &Arc<Self>, node: Option<Slot>) -> io::Result<Root> {
        if let Some(other) = node.filter(|node| *node != self.peers.own()) {
            let view = self.view_of(other)?;
            // Its files are served also while its daemon is away.
            let theirs = self.peers.ask(other, &GetSharedDirectories);
            if theirs.is_ok() {
                devices::update(self, &view);
            }
            self.show_volumes_in(&view);
            let theirs = theirs.unwrap_or_default();
            let (own, _mounting) = (NestFiles::new(self.nest.root(), &[]), lock(&self.mounting));
            let shared = theirs
                .iter()
                .filter(|directory| directory.path != b"/" && own.is_apart(directory).is_none());
            let mut new = Vec::from_iter(shared.map(|directory| PathBuf::from(OsStr::from_bytes(&directory.path))));
            new.retain(|path| !lock(&view.bound).contains(path));
            new.sort();
            if !new.is_empty() {
                self.bind(&view, &new)?;
            }
        }
        self.open(node)
    }

    fn listed_views(&self) -> Vec<Arc<View>> {
        lock(&self.views).values().cloned().collect()
    }

    fn view_named(&self, name: impl FnOnce() -> Option<PathBuf>) -> Option<Arc<View>> {
        let views = lock(&self.views);
        let name = (!views.is_empty()).then(name)??;
        views.values().find(|view| view.name == name).cloned()
    }

    fn view_with(&self, device: u64) -> Option<Arc<View>> {
        lock(&self.views)
            .values()
            .find(|view| view.mounted.has(device))
            .cloned()
    }

    fn view_unless_own(self: &Arc<Self>, node: Option<Slot>) -> io::Result<Option<Arc<View>>> {
        let other = node.filter(|node| *node != self.peers.own());
        other.map(|node| self.view_of(node)).transpose()
    }

    fn view_of(self: &Arc<Self>, node: Slot) -> io::Result<Arc<View>> {
        if self.peers.is_dead(node) {
            return Err(io::Error::other("that node is dead"));
        }
        let service = self.service()?.key;
        let known = || {
            lock(&self.views)
                .get(&node)
                .filter(|view| view.service == service)
                .cloned()
        };
        if let Some(view) = known() {
            return Ok(view);
        }
        let _mounting = lock(&self.mounting);
        if let Some(view) = known() {
            return Ok(view);
        }
        let mounted = Mounted::make(&self.link()?, node, &self.peers.name(node), self.mounts.as_fd());
        let mounted =
            mounted.map_err(|error| io::Error::other(format!("FUSE ({DEVICE}) does not work here: {error}")))?;
        let view = View::new(node, mounted, service, Vec::new())?;
        // The first call would count this against its own deadline. It asks again if this fails.
        let connected = self.connect(node, Traffic::Calls(FileSet::Root(node)));
        if connected.is_ok() {
            devices::furnish(self, &view);
        }
        log("connecting to the file service of another node", connected);
        self.bind(&view, &self.own_paths())?;
        lock(&self.views).insert(node, view.clone());
        mount_points::tell_outside(self);
        Ok(view)
    }

    /// The directories of this node that each view has.
    fn own_paths(&self) -> Vec<PathBuf> {
        // With the state directory, a program reaches this node's daemon.
        let optional = [Path::new(JOURNAL), &self.config.state_dir];
        KERNEL_TREES
            .iter()
            .map(Path::new)
            .chain(optional)
            .map(Path::to_owned)
            .collect()
    }

    /// Mounts those of these directories in a view that both nodes have, and stores the view.
    fn bind(self: &Arc<Self>, view: &View, paths: &[PathBuf]) -> io::Result<()> {
        let (link, mounted) = (self.link()?, &view.mounted);
        for path in paths {
            // A mount brings along those below it.
            let is_there = lock(&view.bound).iter().any(|above| path.starts_with(above));
            match (!is_there).then(|| mounted.bind(&link, self.mounts.as_fd(), path)) {
                None | Some(Ok(())) => lock(&view.bound).push(path.clone()),
                Some(Err(error)) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
                Some(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {
                    return Err(io::Error::other("that node does not answer"));
                }
                Some(Err(error)) => return Err(io::Error::other(format!("mounting {}: {error}", path.display()))),
            }
        }
        self.store(view)
    }

    fn store(&self, view: &View) -> io::Result<()> {
        let record = ViewRecord {
            node: view.node,
            service: view.service,
            bound: lock(&view.bound)
                .iter()
                .map(|path| path.as_os_str().as_bytes().to_vec())
                .collect(),
        };
        let (mounted, devices) = (&view.mounted, view.mounted.kept_devices());
        let fds = devices
            .iter()
            .map(AsFd::as_fd)
            .chain([mounted.namespace.as_fd(), mounted.root.as_fd()]);
        self.nest.shelf().keep(view.node.0, &record, &Vec::from_iter(fds))
    }
}

impl View {
    fn new(node: Slot, mounted: Mounted, service: NodeKey, bound: Vec<PathBuf>) -> io::Result<Arc<View>> {
        let (name, bound) = (fs::read_link(proc_fd(&mounted.namespace))?, Mutex::new(bound));
        Ok(Arc::new(View {
            node,
            volumes: Mutex::default(),
            outcomes: Mutex::default(),
            mounted,
            service,
            name,
            bound,
        }))
    }
}

/// What `shared` names, and the nest's NFS mounts.
fn shared_paths(config: &NodeConfig, nest: &Nest) -> Vec<PathBuf> {
    let nfs = nfs_mounts(nest.root())
        .unwrap_or_default()
        .into_iter()
        .flat_map(|mount| mount.points);
    config
        .shared
        .iter()
        .cloned()
        .chain(nfs.filter(|point| !config.shared.contains(point)))
        .collect()
}
