//! Opens files and directories for the kernel, and tells the daemon what its handles stand for.

use super::callers::{Caller, DAEMON_PATIENCE};
use super::syncs::Durability;
use super::{Handle, View, replies};
use dunlin_files::control::{HAS_RECORDS, IS_UNCACHED, SHARES_OFFSET};
use dunlin_files::wire::{FileAnswer, FileCall, Grant};
use dunlin_sys::rights::Rights;
use fuser::{FileHandle, FopenFlags, ReplyOpen};
use rustix::fs::OFlags;
use std::sync::Arc;

/// What the kernel wants to open.
#[derive(Clone, Copy)]
pub(super) struct Wanted {
    pub node: u64,
    pub flags: u32,
    /// The index of its device.
    pub device: usize,
    pub is_directory: bool,
}

impl View {
    pub(super) fn open(self: &Arc<Self>, caller: Caller, wanted: Wanted, reply: ReplyOpen) {
        let (Wanted { node, flags, .. }, purpose) = (wanted, (wanted.flags, caller.user));
        let shared = self.clone();
        self.run(move |view| {
            if wanted.is_directory {
                view.boundaries.await_mounts(caller, DAEMON_PATIENCE);
            }
            if let Err(error) = view.check_open(caller, wanted) {
                return reply.error(replies::error(Err(error)));
            }
            let spare = view.caches.ledger().take_spare(node, purpose, caller.thread);
            if let Some((opening, grant)) = spare {
                let (handle, how) = view.opened(wanted, Some((opening, caller.least_rights())), Some(grant));
                shared.watch_content(node, (handle.0, flags), Some(grant));
                return reply.opened(handle, how);
            }
            let rights = caller.rights();
            view.call(
                caller,
                Some(rights.clone()),
                FileCall::Open { node, flags },
                |view, result| {
                    let Ok(FileAnswer::Opened(opening, grant)) = result else {
                        return reply.error(replies::error(result));
                    };
                    if wanted.is_directory && grant.is_some_and(|it| it.opening) {
                        view.caches.drop_pages(node, 0, 0);
                    }
                    let (handle, how) = view.opened(wanted, Some((opening, rights)), grant);
                    view.caches.ledger().add_spare(node, opening, purpose, grant);
                    shared.watch_content(node, (handle.0, flags), grant);
                    reply.opened(handle, how);
                },
            );
        });
    }

    /// Makes a handle, which is blank without an opening. Returns it with how the kernel is to read through it.
    pub(super) fn opened(
        &self,
        wanted: Wanted,
        opening: Option<(u64, Rights)>,
        grant: Option<Grant>,
    ) -> (FileHandle, FopenFlags) {
        let (opening, rights) = opening.unzip();
        let handle = self.add_handle(wanted.node, opening, rights);
        let how = match wanted.is_directory {
            true => self.caches.open_directory(wanted.node, handle, grant),
            false => self.choose_caching((wanted.node, wanted.device), (handle, wanted.flags), grant),
        };
        (FileHandle(handle), how)
    }

    /// The answer to [`IDENTIFY`](dunlin_files::control::IDENTIFY).
    pub(super) fn identify(&self, node: u64, handle: u64) -> [u64; 3] {
        let open = self.state().handles.get(&handle).cloned().unwrap_or_default();
        let opening = open.opening.unwrap_or(0);
        self.caches.ledger().spares.withdraw(node, opening);
        let bits = [
            (self.has_records(handle), HAS_RECORDS),
            (open.is_uncached, IS_UNCACHED),
            (open.offset.is_some(), SHARES_OFFSET),
        ];
        [
            handle,
            opening,
            bits.iter().filter(|(is_set, _)| *is_set).map(|(_, bit)| bit).sum(),
        ]
    }

    /// See [`Order::PlainOpenings`](dunlin_files::control::Order::PlainOpenings).
    pub fn plain_openings(&self, all: &[(u64, u64)]) -> Vec<u64> {
        let each = all.iter().map(|(node, handle)| self.identify(*node, *handle));
        each.map(|[_, opening, bits]| {
            if bits & (HAS_RECORDS | SHARES_OFFSET) == 0 {
                opening
            } else {
                0
            }
        })
        .collect()
    }

    pub(super) fn add_handle(&self, node: u64, opening: Option<u64>, rights: Option<Rights>) -> u64 {
        let handle = Handle {
            node,
            opening,
            rights,
            ..Handle::default()
        };
        let mut state = self.state();
        state.last_handle += 1;
        let number = state.last_handle;
        state.handles.insert(number, handle);
        number
    }

    /// Returns how the kernel is to read a regular file through a new handle.
    pub(super) fn choose_caching(
        &self,
        (node, device): (u64, usize),
        (handle, flags): (u64, u32),
        grant: Option<Grant>,
    ) -> FopenFlags {
        let is_writer = flags & OFlags::RDWR.bits() != 0;
        self.count_open(node, is_writer);
        self.boundaries.unmounted.open((node, handle), device, flags);
        let how = self
            .caches
            .open(node, handle, flags & OFlags::ACCMODE.bits() != 0, grant);
        let is_uncached = how.contains(FopenFlags::FOPEN_DIRECT_IO);
        self.state().handles.entry(handle).and_modify(|it| {
            (it.is_uncached, it.is_writer) = (is_uncached, Some(is_writer));
            it.durability = Durability::of(OFlags::from_bits_retain(flags) - OFlags::DIRECT);
        });
        how
    }

    /// The opening of a handle. 0, which no opening has, if it is blank.
    pub(super) fn opening(&self, handle: u64) -> u64 {
        self.state().handles.get(&handle).and_then(|it| it.opening).unwrap_or(0)
    }
}
