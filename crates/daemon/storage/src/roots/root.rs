//! The file root of the processes of one move, at its source or at its destination.

use super::{FileRoots, View, Way};
use dunlin_files::control::{FileSet, Fulfilled, Order, VolumeOrder};
use dunlin_files::link::Link;
use dunlin_files::mount::{Mounted, handle_of};
use dunlin_process::files::sandbox::{Sandbox, open_same};
use dunlin_process::files::{ArrivingCopies, FileRoot, OffsetPlace, Record, Replaced, RootView, proc_fd, relative};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::NodeKey;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::holders::{self, FuseHandle};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::mounts::MountInfo;
use dunlin_sys::rights::Rights;
use rustix::fs::{AtFlags, OFlags, StatxFlags, makedev, statx};
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::{fmt, io};

/// The number of a lent file. In a view, its descriptor keeps the kernel from forgetting it.
type Lent = (u64, Option<OwnedFd>);

/// What it has lent stays open until it is dropped.
pub struct Root {
    pub(super) roots: Arc<FileRoots>,
    node: Option<Slot>,
    pub(super) view: Option<Arc<View>>,
    bound: Vec<PathBuf>,
    /// With it, the numbers are those of this volume.
    volume: Option<Mounted>,
    /// Whether arriving descriptions of that volume are those of its plain directory.
    is_plain: bool,
    copied: Vec<VolumeId>,
    replaced: Replaced,
    arriving: Option<Arc<ArrivingCopies>>,
    /// Whether the processes may go on using descriptions of this node.
    pub(super) may_lend: bool,
    /// Whether they come back to this node, and to no other.
    pub(super) stays: bool,
    loans: Arc<Loans>,
    pub(super) has_guard: AtomicBool,
    sandbox: Option<Arc<Sandbox>>,
    outer: Option<Box<Root>>,
}

/// What a move has lent, of any node's files.
#[derive(Default)]
struct Loans {
    link: OnceLock<Link>,
    files: Mutex<HashMap<[u64; 3], Lent>>,
    /// See [`Root::ask_for_openings`].
    openings: Mutex<HashMap<FuseHandle, u64>>,
}

impl Root {
    pub(super) fn new(roots: Arc<FileRoots>, node: Option<Slot>, view: Option<Arc<View>>) -> Root {
        Root {
            bound: view.as_ref().map_or(Vec::new(), |view| lock(&view.bound).clone()),
            roots,
            node,
            view,
            may_lend: true,
            stays: false,
            volume: None,
            is_plain: false,
            copied: Vec::new(),
            replaced: Replaced::new(),
            arriving: None,
            loans: Arc::default(),
            has_guard: AtomicBool::new(false),
            sandbox: None,
            outer: None,
        }
    }

    /// The processes have this sandbox from now on, but for those that use the [outer](FileRoot::outer) root.
    pub(super) fn enclose(&mut self, sandbox: Sandbox) {
        self.outer = Some(Box::new(Root {
            loans: self.loans.clone(),
            may_lend: self.may_lend,
            stays: self.stays,
            copied: self.copied.clone(),
            arriving: self.arriving.clone(),
            ..Root::new(self.roots.clone(), self.node, self.view.clone())
        }));
        // A description that stays would be opened outside the sandbox.
        (self.sandbox, self.may_lend) = (Some(Arc::new(sandbox)), false);
    }

    /// These volumes leave with the processes.
    pub fn take_along(&mut self, volumes: Vec<VolumeId>) {
        if let Some(outer) = &mut self.outer {
            outer.copied.clone_from(&volumes);
        }
        self.copied = volumes;
    }

    /// So do these files, of which the destination has other versions.
    pub fn carry(&mut self, replaced: &Replaced) {
        self.replaced.clone_from(replaced);
    }

