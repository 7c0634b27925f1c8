//! Turns the requests of the kernel into calls of the server.
//!
//! The kernel caches neither names nor attributes nor content, because the daemon changes the store below it.

mod locks;

use super::server::{Call, CallContext, NewInode, Server};
use crate::client::replies::{attr, full_mode, kind, new_time, permissions, sized};
use crate::client::{buffers, kernel::at};
use dunlin_files::shm::service::NEEDED;
use dunlin_files::shm::wire::{ContentChange, EntryEdit};
use dunlin_files::wire::{AttributeChange, EntryName, MAX_DATA, NodeAttributes, ROOT};
use dunlin_sys::description_locks::served::IDENTIFY;
use dunlin_sys::parted_offset::{self, OffsetTicket};
use fuser::{
    FallocateFlags, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, KernelConfig, LockOwner, LockType, Mode,
    OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry,
    ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext,
    SetAttr, Whence, WriteFlags, XattrFlags,
};
use locks::Asked;
use rustix::fs::{self, FileType, OFlags};
use rustix::io::{Errno, Result};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// With passthrough, this flag brings read(2) and write(2) to the service, and leaves mmap(2) to the store.
const OPENED: FopenFlags = FopenFlags::FOPEN_DIRECT_IO;
/// Each path passes the root, and only root can change its rights.
const ROOT_LASTS: Duration = Duration::from_millis(100);

pub(super) struct Kernel(pub Arc<Server>);

fn failed(error: Errno) -> fuser::Errno {
    fuser::Errno::from_i32(error.raw_os_error())
}

fn attributes(result: Result<NodeAttributes>, reply: ReplyAttr) {
    match result {
        Ok(found) if found.node == ROOT => reply.attr(&ROOT_LASTS, &attr(&found)),
        Ok(found) => reply.attr(&Duration::ZERO, &attr(&found)),
        Err(error) => reply.error(failed(error)),
    }
}

