//! Copies a tmpfs of a sandbox. A small one travels with the plan, and the content of a larger one in the freeze.
//!
//! A socket or a named pipe is only a name here. One that is in use is made again with its descriptor, and replaces that name.

use super::paths::{AS_PATH, at, open_below};
use super::table::TmpfsFile;
use crate::files::{FileId, is_everywhere, relative};
use rustix::fs::{self, AtFlags, Dir, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;

/// The most of a small tmpfs. The plan of each process has its content, and the freeze reads it again.
const MAX_SMALL_BYTES: usize = 256 << 10;
/// The most of all other ones together. The freeze sends them in one message.
pub(super) const MAX_BYTES: usize = 32 << 20;
/// What a file counts beside its path and its content.
const FILE_BYTES: usize = 256;

/// Which files of a tmpfs are read.
#[derive(Debug, Clone, Copy)]
pub(super) enum Extent<'a> {
    /// All, if it is small.
    Small,
    /// For the plan of a larger one. Only programs have their content, because nobody can write one that a blank executes.
    Hollow,
    /// For the plan of a /dev/shm: no regular files, because the used ones travel with their processes.
    Outline,
    /// For the freeze after one of those two: all but these used files, within so many bytes.
    Without(&'a BTreeSet<FileId>, usize),
}

impl Extent<'_> {
    fn most_bytes(self) -> usize {
        match self {
            Extent::Small => MAX_SMALL_BYTES,
            Extent::Hollow | Extent::Outline => MAX_BYTES,
            Extent::Without(_, room) => room,
        }
    }

    fn leaves_out(self, file: &fs::Stat) -> bool {
        match self {
            Extent::Small | Extent::Hollow => false,
            Extent::Outline => true,
            Extent::Without(used, _) => used.contains(&FileId(file.st_dev, file.st_ino)),
        }
    }
}

/// What a file counts towards the limits.
pub(super) fn weight(file: &TmpfsFile) -> usize {
    (FILE_BYTES + file.path.len()).saturating_add(file.content.len().max(file.length as usize))
}

/// The files, with each directory before its entries. The error for too many has the kind `FileTooLarge`.
pub(super) fn read(top: &OwnedFd, extent: Extent<'_>) -> io::Result<Vec<TmpfsFile>> {
    let (mut all, mut left, mut room) = (Vec::new(), vec![b"/".to_vec()], extent.most_bytes());
    while let Some(path) = left.pop() {
        let file = match read_one(top, &path, extent, &mut left) {
            // The freeze notices a file that is gone.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file.map_err(at(relative(&path)))?,
        };
        let too_much = || {
            let why = format!(
                "more than {} MiB are in a tmpfs, beside the files of /dev/shm that are in use",
                MAX_BYTES >> 20
            );
            io::Error::new(io::ErrorKind::FileTooLarge, why)
        };
        room = room
            .checked_sub(weight(&file))
            .filter(|room| *room >= left.len() * FILE_BYTES)
            .ok_or_else(too_much)?;
        all.push(file);
    }
    Ok(all)
}

fn read_one(top: &OwnedFd, path: &[u8], extent: Extent<'_>, left: &mut Vec<Vec<u8>>) -> io::Result<TmpfsFile> {
    let found = open_below(top, relative(path), AS_PATH | OFlags::NOFOLLOW)?;
    let (stat, mut content) = (fs::fstat(&found)?, Vec::new());
    let mut length = 0;
    let open = || {
        let file = open_below(
            top,
            relative(path),
            OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::NOATIME,
        )?;
        match has_attributes(&file)? {
            false => Ok(file),
            true => Err(io::Error::other("it has an ACL or extended attributes")),
        }
    };
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => {
            for entry in Dir::new(open()?)?.take(extent.most_bytes() / FILE_BYTES + 2) {
                match entry?.file_name().to_bytes() {
                    b"." | b".." => {}
                    name => left.push([path.strip_suffix(b"/").unwrap_or(path), name].join(&b'/')),
                }
            }
        }
        _ if stat.st_nlink > 1 => return Err(io::Error::other("it has several names")),
        FileType::RegularFile if extent.leaves_out(&stat) => return Err(io::ErrorKind::NotFound.into()),
        FileType::RegularFile => {
            let file = File::from(open()?);
            let is_hollow = matches!(extent, Extent::Hollow) && stat.st_mode & 0o111 == 0;
            length = stat.st_size as u64;
            // A longer one fails the limit by its length.
            if !is_hollow && length <= extent.most_bytes() as u64 {
                length = file.take(length).read_to_end(&mut content)? as u64;
            }
        }
        FileType::Symlink => content = fs::readlinkat(&found, "", Vec::new())?.into_bytes(),
        FileType::CharacterDevice if is_harmless(stat.st_rdev) => {}
        FileType::Socket | FileType::Fifo => {}
        _ => return Err(io::Error::other("it is a device of this machine")),
    }
    let (owner, modified) = ((stat.st_uid, stat.st_gid), (stat.st_mtime, stat.st_mtime_nsec as i64));
    Ok(TmpfsFile {
        path: path.to_vec(),
        mode: stat.st_mode,
        owner,
        device: stat.st_rdev,
        modified,
        content,
        length,
    })
}

