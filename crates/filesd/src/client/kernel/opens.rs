//! The requests that open and create files. A thread of the daemon can ask for a blank handle.

use super::Kernel;
use crate::client::callers::Caller;
use crate::client::handles::Wanted;
use crate::client::replies;
use dunlin_files::control::Expectation;
use dunlin_files::wire::{EntryName, FileCall};
use fuser::{OpenFlags, ReplyCreate, ReplyOpen, Request};

impl Kernel {
    pub(super) fn open_as(&self, request: &Request, node: u64, flags: OpenFlags, is_directory: bool, reply: ReplyOpen) {
        let wanted = Wanted {
            node,
            flags: flags.0 as u32,
            device: self.1,
            is_directory,
        };
        if self.expected(request) != Some(Expectation::Blank(node)) {
            return self.0.open(Caller::of(request), wanted, reply);
        }
        self.0.run(move |view| {
            let (handle, how) = view.opened(wanted, None, None);
            reply.opened(handle, how);
        });
    }

    pub(super) fn create_as(
        &self,
        request: &Request,
        at: EntryName,
        (flags, mode, umask): (i32, u32, u32),
        reply: ReplyCreate,
    ) {
        let (caller, flags, device) = (Caller::of(request), flags as u32, self.1);
        self.0.run(move |view| {
            let rights = Some(caller.rights());
            view.call(
                caller,
                rights.clone(),
                FileCall::Create { at, flags, mode, umask },
                replies::created(device, rights, flags, reply),
            );
        });
    }

    pub(super) fn create_nameless(
        &self,
        request: &Request,
        at: EntryName,
        (flags, mode, umask): (i32, u32, u32),
        reply: ReplyCreate,
    ) {
        match self.expected(request) {
            Some(Expectation::Blank(node)) => self.unchecked(
                request,
                FileCall::Hold(node),
                replies::created(self.1, None, flags as u32, reply),
            ),
            _ => self.create_as(request, at, (flags, mode, umask), reply),
        }
    }
}