/// What a request does on its thread.
trait Work<T>: FnOnce(&mut CallContext<'_>) -> Result<T> + Send + 'static {}

impl<T, F: FnOnce(&mut CallContext<'_>) -> Result<T> + Send + 'static> Work<T> for F {}

impl Kernel {
    fn entry(&self, request: &Request, reply: ReplyEntry, work: impl Work<NodeAttributes>) {
        self.0.run(Call::of(request), |it| match work(it) {
            Ok(found) => reply.entry(&Duration::ZERO, &attr(&found), Generation(0)),
            Err(error) => reply.error(failed(error)),
        });
    }

    fn empty<T>(&self, request: &Request, reply: ReplyEmpty, work: impl Work<T>) {
        self.0.run(Call::of(request), |it| match work(it) {
            Ok(_) => reply.ok(),
            Err(error) => reply.error(failed(error)),
        });
    }

    fn extended(&self, request: &Request, size: u32, reply: ReplyXattr, work: impl Work<Vec<u8>>) {
        self.0.run(Call::of(request), move |it| match work(it) {
            Ok(bytes) => sized(&bytes, size, reply),
            Err(error) => reply.error(failed(error)),
        });
    }

    fn make(&self, request: &Request, at: EntryName, new: NewInode, reply: ReplyEntry) {
        self.entry(request, reply, move |it| Ok(it.make(&at, &new)?.0));
    }

    fn create_as(&self, request: &Request, at: EntryName, (flags, mode, umask): (i32, u32, u32), reply: ReplyCreate) {
        let (flags, new) = (
            flags as u32,
            NewInode {
                mode,
                umask,
                ..NewInode::default()
            },
        );
        self.0.run(Call::of(request), move |it| {
            let made = it.make(&at, &new);
            match made.and_then(|(found, _file)| Ok((found, it.open(found.node, flags)?))) {
                Ok((found, backing)) => backing.created(reply, &attr(&found), FileHandle(it.ticket()), OPENED),
                // Another node has just made it. The kernel looks the name up again, and checks the rights to that file.
                Err(Errno::EXIST) if flags & OFlags::EXCL.bits() == 0 => reply.error(failed(Errno::STALE)),
                Err(error) => reply.error(failed(error)),
            }
        });
    }
}

impl Filesystem for Kernel {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let lacks = |missing| io::Error::other(format!("the kernel's FUSE lacks {missing:?}"));
        config.add_capabilities(NEEDED).map_err(lacks)?;
        // With it, the parts of a direct write come in any order, and a short one fails.
        config.remove_capabilities(fuser::InitFlags::FUSE_ASYNC_DIO);
        let set = config.set_max_write(MAX_DATA as u32).and(config.set_max_stack_depth(1));
        set.map(drop).map_err(|_| io::ErrorKind::Unsupported.into())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let at = at(parent, name);
        self.entry(request, reply, move |it| it.look_up(&at));
    }

    fn forget(&self, _: &Request, node: INodeNo, times: u64) {
        self.0.forget(node.0, times);
    }

    fn getattr(&self, _: &Request, node: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        attributes(self.0.attributes(node.0), reply);
    }

    fn setattr(
        &self,
        request: &Request,
        INodeNo(node): INodeNo,
        wanted: SetAttr,
        handle: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let size = wanted.size;
        // A truncation sets the time itself.
        let times = [wanted.atime, wanted.mtime].map(|time| time.filter(|_| size.is_none()).map(new_time));
        let (change, server) = (
            AttributeChange {
                owner: (wanted.uid, wanted.gid),
                mode: wanted.mode.map(permissions),
                size: None,
                times,
            },
            self.0.clone(),
        );
        self.0.run(Call::of(request), move |it| {
            let mut done = size.map_or(Ok(()), |length| it.resize(node, length, handle.is_some()));
            if size.is_none() || change != AttributeChange::default() {
                done = done.and_then(|()| it.edit(node, &EntryEdit::Basic(change)));
            }
            attributes(done.and_then(|()| server.attributes(node)), reply);
        });
    }

    fn readlink(&self, _: &Request, node: INodeNo, reply: ReplyData) {
        match self
            .0
            .file(node.0)
            .and_then(|link| fs::readlinkat(link, "", Vec::new()))
        {
            Ok(target) => reply.data(target.as_bytes()),
            Err(error) => reply.error(failed(error)),
        }
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: fuser::FileType,
        mode: Mode,
        umask: Mode,
        device: u32,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.make(
            request,
            at(parent, name),
            NewInode {
                mode: full_mode(kind, mode),
                umask: permissions(umask),
                device,
                target: Vec::new(),
            },
            reply,
        );
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let new = NewInode {
            mode: full_mode(fuser::FileType::Directory, mode),
            umask: permissions(umask),
            ..NewInode::default()
        };
        self.make(request, at(parent, name), new, reply);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (mode, target) = (FileType::Symlink.as_raw_mode(), target.as_os_str().as_bytes().to_vec());
        let new = NewInode {
            mode,
            target,
            ..NewInode::default()
        };
        self.make(request, at(parent, name), new, reply);
    }

    fn link(&self, request: &Request, node: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let at = at(parent, name);
        self.entry(request, reply, move |it| it.link(node.0, &at));
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let at = at(parent, name);
        self.empty(request, reply, move |it| it.remove(&at, false));
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let at = at(parent, name);
        self.empty(request, reply, move |it| it.remove(&at, true));
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let (from, to) = (at(parent, name), at(new_parent, new_name));
        self.empty(request, reply, move |it| it.rename(&from, &to, flags.bits()));
    }

    fn open(&self, request: &Request, node: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        self.0
            .run(Call::of(request), move |it| match it.open(node.0, flags.0 as u32) {
                Ok(backing) if dunlin_sys::shared::is_for_copy(flags.0 as u32) && it.is_daemon() => {
                    backing.opened(reply, FileHandle(it.ticket()), FopenFlags::FOPEN_NOFLUSH);
                }
                Ok(backing) => backing.opened(reply, FileHandle(it.ticket()), OPENED),
                Err(error) => reply.error(failed(error)),
            });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        self.create_as(
            request,
            at(parent, name),
            (
                flags.0,
                full_mode(fuser::FileType::RegularFile, mode),
                permissions(umask),
            ),
            reply,
        );
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        self.create_as(
            request,
            at(parent, OsStr::new("")),
            (
                flags.0,
                full_mode(fuser::FileType::RegularFile, mode),
                permissions(umask),
            ),
            reply,
        );
    }

    fn read(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u32,
        _: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.0.run(Call::of(request), move |it| {
            match it
                .check_offset(handle.0, false)
                .and_then(|()| it.read(node.0, offset, length))
            {
                Ok(bytes) => {
                    if owner.is_some() && !bytes.is_empty() && !it.is_daemon() {
                        buffers::fill(it.caller, offset, length, &bytes);
                    }
                    reply.data(&bytes);
                }
                Err(error) => reply.error(failed(error)),
            }
        });
    }

    fn write(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        bytes: &[u8],
        how: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let change = match flags.0 as u32 & OFlags::APPEND.bits() {
            0 => ContentChange::Write(offset, bytes.to_vec()),
            _ => ContentChange::Append(self.0.ticket(request.request_id().0), bytes.to_vec()),
        };
        let is_unprivileged = how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        self.0.run(Call::of(request), move |it| {
            let mut write = || {
                if let ContentChange::Write(..) = change {
                    it.check_offset(handle.0, true)?;
                }
                if is_unprivileged {
                    it.clear_set_id(node.0)?;
                }
                it.change(node.0, &change)
            };
            match write() {
                Ok(count) => reply.written(count as u32),
                Err(error) => reply.error(failed(error)),
            }
        });
    }

    fn fallocate(
        &self,
        request: &Request,
        node: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let change = ContentChange::Allocate(mode.bits() as u32, offset, length);
        self.empty(request, reply, move |it| it.change(node.0, &change));
    }

    fn lseek(&self, request: &Request, node: INodeNo, _: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        self.0.run(Call::of(request), move |it| {
            match it.seek(node.0, offset, whence == Whence::Hole) {
                Ok(found) => reply.offset(found),
                Err(error) => reply.error(failed(error)),
            }
        });
    }

    fn getlk(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        last: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        self.test_lock(
            request,
            Asked::new(node, handle, owner, kind, Some((start, last))),
            reply,
        );
    }

    fn setlk(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        last: u64,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let asked = Asked::new(node, handle, owner, kind, Some((start, last)));
        self.set_lock(request, asked, pid, waits, reply);
    }

    fn flock(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        self.set_lock(request, Asked::new(node, handle, owner, kind, None), pid, waits, reply);
    }

    fn interrupt(&self, _: &Request, request: RequestId) -> std::result::Result<(), fuser::Errno> {
        self.0.interrupt(request.0);
        Ok(())
    }

    fn flush(&self, _: &Request, node: INodeNo, handle: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        self.0.flush(node.0, handle.0, owner.0);
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        node: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.0.release_locks(node.0, handle.0);
        self.0.close(handle.0);
        reply.ok();
    }

    fn ioctl(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: fuser::IoctlFlags,
        command: u32,
        given: &[u8],
        _: u32,
        reply: fuser::ReplyIoctl,
    ) {
        let words = match command {
            IDENTIFY => [handle.0, 0, 0],
            parted_offset::TELL => self.0.parted(handle.0).map_or([0; 3], OffsetTicket::words),
            parted_offset::PART if request.uid() == Some(0) => {
                let word = |at: usize| given.as_chunks().0.get(at).map_or(0, |it| u64::from_ne_bytes(*it));
                self.0
                    .set_parted(handle.0, OffsetTicket::from_words([0, 1, 2].map(word)));
                return reply.ioctl(0, &[]);
            }
            _ => return reply.error(failed(Errno::NOTTY)),
        };
        reply.ioctl(0, &words.map(u64::to_ne_bytes).concat());
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.opened(FileHandle(self.0.open_directory()), FopenFlags::empty());
    }

    fn readdir(&self, request: &Request, node: INodeNo, handle: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        self.0.run(Call::of(request), move |it| {
            match it.list(node.0, handle.0, offset == 0) {
                Ok(entries) => {
                    for (entry, next) in entries.iter().skip(offset as usize).zip(offset + 1..) {
                        if reply.add(
                            INodeNo(entry.inode),
                            next,
                            kind(entry.kind.as_raw_mode()),
                            OsStr::from_bytes(&entry.name),
                        ) {
                            break;
                        }
                    }
                    reply.ok();
                }
                Err(error) => reply.error(failed(error)),
            }
        });
    }

    fn releasedir(&self, _: &Request, _: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.0.close_directory(handle.0);
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match fs::fstatvfs(&self.0.store.0) {
            Ok(it) => {
                let (block, name) = (it.f_bsize as u32, it.f_namemax as u32);
                reply.statfs(
                    it.f_blocks,
                    it.f_bfree,
                    it.f_bavail,
                    it.f_files,
                    it.f_ffree,
                    block,
                    name,
                    block,
                );
            }
            Err(error) => reply.error(failed(error)),
        }
    }

    fn getxattr(&self, request: &Request, node: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let name = name.as_bytes().to_vec();
        self.extended(request, size, reply, move |it| it.get_extended(node.0, &name));
    }

    fn listxattr(&self, request: &Request, node: INodeNo, size: u32, reply: ReplyXattr) {
        self.extended(request, size, reply, move |it| it.list_extended(node.0));
    }

    fn setxattr(
        &self,
        request: &Request,
        node: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let edit = EntryEdit::Extended(name.as_bytes().to_vec(), Some(value.to_vec()), flags.bits() as u32);
        self.empty(request, reply, move |it| it.edit(node.0, &edit));
    }

    fn removexattr(&self, request: &Request, node: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let edit = EntryEdit::Extended(name.as_bytes().to_vec(), None, 0);
        self.empty(request, reply, move |it| it.edit(node.0, &edit));
    }
}
