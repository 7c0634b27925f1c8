//! Turns the requests of the kernel into calls.

mod attributes;
mod names;
mod opens;

use super::callers::Caller;
use super::locks::{Asked, range};
use super::replies::{full_mode, permissions};
use super::transfers::Transfer;
use super::{View, replies};
use dunlin_files::control::{Expectation, IDENTIFY};
use dunlin_files::wire::{AttributeChange, EntryName, FileAnswer, FileCall, MAX_DATA, NewEntry};
use fuser::{
    Errno, FallocateFlags, FileHandle, Filesystem, INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner, LockType,
    Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId,
    SecurityContext, SetAttr, Whence, WriteFlags, XattrFlags,
};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What a view needs of the kernel. Linux 6.6 has all of it.
const NEEDED: InitFlags = InitFlags::FUSE_POSIX_LOCKS
    .union(InitFlags::FUSE_FLOCK_LOCKS)
    .union(InitFlags::FUSE_DONT_MASK)
    .union(InitFlags::FUSE_POSIX_ACL)
    .union(InitFlags::FUSE_HANDLE_KILLPRIV_V2)
    .union(InitFlags::FUSE_HAS_IOCTL_DIR)
    .union(InitFlags::FUSE_AUTO_INVAL_DATA)
    .union(InitFlags::FUSE_PARALLEL_DIROPS)
    .union(InitFlags::FUSE_CACHE_SYMLINKS)
    .union(InitFlags::FUSE_HAS_EXPIRE_ONLY)
    .union(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);

/// A view, and the index of one of its [devices](super::devices).
pub(super) struct Kernel(pub Arc<View>, pub usize);

pub(crate) fn at(parent: INodeNo, name: &OsStr) -> EntryName {
    EntryName {
        parent: parent.0,
        name: name.as_bytes().to_vec(),
    }
}

impl Kernel {
    /// Makes a call with the rights of the caller.
    fn checked(
        &self,
        request: &Request,
        call: FileCall,
        done: impl FnOnce(&View, rustix::io::Result<FileAnswer>) + Send + 'static,
    ) {
        let caller = Caller::of(request);
        self.0
            .run(move |view| view.call(caller, Some(caller.rights()), call, done));
    }

    /// Makes a call that needs no permission. The kernel makes some within execve(2), where /proc may block.
    fn unchecked(
        &self,
        request: &Request,
        call: FileCall,
        done: impl FnOnce(&View, rustix::io::Result<FileAnswer>) + Send + 'static,
    ) {
        self.0.send(Caller::of(request), None, call, done);
    }

    /// The kernel counts the requests of each device apart.
    fn number_of(&self, request: RequestId) -> u64 {
        request.0 ^ ((self.1 as u64) << 56)
    }

    fn expected(&self, request: &Request) -> Option<Expectation> {
        self.0.state().expected.get(&request.pid()).cloned()
    }

    fn sync(&self, request: &Request, handle: FileHandle, is_data_only: bool, reply: ReplyEmpty) {
        let opening = self.0.opening(handle.0);
        self.unchecked(
            request,
            FileCall::Sync {
                opening,
                is_data_only,
                reach: None,
            },
            replies::empty(reply),
        );
    }
}

