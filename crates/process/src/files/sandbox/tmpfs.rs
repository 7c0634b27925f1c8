//! Copies a small tmpfs, such as the /dev of a container. A /dev/shm may be larger, because its used files travel apart.

use super::paths::{AS_PATH, at, open_below};
use super::table::TmpfsFile;
use crate::files::{FileId, is_everywhere, relative};
use rustix::fs::{self, AtFlags, Dir, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;

/// The plan of each process has the content, and the freeze reads it again.
const MAX_BYTES: usize = 256 << 10;
/// What a file counts beside its path and its content.
const FILE_BYTES: usize = 256;
/// What the freeze sends of a larger /dev/shm.
const MAX_UNUSED_BYTES: usize = 32 << 20;

/// Which files of a tmpfs are read.
#[derive(Clone, Copy)]
pub(super) enum Extent<'a> {
    All,
    /// For the plan of a larger /dev/shm: no regular files.
    Outline,
    /// For its freeze: all but the files that travel with the processes which use them.
    Without(&'a BTreeSet<FileId>),
}

impl Extent<'_> {
    fn most_bytes(self) -> usize {
        if let Extent::Without(_) = self {
            MAX_UNUSED_BYTES
        } else {
            MAX_BYTES
        }
    }

    fn leaves_out(self, file: &fs::Stat) -> bool {
        match self {
            Extent::All => false,
            Extent::Outline => true,
            Extent::Without(used) => used.contains(&FileId(file.st_dev, file.st_ino)),
        }
    }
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
        let why = || match extent {
            Extent::Without(_) => format!(
                "it has more than {} MiB in files that no process uses",
                MAX_UNUSED_BYTES >> 20
            ),
            Extent::All | Extent::Outline => format!("its tmpfs has more than {} KiB", MAX_BYTES >> 10),
        };
        let too_much = || io::Error::new(io::ErrorKind::FileTooLarge, why());
        room = room
            .checked_sub(FILE_BYTES + path.len() + file.content.len())
            .filter(|room| *room >= left.len() * FILE_BYTES)
            .ok_or_else(too_much)?;
        all.push(file);
    }
    Ok(all)
}

fn read_one(top: &OwnedFd, path: &[u8], extent: Extent<'_>, left: &mut Vec<Vec<u8>>) -> io::Result<TmpfsFile> {
    let found = open_below(top, relative(path), AS_PATH | OFlags::NOFOLLOW)?;
    let (stat, mut content) = (fs::fstat(&found)?, Vec::new());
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
        FileType::RegularFile => drop(
            File::from(open()?)
                .take(extent.most_bytes() as u64)
                .read_to_end(&mut content)?,
        ),
        FileType::Symlink => content = fs::readlinkat(&found, "", Vec::new())?.into_bytes(),
        FileType::CharacterDevice if is_harmless(stat.st_rdev) => {}
        _ => {
            return Err(io::Error::other(
                "it is a socket, a named pipe or a device of this machine",
            ));
        }
    }
    let (owner, modified) = ((stat.st_uid, stat.st_gid), (stat.st_mtime, stat.st_mtime_nsec as i64));
    Ok(TmpfsFile {
        path: path.to_vec(),
        mode: stat.st_mode,
        owner,
        device: stat.st_rdev,
        modified,
        content,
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
        opened.set_len(file.content.len() as u64)?;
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
        let before = read(&top, Extent::All).map(|all| all.len());
        fs::fsetxattr(&file, "user.colour", b"grey", fs::XattrFlags::empty()).unwrap();
        let after = read(&top, Extent::All).map(|all| all.len());
        std::fs::remove_dir_all(&directory).unwrap();
        assert_eq!(before.unwrap(), 2);
        assert!(after.unwrap_err().to_string().contains("extended attributes"));
    }
}
