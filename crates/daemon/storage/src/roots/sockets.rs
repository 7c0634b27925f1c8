//! What the relays need for the socket files and named pipes of file roots.

use super::FileRoots;
use dunlin_files::control::{FileSet, Order, VolumeOrder};
use dunlin_files::link::WaitingCall;
use dunlin_files::mount::Mounted;
use dunlin_process::files::{DELETED, proc_fd};
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::VolumeId;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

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

    /// The files by which a socket of this node can be bound to a node of a volume (O_PATH): that of the disk, and that of the view.
    pub fn socket_files(self: &Arc<Self>, id: VolumeId, number: u64) -> impl Iterator<Item = OwnedFd> {
        let own = self
            .link()
            .and_then(|link| link.reclaim(&Order::Volume(id, VolumeOrder::ReclaimNode(number))));
        let viewed = std::iter::once_with(move || self.file_in_volume(id, number));
        let successor = own.as_ref().ok().and_then(|file| self.successor_of(id, file));
        own.into_iter().chain(successor).chain(viewed.flatten())
    }

    /// The file that has taken the name of a deleted one. A move gives a server a new file, while its callers have found the old one.
    fn successor_of(self: &Arc<Self>, id: VolumeId, file: &OwnedFd) -> Option<OwnedFd> {
        let top = self.directory_of(id).ok()?;
        let path = std::fs::read_link(proc_fd(file)).ok()?;
        let below = path.strip_prefix(std::fs::read_link(proc_fd(&top)).ok()?).ok()?;
        let name = below.as_os_str().as_bytes().strip_suffix(DELETED)?;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        openat2(top, name, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve).ok()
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