impl Filesystem for Kernel {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let lacks = |missing| io::Error::other(format!("the kernel's FUSE lacks {missing:?}"));
        config.add_capabilities(NEEDED).map_err(lacks)?;
        // With it, the parts of a direct write come in any order, and a short one fails.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        // Reads that wait for an oplock must leave room for the writes that end one.
        let _ = config.set_max_background(64).and(config.set_congestion_threshold(12));
        config
            .set_max_write(MAX_DATA as u32)
            .map_err(|_| io::ErrorKind::Unsupported)?;
        Ok(())
    }

    /// Programs do not expect EINTR of a file, so only the wait for a lock ends.
    fn interrupt(&self, _: &Request, request: RequestId) -> Result<(), Errno> {
        self.0.interrupt(self.number_of(request));
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.find(request, at(parent, name), reply);
    }

    fn forget(&self, _: &Request, node: INodeNo, times: u64) {
        let was_mount_point = self.0.caches.devices().is_beside(node.0, self.1);
        self.0.forget(node.0, times);
        if was_mount_point {
            self.0.boundaries.doubt(false);
        }
    }

    fn getattr(&self, request: &Request, node: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        self.attributes(request, node, handle, reply);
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
        let change = AttributeChange {
            owner: (wanted.uid, wanted.gid),
            mode: wanted.mode.map(permissions),
            size,
            times: [wanted.atime, wanted.mtime].map(|time| time.map(replies::new_time)),
        };
        let opening = handle.filter(|_| size.is_some()).map(|handle| self.0.opening(handle.0));
        self.checked(
            request,
            FileCall::Change { node, opening, change },
            replies::attributes(0, reply),
        );
    }

    fn readlink(&self, request: &Request, node: INodeNo, reply: ReplyData) {
        self.unchecked(request, FileCall::ReadLink(node.0), replies::data(reply));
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
            NewEntry::Special(full_mode(kind, mode), device),
            permissions(umask),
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
        self.make(
            request,
            at(parent, name),
            NewEntry::Directory(permissions(mode)),
            permissions(umask),
            reply,
        );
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
        let what = NewEntry::Symlink(target.as_os_str().as_bytes().to_vec());
        self.make(request, at(parent, name), what, 0, reply);
    }

    fn link(&self, request: &Request, node: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.make(request, at(parent, name), NewEntry::Link(node.0), 0, reply);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(request, at(parent, name), false, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(request, at(parent, name), true, reply);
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
        self.rename_as(request, [at(parent, name), at(new_parent, new_name)], flags, reply);
    }

    fn open(&self, request: &Request, node: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        self.open_as(request, node.0, flags, false, reply);
    }

    fn opendir(&self, request: &Request, node: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        self.open_as(request, node.0, flags, true, reply);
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
        self.create_nameless(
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
        INodeNo(node): INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u32,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let transfer = Transfer::new(request, handle, offset, flags);
        // Only a read that bypasses the page cache names an owner.
        self.0.read(transfer, node, length, owner.is_some(), reply);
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
        self.0
            .write(Transfer::new(request, handle, offset, flags), node.0, bytes, how, reply);
    }

    fn flush(&self, request: &Request, node: INodeNo, handle: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        if let Some(shared) = self.0.state().handles.get(&handle.0).and_then(|it| it.offset.as_ref()) {
            shared.was_closed.store(true, Ordering::SeqCst);
        }
        self.0.flush(Caller::of(request), node.0, owner.0, reply);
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
        self.0.boundaries.unmounted.close(node.0, handle.0);
        self.0.release(node.0, handle.0, reply);
    }

    fn releasedir(&self, _: &Request, node: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.0.release(node.0, handle.0, reply);
    }

    fn fsync(&self, request: &Request, _: INodeNo, handle: FileHandle, is_data_only: bool, reply: ReplyEmpty) {
        self.sync(request, handle, is_data_only, reply);
    }

    fn fsyncdir(&self, request: &Request, _: INodeNo, handle: FileHandle, is_data_only: bool, reply: ReplyEmpty) {
        self.sync(request, handle, is_data_only, reply);
    }

    fn readdir(&self, request: &Request, node: INodeNo, handle: FileHandle, offset: u64, reply: ReplyDirectory) {
        let (opening, length) = (self.0.opening(handle.0), reply.remaining_capacity() as u32);
        let call = FileCall::List {
            opening,
            offset,
            length,
        };
        self.unchecked(request, call, replies::listing(node.0, handle.0, reply));
    }

    fn statfs(&self, request: &Request, node: INodeNo, reply: ReplyStatfs) {
        self.unchecked(request, FileCall::Space(node.0), replies::space(reply));
    }

    fn getxattr(&self, request: &Request, INodeNo(node): INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        self.get_extended(request, node, name, size, reply);
    }

    fn listxattr(&self, request: &Request, INodeNo(node): INodeNo, size: u32, reply: ReplyXattr) {
        self.checked(
            request,
            FileCall::GetExtended { node, name: None },
            replies::extended(size, reply),
        );
    }

    fn setxattr(
        &self,
        request: &Request,
        INodeNo(node): INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.set_extended(request, node, name, (Some(value.to_vec()), flags.bits() as u32), reply);
    }

    fn removexattr(&self, request: &Request, INodeNo(node): INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.set_extended(request, node, name, (None, 0), reply);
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
        self.0.test_lock(
            Asked::new(request, node, handle, Some(owner), range(kind, start, last)),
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
        _: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let asked = Asked::new(request, node, handle, Some(owner), range(kind, start, last));
        self.0
            .set_lock(asked, waits.then(|| self.number_of(request.request_id())), reply);
    }

    fn flock(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        _: LockOwner,
        kind: LockType,
        _: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let asked = Asked::new(request, node, handle, None, range(kind, 0, u64::MAX));
        self.0
            .set_lock(asked, waits.then(|| self.number_of(request.request_id())), reply);
    }

    fn ioctl(
        &self,
        _: &Request,
        INodeNo(node): INodeNo,
        FileHandle(handle): FileHandle,
        _: IoctlFlags,
        command: u32,
        _: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        if command != IDENTIFY {
            return reply.error(Errno::ENOTTY);
        }
        let words = self.0.identify(node, handle);
        reply.ioctl(0, &words.map(u64::to_ne_bytes).concat());
    }

    fn fallocate(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let (opening, mode) = (self.0.opening(handle.0), mode.bits() as u32);
        self.checked(
            request,
            FileCall::Allocate {
                opening,
                mode,
                offset,
                length,
            },
            replies::empty(reply),
        );
    }

    /// The kernel asks only for data and holes.
    fn lseek(&self, request: &Request, _: INodeNo, handle: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        let (opening, is_to_hole) = (self.0.opening(handle.0), whence == Whence::Hole);
        self.unchecked(
            request,
            FileCall::Seek {
                opening,
                offset,
                is_to_hole,
            },
            |_, result| match result {
                Ok(FileAnswer::Number(offset)) => reply.offset(offset),
                other => reply.error(replies::error(other)),
            },
        );
    }
}
