//! The tmpfs below /dev/shm, as the service and the daemon use it. Paths begin at its root, without a slash.
//!
//! All functions take descriptors with O_PATH, too.

use super::wire::{EntryAccess, EntryEdit, EntryFacts, FileExtent, Label, StoreHandle};
use crate::errno;
use crate::local::{MAX_EXTENDED, link_of, set_times, stat_at};
use crate::wire::{FileTime, NewTime};
use dunlin_proto::form;
use dunlin_sys::handle::{self, Handle};
use rustix::fs::{
    self, AtFlags, FileType, FlockOperation, Gid, Mode, OFlags, RenameFlags, ResolveFlags, Uid, XattrFlags,
};
use rustix::io::{Errno, Result};
use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};

/// The beginning of the extended attributes that programs do not see.
pub const OWN_ATTRIBUTES: &str = "trusted.dunlin.";
const LABEL: &str = "trusted.dunlin.label";
const IDENTITY: &str = "trusted.dunlin.identity";
/// The beginning of the names that belong to one node, such as those of a move.
const HIDDEN: &str = ".dunlin-";
/// The beginning of the name of a copy that is not complete.
pub const UNFINISHED: &str = ".dunlin-copy-";

/// An entry of a directory.
#[derive(Debug, Clone)]
pub struct StoreEntry {
    /// Its name, or its path in a [walk](Store::walk).
    pub name: Vec<u8>,
    /// Its inode number.
    pub inode: u64,
    /// Its type.
    pub kind: FileType,
}

/// The root directory, open for reading.
#[derive(Debug)]
pub struct Store(pub OwnedFd);

impl Store {
    /// Opens a path with O_PATH, and follows no link. The empty path is the root.
    pub fn open(&self, path: &[u8]) -> Result<OwnedFd> {
        open_below(&self.0, if path.is_empty() { b"." } else { path })
    }

    /// The directory and the last name of a path.
    pub fn place<'a>(&self, path: &'a [u8]) -> Result<(OwnedFd, &'a [u8])> {
        match split(path) {
            (_, b"" | b"." | b"..") => Err(Errno::INVAL),
            (directory, name) => Ok((self.open(directory)?, name)),
        }
    }

    /// Opens an inode with O_PATH. Fails with ESTALE if it is gone.
    pub fn find(&self, StoreHandle(kind, bytes): &StoreHandle) -> Result<OwnedFd> {
        let (kind, bytes) = (*kind, bytes.clone());
        handle::open(self.0.as_fd(), &Handle { kind, bytes }).map_err(errno)
    }

    /// The path of a directory or a symbolic link.
    pub fn path_of(&self, file: &OwnedFd) -> Result<Vec<u8>> {
        let [root, path] = [&self.0, file].map(|it| fs::readlink(link_of(it), Vec::new()));
        let below = path?
            .as_bytes()
            .get(root?.count_bytes() + 1..)
            .unwrap_or_default()
            .to_vec();
        (fs::fstat(file)?.st_nlink > 0).then_some(below).ok_or(Errno::NOENT)
    }

    /// The entries of the directory at a path. It has none if it is gone.
    pub fn entries(&self, path: &[u8]) -> Result<Vec<StoreEntry>> {
        match self.open(path).and_then(|it| list(&it)) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(Vec::new()),
            all => all,
        }
    }

    /// All entries, each after its directory. An error is the path of a directory that cannot be read.
    pub fn walk(&self) -> impl Iterator<Item = std::result::Result<StoreEntry, Vec<u8>>> {
        let mut directories = vec![Vec::new()];
        std::iter::from_fn(move || {
            let path = directories.pop()?;
            let Ok(mut all) = self.entries(&path) else {
                return Some(vec![Err(path)]);
            };
            for entry in &mut all {
                entry.name = join(&path, &entry.name);
                directories.extend((entry.kind == FileType::Directory).then(|| entry.name.clone()));
            }
            Some(all.into_iter().map(Ok).collect())
        })
        .flatten()
    }

    /// Makes a [stub](Label::Stub), open for reading and writing.
    pub fn make_stub(&self, path: &[u8], facts: &EntryFacts) -> Result<OwnedFd> {
        let file = fs::openat(
            &self.0,
            ".",
            OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        set_label(&file, &Label::Stub(path.to_vec()))?;
        give_identity(&file, &facts.identity)?;
        imitate(&file, &facts.access).map(|()| file)
    }

    /// Makes a public copy of another node's directory or symbolic link, unless the path exists.
    pub fn make_copy(&self, path: &[u8], facts: &EntryFacts) -> Result<()> {
        let ((directory, name), hidden) = (self.place(path)?, format!("{UNFINISHED}{:x}", dunlin_sys::random()));
        let removal = match facts.kind() {
            FileType::Directory => fs::mkdirat(&self.0, &hidden, Mode::empty()).map(|()| AtFlags::REMOVEDIR),
            FileType::Symlink => fs::symlinkat(&facts.target[..], &self.0, &hidden).map(|()| AtFlags::empty()),
            _ => Err(Errno::NOTDIR),
        }?;
        let made = self.open(hidden.as_bytes()).and_then(|copy| {
            set_label(&copy, &Label::Public)?;
            imitate(&copy, &facts.access)?;
            set_times(&copy, [None, Some(NewTime::At(facts.extent.modified))])?;
            keeping_time(&directory, || {
                fs::renameat_with(&self.0, &hidden, &directory, name, RenameFlags::NOREPLACE)
            })
        });
        made.or_else(|error| {
            fs::unlinkat(&self.0, &hidden, removal)?;
            if error == Errno::EXIST { Ok(()) } else { Err(error) }
        })
    }
}

