//! The file root of the processes of one move, at its source or at its destination.

use super::{FileRoots, View};
use dunlin_files::control::Order;
use dunlin_files::link::Link;
use dunlin_process::files::{FileRoot, Record, RootView};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use rustix::fs::OFlags;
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
    link: OnceLock<Link>,
    lent: Mutex<HashMap<[u64; 3], Lent>>,
}

impl Root {
    pub(super) fn new(roots: Arc<FileRoots>, node: Option<Slot>, view: Option<Arc<View>>) -> Root {
        Root {
            bound: view.as_ref().map_or(Vec::new(), |view| lock(&view.bound).clone()),
            roots,
            node,
            view,
            link: OnceLock::new(),
            lent: Mutex::default(),
        }
    }

    fn link(&self) -> io::Result<&Link> {
        if let Some(link) = self.link.get() {
            return Ok(link);
        }
        let link = self.roots.link()?;
        Ok(self.link.get_or_init(|| link))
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
        lock(&self.roots.views)
            .values()
            .any(|view| view.mounted.device == device)
    }

    fn lend(&self, file: OwnedFd, identity @ [.., inode]: [u64; 3]) -> io::Result<u64> {
        let mut lent = lock(&self.lent);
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
            Some(view) => view.mounted.find(self.link()?, number, path),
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
}
