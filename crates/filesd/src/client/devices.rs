//! The FUSE connections of a view. Each gives its files another device number, and all share the view's nodes and handles.

use super::inbox::Inbox;
use dunlin_files::control::MAX_DEVICES;
use dunlin_files::wire::ROOT;
use dunlin_sys::mutex::lock;
use fuser::Notifier;
use std::collections::HashMap;
use std::io;
use std::sync::{Mutex, OnceLock};

pub(super) struct Device {
    /// The `st_dev` of its files. 0 for the first.
    pub number: u64,
    pub notifier: Notifier,
    pub inbox: Inbox,
}

#[derive(Default)]
pub(super) struct Devices {
    all: [OnceLock<Device>; MAX_DEVICES],
    count: Mutex<usize>,
    /// By node: a bit for each device beside the first under which the kernel has got it.
    places: Mutex<HashMap<u64, u32>>,
}

impl Devices {
    /// `make` gets the index of the new device.
    pub fn add<T>(&self, make: impl FnOnce(usize) -> io::Result<(Device, T)>) -> io::Result<T> {
        let mut count = lock(&self.count);
        let place = self.all.get(*count).ok_or(io::ErrorKind::QuotaExceeded)?;
        let (device, made) = make(*count)?;
        place.get_or_init(|| device);
        *count += 1;
        Ok(made)
    }

    pub fn first(&self) -> Option<&Device> {
        self.all[0].get()
    }

    /// The kernel is about to get a node under the device with this index.
    pub fn note(&self, node: u64, index: usize) {
        if index > 0 {
            *lock(&self.places).entry(node).or_default() |= 1 << index;
        }
    }

    /// Whether a further device has a node too. That holds for a mount point, and for the directories above it.
    pub fn is_beside(&self, node: u64, index: usize) -> bool {
        lock(&self.places)
            .get(&node)
            .is_some_and(|bits| bits & !(1 << index) != 0)
    }

    pub fn forget(&self, node: u64) {
        lock(&self.places).remove(&node);
    }

    /// The devices that may have a node. The first is always among them, and comes last.
    pub fn of(&self, node: u64) -> impl Iterator<Item = &Device> {
        let bits = match node {
            ROOT => u32::MAX,
            _ => lock(&self.places).get(&node).copied().unwrap_or(0) | 1,
        };
        let each = self.all.iter().enumerate().rev();
        each.filter(move |(index, _)| bits & (1 << *index) != 0)
            .filter_map(|(_, it)| it.get())
    }
}
