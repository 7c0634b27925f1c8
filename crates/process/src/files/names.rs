//! Finds the present name of an open file.
//!
//! /proc shows the name under which a file was opened, with " (deleted)" if that name no longer exists. But the file
//! may have another name. Many programs write to a temporary name, then link(2) the final name and unlink(2) the
//! temporary one (maildirs, lock files, git). So we search where such programs put the final name: in the same
//! directory and in those beside it.
//!
//! NFS keeps a deleted file under a *silly name* while it is open, and the node that has deleted it removes that name at
//! its last close. So such a name does not count.

use crate::files::identity::NFS;
use crate::files::{NestFiles, Renaming, is_on_nfs, proc_fd, relative};
use dunlin_sys::rights::Rights;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, ResolveFlags, linkat, openat2, renameat_with, unlinkat};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};

/// What a link in /proc shows before the name of a memfd.
pub(crate) const MEMORY: &[u8] = b"/memfd:";
/// What the kernel appends to the path of a file that has lost its name.
pub const DELETED: &[u8] = b" (deleted)";
/// The most directory entries that are searched. In larger directories, the file may not be found.
const MAX_ENTRIES: usize = 50_000;
/// Where each nest has a file system of its own.
pub(crate) const SHM: &[u8] = b"/dev/shm/";
pub(crate) const TMPFS_MAGIC: i64 = 0x0102_1994;

/// Whether a file is in the nest's /dev/shm. `link` is a magic link of /proc.
pub(crate) fn is_in_shm(files: &NestFiles<'_>, link: &Path, path: &[u8]) -> io::Result<bool> {
    let device = || {
        files
            .identity(Path::new(OsStr::from_bytes(SHM)))
            .map(|(device, _)| device)
    };
    Ok(path.starts_with(SHM) && Some(std::fs::metadata(link)?.dev()) == device())
}

/// Whether a link in /proc leads to a memfd.
pub(crate) fn is_memory(target: &[u8]) -> bool {
    target.starts_with(MEMORY) && target.ends_with(DELETED)
}

/// The name of a file that is being made for a move until it gets its own, or that is being removed. `inode` is that of
/// the original.
pub fn hidden_name(tag: &str, inode: u64) -> String {
    format!(".dunlin-{tag}-{inode:x}")
}

/// Whether a path ends in a name that NFS gives to the deleted file with this inode: `.nfs`, the inode and a counter.
pub(crate) fn is_silly(path: &[u8], inode: u64) -> bool {
    let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    name.len() == 28
        && name.starts_with(b".nfs")
        && name[4..20] == *format!("{inode:016x}").as_bytes()
        && name[20..].iter().all(u8::is_ascii_hexdigit)
}

/// Renames a file unless the new name exists. NFS has no RENAME_NOREPLACE, but link(2) does not replace either.
fn rename_to_free(old: &OwnedFd, from: &OsStr, new: &OwnedFd, to: &OsStr) -> Result<(), Errno> {
    match renameat_with(old, from, new, to, RenameFlags::NOREPLACE) {
        Err(Errno::INVAL) => {
            linkat(old, from, new, to, AtFlags::empty())?;
            unlinkat(old, from, AtFlags::empty())
        }
        renamed => renamed,
    }
}

/// The result of looking for a file's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Name {
    /// The file exists under this path.
    Is(Vec<u8>),
    /// The file has no name any more. This was the last one.
    Was(Vec<u8>),
    /// The file has a name, but it was not found.
    Unknown,
}

/// Finds the name of the file behind a magic link of /proc. `target` is the link's target.
pub fn name_of(files: &NestFiles<'_>, link: &Path, target: &[u8]) -> io::Result<Name> {
    let last = target.strip_suffix(DELETED).unwrap_or(target);
    // /proc keeps a name in /dev/shm that another node has changed.
    let is_current = last == target && !target.starts_with(SHM);
    if is_current && !target.windows(5).any(|part| part == b"/.nfs") {
        return Ok(Name::Is(target.to_vec()));
    }
    let meta = std::fs::metadata(link)?;
    let has_silly_name = is_silly(last, meta.ino()) && rustix::fs::statfs(link)?.f_type == NFS;
    if is_current && !has_silly_name {
        return Ok(Name::Is(target.to_vec()));
    }
    if meta.nlink() <= u64::from(has_silly_name) {
        return Ok(Name::Was(last.to_vec()));
    }
    let file = (meta.dev(), meta.ino());
    // The real name may end in " (deleted)".
    let (name, last) = (Path::new(OsStr::from_bytes(target)), Path::new(OsStr::from_bytes(last)));
    let is_it = |path: &Path| files.identity(path).is_some_and(|found| found == file);
    if !has_silly_name && is_it(name) {
        return Ok(Name::Is(target.to_vec()));
    }
    let mut left = MAX_ENTRIES;
    let directory = last.parent().unwrap_or(Path::new("/"));
    let mut found = files.search(directory, file, &mut left, &mut Vec::new());
    // Search the directories beside it. For instance, a maildir has `new` and `cur` beside `tmp`.
    if found.is_none()
        && let Some(above) = directory.parent()
    {
        let mut beside = Vec::new();
        found = files.search(above, file, &mut left, &mut beside);
        let mut beside = beside.iter().filter(|other| *other != directory);
        found = found.or_else(|| beside.find_map(|other| files.search(other, file, &mut left, &mut Vec::new())));
    }
    Ok(match found {
        Some(path) => Name::Is(path.into_os_string().into_encoded_bytes()),
        None => Name::Unknown,
    })
}

