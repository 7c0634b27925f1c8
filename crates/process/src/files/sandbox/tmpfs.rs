//! Copies a small tmpfs, such as the /dev of a container.

use super::paths::{AS_PATH, at, open_below};
use super::table::TmpfsFile;
use crate::files::{is_everywhere, relative};
use rustix::fs::{self, AtFlags, Dir, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;

/// The plan of each process has the content, and the freeze reads it again.
const MAX_BYTES: usize = 256 << 10;
/// What a file counts beside its path and its content.
const FILE_BYTES: usize = 256;

/// All files, with each directory before its entries.
pub(super) fn read(top: &OwnedFd) -> io::Result<Vec<TmpfsFile>> {
    let (mut all, mut left, mut room) = (Vec::new(), vec![b"/".to_vec()], MAX_BYTES);
    while let Some(path) = left.pop() {
        let file = match read_one(top, &path, &mut left) {
            // The freeze notices it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file.map_err(at(relative(&path)))?,
        };
        let too_much = || io::Error::other(format!("its tmpfs has more than {} KiB", MAX_BYTES >> 10));
        room = room
            .checked_sub(FILE_BYTES + path.len() + file.content.len())
            .filter(|room| *room >= left.len() * FILE_BYTES)
            .ok_or_else(too_much)?;
        all.push(file);
    }
    Ok(all)
}

fn read_one(top: &OwnedFd, path: &[u8], left: &mut Vec<Vec<u8>>) -> io::Result<TmpfsFile> {
    let found = open_below(top, relative(path), AS_PATH | OFlags::NOFOLLOW)?;
    let (stat, mut content) = (fs::fstat(&found)?, Vec::new());
    let open = || {
        let file = open_below(
            top,
            relative(path),
            OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::NOATIME,
        )?;
        match fs::flistxattr(&file, &mut [0u8; 0][..])? {
            0 => Ok(file),
            _ => Err(io::Error::other("it has extended attributes")),
        }
    };
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => {
            for entry in Dir::new(open()?)?.take(MAX_BYTES / FILE_BYTES + 2) {
                match entry?.file_name().to_bytes() {
                    b"." | b".." => {}
                    name => left.push([path.strip_suffix(b"/").unwrap_or(path), name].join(&b'/')),
                }
            }
        }
        _ if stat.st_nlink > 1 => return Err(io::Error::other("it has several names")),
        FileType::RegularFile => drop(File::from(open()?).take(MAX_BYTES as u64).read_to_end(&mut content)?),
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

/// /dev/tty is the caller's own terminal.
fn is_harmless(device: u64) -> bool {
    is_everywhere(device) || device == fs::makedev(5, 0)
}

/// Fills a tmpfs that no process can reach yet.
pub(super) fn write(top: &OwnedFd, all: &[TmpfsFile]) -> io::Result<()> {
    let place = |file: &TmpfsFile| {
        let path = relative(&file.path);
        let directory = open_below(top, path.parent().unwrap_or(path), AS_PATH)?;
        io::Result::Ok((directory, path.file_name().unwrap_or(".".as_ref()).to_owned()))
    };
    for (index, file) in all.iter().enumerate() {
        let ((directory, name), kind) = (place(file)?, FileType::from_raw_mode(file.mode));
        match kind {
            FileType::Directory if index == 0 => {}
            FileType::Directory => fs::mkdirat(&directory, &name, Mode::empty())?,
            FileType::Symlink => fs::symlinkat(&file.content[..], &directory, &name)?,
            FileType::CharacterDevice if is_harmless(file.device) => {
                fs::mknodat(&directory, &name, kind, Mode::empty(), file.device)?
            }
            _ => {
                let how = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                File::from(fs::openat(&directory, &name, how, Mode::empty())?).write_all(&file.content)?;
            }
        }
        let (user, group) = (Uid::from_raw(file.owner.0), Gid::from_raw(file.owner.1));
        fs::chownat(&directory, &name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
        if kind != FileType::Symlink {
            fs::chmodat(&directory, &name, Mode::from_raw_mode(file.mode), AtFlags::empty())?;
        }
    }
    all.iter().try_for_each(|file| {
        let ((directory, name), time) = (
            place(file)?,
            Timespec {
                tv_sec: file.modified.0,
                tv_nsec: file.modified.1,
            },
        );
        Ok(fs::utimensat(
            directory,
            name,
            &Timestamps {
                last_access: time,
                last_modification: time,
            },
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    })
}
