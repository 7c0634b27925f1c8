//! Reads and writes the content of files.

use super::buffers::Ticket;
use super::callers::Caller;
use super::syncs::Durability;
use super::{Handle, View, buffers, replies};
use dunlin_files::wire::{FileAnswer, FileCall};
use fuser::{Errno, FileHandle, OpenFlags, ReplyData, ReplyWrite, Request, WriteFlags};
use rustix::fs::OFlags;
use std::sync::Arc;

/// What the kernel names for a read or a write.
pub(super) struct Transfer {
    caller: Caller,
    handle: u64,
    offset: u64,
    flags: OFlags,
}

impl Transfer {
    pub fn new(request: &Request, FileHandle(handle): FileHandle, offset: u64, flags: OpenFlags) -> Transfer {
        Transfer {
            caller: Caller::of(request),
            handle,
            offset,
            flags: OFlags::from_bits_retain(flags.0 as u32),
        }
    }
}

impl View {
    pub(super) fn read(self: &Arc<Self>, asked: Transfer, node: u64, length: u32, is_uncached: bool, reply: ReplyData) {
        let (caller, handle, offset) = (asked.caller, asked.handle, asked.offset);
        let (opening, shared) = (self.opening(handle), self.clone());
        let call = FileCall::Read {
            opening,
            offset,
            length,
        };
        self.run(move |view| {
            let oplock = (!is_uncached).then(|| shared.await_oplock(caller, (node, handle), (offset, length)));
            if let Some(Err(error)) = oplock {
                return reply.error(replies::error(Err(error)));
            }
            let used = is_uncached.then(|| view.offset_use(caller, handle, false)).flatten();
            // A read must not fail after it has moved the server's offset.
            let ticket = used.as_ref().and_then(|_| Ticket::take(caller.user));
            if used.is_some() && ticket.is_none() {
                return reply.error(Errno::ENOMEM);
            }
            let done = |view: &View, result| {
                if let (true, Ok(FileAnswer::Bytes(bytes))) = (is_uncached, &result) {
                    let Some(_ticket) = ticket.or_else(|| Ticket::take(caller.user)) else {
                        return reply.error(Errno::ENOMEM);
                    };
                    buffers::fill(caller, offset, length, bytes);
                }
                if let (Some(Ok(Some(read))), Ok(FileAnswer::Bytes(bytes))) = (&oplock, &result)
                    && read.note(offset, bytes)
                {
                    shared.recall(node);
                }
                replies::data(reply)(view, result);
            };
            if let Some(used) = used {
                return view.call_at_offset((caller, None), (used, offset), call, done);
            }
            match shared.read_copy(node, opening, offset, length) {
                Some(bytes) => done(view, Ok(FileAnswer::Bytes(bytes))),
                None => view.call(caller, None, call, done),
            }
        });
    }

    pub(super) fn write(
        self: &Arc<Self>,
        asked: Transfer,
        node: u64,
        bytes: &[u8],
        how: WriteFlags,
        reply: ReplyWrite,
    ) {
        const CAP_FSETID: u64 = 1 << 4;
        let is_of_mapping = how.contains(WriteFlags::FUSE_WRITE_CACHE);
        let of_pages = is_of_mapping.then(|| self.begin_page_write(node));
        let Some(Handle {
            opening: Some(opening),
            rights: Some(mut rights),
            durability,
            ..
        }) = self.state().handles.get(&asked.handle).cloned()
        else {
            return reply.error(Errno::EBADF);
        };
        let caller = if is_of_mapping { Caller::NOBODY } else { asked.caller };
        if !is_of_mapping && caller.user != rights.user {
            rights = caller.least_rights();
        }
        if how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID) {
            rights.capabilities &= !CAP_FSETID;
        }
        let appends = !is_of_mapping && asked.flags.contains(OFlags::APPEND);
        let (offset, bytes) = ((!appends).then_some(asked.offset), bytes.to_vec());
        let call = match of_pages
            .iter()
            .flatten()
            .find_map(|it| it.changes(asked.offset, &bytes))
        {
            Some(mask) => FileCall::Patch {
                opening,
                offset: asked.offset,
                bytes,
                mask,
            },
            None => FileCall::Write { opening, offset, bytes },
        };
        let sync = Durability::of(asked.flags)
            .call_after(opening, durability)
            .filter(|_| !is_of_mapping);
        let done = move |view: &View, result| match result {
            Ok(FileAnswer::Number(length)) => {
                if of_pages.is_none() {
                    view.drop_overwritten(node, asked.offset, length);
                }
                let Some(sync) = sync else {
                    return reply.written(length as u32);
                };
                view.call(caller, None, sync, |_, result| match result {
                    Ok(_) => reply.written(length as u32),
                    failed => reply.error(replies::error(failed)),
                });
            }
            other => reply.error(replies::error(other)),
        };
        self.run(move |view| {
            match (!is_of_mapping)
                .then(|| view.offset_use(caller, asked.handle, true))
                .flatten()
            {
                Some(used) => view.call_at_offset((caller, Some(rights)), (used, asked.offset), call, done),
                None => view.call(caller, Some(rights), call, done),
            }
        });
    }
}