impl EntryFacts {
    /// Reads them.
    pub fn of(file: &impl AsFd) -> Result<EntryFacts> {
        // A file is shortened before it loses its label, and lengthened after it has got one.
        let (before, stat) = (extent_of(file), stat_at(file, b"")?);
        let is_link = FileType::from_raw_mode(stat.stx_mode.into()) == FileType::Symlink;
        Ok(EntryFacts {
            access: EntryAccess {
                mode: stat.stx_mode.into(),
                owner: (stat.stx_uid, stat.stx_gid),
                extended: carried_attributes(file)?,
            },
            links: stat.stx_nlink,
            extent: extent_of(file).or(before).unwrap_or(FileExtent {
                length: stat.stx_size,
                modified: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec),
                ..FileExtent::default()
            }),
            target: match is_link {
                true => fs::readlinkat(file, "", Vec::new())?.into_bytes(),
                false => Vec::new(),
            },
            identity: given_identity(file)
                .or_else(|| Some(handle_of(file).ok()?.1))
                .unwrap_or_default(),
        })
    }

    /// Whether they may be those of the file with an identity.
    pub fn may_be(&self, identity: &[u8]) -> bool {
        self.identity.is_empty() || identity.is_empty() || self.identity == identity
    }

    /// The type of the inode.
    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.access.mode)
    }
}

impl EntryEdit {
    /// Makes the change with the rights of the calling thread.
    pub fn apply(&self, file: &impl AsFd) -> Result<()> {
        match self {
            EntryEdit::Extended(name, ..) if name.starts_with(OWN_ATTRIBUTES.as_bytes()) => Err(Errno::PERM),
            EntryEdit::Extended(name, None, _) => fs::removexattr(link_of(file), &name[..]),
            EntryEdit::Extended(name, Some(value), flags) => {
                fs::setxattr(link_of(file), &name[..], value, XattrFlags::from_bits_retain(*flags))
            }
            EntryEdit::Basic(change) => {
                // chown(2) without new owners changes the ctime.
                if change.owner != (None, None) || *change == Default::default() {
                    set_owner(file, change.owner)?;
                }
                if let Some(mode) = change.mode {
                    fs::chmod(link_of(file), Mode::from_raw_mode(mode))?;
                }
                set_times(file, change.times)
            }
        }
    }
}

