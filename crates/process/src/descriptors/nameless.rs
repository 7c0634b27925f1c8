//! Captures files that the other node does not have: deleted files, memfds (memfd_create(2)), and files in the nest's
//! /dev/shm, which keep their name. A file that it has in [another version](crate::files::Replaced) counts as deleted.
//!
//! The content travels with the plan, and its changes during the freeze. A file that a process that stays also has open or mapped
//! cannot move. In the processes of a move, a file may have several descriptions and mappings; it is restored only once.
//! [`make`] does that.

pub mod bulk;
pub mod make;
mod shm;

use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::files::{DELETED, FileId, MEMORY, Name, TMPFS_MAGIC, is_in_shm, is_installed, is_memory, name_of};
use crate::hint::Hint;
use crate::memory::contents::{self, Changes, Extent, MAX_BYTES};
use crate::memory::shared::Memory;
use crate::surroundings::Surroundings;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Ids;
use rustix::fs::{Mode, OFlags, SealFlags, SeekFrom, fcntl_get_seals, fgetxattr, flistxattr, fstat, seek};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

/// What kind of file it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// The file was deleted, or made without a name (O_TMPFILE). This is its last path.
    Deleted(Vec<u8>),
    /// The file has this path below the nest's /dev/shm.
    Shm(Vec<u8>),
    /// The file is a memfd.
    Memory {
        /// The name that /proc shows.
        name: Vec<u8>,
        /// The result of F_GET_SEALS.
        seals: u32,
    },
}

impl Origin {
    /// Whether the destination can use the same file for `now`, the origin of the file at the freeze.
    pub(crate) fn is_alike(&self, now: &Origin) -> bool {
        match (self, now) {
            // It may have been deleted since the plan.
            (Origin::Deleted(_) | Origin::Shm(_), Origin::Deleted(_)) => true,
            (Origin::Shm(path), Origin::Shm(same)) => path == same,
            (Origin::Memory { name, .. }, Origin::Memory { name: same, .. }) => name == same,
            _ => false,
        }
    }
}

/// A file without a name. Its holes do not travel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamelessFile {
    /// Identifies the file within the move.
    pub id: FileId,
    /// Why it has no name.
    pub origin: Origin,
    /// Whether it is or was the file of a package, which nobody writes.
    pub is_installed: bool,
    /// The user id, the group id and the permissions.
    pub owner: (u32, u32, u32),
    /// The times of the last access and the last modification, in seconds since 1970 and nanoseconds.
    pub times: [(i64, u32); 2],
    /// The extended attributes as names and values.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
    /// The length in bytes, with holes.
    pub length: u64,
    /// The content. Only one process of a move brings it.
    pub contents: Option<Vec<Extent>>,
    /// In the freeze, what has changed in the content that the plan had.
    #[serde(default)]
    pub changes: Option<Changes>,
}

impl NamelessFile {
    /// A copy without the content.
    pub fn outline(&self) -> NamelessFile {
        NamelessFile {
            id: self.id,
            origin: self.origin.clone(),
            is_installed: self.is_installed,
            owner: self.owner,
            times: self.times,
            attributes: self.attributes.clone(),
            length: self.length,
            contents: None,
            changes: None,
        }
    }
}

/// The files that a round has read, without their content.
pub type Outlines = BTreeMap<FileId, NamelessFile>;

const TOO_LARGE: &str = "it travels as a copy, and this node has too little free memory for one";
const TOO_BUSY: &str = "it travels as a copy, and more than 256 MiB of it have changed during the move";
const UNREADABLE: &str = "it travels as a copy, and the file server lets neither root nor its user read it";
/// The maximum size of an attribute's value, and of the list of names. See xattr(7).
const MAX_ATTRIBUTES: usize = 64 << 10;

/// A description of a nameless file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nameless(pub FileId);

impl Kind for Nameless {
    const CHANGES_UNSEEN: bool = true;

    /// Deleted files are recognized later, when their names are looked up.
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(is_memory(look.target()))
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        Ok(identify(look)?.map(Captured::State))
    }

    /// The file may have got a name since.
    fn recapture(&self, _: &Look<'_>, _: &mut dyn Frozen) -> Found<Captured<Self>> {
        Ok(Ok(Captured::Unknown))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let (key, flags) = (making.key, making.flags - OFlags::LARGEFILE);
        let opened = make::open(making.common(), key, self.0, flags);
        making.during("opening a file without a name", opened).map(Ok)
    }

    fn set_offset(&self, fd: &OwnedFd, offset: u64) -> io::Result<()> {
        seek(fd, SeekFrom::Start(offset))?;
        Ok(())
    }
}

