//! Gives the file systems of another node device numbers of their own. See "Devices" in docs/design/files.md.
//!
//! Each device is a FUSE connection that shows all files of the view. Only a part of it is mounted where programs can see it.

use super::{Mounted, attach, identify, look_up, new_view};
use crate::control::{Fulfilled, MAX_DEVICES, Order};
use crate::link::Link;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::{in_copy_of_mounts, in_mounts};
use rustix::fs::{self, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, OpenTreeFlags, open_tree};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the service may take to hear that the kernel has dropped a node, and how often it is asked.
const FORGOTTEN_WITHIN: Duration = Duration::from_millis(200);
const ASK_EVERY: Duration = Duration::from_millis(2);

/// Empty while a view has one device. A device stays as long as its view, so no other file system gets its number.
#[derive(Debug, Default)]
pub(super) struct Others {
    /// A mount namespace without processes. Only a mount that is in a namespace can be copied.
    store: Option<Arc<OwnedFd>>,
    /// The number of each device with its root directory in the store, beginning with the view's first.
    roots: Vec<(u64, Arc<OwnedFd>)>,
}

impl Mounted {
    /// Whether the files with this device number are its own.
    pub fn has(&self, device: u64) -> bool {
        device == self.device || self.root_of(device).is_some()
    }

    /// All those numbers.
    pub fn devices(&self) -> Vec<u64> {
        let others = self.other_roots().into_iter().map(|it| it.0);
        [self.device].into_iter().chain(others).collect()
    }

    /// What the next daemon needs for [`Mounted::with_devices`].
    pub fn kept_devices(&self) -> Vec<Arc<OwnedFd>> {
        let others = lock(&self.others);
        others
            .store
            .iter()
            .chain(others.roots.iter().map(|it| &it.1))
            .cloned()
            .collect()
    }

    /// Takes over the devices of an earlier daemon.
    pub fn with_devices(self, kept: Vec<OwnedFd>) -> io::Result<Mounted> {
        let mut kept = kept.into_iter().map(Arc::new);
        let store = kept.next();
        let roots = kept.map(|it| Ok((identify(&it)?.0, it))).collect::<io::Result<_>>()?;
        *lock(&self.others) = Others { store, roots };
        Ok(self)
    }

    /// The device and the node of a directory of the other node. The kernel takes off a mount there that is outdated.
    pub fn directory_at(&self, path: &Path) -> io::Result<(u64, u64)> {
        let (device, node, kind) = identify(look_up(&self.root, path)?)?;
        (kind.is_dir() && self.has(device))
            .then_some((device, node))
            .ok_or(Errno::NOTDIR.into())
    }

    /// Whether a process uses this node, or a file below it.
    pub fn is_in_use(&self, link: &Link, node: u64) -> io::Result<bool> {
        self.prune()?;
        let deadline = Instant::now() + FORGOTTEN_WITHIN;
        while self.device_of(link, node)?.is_some() {
            if Instant::now() > deadline {
                return Ok(true);
            }
            std::thread::sleep(ASK_EVERY);
        }
        Ok(false)
    }

    /// Returns the number of a new device. `name` is the source in its mountinfo. One such call may run at a time.
    pub fn add_device(&self, link: &Link, name: &str) -> io::Result<u64> {
        if self.devices().len() >= MAX_DEVICES {
            return Err(io::Error::other(format!("a view has at most {MAX_DEVICES} devices")));
        }
        if self.root_of(self.device).is_none() {
            let open = || Ok(fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
            let (store, first) = in_copy_of_mounts(self.namespace.as_fd(), open)?;
            *lock(&self.others) = Others {
                store: Some(store.into()),
                roots: vec![(self.device, first.into())],
            };
        }
        let (store, first) = self.in_store(self.device)?;
        let root = new_view(
            link,
            |it| Order::ServeDevice(self.set, it),
            name,
            MountAttrFlags::empty(),
        )?;
        attach(&root, &first, store.as_fd())?;
        let (device, ..) = identify(&root)?;
        lock(&self.others).roots.push((device, root.into()));
        Ok(device)
    }

    /// Shows a directory, and what is below it, with this device.
    pub fn mount_device(&self, device: u64, path: &Path) -> io::Result<()> {
        let (store, root) = self.in_store(device)?;
        let (top, place) = (look_up(&root, path)?, look_up(&self.root, path)?);
        if !self.is_node(&top, identify(&place)?.1) {
            return Err(Errno::STALE.into());
        }
        let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let tree = in_mounts(store.as_fd(), || Ok(open_tree(&top, "", how)?))?;
        attach(&tree, &place, self.namespace.as_fd())
    }

    /// The devices beside the first, with their root directories.
    pub(super) fn other_roots(&self) -> Vec<(u64, Arc<OwnedFd>)> {
        lock(&self.others).roots.iter().skip(1).cloned().collect()
    }

    /// The root directory of the device under which programs find a node, unless that is the first.
    pub(super) fn other_root_for(&self, link: &Link, node: u64) -> io::Result<Option<Arc<OwnedFd>>> {
        if self.other_roots().is_empty() {
            return Ok(None);
        }
        let device = match self.device_of(link, node)? {
            Some(device) => device,
            None => identify(self.place_of(&self.locate(link, node)?)?.0)?.0,
        };
        Ok(self.root_of(device).filter(|_| device != self.device))
    }

    fn root_of(&self, device: u64) -> Option<Arc<OwnedFd>> {
        lock(&self.others)
            .roots
            .iter()
            .find(|it| it.0 == device)
            .map(|it| it.1.clone())
    }

    /// The store, and the root directory of a device there.
    fn in_store(&self, device: u64) -> io::Result<(Arc<OwnedFd>, Arc<OwnedFd>)> {
        let store = lock(&self.others).store.clone();
        store.zip(self.root_of(device)).ok_or(Errno::NODEV.into())
    }

    /// See [`Order::DeviceOf`].
    fn device_of(&self, link: &Link, node: u64) -> io::Result<Option<u64>> {
        match link.ask(&Order::DeviceOf(self.set, node), None) {
            Ok((Fulfilled::Number(device), _)) => Ok(Some(device)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            other => other.and(Err(io::ErrorKind::InvalidData.into())),
        }
    }
}
