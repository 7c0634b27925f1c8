//! The *file root* of a process: the files of the node on which its family was started. See docs/design/files.md.
//!
//! On that node, the process has the nest's mount namespace. On any other it has that of a *view*. Files of the root are
//! not found by their paths: the node that has them gives each a number.

use crate::files::sandbox::Sandbox;
use crate::files::{ArrivingCopies, Replaced};
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::holders::FuseHandle;
use dunlin_sys::procfs::mounts::MountInfo;
use dunlin_sys::rights::Rights;
use rustix::fs::OFlags;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;

/// The files of another node, as this node shows them.
#[derive(Debug, Clone, Copy)]
pub struct RootView<'a> {
    /// The root directory.
    pub root: BorrowedFd<'a>,
    /// The device number of the top directory. See [`FileRoot::shows`] for the others.
    pub device: u64,
    /// The directories of this node that are mounted in it.
    pub bound: &'a [PathBuf],
}

/// A record lock: whether it is exclusive, its first byte, and its length.
pub type Record = (bool, u64, u64);

/// Where the offset of an open file description is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OffsetPlace {
    /// The node that has the description itself.
    pub node: Slot,
    /// Whether processes of other nodes use it too.
    pub is_shared: bool,
    /// Whether the processes may go on using it there.
    pub can_stay: bool,
}

/// What capture and restore need of the file service, for the processes of one move. What is lent stays open for as long
/// as this value exists.
pub trait FileRoot: std::fmt::Debug {
    /// The node that has the files. `None` if the processes are to get those of their destination.
    fn node(&self) -> Option<Slot>;
    /// The mount namespace of the processes on this node.
    fn namespace(&self) -> BorrowedFd<'_>;
    /// `None` if that is the nest's own.
    fn view(&self) -> Option<RootView<'_>>;
    /// The mount namespace that processes have made for themselves.
    fn sandbox(&self) -> Option<&Sandbox>;
    /// With a sandbox: the file root as the processes outside see it.
    fn outer(&self) -> Option<&dyn FileRoot>;

    /// Whether the view of these files has this device number.
    fn shows(&self, device: u64) -> bool;
    /// Whether any view of this node has this device number.
    fn is_view(&self, device: u64) -> bool;
    /// Whether that is the view of this node's own files.
    fn is_own_view(&self, device: u64) -> bool;
    /// The number of a file (O_PATH) with this mount, device and inode.
    fn lend(&self, file: OwnedFd, identity: [u64; 3]) -> io::Result<u64>;
    /// The number of an open file description of the file with this number. In a view, also the record locks that the
    /// process `host` has set through it.
    fn lend_description(&self, number: u64, description: BorrowedFd<'_>, host: i32) -> io::Result<(u64, Vec<Record>)>;
    /// The numbers of several descriptions of this node's kernel. Each comes after the volume and the number of its file.
    fn lend_descriptions(&self, all: &[((Option<VolumeId>, u64), OwnedFd)]) -> io::Result<Vec<u64>>;
    /// In a freeze: the number of a description of any view, if it is known to have no record locks and no shared offset.
    fn plain_opening(&self, handle: FuseHandle) -> Option<u64>;
    /// Opens the file with this number (O_PATH). `path` is where the source has seen it.
    fn find(&self, number: u64, path: &[u8]) -> io::Result<OwnedFd>;
    /// In a view: a description of a file that [`FileRoot::find`] has found. It cannot be used before [`FileRoot::bind`].
    fn open_blank(&self, file: &OwnedFd, flags: OFlags) -> io::Result<OwnedFd>;
    /// In a view: the handle of a description.
    fn handle_of(&self, description: BorrowedFd<'_>) -> io::Result<u64>;
    /// In a view: makes the blank descriptions with these handles stand for those with these numbers.
    fn bind(&self, all: &[(u64, u64, &Rights)]) -> io::Result<()>;
    /// Outside a view: the description with this number.
    fn reclaim(&self, number: u64) -> io::Result<OwnedFd>;
    /// Outside a view: has the node `from` give back its pages of the file with this number. `false` if a third node maps the
    /// file for writing.
    fn take_home(&self, number: u64, from: Slot) -> io::Result<bool>;
    /// Outside a view: this node's files as a view, if another node may map the file with this number for writing.
    fn view_if_mapped(&self, number: u64) -> io::Result<Option<Arc<dyn FileRoot>>>;
    /// Outside a view: whether another node may map any of its files for writing.
    fn is_mapped_elsewhere(&self) -> io::Result<bool>;
    /// Where the offset of a description is. Its file need not be of this root.
    fn offset_place(&self, description: BorrowedFd<'_>) -> io::Result<OffsetPlace>;
    /// The files of any node, for a description that it keeps.
    fn of_node(&self, node: Slot) -> io::Result<Arc<dyn FileRoot>>;
    /// Whether this node has mounted any volume.
    fn has_volumes(&self) -> bool;
    /// The volume of a file with this device number and path. Its files have numbers, whichever file root the processes get.
    fn volume_of(&self, device: u64, path: &[u8]) -> Option<VolumeId>;
    /// The top of a volume's own directory on this node, and its path in the nest. `None` for the device of its view.
    fn plain_top(&self, volume: VolumeId, device: u64) -> Option<(OwnedFd, PathBuf)>;
    /// The volume that a mount shows, and whether it shows the plain directory.
    fn volume_at(&self, mount: &MountInfo) -> Option<(VolumeId, bool)>;

    /// The volumes that move with the processes.
    fn copied(&self) -> &[VolumeId];

    /// The files that move with them, because the destination has other versions.
    fn replaced(&self) -> &Replaced;

    /// At the destination: their copies, if there are any.
    fn arriving(&self) -> Option<&ArrivingCopies>;

    /// Whether a file is of this node's kernel, and not of the view.
    fn is_native(&self, file: BorrowedFd<'_>) -> bool;

    /// The files of a volume, as the processes see them. That is a view, except on its owner.
    fn of_volume(&self, volume: VolumeId) -> io::Result<Arc<dyn FileRoot>>;
    /// In a view: a description uses the offset of the one that it stands for. That first gets its offset, if it `is_newer`.
    fn share_offset(&self, description: BorrowedFd<'_>, is_newer: bool) -> io::Result<()>;
    /// In a volume: whether a description has been passed between nodes, and so uses the offset of its opening.
    fn shares_offset(&self, description: BorrowedFd<'_>) -> io::Result<bool>;
}
