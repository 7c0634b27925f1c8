//! The file root of the processes of one move, at its source or at its destination.

use super::{FileRoots, View};
use dunlin_files::control::Order;
use dunlin_files::link::Link;
use dunlin_process::files::{FileRoot, OffsetPlace, Record, RootView};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use rustix::fs::{AtFlags, OFlags, StatxFlags, makedev, statx};
use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::{fmt, io};

/// The number of a lent file. In a view, its descriptor keeps the kernel from forgetting it.
type Lent = (u64, Option<OwnedFd>);

/// What it has lent stays open until it is dropped.
pub struct Root {
    roots: Arc<FileRoots>,
    node: Option<Slot>,
    view: Option<Arc<View>>,
    bound: Vec<PathBuf>,
    /// Whether the processes may go on using descriptions of this node.
    pub(super) may_lend: bool,
    loans: Arc<Loans>,
}

/// What a move has lent, of any node's files.
#[derive(Default)]
struct Loans {
    link: OnceLock<Link>,
    files: Mutex<HashMap<[u64; 3], Lent>>,
}

impl Root {
    pub(super) fn new(roots: Arc<FileRoots>, node: Option<Slot>, view: Option<Arc<View>>) -> Root {
        Root {
            bound: view.as_ref().map_or(Vec::new(), |view| lock(&view.bound).clone()),
            roots,
            node,
            view,
            may_lend: true,
            loans: Arc::default(),
        }
    }

    fn link(&self) -> io::Result<&Link> {
        if let Some(link) = self.loans.link.get() {
            return Ok(link);
        }
        let link = self.roots.link()?;
        Ok(self.loans.link.get_or_init(|| link))
    }

    fn in_view(&self) -> io::Result<(&View, &Link)> {
        Ok((self.view.as_deref().ok_or(io::ErrorKind::InvalidInput)?, self.link()?))
    }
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

    fn namespace(&self) -> BorrowedFd<'_> {
        self.view
            .as_ref()
            .map_or(self.roots.mounts.as_fd(), |view| view.mounted.namespace.as_fd())
    }

    fn view(&self) -> Option<RootView<'_>> {
        self.view.as_ref().map(|view| RootView {
            root: view.mounted.root.as_fd(),
            device: view.mounted.device,
            bound: &self.bound,
        })
    }

    fn is_view(&self, device: u64) -> bool {
        self.roots.view_with(device).is_some()
    }

    fn lend(&self, file: OwnedFd, identity @ [.., inode]: [u64; 3]) -> io::Result<u64> {
        let mut lent = lock(&self.loans.files);
        if let Some((number, _)) = lent.get(&identity) {
            return Ok(*number);
        }
        let (number, kept) = match self.view {
            Some(_) => (inode, Some(file)),
            None => (self.link()?.lend(&Order::LendNode, file.as_fd())?, None),
        };
        lent.insert(identity, (number, kept));
        Ok(number)
    }

    fn lend_description(&self, number: u64, description: BorrowedFd<'_>, host: i32) -> io::Result<(u64, Vec<Record>)> {
        let Some(view) = &self.view else {
            return Ok((self.link()?.lend(&Order::LendOpening(number), description)?, Vec::new()));
        };
        let (opening, locks) = view.mounted.opening_of(self.link()?, description, host)?;
        let records = locks.iter().map(|it| (it.write == Some(true), it.start, it.length));
        Ok((opening, records.collect()))
    }

    fn find(&self, number: u64, path: &[u8]) -> io::Result<OwnedFd> {
        match &self.view {
            Some(view) => {
                self.link()?
                    .tell(&Order::CheckUnawaited(view.mounted.node, number), None)?;
                view.mounted.find(self.link()?, number, path)
            }
            None => self.link()?.reclaim(&Order::ReclaimNode(number)),
        }
    }

    fn open_blank(&self, file: &OwnedFd, flags: OFlags) -> io::Result<OwnedFd> {
        let (view, link) = self.in_view()?;
        view.mounted.open_blank(link, file, flags)
    }

    fn bind(&self, all: &[(BorrowedFd<'_>, u64, &Rights)]) -> io::Result<()> {
        let (view, link) = self.in_view()?;
        view.mounted.bind_openings(link, all)
    }

    fn reclaim(&self, number: u64) -> io::Result<OwnedFd> {
        self.link()?.reclaim(&Order::ReclaimOpening(number))
    }

    fn offset_place(&self, description: BorrowedFd<'_>) -> io::Result<OffsetPlace> {
        let (peers, how) = (&self.roots.peers, AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC);
        let stat = (!lock(&self.roots.views).is_empty()).then(|| statx(description, "", how, StatxFlags::empty()).ok());
        let device = stat.flatten().map(|it| makedev(it.stx_dev_major, it.stx_dev_minor));
        if let Some(view) = device.and_then(|device| self.roots.view_with(device)) {
            let (node, is_shared) = (view.mounted.node, view.mounted.shares_offset(description)?);
            return Ok(OffsetPlace {
                node,
                is_shared: is_shared == Some(true),
                can_stay: is_shared.is_some_and(|is_shared| is_shared || self.node == Some(node)),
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
            Some(view) if view.mounted.node == node => Some(view.clone()),
            _ => self.roots.view_unless_own(Some(node))?,
        };
        Ok(Arc::new(Root {
            loans: self.loans.clone(),
            ..Root::new(self.roots.clone(), Some(node), view)
        }))
    }

    fn share_offset(&self, description: BorrowedFd<'_>, is_newer: bool) -> io::Result<()> {
        let (view, link) = self.in_view()?;
        view.mounted.share_offset(link, description, is_newer)
    }

    fn take_permit(&self, from: Slot, number: u64, descriptions: Vec<u64>, maps: bool) -> io::Result<()> {
        let order = match (&self.view, descriptions.first()) {
            (None, _) => Order::AdmitMapper(from, number, descriptions, maps),
            (Some(view), Some(opening)) if maps => Order::ReservePermit(view.mounted.node, *opening),
            (Some(_), _) => return Ok(()),
        };
        self.link()?.tell(&order, None)
    }
}