    /// These volumes arrive with the processes, which must have no sandbox yet.
    pub fn expect(&mut self, volumes: &[VolumeId]) -> io::Result<()> {
        let mut tops = Vec::new();
        for id in volumes {
            let path = self.roots.volume(*id)?.path.clone();
            self.view.iter().for_each(|view| self.roots.show_volumes_in(view));
            tops.push((path, self.roots.plain_beneath(*id, self.namespace())?));
        }
        self.copied = volumes.to_vec();
        self.arriving = (!tops.is_empty()).then(|| Arc::new(ArrivingCopies::new(tops)));
        Ok(())
    }

    /// Like [`Root::expect`] for processes from a checkpoint. See [`ArrivingCopies::present`].
    pub fn expect_present(&mut self, volumes: &[VolumeId], are_originals: bool) {
        self.copied = volumes.to_vec();
        self.arriving = Some(Arc::new(ArrivingCopies::present(are_originals)));
    }

    /// Whether processes that arrive get the plain directory of a volume.
    pub(super) fn gets_plain(&self, id: VolumeId) -> bool {
        self.copied.contains(&id) || self.roots.volume(id).is_ok_and(|volume| volume.is_plain())
    }

    fn in_volume(&self, id: VolumeId, is_plain: bool) -> io::Result<Arc<dyn FileRoot>> {
        let root = self.sandbox.as_ref().map_or(self.top(), |sandbox| sandbox.root.as_fd());
        let mount = self.roots.volume(id)?;
        let seen = match mount.is_plain() && !is_plain {
            // No path leads to the view.
            true => mount.mounted.seen_from(self.namespace(), mount.mounted.root.as_fd())?,
            false => mount.mounted.seen_from(self.namespace(), root)?,
        };
        Ok(Arc::new(Root {
            sandbox: self.sandbox.clone(),
            volume: Some(seen),
            is_plain,
            loans: self.loans.clone(),
            ..Root::new(self.roots.clone(), self.node, self.view.clone())
        }))
    }

    fn top(&self) -> BorrowedFd<'_> {
        self.view
            .as_ref()
            .map_or(self.roots.nest.root(), |view| view.mounted.root.as_fd())
    }

    /// An order about a number of this node's own files, or of the volume.
    fn own_order(&self, of_root: Order, of_volume: VolumeOrder) -> Order {
        match self.own_set() {
            FileSet::Volume(id) => Order::Volume(id, of_volume),
            FileSet::Root(_) => of_root,
        }
    }

    pub(super) fn is_own(&self, node: Option<Slot>) -> bool {
        node == Some(self.roots.peers.own())
    }

    pub(super) fn link(&self) -> io::Result<&Link> {
        if let Some(link) = self.loans.link.get() {
            return Ok(link);
        }
        let link = self.roots.link()?;
        Ok(self.loans.link.get_or_init(|| link))
    }

    /// Asks each view once for the openings of these stopped processes, which have these PIDs on the machine. The answers
    /// replace earlier ones, and hold until the processes run.
    pub fn ask_for_openings(&self, hosts: impl Iterator<Item = i32>) -> io::Result<()> {
        let mut openings = lock(&self.loans.openings);
        openings.clear();
        let mut by_device: HashMap<u64, HashSet<FuseHandle>> = HashMap::new();
        let tables = dunlin_process::parallel::map(hosts, holders::table);
        for handle in tables.into_iter().flatten().flatten().filter_map(|it| it.fuse) {
            by_device.entry(handle.device).or_default().insert(handle);
        }
        for (device, handles) in by_device {
            let service = self.roots.service()?;
            let Some(set) = self.set_with(device, service.key) else {
                continue;
            };
            let order = Order::PlainOpenings(set, handles.iter().map(|it| (it.node, it.handle)).collect());
            let (Fulfilled::Numbers(numbers), _) = self.link()?.ask(&order, None)? else {
                return Err(io::ErrorKind::InvalidData.into());
            };
            openings.extend(handles.iter().copied().zip(numbers).filter(|it| it.1 != 0));
        }
        Ok(())
    }

    /// Takes back the descriptions that a freeze has lent, before their processes run on here. They would outlive a close(2).
    pub fn close_lent(&self) {
        if let Some(link) = self.loans.link.get() {
            // They are also closed with the link.
            let _ = link.tell(&Order::CloseLent, None);
        }
    }

    /// The files that have this device number, unless an earlier service has shown them. Its handles mean other files now.
    fn set_with(&self, device: u64, service: NodeKey) -> Option<FileSet> {
        if let Some(view) = self.roots.view_with(device) {
            return (view.service == service).then_some(view.mounted.set);
        }
        let volumes = lock(&self.roots.volumes);
        let volume = volumes
            .values()
            .find(|it| it.mounted.device == device && it.is_of(service))?;
        Some(volume.mounted.set)
    }

    fn mounted(&self) -> Option<&Mounted> {
        self.volume.as_ref().or(self.view.as_ref().map(|view| &view.mounted))
    }

    /// The set to which files of this node's disk are lent.
    fn own_set(&self) -> FileSet {
        self.volume
            .as_ref()
            .map_or(FileSet::Root(self.roots.peers.own()), |it| it.set)
    }

    fn in_view(&self) -> io::Result<(&Mounted, &Link)> {
        Ok((self.mounted().ok_or(io::ErrorKind::InvalidInput)?, self.link()?))
    }
}