/// A label of SELinux or Smack does not count, because the destination gives its own.
fn has_attributes(file: &OwnedFd) -> io::Result<bool> {
    let is_label = |name: &[u8]| name == b"security.selinux" || name.starts_with(b"security.SMACK64");
    let mut names = [0u8; 256];
    match fs::flistxattr(file, &mut names[..]) {
        Ok(length) => Ok(names[..length]
            .split(|byte| *byte == 0)
            .any(|name| !name.is_empty() && !is_label(name))),
        Err(rustix::io::Errno::RANGE) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// /dev/tty is the caller's own terminal.
fn is_harmless(device: u64) -> bool {
    is_everywhere(device) || device == fs::makedev(5, 0)
}

/// Whether [`write()`] can get from one state to the other while users reach the tmpfs. A device gets its mode by its name.
pub(super) fn can_update(old: &[TmpfsFile], new: &[TmpfsFile]) -> bool {
    new.iter()
        .all(|it| kind_of(it) != FileType::CharacterDevice || old.contains(it))
}

/// Gives a tmpfs the files `new` in place of `old`. A path that keeps its type keeps its inode, which a blank may have open.
pub(super) fn write(top: &OwnedFd, old: &[TmpfsFile], new: &[TmpfsFile]) -> io::Result<()> {
    let (wanted, mut kept) = (
        BTreeMap::from_iter(new.iter().map(|it| (&it.path, it))),
        BTreeMap::new(),
    );
    for file in old.iter().rev() {
        let kind = kind_of(file);
        let can_change = matches!(kind, FileType::Directory | FileType::RegularFile);
        if wanted
            .get(&file.path)
            .is_some_and(|now| *now == file || can_change && kind_of(now) == kind)
        {
            kept.insert(&file.path, file);
            continue;
        }
        let ((directory, name), mut how) = (place(top, file)?, AtFlags::empty());
        how.set(AtFlags::REMOVEDIR, kind == FileType::Directory);
        fs::unlinkat(directory, name, how)?;
    }
    let has_changed = |file: &&TmpfsFile| kept.get(&file.path) != Some(file);
    for file in new.iter().filter(has_changed) {
        write_one(top, file, kept.get(&file.path).copied()).map_err(at(relative(&file.path)))?;
    }
    for file in new
        .iter()
        .filter(|it| has_changed(it) || kind_of(it) == FileType::Directory)
    {
        let ((directory, name), (tv_sec, tv_nsec)) = (place(top, file)?, file.modified);
        let time = Timespec { tv_sec, tv_nsec };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        fs::utimensat(directory, name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

/// The user of a blank can change the tmpfs through /proc. So no link is followed, and no other file is taken for `before`.
fn write_one(top: &OwnedFd, file: &TmpfsFile, before: Option<&TmpfsFile>) -> io::Result<()> {
    let ((directory, name), kind, mode) = (place(top, file)?, kind_of(file), Mode::from_raw_mode(file.mode));
    let (user, group) = (Some(Uid::from_raw(file.owner.0)), Some(Gid::from_raw(file.owner.1)));
    let own = || fs::chownat(&directory, name, user, group, AtFlags::SYMLINK_NOFOLLOW);
    let how = match kind {
        FileType::Symlink => return Ok(fs::symlinkat(&file.content[..], &directory, name).and_then(|()| own())?),
        FileType::CharacterDevice if is_harmless(file.device) => {
            fs::mknodat(&directory, name, kind, Mode::empty(), file.device).and_then(|()| own())?;
            return Ok(fs::chmodat(&directory, name, mode, AtFlags::empty())?);
        }
        FileType::Socket | FileType::Fifo => {
            // chmod(2) by name would follow a link, so the file gets its whole mode at once.
            return dunlin_sys::threads::scoped("tmpfs-node", || {
                dunlin_sys::namespace::unshare_directories()?;
                rustix::process::umask(Mode::empty());
                Ok(fs::mknodat(&directory, name, kind, mode, 0).and_then(|()| own())?)
            });
        }
        FileType::Directory if before.is_some() || file.path == b"/" => OFlags::DIRECTORY,
        FileType::Directory => fs::mkdirat(&directory, name, Mode::empty()).map(|()| OFlags::DIRECTORY)?,
        _ if before.is_some() => OFlags::WRONLY,
        _ => OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL,
    };
    let how = how | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut opened = File::from(fs::openat(&directory, name, how, Mode::empty())?);
    let stat = fs::fstat(&opened)?;
    if before.is_some_and(|it| (it.mode, it.owner) != (stat.st_mode, (stat.st_uid, stat.st_gid))) {
        return Err(io::Error::other("another process has changed its copy"));
    }
    if kind != FileType::Directory {
        // O_TRUNC would drop the private pages of a mapping.
        opened.write_all(&file.content)?;
        opened.set_len(file.length)?;
    }
    fs::fchown(&opened, user, group)?;
    Ok(fs::fchmod(&opened, mode)?)
}

/// The directory of a file, and its name there.
fn place<'a>(top: &OwnedFd, file: &'a TmpfsFile) -> io::Result<(OwnedFd, &'a OsStr)> {
    let path = relative(&file.path);
    let directory = open_below(top, path.parent().unwrap_or(path), AS_PATH)?;
    Ok((directory, path.file_name().unwrap_or(OsStr::new("."))))
}

fn kind_of(file: &TmpfsFile) -> FileType {
    FileType::from_raw_mode(file.mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_an_attribute_is_not_copied() {
        let directory = std::env::temp_dir().join(format!("dunlin-tmpfs-{}", std::process::id()));
        std::fs::create_dir(&directory).unwrap();
        let file = File::create(directory.join("file")).unwrap();
        let top = OwnedFd::from(File::open(&directory).unwrap());
        let before = read(&top, Extent::Small).map(|all| all.len());
        fs::fsetxattr(&file, "user.colour", b"grey", fs::XattrFlags::empty()).unwrap();
        let after = read(&top, Extent::Small).map(|all| all.len());
        std::fs::remove_dir_all(&directory).unwrap();
        assert_eq!(before.unwrap(), 2);
        assert!(after.unwrap_err().to_string().contains("extended attributes"));
    }
}
