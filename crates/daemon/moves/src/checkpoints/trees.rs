//! All files of a volume in a checkpoint after which the program runs on.
//!
//! The volume's user may change it at any time. So each path is opened below the top, without a link, and on the same mount.

mod rollback;
#[cfg(test)]
mod tests;

pub(crate) use rollback::Rollback;

use super::content::{Attributes, FileStorer, StoredFile};
use super::files::path_of;
use dunlin_files::local::is_reserved;
use dunlin_process::files::{proc_fd, reopen};
use rustix::fs::{self, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// The limit of Linux for a list of extended attributes, and for each value.
const MAX_XATTR_BYTES: usize = 64 << 10;

/// The names of a volume. The top is the first, and each directory comes before its content.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredTree {
    /// The path of the top in the nest.
    top: String,
    entries: Vec<Entry>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    /// From the top, whose own is a dot.
    #[serde(with = "dunlin_proto::bytes")]
    path: Vec<u8>,
    attributes: Attributes,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    body: Body,
}

#[derive(Debug, Serialize, Deserialize)]
enum Body {
    Directory,
    File(StoredFile),
    Symlink(Vec<u8>),
    /// A further name of the file at this path.
    Link(Vec<u8>),
    /// A named pipe, or the device with this number.
    Special(u64),
}

/// Opens a path below the top of a volume.
fn open(top: BorrowedFd<'_>, path: &[u8], how: OFlags) -> rustix::io::Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let mode = if how.contains(OFlags::CREATE) {
        Mode::RUSR
    } else {
        Mode::empty()
    };
    fs::openat2(top, path, how | OFlags::NOFOLLOW | OFlags::CLOEXEC, mode, resolve)
}

/// Adds the path to an error.
fn about(top: &str, path: &[u8], error: &io::Error) -> io::Error {
    let path = String::from_utf8_lossy(path);
    io::Error::new(error.kind(), format!("{top}{}: {error}", path.trim_start_matches('.')))
}

/// Calls `visit` for each name, with a descriptor (O_PATH). A name that goes meanwhile is left out.
fn walk(
    (top, top_path): (BorrowedFd<'_>, &str),
    mut visit: impl FnMut(&[u8], &OwnedFd, Attributes) -> io::Result<()>,
) -> io::Result<()> {
    let mut waiting = vec![b".".to_vec()];
    while let Some(path) = waiting.pop() {
        let mut look = || {
            let found = open(top, &path, OFlags::PATH)?;
            let attributes = Attributes::of(&found)?;
            visit(&path, &found, attributes)?;
            if attributes.kind() == FileType::Directory {
                for entry in std::fs::read_dir(proc_fd(&found))? {
                    let name = entry?.file_name().into_vec();
                    if path != b"." || !is_reserved(&name) {
                        waiting.push([&path[..], b"/", &name].concat());
                    }
                }
            }
            io::Result::Ok(())
        };
        match look() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(about(top_path, &path, &error)),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// The extended attributes of a file, but for those that belong to its disk.
fn xattrs_of(file: &OwnedFd) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let (link, mut all) = (proc_fd(file), BTreeMap::new());
    let mut names = match fs::listxattr(&link, &mut [0; 0]) {
        Ok(0) | Err(Errno::OPNOTSUPP) => return Ok(all),
        _ => vec![0; MAX_XATTR_BYTES],
    };
    let length = fs::listxattr(&link, &mut names)?;
    let is_own =
        |name: &&[u8]| !name.is_empty() && !name.starts_with(b"trusted.dunlin.") && *name != b"security.selinux";
    for name in names[..length].split(|byte| *byte == 0).filter(is_own) {
        let mut value = vec![0; MAX_XATTR_BYTES];
        let length = fs::getxattr(&link, name, &mut value)?;
        all.insert(name.to_vec(), value[..length].to_vec());
    }
    Ok(all)
}

/// The path in the nest of an entry.
fn path_in_nest(top: &str, path: &[u8]) -> Vec<u8> {
    let whole = path_of(top.as_bytes()).join(path_of(path));
    std::path::PathBuf::from_iter(whole.components())
        .as_os_str()
        .as_bytes()
        .into()
}

impl StoredTree {
    /// Stores a volume. While its programs run, the result is no state that the volume has ever had.
    pub(crate) fn store(top: BorrowedFd<'_>, top_path: &str, storer: &FileStorer<'_>) -> io::Result<StoredTree> {
        let (mut entries, mut first_names) = (Vec::new(), BTreeMap::<u64, Vec<u8>>::new());
        walk((top, top_path), |path, found, attributes| {
            let (stat, kind) = (fs::fstat(found)?, attributes.kind());
            let has_links = stat.st_nlink > 1 && kind != FileType::Directory;
            let body = match kind {
                _ if has_links && let Some(first) = first_names.get(&attributes.inode) => Body::Link(first.clone()),
                FileType::Directory => Body::Directory,
                FileType::RegularFile => {
                    let open = || Ok(reopen(found, OFlags::RDONLY | OFlags::NOATIME)?.into());
                    Body::File(storer.store(&path_in_nest(top_path, path), &attributes, open)?)
                }
                FileType::Symlink => Body::Symlink(fs::readlinkat(found, "", Vec::new())?.into_bytes()),
                // The process that has bound a socket makes its name.
                FileType::Socket => return Ok(()),
                _ => Body::Special(stat.st_rdev),
            };
            if has_links {
                first_names.entry(attributes.inode).or_insert_with(|| path.into());
            }
            let has_xattrs = matches!(body, Body::Directory | Body::File(_));
            entries.push(Entry {
                path: path.into(),
                attributes,
                xattrs: has_xattrs.then(|| xattrs_of(found)).transpose()?.unwrap_or_default(),
                body,
            });
            Ok(())
        })?;
        let top = top_path.into();
        Ok(StoredTree { top, entries })
    }

    /// The content of its regular files, each with its path in the nest.
    pub(crate) fn files(&self) -> impl Iterator<Item = (Vec<u8>, &StoredFile)> {
        self.entries.iter().filter_map(|entry| match &entry.body {
            Body::File(content) => Some((path_in_nest(&self.top, &entry.path), content)),
            _ => None,
        })
    }
}
