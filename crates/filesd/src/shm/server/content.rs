//! Opens, reads and writes files.

use super::{CallContext, Server, Step};
use crate::shm::notes::{Append, Note, Opening};
use dunlin_files::errno;
use dunlin_files::local::awaited_call;
use dunlin_files::shm::store::{extent_of, handle_of, open_content};
use dunlin_files::shm::wire::{ContentChange, EntryEdit, ShmAnswer, ShmCall};
use dunlin_files::wire::AttributeChange;
use dunlin_sys::fuse_connection::Backing;
use dunlin_sys::mutex::lock;
use dunlin_sys::parted_offset::{self, OffsetTicket};
use rustix::buffer::spare_capacity;
use rustix::fs::{self, FallocateFlags, FlockOperation, OFlags, SeekFrom};
use rustix::io::{Errno, Result, pread, pwrite};
use rustix::process::{Resource, getrlimit};
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct OpenFiles {
    by_node: HashMap<u64, OpenFile>,
    by_handle: HashMap<u64, Opening>,
}

/// An inode that programs have open.
struct OpenFile {
    file: Arc<OwnedFd>,
    /// What its mappings show. The kernel wants the same for all opens. It keeps the inode while there is no service.
    backing: Option<Arc<Backing>>,
    opens: u64,
    /// Who has opened it first.
    user: u32,
    last_append: Option<Append>,
}

impl Server {
    pub(super) fn content(&self, node: u64) -> Result<Arc<OwnedFd>> {
        self.with_open(node, |it| it.file.clone())
    }

    fn with_open<T>(&self, node: u64, work: impl FnOnce(&mut OpenFile) -> T) -> Result<T> {
        lock(&self.open).by_node.get_mut(&node).map(work).ok_or(Errno::BADF)
    }

    /// Opens the files that programs have opened through an earlier service.
    pub(super) fn take_up_files(&self) {
        let all = self.notes.all();
        for note in &all {
            let Note::Opening(opening) = note else { continue };
            // A service that was killed in `set_parted` has left two notes.
            if lock(&self.open).by_handle.contains_key(&opening.handle) {
                self.notes.remove(note);
                continue;
            }
            lock(&self.inodes).inherit(opening.node, opening.file.clone());
            let inherit = || Arc::new(Backing::inherit(self.device.clone(), opening.backing));
            let held = self.hold(opening.node, None).and_then(|_| {
                self.with_open(opening.node, |it| {
                    it.user = opening.user;
                    it.backing.get_or_insert_with(inherit);
                })
            });
            match held {
                Ok(()) => _ = lock(&self.open).by_handle.insert(opening.handle, opening.clone()),
                Err(_) => self.notes.remove(note),
            }
        }
        for note in &all {
            if let Note::Append(append) = note
                && self
                    .with_open(append.node, |it| it.last_append = Some(*append))
                    .is_err()
            {
                self.notes.remove(note);
            }
        }
    }

    /// Counts an open. No user gets more than half of the descriptors that are left.
    fn hold(&self, node: u64, user: Option<u32>) -> Result<Arc<OwnedFd>> {
        let open = &mut lock(&self.open).by_node;
        if let Some(known) = open.get_mut(&node) {
            known.opens += 1;
            return Ok(known.file.clone());
        }
        let left = (getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) as usize).saturating_sub(open.len());
        if open.len() > left && open.values().filter(|it| Some(it.user) == user).count() > left {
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
                user: user.unwrap_or(0),
                last_append: None,
            },
        );
        Ok(file)
    }

    /// Undoes [`Server::hold`].
    fn release(&self, node: u64) {
        let mut open = lock(&self.open);
        match open.by_node.get_mut(&node) {
            Some(known) if known.opens > 1 => known.opens -= 1,
            _ => {
                // The last close of a large file takes long.
                let last = open.by_node.remove(&node);
                drop(open);
                if let Some(append) = last.and_then(|it| it.last_append) {
                    self.notes.remove(&Note::Append(append));
                }
            }
        }
    }

    /// See [`parted_offset`].
    pub fn parted(&self, handle: u64) -> Option<OffsetTicket> {
        lock(&self.open).by_handle.get(&handle)?.parted
    }

    pub fn set_parted(&self, handle: u64, ticket: Option<OffsetTicket>) {
        if let Some(opening) = lock(&self.open)
            .by_handle
            .get_mut(&handle)
            .filter(|it| it.parted != ticket)
        {
            let old = Note::Opening(opening.clone());
            opening.parted = ticket;
            self.notes.add(&Note::Opening(opening.clone()));
            self.notes.remove(&old);
        }
    }

    /// Ends a description, unless an earlier service has done that.
    pub fn close(&self, handle: u64) {
        let opening = lock(&self.open).by_handle.remove(&handle);
        if let Some(opening) = opening {
            let node = opening.node;
            self.notes.remove(&Note::Opening(opening));
            self.release(node);
        }
    }
}