/// Whether a link in /proc with this target may lead to such a file.
pub fn may_be_nameless(target: &[u8]) -> bool {
    target.ends_with(DELETED) || target.starts_with(crate::files::SHM)
}

/// Identifies the file, or tells why it cannot move.
pub fn identify(look: &Look<'_>) -> Found<Nameless> {
    let file = look.handle()?;
    let stat = fstat(file)?;
    if look
        .around
        .segment(Memory::File(FileId(stat.st_dev, stat.st_ino)))
        .is_some()
    {
        return look.refuse(
            "other nodes share this memory, and a descriptor does not reach the pages that are there",
            "close the descriptor after mmap(2)",
        );
    }
    // The processes that stay keep the original.
    let is_constant = is_installed(file, look.target())? || look.around.files.has_replaced(look.target());
    let is_shared = !is_constant
        && (look.around.shared_outside(look.host, &look.link()?)?
            || match look.around.maps_outside(stat.st_dev, stat.st_ino) {
                Ok(mapper) => mapper.is_some(),
                Err(unread) => return look.not_now(&unread.to_string()),
            });
    if is_shared {
        return look.refuse_shared(
            "a process that stays here has it open or mapped, too, and the other node does not have it",
            Hint::TreeOr("move the whole tree (--tree)", "close it"),
        );
    }
    if stat.st_blocks as u64 * 512 > MAX_BYTES && !look.around.may_split() {
        return look.refuse(
            "it travels as a copy, and more than 256 MiB make a long freeze",
            "use `dunlin move`, or close it",
        );
    }
    if is_memory(look.target()) {
        if rustix::fs::fstatfs(file)?.f_type != TMPFS_MAGIC {
            return look.refuse(
                "memory of huge pages (memfd) cannot be moved yet",
                "close it before the move",
            );
        }
        if fcntl_get_seals(file).is_err() {
            return look.refuse(
                "it is not of this process to seal, so that it is not known whose memory it is",
                "close it before the move",
            );
        }
    }
    Ok(Ok(Nameless(FileId(stat.st_dev, stat.st_ino))))
}

/// Adds the file of a description to the list. Only the first process that has it reads it, and brings the content.
/// `planned` has what the destination already got from this process.
pub fn add_file(
    look: &Look<'_>,
    Nameless(id): Nameless,
    planned: &[NamelessFile],
    files: &mut Vec<NamelessFile>,
    seen: &mut Outlines,
) -> io::Result<Result<(), Refusal>> {
    if files.iter().any(|file| file.id == id) {
        return Ok(Ok(()));
    }
    let planned = planned.iter().find(|file| file.id == id);
    if let Some(file) = seen.get(&id) {
        files.push(file.clone());
        return Ok(Ok(()));
    }
    // The server checks the caller at each step, not only at the open.
    let file = match with_access(look.around, || read(look, id, planned), is_denied) {
        denied if is_denied(&denied) => return look.refuse(UNREADABLE, "close it before the move"),
        file => file?,
    };
    Ok(file.map(|file| {
        seen.insert(id, file.outline());
        files.push(file);
    }))
}

/// Gives the planned content of each file to the last of these lists that has the file. The freeze reads that process first,
/// and sends the whole content unless it can compare.
pub fn pass_contents_on<'a>(planned: impl Iterator<Item = &'a mut Vec<NamelessFile>>) {
    let mut holders: BTreeMap<FileId, &mut NamelessFile> = BTreeMap::new();
    for file in planned.flatten() {
        if let Some(holder) = holders.get_mut(&file.id)
            && file.contents.is_none()
            && (holder.length, &holder.origin) == (file.length, &file.origin)
        {
            file.contents = holder.contents.take();
        }
        if file.contents.is_some() {
            holders.insert(file.id, file);
        }
    }
}

