//! What the relays need for the socket files and named pipes of file roots.

use super::FileRoots;
use dunlin_files::control::{FileSet, Order, VolumeOrder};
use dunlin_files::link::WaitingCall;
use dunlin_files::mount::Mounted;
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::{IgnorePoison, lock};
use rustix::fs::{Mode, OFlags, ResolveFlags, fstat, openat2};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, RwLock, RwLockWriteGuard};

/// What the callers of other nodes need while the listeners of a volume get new files.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    /// A return to the plain directory has it for writing.
    returning: RwLock<()>,
    /// The path of each new file from the top of the volume, with the number of the former one. A caller may wait for any time
    /// between its lookup and its connection.
    renewed: Mutex<BTreeMap<PathBuf, u64>>,
}

impl Listeners {
    /// Those callers wait while this lasts.
    pub fn hold_callers(&self) -> RwLockWriteGuard<'_, ()> {
        self.returning.write().ignore_poison()
    }

    pub fn note_renewed(&self, number: u64, within: PathBuf) {
        lock(&self.renewed).insert(within, number);
    }

    fn renewed(&self, number: u64) -> Option<PathBuf> {
        let all = lock(&self.renewed);
        all.iter().find(|it| *it.1 == number).map(|it| it.0.clone())
    }
}

impl FileRoots {
    /// `take` gets each connect(2) and bind(2) in a view from now on. It must not block.
    pub fn on_socket_calls(&self, take: impl Fn(WaitingCall) + Send + Sync + 'static) {
        self.socket_calls.get_or_init(|| Box::new(take));
    }

    /// Binds a socket to the file with this number in a view. One such call at a time may name a file.
    pub fn bind_socket(
        self: &Arc<Self>,
        socket: BorrowedFd<'_>,
        (set, number): (FileSet, u64),
        address: &[u8],
    ) -> io::Result<()> {
        let bind = |view: &Mounted| view.bind_socket(&self.link()?, socket, number, address);
        match set {
            FileSet::Root(node) => bind(&self.view_of(node)?.mounted),
            FileSet::Volume(id) => bind(&self.volume(id)?.mounted),
        }
    }

    /// Opens the file with this number in the view of a node (O_PATH).
    pub fn file_in_view(self: &Arc<Self>, node: Slot, number: u64) -> io::Result<OwnedFd> {
        self.view_of(node)?.mounted.find(&self.link()?, number, b"/")
    }

    /// The same in a volume.
    pub fn file_in_volume(self: &Arc<Self>, id: VolumeId, number: u64) -> io::Result<OwnedFd> {
        let volume = self
            .volume(id)?
            .mounted
            .seen_from(self.mounts.as_fd(), self.nest.root())?;
        volume.find(&self.link()?, number, b"/")
    }

    /// The files by which a socket of this node can be bound to a node of a volume (O_PATH): that of the disk, that of the view, and
    /// the one that has just taken its place.
    pub fn socket_files(self: &Arc<Self>, id: VolumeId, number: u64) -> impl Iterator<Item = OwnedFd> {
        let own = self
            .link()
            .and_then(|it| it.reclaim(&Order::Volume(id, VolumeOrder::ReclaimNode(number))));
        // A file that has a name has got the number since.
        let is_former = own.as_ref().is_ok_and(|it| fstat(it).is_ok_and(|it| it.st_nlink == 0));
        let viewed = std::iter::once_with(move || self.file_in_volume(id, number));
        let renewed = std::iter::once_with(move || {
            let within = self.volume(id)?.listeners.renewed(number).filter(|_| is_former);
            let within = within.ok_or(io::ErrorKind::NotFound)?;
            let (how, resolve) = (
                OFlags::PATH | OFlags::CLOEXEC,
                ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
            );
            Ok(openat2(self.directory_of(id)?, within, how, Mode::empty(), resolve)?)
        });
        [own].into_iter().chain(viewed).chain(renewed).flatten()
    }

    /// Calls `call` for a caller on another node, while no listener of this volume is replaced.
    pub fn calling<T>(&self, id: VolumeId, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let volume = self.volume(id)?;
        let _turn = volume.listeners.returning.read().ignore_poison();
        call()
    }

    /// Whether the programs of this node use a volume without its view, or are stopped for that.
    pub fn is_plain(&self, id: VolumeId) -> bool {
        self.volume(id)
            .is_ok_and(|it| it.listeners.returning.try_read().is_err() || it.is_plain())
    }

    /// Opens a file of this node that a view has (O_PATH).
    pub fn own_file(self: &Arc<Self>, number: u64) -> io::Result<OwnedFd> {
        self.link()?.reclaim(&Order::ReclaimNode(number))
    }

    /// The number that a view would get for a file of this node now.
    pub fn number_of(self: &Arc<Self>, file: BorrowedFd<'_>) -> io::Result<u64> {
        self.link()?
            .lend(&Order::LendNode(FileSet::Root(self.peers.own())), file)
    }
}