impl CallContext<'_> {
    /// Opens a description, whose handle is the [ticket](CallContext::ticket). [`Server::close`] must follow, unless this fails.
    pub fn open(&mut self, node: u64, flags: u32) -> Result<Arc<Backing>> {
        let (server, handle, user) = (self.server, self.ticket(), self.caller.user);
        let file = server.hold(node, Some(user))?;
        if self.is_resent() {
            server.close(handle);
        }
        let opened = self.prepare(node, &file, flags).and_then(|()| {
            let (file_handle, mut open) = (server.handle(node)?, lock(&server.open));
            let backing = match &mut open.by_node.get_mut(&node).ok_or(Errno::BADF)?.backing {
                Some(backing) => backing.clone(),
                none => {
                    let new = Backing::new(server.device.clone(), file.as_fd()).map_err(errno)?;
                    none.insert(Arc::new(new)).clone()
                }
            };
            let opening = Opening {
                handle,
                node,
                file: file_handle,
                backing: backing.id(),
                user,
                parted: None,
            };
            server.notes.add(&Note::Opening(opening.clone()));
            open.by_handle.insert(handle, opening);
            Ok(backing)
        });
        opened.inspect_err(|_| server.release(node))
    }

    fn prepare(&mut self, node: u64, file: &OwnedFd, flags: u32) -> Result<()> {
        let prepared = self.carry_out(|it| match it.label(file)? {
            None => Ok(Step::Done(())),
            Some(_) => Ok(Step::Ask(ShmCall::Open(handle_of(file)?, flags))),
        });
        self.server.release_stub(node);
        prepared
    }

    /// Fails with ESPIPE if the caller would use an offset that a move has parted, and is not the first to do so.
    pub fn check_offset(&mut self, handle: u64, writes: bool) -> Result<()> {
        let thread = self.caller.thread;
        let uses_it = || awaited_call(thread as i32).is_some_and(|it| parted_offset::is_used_by(it, writes));
        let Some(ticket) = self.server.parted(handle).filter(|_| uses_it()) else {
            return Ok(());
        };
        self.settle(|_| Ok(Step::Ask(ShmCall::TakeOffset(ticket))), |_| Ok(()))
            .inspect(|()| self.server.set_parted(handle, None))
            .inspect_err(|_| {
                tracing::warn!(
                    thread,
                    "a move has parted the processes that share an offset in /dev/shm"
                )
            })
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
        let begun = self.server.with_open(node, |it| it.last_append)?;
        let begun = begun.filter(|it| it.ticket == self.ticket());
        let step = |it: &Self| match (it.label(&file)?, change) {
            // A service that was killed may have written it before the file became a segment.
            (Some(_), _) if begun.is_some() => Err(Errno::IO),
            (Some(_), _) => Ok(Step::Ask(ShmCall::Change(handle_of(&file)?, change.clone()))),
            // The ticket has ended with the segment.
            (None, ContentChange::Append(..)) if it.was_lost => Err(Errno::IO),
            (None, _) => it.change_here(node, &file, change, begun).map(Step::Done),
        };
        self.settle(step, |_| match change {
            ContentChange::Write(_, bytes) | ContentChange::Append(_, bytes) => Ok(bytes.len()),
            ContentChange::Resize(_) | ContentChange::Allocate(..) => Ok(0),
        })
    }

    /// `begun` is the note of this very call, from an earlier service.
    fn change_here(&self, node: u64, file: &OwnedFd, change: &ContentChange, begun: Option<Append>) -> Result<usize> {
        match *change {
            ContentChange::Write(offset, ref bytes) => self.write_here(file, offset, bytes),
            ContentChange::Append(_, ref bytes) => {
                let append = begun.map_or_else(|| self.note_append(node, file), Ok)?;
                self.write_here(file, append.offset, bytes)
            }
            ContentChange::Resize(length) => fs::ftruncate(file, length).map(|()| 0),
            ContentChange::Allocate(mode, offset, length) => {
                let flags = FallocateFlags::from_bits_retain(mode);
                let pay = || self.server.payers.allocate(self.caller, file, (mode, offset, length));
                // A run at its limit must be able to free pages.
                let paid = (!flags.contains(FallocateFlags::PUNCH_HOLE)).then(pay).flatten();
                paid.unwrap_or_else(|| fs::fallocate(file, flags, offset, length))
                    .map(|()| 0)
            }
        }
    }

    /// The kernel has locked the inode, so its end stays.
    fn note_append(&self, node: u64, file: &OwnedFd) -> Result<Append> {
        let (ticket, offset) = (self.ticket(), fs::fstat(file)?.st_size as u64);
        let append = Append { node, ticket, offset };
        if let Some(old) = self.server.with_open(node, |it| it.last_append.replace(append))? {
            self.server.notes.remove(&Note::Append(old));
        }
        self.server.notes.add(&Note::Append(append));
        Ok(append)
    }

    fn write_here(&self, file: &OwnedFd, offset: u64, bytes: &[u8]) -> Result<usize> {
        let pages = (FallocateFlags::KEEP_SIZE.bits(), offset, bytes.len() as u64);
        self.server.payers.allocate(self.caller, file, pages).transpose()?;
        pwrite(file, bytes, offset)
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
        let file = self.server.hold(node, Some(self.caller.user))?;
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
