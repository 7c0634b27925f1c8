//! The requests for attributes, and for extended ones.

use super::Kernel;
use crate::client::boundaries::WALK_PATIENCE;
use crate::client::callers::Caller;
use crate::client::limits::AfarLimit;
use crate::client::{replies, sockets};
use dunlin_files::wire::{FIRST_SCAFFOLD, FileAnswer, FileCall};
use dunlin_sys::description_locks::served::{LOCKED_HANDLES, LOCKED_NODES, MAPPED_NODES};
use dunlin_sys::nr;
use fuser::{Errno, FileHandle, INodeNo, ReplyAttr, ReplyEmpty, ReplyXattr, Request};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

impl Kernel {
    pub(super) fn attributes(&self, request: &Request, node: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        if let Some(FileHandle(handle)) = handle.filter(|it| self.0.caches.ledger().lacks_lease(node.0, it.0)) {
            let call = FileCall::Renew(self.0.opening(handle));
            return self.unchecked(request, call, replies::renewed(handle, reply));
        }
        if node.0 >= FIRST_SCAFFOLD {
            return reply.attr(&replies::FOR_EVER, &sockets::scaffold(node.0));
        }
        let caller = Caller::of(request);
        self.unchecked(request, FileCall::Attributes(node.0), move |view, mut result| {
            if let Ok(FileAnswer::Node(found)) = &result {
                if replies::is_directory(found) {
                    view.boundaries.await_mounts(caller, WALK_PATIENCE);
                }
                let prepared = view.before_use(caller, node.0, found);
                result = prepared
                    .and_then(|()| view.refuse_calls(caller, &[nr::INOTIFY_ADD_WATCH], AfarLimit::Watch))
                    .and(result);
            }
            replies::attributes(node.0, reply)(view, result);
        });
    }

    pub(super) fn get_extended(&self, request: &Request, node: u64, name: &OsStr, size: u32, reply: ReplyXattr) {
        let call = FileCall::GetExtended {
            node,
            name: Some(name.as_bytes().to_vec()),
        };
        let bytes = |all: Vec<u64>| Vec::from_iter(all.into_iter().flat_map(u64::to_ne_bytes));
        match name.as_bytes() {
            _ if name == LOCKED_HANDLES => replies::sized(&bytes(self.0.locks.locked_handles(node)), size, reply),
            _ if name == LOCKED_NODES => replies::sized(&bytes(self.0.locks.locked_nodes()), size, reply),
            _ if name == MAPPED_NODES => replies::sized(&bytes(self.0.mapped_for_writing()), size, reply),
            b"system.posix_acl_access" if !self.0.state().with_acl.contains(&node) => reply.error(Errno::ENODATA),
            b"system.posix_acl_access" | b"security.capability" => {
                self.unchecked(request, call, replies::extended(size, reply))
            }
            _ => self.checked(request, call, replies::extended(size, reply)),
        }
    }

    /// Without a value, the attribute is removed.
    pub(super) fn set_extended(
        &self,
        request: &Request,
        node: u64,
        name: &OsStr,
        (value, flags): (Option<Vec<u8>>, u32),
        reply: ReplyEmpty,
    ) {
        if name == "system.posix_acl_access" && value.is_some() {
            self.0.state().with_acl.insert(node);
        }
        let name = name.as_bytes().to_vec();
        let call = FileCall::SetExtended {
            node,
            name,
            value,
            flags,
        };
        self.checked(request, call, replies::empty(reply));
    }
}