impl NestFiles<'_> {
    /// Whether anything exists under this path.
    pub fn has(&self, path: &[u8]) -> bool {
        self.identity(Path::new(OsStr::from_bytes(path))).is_some()
    }

    /// Whether anything exists under this path. A symbolic link is not followed.
    pub(crate) fn is_taken(&self, path: &[u8]) -> bool {
        self.locate(path).is_some()
    }

    /// A descriptor with O_PATH of what has this path.
    pub(super) fn locate(&self, path: &[u8]) -> Option<OwnedFd> {
        let how = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let (start, rest) = self.start_of(path);
        openat2(start, rest, how, Mode::empty(), resolve).ok()
    }

    /// Gives a hidden file its own name.
    pub fn carry_out(&self, renaming: &Renaming) -> io::Result<()> {
        let rights = &renaming.rights;
        let ((old, from), (new, to)) = (
            self.place_for(&renaming.from, rights)?,
            self.place_for(&renaming.to, rights)?,
        );
        let rename = || match renaming.replaces {
            true => renameat_with(&old, from, &new, to, RenameFlags::empty()),
            false => rename_to_free(&old, from, &new, to),
        };
        Ok(rights.lend(rename)??)
    }

    /// Removes a hidden file that has not got its own name.
    pub fn remove_hidden(&self, renaming: &Renaming) -> io::Result<()> {
        let (directory, name) = self.place_for(&renaming.from, &renaming.rights)?;
        let remove = || unlinkat(&directory, name, AtFlags::empty());
        match renaming.rights.lend(remove).map_err(io::Error::from)? {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes the name of an open file, if the path still leads to it.
    pub(crate) fn remove_own(&self, path: &[u8], file: &File) -> io::Result<()> {
        let stat = rustix::fs::fstat(file)?;
        self.unlink(path, (stat.st_dev, stat.st_ino))
    }

    /// Removes the name of a file with the rights of its user, if the path still leads to the file with this device and inode.
    ///
    /// On NFS the name stays until the destination's file replaces it. A client that missed the name for a moment would
    /// remember that for a minute.
    pub fn remove(&self, path: &[u8], file: (u64, u64), rights: &Rights) -> io::Result<()> {
        if self.is_in_nfs(path, rights) {
            return Ok(());
        }
        rights.lend(|| self.unlink(path, file)).map_err(io::Error::from)?
    }

    /// Whether the directory of a path exists, and is on NFS.
    pub(super) fn is_in_nfs(&self, path: &[u8], rights: &Rights) -> bool {
        self.place_for(path, rights)
            .is_ok_and(|(directory, _)| is_on_nfs(directory.as_fd()))
    }

    /// On a shared file system, the destination may give the name to its new file at the same time. So this first takes the
    /// file away from its name, and puts it back if it is another one.
    fn unlink(&self, path: &[u8], file: (u64, u64)) -> io::Result<()> {
        if self.identity(Path::new(OsStr::from_bytes(path))) != Some(file) {
            return Ok(());
        }
        self.unlink_found(path, file)
    }

    /// The rest of [`NestFiles::unlink`], after the path has led to the file.
    fn unlink_found(&self, path: &[u8], file: (u64, u64)) -> io::Result<()> {
        let (directory, name) = self.place(path)?;
        let aside = hidden_name("removed", file.1);
        match renameat_with(&directory, name, &directory, &aside, RenameFlags::empty()) {
            Err(Errno::NOENT) => return Ok(()),
            moved => moved?,
        }
        let stat = rustix::fs::statat(&directory, &aside, AtFlags::SYMLINK_NOFOLLOW)?;
        if (stat.st_dev, stat.st_ino) != file {
            match rename_to_free(&directory, aside.as_ref(), &directory, name) {
                // The name was given away once more.
                Err(Errno::EXIST) => {}
                put_back => return Ok(put_back?),
            }
        }
        Ok(unlinkat(&directory, &aside, AtFlags::empty())?)
    }

    /// Like [`NestFiles::place`], also where a file server takes root for nobody.
    pub(crate) fn place_for<'p>(&self, path: &'p [u8], rights: &Rights) -> io::Result<(OwnedFd, &'p OsStr)> {
        match self.place(path) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => rights.lend(|| self.place(path))?,
            found => found,
        }
    }

    /// The directory of a path, and the name in it.
    pub fn place<'p>(&self, path: &'p [u8]) -> io::Result<(OwnedFd, &'p OsStr)> {
        let (start, path) = self.start_of(path);
        let how = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let directory = openat2(start, directory.unwrap_or(Path::new(".")), how, Mode::empty(), resolve)?;
        Ok((directory, name))
    }

    /// The device and inode of the file under a path.
    pub(super) fn identity(&self, path: &Path) -> Option<(u64, u64)> {
        let stat = rustix::fs::fstat(self.locate(path.as_os_str().as_bytes())?).ok()?;
        Some((stat.st_dev, stat.st_ino))
    }

    /// Searches a directory for a file, and adds its subdirectories to `directories`.
    fn search(
        &self,
        directory: &Path,
        file: (u64, u64),
        left: &mut usize,
        directories: &mut Vec<PathBuf>,
    ) -> Option<PathBuf> {
        let how = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let path = relative(directory.as_os_str().as_bytes());
        let open = openat2(self.root(), path, how, Mode::empty(), resolve).ok()?;
        for entry in std::fs::read_dir(proc_fd(&open)).ok()?.flatten() {
            *left = left.checked_sub(1)?;
            let path = directory.join(entry.file_name());
            let is_name = entry.ino() == file.1 && !is_silly(entry.file_name().as_bytes(), file.1);
            if is_name && self.identity(&path) == Some(file) {
                return Some(path);
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(path);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};
    use std::os::fd::AsFd;

    #[test]
    fn a_file_that_was_linked_elsewhere_is_found() {
        let root = File::open("/").unwrap();
        let files = NestFiles::new(root.as_fd(), &[]);
        let top = std::env::temp_dir().canonicalize().unwrap();
        let top = top.join(format!("dunlin-names-{}", std::process::id()));
        for directory in ["tmp", "new", "far/away"] {
            fs::create_dir_all(top.join(directory)).unwrap();
        }
        let (first, second) = (top.join("tmp/1"), top.join("new/1"));
        let file = File::create(&first).unwrap();
        let name = || {
            let link = proc_fd(&file);
            let target = fs::read_link(&link).unwrap().into_os_string().into_encoded_bytes();
            name_of(&files, &link, &target).unwrap()
        };
        let is = |path: &Path| Name::Is(path.as_os_str().as_bytes().to_vec());
        assert_eq!(name(), is(&first));
        fs::hard_link(&first, &second).unwrap();
        fs::remove_file(&first).unwrap();
        assert_eq!(name(), is(&second));
        fs::rename(&second, top.join("far/away/1")).unwrap();
        assert_eq!(name(), Name::Unknown);
        fs::remove_dir_all(&top).unwrap();
        assert_eq!(name(), Name::Was(first.as_os_str().as_bytes().to_vec()));
    }

    #[test]
    fn a_file_that_has_taken_the_name_meanwhile_keeps_it() {
        let root = File::open("/").unwrap();
        let files = NestFiles::new(root.as_fd(), &[]);
        let top = std::env::temp_dir().canonicalize().unwrap();
        let top = top.join(format!("dunlin-names-taken-{}", std::process::id()));
        fs::create_dir_all(&top).unwrap();
        let (path, new) = (top.join("socket"), top.join("new"));
        let identity = |path: &Path| fs::metadata(path).map(|meta| (meta.dev(), meta.ino())).unwrap();
        File::create(&path).unwrap();
        let old = identity(&path);
        File::create(&new).unwrap();
        let taker = identity(&new);
        fs::rename(&new, &path).unwrap();
        let name = path.as_os_str().as_bytes();
        files.unlink_found(name, old).unwrap();
        assert_eq!(identity(&path), taker);
        files.unlink(name, taker).unwrap();
        assert_eq!(fs::read_dir(&top).unwrap().count(), 0);
        fs::remove_dir_all(&top).unwrap();
    }
}