fn device_of(file: BorrowedFd<'_>) -> Option<u64> {
    let stat = statx(
        file,
        "",
        AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
        StatxFlags::empty(),
    )
    .ok()?;
    Some(makedev(stat.stx_dev_major, stat.stx_dev_minor))
}

impl fmt::Debug for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Root").field(&self.node).finish()
    }
}

impl FileRoot for Root {
    fn node(&self) -> Option<Slot> {
        self.node
    }

    fn sandbox(&self) -> Option<&Sandbox> {
        self.sandbox.as_deref()
    }

    fn outer(&self) -> Option<&dyn FileRoot> {
        Some(self.outer.as_deref()?)
    }

    fn namespace(&self) -> BorrowedFd<'_> {
        if let Some(sandbox) = &self.sandbox {
            return sandbox.namespace.as_fd();
        }
        self.view
            .as_ref()
            .map_or(self.roots.mounts.as_fd(), |view| view.mounted.namespace.as_fd())
    }

    fn view(&self) -> Option<RootView<'_>> {
        self.mounted().filter(|_| !self.is_plain).map(|view| RootView {
            root: view.root.as_fd(),
            device: view.device,
            bound: &self.bound,
        })
    }

    fn shows(&self, device: u64) -> bool {
        self.mounted().is_some_and(|it| it.has(device))
    }

    fn is_view(&self, device: u64) -> bool {
        self.roots.view_with(device).is_some()
    }

    fn is_own_view(&self, device: u64) -> bool {
        self.roots
            .view_with(device)
            .is_some_and(|it| self.is_own(Some(it.node)))
    }

    fn lend(&self, file: OwnedFd, identity @ [.., inode]: [u64; 3]) -> io::Result<u64> {
        let mut lent = lock(&self.loans.files);
        if let Some((number, _)) = lent.get(&identity) {
            return Ok(*number);
        }
        let (number, kept) = match self.mounted().filter(|_| !self.is_native(file.as_fd())) {
            Some(_) => (inode, Some(file)),
            None => (self.link()?.lend(&Order::LendNode(self.own_set()), file.as_fd())?, None),
        };
        lent.insert(identity, (number, kept));
        Ok(number)
    }

    fn lend_description(&self, number: u64, description: BorrowedFd<'_>, host: i32) -> io::Result<(u64, Vec<Record>)> {
        let Some(view) = self.mounted().filter(|_| !self.is_native(description)) else {
            return Ok((
                self.link()?
                    .lend(&Order::LendOpening(self.own_set(), number), description)?,
                Vec::new(),
            ));
        };
        let (opening, locks) = view.opening_of(self.link()?, description, host)?;
        let records = locks.iter().map(|it| (it.write == Some(true), it.start, it.length));
        Ok((opening, records.collect()))
    }

    fn lend_descriptions(&self, all: &[((Option<VolumeId>, u64), OwnedFd)]) -> io::Result<Vec<u64>> {
        let set = |volume: Option<VolumeId>| volume.map_or(FileSet::Root(self.roots.peers.own()), FileSet::Volume);
        let orders = all
            .iter()
            .map(|((volume, number), it)| (Order::LendOpening(set(*volume), *number), it.as_fd()));
        self.link()?.lend_all(&Vec::from_iter(orders))
    }

    fn plain_opening(&self, handle: FuseHandle) -> Option<u64> {
        lock(&self.loans.openings).get(&handle).copied()
    }

    fn find(&self, number: u64, path: &[u8]) -> io::Result<OwnedFd> {
        let reclaim = || {
            self.link()?
                .reclaim(&self.own_order(Order::ReclaimNode(number), VolumeOrder::ReclaimNode(number)))
        };
        match (self.mounted().filter(|_| !self.is_plain), &self.sandbox) {
            (Some(view), Some(sandbox)) => {
                view.seen_from(self.namespace(), sandbox.root.as_fd())?
                    .find_at(self.link()?, number, path)
            }
            (Some(view), None) => view.find(self.link()?, number, path),
            (None, Some(sandbox)) => sandbox.find(&reclaim()?, path),
            // The server has it on another mount than the plain directory of the programs.
            (None, None) if self.is_plain => {
                reclaim().map(|file| open_same(self.top(), relative(path), &file).unwrap_or(file))
            }
            (None, None) => reclaim(),
        }
    }

    fn open_blank(&self, file: &OwnedFd, flags: OFlags) -> io::Result<OwnedFd> {
        let (view, link) = self.in_view()?;
        view.open_blank(link, file, flags)
    }

    fn handle_of(&self, description: BorrowedFd<'_>) -> io::Result<u64> {
        handle_of(description)
    }

    fn bind(&self, all: &[(u64, u64, &Rights)]) -> io::Result<()> {
        let (view, link) = self.in_view()?;
        view.bind_openings(link, all)
    }

    fn reclaim(&self, number: u64) -> io::Result<OwnedFd> {
        self.link()?
            .reclaim(&self.own_order(Order::ReclaimOpening(number), VolumeOrder::ReclaimOpening(number)))
    }

    fn take_home(&self, number: u64, from: Slot) -> io::Result<bool> {
        match self.link()?.tell(&Order::TakeHome(self.own_set(), number, from), None) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(false),
            told => told.map(|()| true),
        }
    }

    fn view_if_mapped(&self, number: u64) -> io::Result<Option<Arc<dyn FileRoot>>> {
        /// No node has this slot, so each one that maps the file is a third one.
        const NOWHERE: Slot = Slot(0);
        if self.take_home(number, NOWHERE)? {
            return Ok(None);
        }
        if let FileSet::Volume(id) = self.own_set() {
            return self.in_volume(id, false).map(Some);
        }
        let own = self.roots.peers.own();
        Ok(Some(Arc::new(Root {
            loans: self.loans.clone(),
            ..Root::new(self.roots.clone(), Some(own), Some(self.roots.view_of(own)?))
        })))
    }

    fn is_mapped_elsewhere(&self) -> io::Result<bool> {
        Ok(self.link()?.ask(&Order::HasLockouts, None)?.0 != Fulfilled::Number(0))
    }

    fn offset_place(&self, description: BorrowedFd<'_>) -> io::Result<OffsetPlace> {
        let (peers, has_volumes) = (&self.roots.peers, self.has_volumes());
        let device = (has_volumes || !lock(&self.roots.views).is_empty())
            .then(|| device_of(description))
            .flatten();
        let path = || std::fs::read_link(proc_fd(&description)).unwrap_or_default();
        // Its description stays on no node. See `FileRoot::shares_offset`.
        if has_volumes && device.is_some_and(|it| self.volume_of(it, path().as_os_str().as_bytes()).is_some()) {
            return Ok(OffsetPlace {
                node: peers.own(),
                is_shared: false,
                can_stay: false,
            });
        }
        if let Some(view) = device.and_then(|device| self.roots.view_with(device)) {
            let (node, is_shared) = (view.node, view.mounted.shares_offset(description)?);
            return Ok(OffsetPlace {
                node,
                is_shared: is_shared == Some(true),
                can_stay: self.sandbox.is_none()
                    && is_shared.is_some_and(|is_shared| is_shared || self.node == Some(node)),
            });
        }
        Ok(OffsetPlace {
            node: peers.own(),
            is_shared: peers.barrier.has_offsets() && self.link()?.lend(&Order::IsOffsetShared, description)? == 1,
            can_stay: self.may_lend,
        })
    }

    fn of_node(&self, node: Slot) -> io::Result<Arc<dyn FileRoot>> {
        let view = match &self.view {
            Some(view) if view.node == node => Some(view.clone()),
            _ => self.roots.view_unless_own(Some(node))?,
        };
        Ok(Arc::new(Root {
            sandbox: self.sandbox.clone(),
            loans: self.loans.clone(),
            ..Root::new(self.roots.clone(), Some(node), view)
        }))
    }

    fn has_volumes(&self) -> bool {
        !lock(&self.roots.volumes).is_empty()
    }

    fn volume_of(&self, device: u64, path: &[u8]) -> Option<VolumeId> {
        if let Some((id, _)) = self
            .roots
            .mounted_volumes()
            .into_iter()
            .find(|(_, view)| *view == device)
        {
            return Some(id);
        }
        if let layered @ Some(_) = self.roots.volume_in_layer(device) {
            return layered;
        }
        let path = Path::new(OsStr::from_bytes(path));
        let all = lock(&self.roots.volumes).clone();
        let (id, _) = all
            .iter()
            .find(|(_, volume)| volume.is_plain() && path.starts_with(&volume.path))?;
        (!self.is_view(device) && self.sandbox.is_none()).then_some(*id)
    }

    fn plain_top(&self, volume: VolumeId, device: u64) -> Option<(OwnedFd, PathBuf)> {
        let mount = self
            .roots
            .volume(volume)
            .ok()
            .filter(|it| it.mounted.device != device)?;
        Some((self.roots.directory_of(volume).ok()?, mount.path.clone()))
    }

    fn volume_at(&self, mount: &MountInfo) -> Option<(VolumeId, bool)> {
        let all = lock(&self.roots.volumes);
        all.iter()
            .find_map(|(id, volume)| Some((*id, volume.way_of(mount)? != Way::View)))
    }

    fn copied(&self) -> &[VolumeId] {
        &self.copied
    }

    fn replaced(&self) -> &Replaced {
        &self.replaced
    }

    fn arriving(&self) -> Option<&ArrivingCopies> {
        self.arriving.as_deref()
    }

    fn is_native(&self, file: BorrowedFd<'_>) -> bool {
        match &self.volume {
            Some(view) => device_of(file) != Some(view.device),
            None => self.view.is_none(),
        }
    }

    fn of_volume(&self, volume: VolumeId) -> io::Result<Arc<dyn FileRoot>> {
        self.in_volume(volume, self.roots.volume(volume)?.is_plain())
    }

    fn share_offset(&self, description: BorrowedFd<'_>, is_newer: bool) -> io::Result<()> {
        let (view, link) = self.in_view()?;
        view.share_offset(link, description, is_newer)
    }

    fn shares_offset(&self, description: BorrowedFd<'_>) -> io::Result<bool> {
        let Some(view) = self.volume.as_ref().filter(|_| self.roots.peers.barrier.has_offsets()) else {
            return Ok(false);
        };
        Ok(match self.is_native(description) {
            true => self.link()?.lend(&Order::IsOffsetShared, description)? == 1,
            false => view.shares_offset(description)? == Some(true),
        })
    }
}
