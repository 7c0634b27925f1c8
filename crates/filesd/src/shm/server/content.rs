//! Opens, reads and writes files.

use super::{CallContext, Server, Step};
use dunlin_files::errno;
use dunlin_files::shm::store::{extent_of, handle_of, open_content};
use dunlin_files::shm::wire::{ContentChange, EntryEdit, ShmAnswer, ShmCall};
use dunlin_files::wire::AttributeChange;
use dunlin_sys::mutex::lock;
use fuser::BackingId;
use rustix::buffer::spare_capacity;
use rustix::fs::{self, FallocateFlags, FlockOperation, OFlags, SeekFrom};
use rustix::io::{Errno, ReadWriteFlags, Result, pread, pwrite, pwritev2};
use rustix::process::{Resource, getrlimit};
use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// An inode that programs have open.
pub(super) struct OpenFile {
    file: Arc<OwnedFd>,
    /// What its mappings show. The kernel wants the same for all opens.
    backing: Option<Arc<BackingId>>,
    opens: u64,
    /// Who has opened it first.
    user: u32,
}

impl Server {
    pub(super) fn content(&self, node: u64) -> Result<Arc<OwnedFd>> {
        Ok(lock(&self.open).get(&node).ok_or(Errno::BADF)?.file.clone())
    }

    /// Counts an open. No user gets more than half of the descriptors that are left.
    fn hold(&self, node: u64, user: u32) -> Result<Arc<OwnedFd>> {
        let mut open = lock(&self.open);
        if let Some(known) = open.get_mut(&node) {
            known.opens += 1;
            return Ok(known.file.clone());
        }
        let left = (getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) as usize).saturating_sub(open.len());
        if open.len() > left && open.values().filter(|it| it.user == user).count() > left {
            return Err(Errno::NFILE);
        }
        let file = Arc::new(open_content(&self.file(node)?)?);
        fs::flock(&file, FlockOperation::LockShared)?;
        open.insert(
            node,
            OpenFile {
                file: file.clone(),
                backing: None,
                opens: 1,
                user,
            },
        );
        Ok(file)
    }

    pub fn release(&self, node: u64) {
        let mut open = lock(&self.open);
        match open.get_mut(&node) {
            Some(known) if known.opens > 1 => known.opens -= 1,
            _ => {
                // The last close of a large file takes long.
                let last = open.remove(&node);
                drop((open, last));
            }
        }
    }
}

impl CallContext<'_> {
    /// [`Server::release`] must follow, unless this fails. `register` tells the kernel which file the mappings show.
    pub fn open(
        &mut self,
        node: u64,
        flags: u32,
        register: impl FnOnce(&OwnedFd) -> io::Result<BackingId>,
    ) -> Result<Arc<BackingId>> {
        let file = self.server.hold(node, self.caller.user)?;
        let opened = self.prepare(node, &file, flags).and_then(|()| {
            match &mut lock(&self.server.open).get_mut(&node).ok_or(Errno::BADF)?.backing {
                Some(backing) => Ok(backing.clone()),
                none => Ok(none.insert(Arc::new(register(&file).map_err(errno)?)).clone()),
            }
        });
        opened.inspect_err(|_| self.server.release(node))
    }

    fn prepare(&mut self, node: u64, file: &OwnedFd, flags: u32) -> Result<()> {
        let prepared = self.carry_out(|it| match it.label(file)? {
            None => Ok(Step::Done(())),
            Some(_) => Ok(Step::Ask(ShmCall::Open(handle_of(file)?, flags))),
        });
        self.server.release_stub(node);
        prepared
    }

    pub fn read(&mut self, node: u64, offset: u64, length: u32) -> Result<Vec<u8>> {
        let file = self.server.content(node)?;
        let step = |it: &Self| match it.label(&file)? {
            None => {
                let mut bytes = Vec::with_capacity(length as usize);
                pread(&file, spare_capacity(&mut bytes), offset)?;
                Ok(Step::Done(bytes))
            }
            Some(_) => Ok(Step::Ask(ShmCall::Read(handle_of(&file)?, offset, length))),
        };
        self.settle(step, |answer| match answer {
            ShmAnswer::Bytes(bytes) => Ok(bytes),
            _ => Err(Errno::IO),
        })
    }

    /// Returns how many bytes were written.
    pub fn change(&mut self, node: u64, change: &ContentChange) -> Result<usize> {
        let file = self.server.content(node)?;
        let step = |it: &Self| match (it.label(&file)?, change) {
            (Some(_), _) => Ok(Step::Ask(ShmCall::Change(handle_of(&file)?, change.clone()))),
            // The ticket has ended with the segment.
            (None, ContentChange::Append(..)) if it.was_lost => Err(Errno::IO),
            (None, _) => change_here(&file, change).map(Step::Done),
        };
        self.settle(step, |_| match change {
            ContentChange::Write(_, bytes) | ContentChange::Append(_, bytes) => Ok(bytes.len()),
            ContentChange::Resize(_) | ContentChange::Allocate(..) => Ok(0),
        })
    }

    /// Clears the set-user-ID and set-group-ID bits before a write. The kernel leaves that to the service.
    pub fn clear_set_id(&mut self, node: u64) -> Result<()> {
        let mode = fs::fstat(self.server.content(node)?)?.st_mode;
        let kept = mode & !if mode & 0o10 == 0 { 0o4000 } else { 0o6000 };
        let change = AttributeChange {
            mode: Some(kept),
            ..AttributeChange::default()
        };
        if kept == mode {
            Ok(())
        } else {
            self.edit(node, &EntryEdit::Basic(change))
        }
    }

    /// truncate(2) does not open its file.
    pub fn resize(&mut self, node: u64, length: u64, is_open: bool) -> Result<()> {
        let file = self.server.hold(node, self.caller.user)?;
        let prepared = if is_open {
            Ok(())
        } else {
            self.prepare(node, &file, OFlags::WRONLY.bits())
        };
        let resized = prepared.and_then(|()| self.change(node, &ContentChange::Resize(length)));
        self.server.release(node);
        resized.map(drop)
    }

    /// Finds data or a hole. A segment shows no holes, because they may be pages on other nodes.
    pub fn seek(&mut self, node: u64, offset: u64, is_to_hole: bool) -> Result<u64> {
        let (file, _unlabelled) = (self.server.content(node)?, self.server.unlabelled.read());
        match (extent_of(&file), is_to_hole) {
            (None, true) => fs::seek(&file, SeekFrom::Hole(offset)),
            (None, false) => fs::seek(&file, SeekFrom::Data(offset)),
            (Some(extent), _) if offset >= extent.length => Err(Errno::NXIO),
            (Some(extent), true) => Ok(extent.length),
            (Some(_), false) => Ok(offset),
        }
    }
}

fn change_here(file: &OwnedFd, change: &ContentChange) -> Result<usize> {
    match *change {
        ContentChange::Write(offset, ref bytes) => pwrite(file, bytes, offset),
        ContentChange::Append(_, ref bytes) => pwritev2(file, &[IoSlice::new(bytes)], 0, ReadWriteFlags::APPEND),
        ContentChange::Resize(length) => fs::ftruncate(file, length).map(|()| 0),
        ContentChange::Allocate(mode, offset, length) => {
            fs::fallocate(file, FallocateFlags::from_bits_retain(mode), offset, length).map(|()| 0)
        }
    }
}