/// Reads a file that [`identify`] has accepted.
fn read(look: &Look<'_>, id: FileId, planned: Option<&NamelessFile>) -> io::Result<Result<NamelessFile, Refusal>> {
    // Open a description of our own, so that the program's offset does not change.
    let how = OFlags::from_bits_retain(dunlin_sys::shared::FOR_COPY) | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let file = rustix::fs::open(look.link()?, how, Mode::empty())?;
    let stat = fstat(&file)?;
    let target = look.target();
    let named = target.strip_suffix(DELETED).unwrap_or(target);
    let in_shm = match stat.st_nlink > 0 && is_in_shm(&look.around.files, &look.link()?, named)? {
        true => match name_of(&look.around.files, &look.link()?, target)? {
            Name::Is(path) => Some(path),
            Name::Was(_) => None,
            Name::Unknown => {
                return look.refuse(
                    "it was given another name, which was not found",
                    "give it its old name again",
                );
            }
        },
        false => None,
    };
    let origin = match (named.strip_prefix(MEMORY), in_shm) {
        (_, Some(path)) => Origin::Shm(path),
        (Some(name), _) if is_memory(target) => Origin::Memory {
            name: name.to_vec(),
            seals: fcntl_get_seals(&file).unwrap_or(SealFlags::empty()).bits(),
        },
        _ => Origin::Deleted(named.to_vec()),
    };
    let length = stat.st_size as u64;
    // The destination makes a file anew if its origin has changed.
    let planned = planned.filter(|planned| planned.origin.is_alike(&origin));
    let is_large = stat.st_blocks as u64 * 512 > MAX_BYTES && look.around.may_split();
    let read_all = if is_large { contents::read_large } else { contents::read };
    let is_installed = is_installed(&file, named)?;
    let modified = (stat.st_mtime, stat.st_mtime_nsec as u32);
    let is_as_planned = planned.is_some_and(|planned| (planned.length, planned.times[1]) == (length, modified));
    let (mut all, mut changes) = (None, None);
    match planned.and_then(|planned| Some((planned.contents.as_ref()?, planned.length))) {
        // The freeze would otherwise read all libraries of the program.
        Some(_) if is_installed && is_as_planned => {}
        Some((before, old_length)) => match contents::compare(&file, length, before)? {
            Some(changed) => changes = (!changed.is_empty() || length != old_length).then_some(changed),
            None => return look.refuse(TOO_BUSY, "close it before the move"),
        },
        None => match read_all(&file, length)? {
            Some(extents) => all = Some(extents),
            None => return look.refuse(TOO_LARGE, "close it before the move"),
        },
    }
    Ok(Ok(NamelessFile {
        id,
        origin,
        is_installed,
        owner: (stat.st_uid, stat.st_gid, stat.st_mode & 0o7777),
        times: [(stat.st_atime, stat.st_atime_nsec as u32), modified],
        attributes: attributes(&file)?,
        length,
        contents: all,
        changes,
    }))
}

/// Runs `act` with root's rights. While `is_denied` says so of the result, runs it with those of each user of the move,
/// because a file server may take root for nobody.
pub fn with_access<T>(around: &Surroundings<'_>, act: impl Fn() -> T, is_denied: impl Fn(&T) -> bool) -> T {
    let (mut result, mut tried) = (act(), Vec::new());
    for host in &around.moving {
        if !is_denied(&result) {
            break;
        }
        let rights = ProcDir::process(*host)
            .status()
            .map(|status| status.rights(Ids::FileSystem, false));
        if let Some(rights) = rights.ok().filter(|rights| !tried.contains(rights)) {
            result = rights.lend(&act).unwrap_or(result);
            tried.push(rights);
        }
    }
    result
}

/// Whether an access has failed for lack of rights.
pub fn is_denied<T>(result: &io::Result<T>) -> bool {
    matches!(result, Err(error) if error.kind() == io::ErrorKind::PermissionDenied)
}

/// The extended attributes that belong to the file. Labels of a security module belong to the machine and are left out.
fn attributes(file: &OwnedFd) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    const CARRIED: [&[u8]; 3] = [b"system.posix_acl_access", b"security.capability", b"user."];
    let mut buffer = vec![0u8; MAX_ATTRIBUTES];
    let length = match flistxattr(file, &mut buffer[..]) {
        Ok(length) => length,
        Err(Errno::OPNOTSUPP) => 0,
        Err(error) => return Err(error.into()),
    };
    let names = buffer[..length].to_vec();
    let mut found = Vec::new();
    for name in names.split(|byte| *byte == 0) {
        if CARRIED.iter().any(|carried| name.starts_with(carried)) {
            let length = fgetxattr(file, name, &mut buffer[..])?;
            found.push((name.to_vec(), buffer[..length].to_vec()));
        }
    }
    Ok(found)
}

/// The path of another name in the same directory.
pub fn beside(path: &[u8], name: &str) -> Vec<u8> {
    let directory = path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
    [&path[..directory], name.as_bytes()].concat()
}
