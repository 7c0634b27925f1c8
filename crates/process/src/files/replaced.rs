//! The files of a program that its destination has in another version. They travel as deleted files do, so the program goes on
//! as after an upgrade on one machine.
//!
//! So does a file that a process has opened for reading before it gave up its rights. It had that content anyway, and gains no
//! access to the destination's file.

use crate::files::{FileRef, NestFiles, is_local};
use rustix::fs::{fstat, fstatfs};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Those of one move.
pub type Replaced = BTreeSet<FileRef>;

/// Whether the package manager has installed a file. Nodes have different versions of those during an upgrade.
pub fn is_of_package(path: &Path) -> bool {
    path.starts_with("/usr") && !path.starts_with("/usr/local")
}

/// The name by which programs find any version of a library: `libz.so.1` for `libz.so.1.2.13`.
pub fn soname_of(path: &Path) -> Option<PathBuf> {
    let (stem, version) = path.file_name()?.to_str()?.split_once(".so.")?;
    let (major, _) = version.split_once('.')?;
    Some(path.with_file_name(format!("{stem}.so.{major}")))
}

/// Whether a file with this path, present or last, is one of a package that only root can change. An upgrade replaces such a
/// file, and never writes to it.
pub(crate) fn is_installed(file: impl AsFd, path: &[u8]) -> io::Result<bool> {
    if !is_of_package(Path::new(OsStr::from_bytes(path))) {
        return Ok(false);
    }
    let stat = fstat(&file)?;
    Ok(stat.st_uid == 0 && stat.st_mode & 0o022 == 0 && is_local(fstatfs(&file)?.f_type))
}

impl NestFiles<'_> {
    /// Whether a file travels, because the destination has another version of it.
    pub(crate) fn is_replaced(&self, file: &FileRef) -> bool {
        self.file_root.is_some_and(|root| root.replaced().contains(file))
    }

    /// The same for any file with this path.
    pub(crate) fn has_replaced(&self, path: &[u8]) -> bool {
        let mut all = self.file_root.into_iter().flat_map(|root| root.replaced());
        all.any(|file| file.path == path)
    }

    /// Whether this node has a library under another name, because it has another version.
    pub(super) fn has_other_version(&self, file: &FileRef) -> bool {
        soname_of(file.as_path()).is_some_and(|name| self.is_taken(name.as_os_str().as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_library_with_a_minor_version_has_another_soname() {
        let of = |path| soname_of(Path::new(path));
        assert_eq!(of("/usr/lib/libz.so.1.2.13"), Some("/usr/lib/libz.so.1".into()));
        assert_eq!(
            of("/usr/lib/libpython3.11.so.1.0"),
            Some("/usr/lib/libpython3.11.so.1".into())
        );
        assert_eq!([of("/usr/lib/libc.so.6"), of("/usr/bin/perl5.36.0")], [None, None]);
    }
}
