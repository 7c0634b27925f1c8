//! Opens, reads and writes files and directories.

use super::nodes::has_extended;
use super::table::{InodeEntry, OpenFile, stat_of};
use super::{CallContext, link_of, mounts};
use dunlin_files::wire::{
    EntryName, FileAnswer, Grant, ListedEntry, MAX_DATA, NodeAttributes, OWN_OFFSET, ROOT, SyncReach,
};
use dunlin_sys::PAGE_BYTES;
use dunlin_sys::mutex::lock;
use rustix::fs::{
    self, Access, AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags, RawDir, SeekFrom, StatVfsMountFlags,
};
use rustix::io::{self, Errno, ReadWriteFlags, Result};
use std::collections::HashSet;
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;

/// The kernel's flag for a file that execve(2) opens. No program can set it.
const FMODE_EXEC: u32 = 0x20;
/// The flags that a description gets from its caller. O_DIRECT is left out, because a client syncs each such write.
const PASSED: OFlags = OFlags::ACCMODE
    .union(OFlags::APPEND)
    .union(OFlags::NONBLOCK)
    .union(OFlags::SYNC)
    .union(OFlags::NOATIME);
const ALWAYS: OFlags = OFlags::CLOEXEC.union(OFlags::NOCTTY);

impl CallContext<'_> {
    pub(super) fn open(&self, node: u64, flags: u32) -> Result<FileAnswer> {
        let held = self.table.node(self.holder, node)?;
        let how = OFlags::from_bits_retain(flags) & PASSED | ALWAYS;
        let open = |how| fs::open(link_of(&held.file), how, Mode::empty());
        let file = match held.kind {
            FileType::RegularFile if flags & FMODE_EXEC != 0 => self.open_program(&held),
            FileType::RegularFile => self.despite_leases(|| open(how)),
            FileType::Directory => self
                .covers
                .check(held.key)
                .and_then(|()| self.as_caller(|| open(how | OFlags::DIRECTORY))),
            _ => Err(Errno::NXIO),
        };
        let opening = self.table.add_opening(self.holder, self.user(), node, file?)?;
        let may_cache = Grant::may_have_content(OFlags::from_bits_retain(flags));
        // A mapping of a cached handle takes no oplock. LMDB maps its data for reading, beside its lock table.
        let may_cache = may_cache && !self.oplocks.lockouts.has_one_beside(&held.file);
        let grant = may_cache.then(|| self.grant_content(opening)).flatten();
        Ok(FileAnswer::Opened(opening, grant))
    }

    /// The mounts of a view lack the flags of this node's, so those are checked here.
    fn open_program(&self, program: &InodeEntry) -> Result<OwnedFd> {
        let link = link_of(&program.file);
        self.as_caller(|| fs::accessat(CWD, &link, Access::EXEC_OK, AtFlags::EACCESS))?;
        let mode = Mode::from_raw_mode(stat_of(&program.file)?.stx_mode.into());
        let gains_rights =
            mode.intersects(Mode::SUID | Mode::SGID) || has_extended(&program.file, "security.capability");
        if gains_rights && fs::fstatvfs(&program.file)?.f_flag.contains(StatVfsMountFlags::NOSUID) {
            return Err(Errno::ACCESS);
        }
        // To execute a file needs no right to read it.
        let open = || fs::open(&link, ALWAYS, Mode::empty());
        self.as_caller(open).or_else(|_| open())
    }

    pub(super) fn create(&self, at: &EntryName, flags: u32, mode: u32, umask: u32) -> Result<(NodeAttributes, u64)> {
        let asked = OFlags::from_bits_retain(flags);
        let (name, directory, how) = match &at.name[..] {
            b"" => (&b"."[..], self.table.node(self.holder, at.parent)?, OFlags::TMPFILE),
            // A named pipe may have taken the name since the client has looked.
            name => (
                name,
                self.directory(at.parent, name)?,
                OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK,
            ),
        };
        let how = how | asked & (PASSED | OFlags::EXCL | OFlags::TRUNC) | ALWAYS;
        rustix::process::umask(Mode::from_raw_mode(umask));
        // After ESTALE, the client's kernel looks the name up again.
        let file = match self.despite_leases(|| fs::openat(&directory.file, name, how, Mode::from_raw_mode(mode))) {
            Err(Errno::LOOP | Errno::NXIO) => return Err(Errno::STALE),
            opened => opened?,
        };
        if FileType::from_raw_mode(fs::fstat(&file)?.st_mode) != FileType::RegularFile {
            return Err(Errno::STALE);
        }
        fs::fcntl_setfl(&file, asked & PASSED)?;
        let path = fs::open(link_of(&file), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let attributes = self.enter(&directory, path)?;
        let opening = self.table.add_opening(self.holder, self.user(), attributes.node, file);
        let opening = opening.inspect_err(|_| self.table.forget(self.holder, &[(attributes.node, 1)]))?;
        Ok((attributes, opening))
    }

    pub(super) fn read(&self, opening: u64, offset: u64, length: u32) -> Result<Vec<u8>> {
        let opening = self.table.held_opening(self.holder, opening)?;
        let length = (length as usize).min(MAX_DATA);
        let (mut bytes, start) = aligned(length);
        let buffer = &mut [IoSliceMut::new(&mut bytes[start..start + length])];
        let read = io::preadv2(&opening.file, buffer, offset, ReadWriteFlags::empty())?;
        bytes.truncate(start + read);
        bytes.drain(..start);
        Ok(bytes)
    }

    /// The caller's rights decide about quotas and set-user-ID bits.
    pub(super) fn write(&self, opening: u64, offset: Option<u64>, bytes: &[u8]) -> Result<u64> {
        let OpenFile {
            file,
            rhythm,
            writes_through,
            ..
        } = &*self.table.held_opening(self.holder, opening)?;
        let (flags, mut copy) = (fs::fcntl_getfl(file)?, None);
        let bytes = match flags.contains(OFlags::DIRECT) {
            false => bytes,
            true => {
                let (buffer, start) = copy.insert(aligned(bytes.len()));
                let buffer = &mut buffer[*start..*start + bytes.len()];
                buffer.copy_from_slice(bytes);
                buffer
            }
        };
        let written = self.as_caller(|| match offset {
            None => io::pwritev2(file, &[IoSlice::new(bytes)], OWN_OFFSET, ReadWriteFlags::APPEND),
            Some(OWN_OFFSET) => io::write(file, bytes),
            // The program has cleared O_APPEND, or the page is of a mapping.
            Some(offset) if flags.contains(OFlags::APPEND) => write_at(file, bytes, offset, flags),
            Some(offset) => io::pwrite(file, bytes, offset),
        });
        if writes_through.load(Ordering::Relaxed) {
            fs::fdatasync(file)?;
        } else if lock(rhythm).wrote() {
            dunlin_sys::fdcalls::begin_writeback(file.as_fd());
        }
        Ok(written? as u64)
    }

    /// See [`FileCall::Patch`](dunlin_files::wire::FileCall::Patch).
    pub(super) fn patch(&self, opening: u64, offset: u64, bytes: &[u8], mask: &[u8]) -> Result<u64> {
        let file = &self.table.held_opening(self.holder, opening)?.file;
        let (flags, end) = (fs::fcntl_getfl(file)?, offset.checked_add(bytes.len() as u64));
        if !flags.contains(OFlags::RDWR) || end.is_none() || mask.len() * 8 < bytes.len() {
            return Err(Errno::INVAL);
        }
        let is_special = flags.intersects(OFlags::APPEND | OFlags::DIRECT | OFlags::SYNC);
        let plain = is_special.then(|| fs::open(link_of(file), OFlags::WRONLY | ALWAYS, Mode::empty()));
        let (plain, is_set) = (plain.transpose()?, |at: &usize| mask[at / 8] >> (at % 8) & 1 != 0);
        self.as_caller(|| {
            let mut done = 0;
            while let Some(start) = (done..bytes.len()).find(is_set) {
                let end = (start..bytes.len()).find(|at| !is_set(at)).unwrap_or(bytes.len());
                match io::pwrite(
                    plain.as_ref().unwrap_or(file),
                    &bytes[start..end],
                    offset + start as u64,
                )? {
                    0 => return Err(Errno::IO),
                    length => done = start + length,
                }
            }
            Ok(bytes.len() as u64)
        })
    }

    pub(super) fn sync(&self, opening: u64, is_data_only: bool, reach: Option<SyncReach>) -> Result<()> {
        let OpenFile { file, rhythm, .. } = &*self.table.held_opening(self.holder, opening)?;
        lock(rhythm).synced();
        match reach {
            None if is_data_only => fs::fdatasync(file),
            None => fs::fsync(file),
            Some(SyncReach::All) if self.movable.is_none() => self.sync_all(),
            Some(SyncReach::All | SyncReach::FileSystem) => fs::syncfs(file),
        }
    }

    /// sync(2) would wait for the views of this service too, and for the FUSE servers of users.
    fn sync_all(&self) -> Result<()> {
        const LEFT_OUT: [&str; 4] = ["autofs", "fuse", "nsfs", "tmpfs"];
        let (root, mut synced, mut result) = (self.table.any_node(ROOT)?, HashSet::new(), Ok(()));
        for mount in mounts::all(&root.file)? {
            let kind = mount.kind.split('.').next().unwrap_or_default();
            if LEFT_OUT.contains(&kind) || synced.contains(&mount.device) {
                continue;
            }
            let top = mounts::open(&root.file, &mount.point).and_then(|it| self.covers.uncover(it));
            // Another mount may hide this one.
            let top = top.ok().filter(|it| mounts::id_of(it) == Ok(mount.id));
            let open = |it: OwnedFd| fs::open(link_of(&it), OFlags::DIRECTORY | ALWAYS, Mode::empty()).ok();
            if let Some(top) = top.and_then(open) {
                synced.insert(mount.device);
                result = result.and(fs::syncfs(top));
            }
        }
        result
    }

    pub(super) fn allocate(&self, opening: u64, mode: u32, offset: u64, length: u64) -> Result<()> {
        let file = &self.table.held_opening(self.holder, opening)?.file;
        self.as_caller(|| fs::fallocate(file, FallocateFlags::from_bits_retain(mode), offset, length))
    }

    pub(super) fn seek(&self, opening: u64, offset: u64, is_to_hole: bool) -> Result<u64> {
        let to = if is_to_hole {
            SeekFrom::Hole(offset)
        } else {
            SeekFrom::Data(offset)
        };
        fs::seek(&self.table.held_opening(self.holder, opening)?.file, to)
    }

    pub(super) fn list(&self, opening: u64, offset: u64, length: u32) -> Result<Vec<ListedEntry>> {
        /// The room for an entry with the longest name.
        const LEAST: usize = 512;
        if let Some(movable) = self.movable {
            return self.list_sorted(&movable.listings, opening, offset, length);
        }
        let is_shared = self.offsets.has_copy(self.holder, opening);
        let opening = self.table.held_opening(self.holder, opening)?;
        let _offset = lock(&opening.offset);
        // Only the client's kernel knows how many of the entries its program takes.
        let shared_offset = is_shared.then(|| fs::tell(&opening.file)).transpose()?;
        fs::seek(&opening.file, SeekFrom::Start(offset))?;
        // An entry of FUSE is larger than one of getdents(2).
        let mut buffer = vec![MaybeUninit::uninit(); (length as usize / 4 * 3).clamp(LEAST, MAX_DATA / 4)];
        let (mut directory, mut entries) = (RawDir::new(&opening.file, &mut buffer), Vec::new());
        while let Some(entry) = directory.next().transpose()? {
            let mode = match entry.file_type() {
                FileType::Unknown => {
                    fs::statat(&opening.file, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW).map_or(0, |it| it.st_mode)
                }
                kind => kind.as_raw_mode(),
            };
            entries.push(ListedEntry {
                name: entry.file_name().to_bytes().to_vec(),
                inode: entry.ino(),
                mode,
                next: entry.next_entry_cookie(),
            });
            if directory.is_buffer_empty() {
                break;
            }
        }
        shared_offset
            .map(|it| fs::seek(&opening.file, SeekFrom::Start(it)))
            .transpose()?;
        Ok(entries)
    }
}

/// A buffer, and where `length` bytes begin in it at the start of a page. A description that a process has brought may have
/// O_DIRECT.
fn aligned(length: usize) -> (Vec<u8>, usize) {
    let buffer = vec![0; length + PAGE_BYTES];
    let start = buffer.as_ptr().align_offset(PAGE_BYTES);
    (buffer, start)
}

/// Writes at an offset through a description with O_APPEND.
fn write_at(file: &OwnedFd, bytes: &[u8], offset: u64, flags: OFlags) -> Result<usize> {
    /// Known since Linux 6.9.
    const RWF_NOAPPEND: ReadWriteFlags = ReadWriteFlags::from_bits_retain(0x20);
    match io::pwritev2(file, &[IoSlice::new(bytes)], offset, RWF_NOAPPEND) {
        Err(Errno::OPNOTSUPP) => {
            fs::fcntl_setfl(file, flags - OFlags::APPEND).and_then(|()| io::pwrite(file, bytes, offset))
        }
        written => written,
    }
}