/// Whether other nodes see an entry. Sockets, pipes and devices belong to one node.
pub fn is_shown(name: &[u8], kind: FileType) -> bool {
    !is_hidden(name) && matches!(kind, FileType::RegularFile | FileType::Directory | FileType::Symlink)
}

/// Whether a name is one of dunlin's, which programs do not see.
pub fn is_hidden(name: &[u8]) -> bool {
    name.starts_with(HIDDEN.as_bytes())
}

/// The path of a name in a directory.
pub fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() {
        name.to_vec()
    } else {
        [directory, b"/", name].concat()
    }
}

/// Undoes [`join`].
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    let slash = path.iter().rposition(|byte| *byte == b'/');
    slash.map_or((b"", path), |at| (&path[..at], &path[at + 1..]))
}

/// Opens a path with O_PATH. It follows no link, and stays in the directory and its mount.
pub fn open_below(directory: &OwnedFd, path: &[u8]) -> Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    fs::openat2(
        directory,
        path,
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
        resolve,
    )
}

/// Opens a regular file for reading and writing.
pub fn open_content(file: &impl AsFd) -> Result<OwnedFd> {
    fs::open(
        link_of(file),
        OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

/// Whether a descriptor of a file exists above the store, also one in flight. The service has a shared lock for as long.
pub fn is_open(file: &impl AsFd) -> bool {
    open_content(file)
        .and_then(|own| fs::flock(own, FlockOperation::NonBlockingLockExclusive))
        .is_err()
}

/// Adds or removes a name that other nodes have. That is no change of the directory for a program such as tar(1).
pub fn keeping_time(directory: &OwnedFd, change: impl FnOnce() -> Result<()>) -> Result<()> {
    let before = stat_at(directory, b"")?.stx_mtime;
    change()?;
    set_times(directory, [None, Some(NewTime::At((before.tv_sec, before.tv_nsec)))])
}

/// The time of a modification.
pub fn now() -> FileTime {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    (since.as_secs() as i64, since.subsec_nanos())
}

fn read_directory(directory: &OwnedFd) -> Result<fs::Dir> {
    fs::Dir::new(fs::open(
        link_of(directory),
        OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?)
}

/// Whether a directory has more than `.` and `..`.
pub fn has_entries(directory: &OwnedFd) -> Result<bool> {
    Ok(read_directory(directory)?.nth(2).is_some())
}

/// The entries of a directory, without `.` and `..`.
pub fn list(directory: &OwnedFd) -> Result<Vec<StoreEntry>> {
    let mut all = Vec::new();
    for entry in read_directory(directory)? {
        let entry = entry?;
        let (name, inode, kind) = (entry.file_name().to_bytes().to_vec(), entry.ino(), entry.file_type());
        if !matches!(&name[..], b"." | b"..") && !name.starts_with(UNFINISHED.as_bytes()) {
            all.push(StoreEntry { name, inode, kind });
        }
    }
    Ok(all)
}

/// The handle of name_to_handle_at(2).
pub fn handle_of(file: &impl AsFd) -> Result<StoreHandle> {
    let Handle { kind, bytes } = handle::of(file.as_fd()).map_err(errno)?;
    Ok(StoreHandle(kind, bytes))
}

/// The label of an inode.
pub fn label_of(file: &impl AsFd) -> Result<Option<Label>> {
    let mut value = [0; 16 << 10];
    match fs::getxattr(link_of(file), LABEL, &mut value[..]) {
        Err(Errno::NODATA) => Ok(None),
        length => form::decode(&value[..length?]).map(Some).map_err(errno),
    }
}

/// The [identity](EntryFacts::identity) of a file that was made for one of another node.
pub fn given_identity(file: &impl AsFd) -> Option<Vec<u8>> {
    extended(file, Some(IDENTITY.as_bytes())).ok()
}

/// Sets what [`given_identity`] returns.
pub fn give_identity(file: &impl AsFd, identity: &[u8]) -> Result<()> {
    fs::setxattr(link_of(file), IDENTITY, identity, XattrFlags::empty())
}

/// The extent of a segment.
pub fn extent_of(file: &impl AsFd) -> Option<FileExtent> {
    match label_of(file) {
        Ok(Some(Label::Segment(extent))) => Some(extent),
        _ => None,
    }
}

/// Labels an inode. The service may still be in a call that it has begun without the label.
pub fn set_label(file: &impl AsFd, label: &Label) -> Result<()> {
    fs::setxattr(
        link_of(file),
        LABEL,
        &form::encode(label).map_err(errno)?,
        XattrFlags::empty(),
    )
}

/// Makes a private file of one that has all its content here.
pub fn make_private(file: &impl AsFd) -> Result<()> {
    if let Some(extent) = extent_of(file) {
        let content = open_content(file)?;
        if fs::fstat(file)?.st_size as u64 != extent.length {
            fs::ftruncate(content, extent.length)?;
        }
        set_times(file, [None, Some(NewTime::At(extent.modified))])?;
    }
    match fs::removexattr(link_of(file), LABEL) {
        Err(Errno::NODATA) => Ok(()),
        removed => removed,
    }
}

/// The value of an extended attribute, or the list of their names.
pub fn extended(file: &impl AsFd, name: Option<&[u8]>) -> Result<Vec<u8>> {
    let mut value = Vec::with_capacity(MAX_EXTENDED);
    let room = rustix::buffer::spare_capacity(&mut value);
    match name {
        Some(name) => fs::getxattr(link_of(file), name, room),
        None => fs::listxattr(link_of(file), room),
    }?;
    Ok(value.to_vec())
}

fn carried_attributes(file: &impl AsFd) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let (mut all, mut room) = (BTreeMap::new(), MAX_EXTENDED);
    for name in extended(file, None)?.split(|byte| *byte == 0) {
        if name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_") {
            let value = extended(file, Some(name))?;
            room = room.checked_sub(name.len() + value.len()).ok_or(Errno::TOOBIG)?;
            all.insert(name.to_vec(), value);
        }
    }
    Ok(all)
}

fn set_owner(file: &impl AsFd, (user, group): (Option<u32>, Option<u32>)) -> Result<()> {
    let (user, group) = (user.map(Uid::from_raw_unchecked), group.map(Gid::from_raw_unchecked));
    fs::chownat(file, "", user, group, AtFlags::EMPTY_PATH)
}

fn imitate(file: &OwnedFd, access: &EntryAccess) -> Result<()> {
    set_owner(file, (Some(access.owner.0), Some(access.owner.1)))?;
    for (name, value) in &access.extended {
        EntryEdit::Extended(name.clone(), Some(value.clone()), 0).apply(file)?;
    }
    match FileType::from_raw_mode(access.mode) {
        FileType::Symlink => Ok(()),
        _ => fs::chmod(link_of(file), Mode::from_raw_mode(access.mode)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_reports_the_directory_that_it_cannot_read() {
        let top = std::env::temp_dir().join(format!("dunlin-walk-{}", std::process::id()));
        std::fs::create_dir(&top).unwrap();
        let (name, how) = ("d".repeat(255), OFlags::DIRECTORY | OFlags::CLOEXEC);
        let store = Store(fs::open(&top, how, Mode::empty()).unwrap());
        // The path of the 17th is longer than PATH_MAX.
        (0..20).fold(store.open(b"").unwrap(), |above, _| {
            fs::mkdirat(&above, &name, Mode::RWXU).unwrap();
            fs::openat(&above, &name, how, Mode::empty()).unwrap()
        });
        let (found, unread): (Vec<_>, Vec<_>) = store.walk().partition(|it| it.is_ok());
        std::fs::remove_dir_all(top).unwrap();
        assert_eq!((found.len(), unread.len()), (17, 1));
        assert_eq!(unread[0].as_ref().unwrap_err(), &found[16].as_ref().unwrap().name);
    }
}
