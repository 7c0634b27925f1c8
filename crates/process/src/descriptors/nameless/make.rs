//! Restores files that have travelled.
//!
//! A file may have set-user-ID bits and a foreign owner, or file capabilities, which its user could not have set. The
//! source cannot be trusted in this, because a user may show false attributes on a file system of his own (FUSE). So
//! such a file is made only where neither is honoured (a `nosuid` mount), and in a way that it can never get a name.

use crate::descriptors::nameless::{NamelessFile, Origin, beside};
use crate::descriptors::{Common, Refusal};
use crate::files::{FileId, NestFiles, hidden_name, relative, reopen};
use crate::memory::contents;
use crate::obstacle::obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::rights::Rights;
use rustix::fs::{
    MemfdFlags, Mode, OFlags, ResolveFlags, SealFlags, StatVfsMountFlags, Timespec, Timestamps, XattrFlags, fchmod,
    fchown, fcntl_add_seals, fcntl_get_seals, fcntl_setfl, flistxattr, fremovexattr, fsetxattr, fstatvfs, futimens,
    memfd_create, openat2,
};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The flags that fcntl(2) can change: O_APPEND, O_NONBLOCK, O_DIRECT, O_NOATIME and O_ASYNC.
const SETTABLE: u32 = 0o2000 | 0o4000 | 0o40_000 | 0o1_000_000 | 0o20_000;

/// The nameless files of a move.
#[derive(Default)]
pub struct Made(pub(super) BTreeMap<FileId, MadeFile>);

pub(super) struct MadeFile {
    pub(super) file: File,
    pub(super) origin: Origin,
    /// The present path of a file in /dev/shm that does not have its own name yet.
    pub(super) hidden: Option<Vec<u8>>,
    /// Whether the file has its content. Other processes of the move describe it without.
    is_filled: bool,
    /// The key of the description that uses the original descriptor of the new file.
    first: Option<u64>,
    /// The attributes that it has got last. Each process that has the file brings the same.
    applied: Option<NamelessFile>,
}

impl Made {
    /// Makes the missing files of a process and updates the others. Returns the files that had to be made anew. All
    /// their descriptions must be opened again. `is_temporary` tells whether a file was made with O_TMPFILE.
    pub fn update(
        &mut self,
        pid: Pid,
        files: &[NamelessFile],
        is_temporary: impl Fn(FileId) -> bool,
        rights: &Rights,
        nest: &NestFiles<'_>,
        tag: &str,
    ) -> io::Result<Result<Vec<FileId>, Refusal>> {
        let mut renewed = Vec::new();
        for file in files {
            let known = self
                .0
                .get(&file.id)
                .is_some_and(|one| one.origin.is_alike(&file.origin));
            if !known {
                let made = match &file.origin {
                    Origin::Memory { name, .. } => Ok((memory(name)?, None)),
                    Origin::Shm(path) => {
                        make_in_shm(path, file, rights, nest, tag).map(|(made, path)| (made, Some(path)))
                    }
                    Origin::Deleted(path) => {
                        deleted(path, file, is_temporary(file.id), rights, nest).map(|made| (made, None))
                    }
                };
                let (made, hidden) = match made {
                    Ok(made) => made,
                    Err(error) => return Ok(Err(refusal(pid, file, &error))),
                };
                let one = MadeFile {
                    file: made,
                    origin: file.origin.clone(),
                    hidden,
                    is_filled: false,
                    first: None,
                    applied: None,
                };
                if self.0.insert(file.id, one).is_some() {
                    renewed.push(file.id);
                }
            }
            if let Some(one) = self
                .0
                .get_mut(&file.id)
                .filter(|one| one.applied.as_ref() != Some(file))
            {
                one.applied = Some(file.outline());
                if let Some(extents) = &file.contents {
                    contents::write(&one.file, file.length, extents)?;
                    one.is_filled = true;
                }
                if let Some(changes) = &file.changes {
                    one.check()?;
                    contents::change(&one.file, file.length, changes)?;
                }
                if let Err(error) = restore_attributes(&one.file, file) {
                    return Ok(Err(refusal(pid, file, &error)));
                }
            }
        }
        Ok(Ok(renewed))
    }

    /// Has the next update set all attributes again, because a new mapping changes the time of access.
    pub fn forget_attributes(&mut self) {
        self.0.values_mut().for_each(|one| one.applied = None);
    }

    /// Opens a file for a mapping.
    pub fn open(&self, id: FileId, for_writing: bool) -> io::Result<OwnedFd> {
        let one = self.0.get(&id).ok_or(io::ErrorKind::NotFound)?;
        let flags = if for_writing { OFlags::RDWR } else { OFlags::RDONLY };
        Ok(reopen(&one.file, flags)?)
    }

    /// Opens a file that a process executes. It must not be open for writing, so its content cannot change afterwards.
    pub fn open_program(&mut self, id: FileId) -> io::Result<OwnedFd> {
        let one = self.0.get_mut(&id).ok_or(io::ErrorKind::NotFound)?;
        one.check()?;
        // The first description of a memfd does not count as a writer, and its seals need it.
        if !matches!(one.origin, Origin::Memory { .. }) {
            one.file = reopen(&one.file, OFlags::RDONLY)?.into();
        }
        self.open(id, false)
    }

    /// Restores the seals of memfds. Their content cannot be corrected afterwards. Fails if a file lacks its content.
    pub fn seal(&self, files: &[NamelessFile]) -> io::Result<()> {
        for file in files {
            let Some(one) = self.0.get(&file.id) else { continue };
            one.check()?;
            if let Origin::Memory { seals, .. } = &file.origin {
                // F_SEAL_SEAL forbids further seals, so all are added in one call.
                let missing = SealFlags::from_bits_retain(*seals) - fcntl_get_seals(&one.file)?;
                if !missing.is_empty() {
                    fcntl_add_seals(&one.file, missing)?;
                }
            }
        }
        Ok(())
    }
}

impl MadeFile {
    /// Fails if the file was made anew after its content came. That happens if the program renamed it while the plan was made.
    fn check(&self) -> io::Result<()> {
        match self.is_filled {
            true => Ok(()),
            false => Err(io::Error::other("a file was renamed during the move; hint: try again")),
        }
    }
}

/// Opens a description of a restored file. `key` is the description's key.
pub fn open(common: &mut Common, key: u64, id: FileId, flags: OFlags) -> io::Result<OwnedFd> {
    let one = common.nameless.0.get_mut(&id).ok_or(io::ErrorKind::NotFound)?;
    // Two properties belong only to the description that has made the file. That of a memfd does not count as a writer,
    // so the memory can be executed. And only that of a temporary file has O_TMPFILE among its flags.
    let made = matches!(one.origin, Origin::Memory { .. }) || flags.contains(OFlags::TMPFILE);
    if made && flags.bits() & 3 == OFlags::RDWR.bits() && one.first.is_none_or(|first| first == key) {
        one.first = Some(key);
        fcntl_setfl(&one.file, OFlags::from_bits_retain(flags.bits() & SETTABLE))?;
        return Ok(one.file.try_clone()?.into());
    }
    Ok(reopen(&one.file, flags)?)
}

fn memory(name: &[u8]) -> io::Result<File> {
    /// Known since Linux 6.3. It overrides `vm.memfd_noexec`. The file's mode and seals decide whether it can be
    /// executed.
    const MFD_EXEC: u32 = 0x10;
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let made = memfd_create(name, flags | MemfdFlags::from_bits_retain(MFD_EXEC));
    Ok(made.or_else(|_| memfd_create(name, flags))?.into())
}

/// Makes a file in the directory of the old one, or else in a directory for temporary files.
fn deleted(
    path: &[u8],
    file: &NamelessFile,
    is_temporary: bool,
    rights: &Rights,
    nest: &NestFiles<'_>,
) -> io::Result<File> {
    let is_own = could_have_made(rights, file);
    let mut how = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    // A deleted file can never get a name again. One that was made without a name can still get its first.
    if !is_own || !is_temporary {
        how |= OFlags::EXCL;
    }
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    let mut refused = io::Error::from(io::ErrorKind::NotFound);
    // A file of FUSE that was made with O_TMPFILE has the name "/".
    let own = match path.strip_suffix(b"//") {
        Some(directory) => relative(directory),
        None => relative(path).parent().unwrap_or(Path::new(".")),
    };
    // The file of a package belongs beside its successor, and not in the memory of a mount with `nosuid`.
    if file.is_installed && !lends_rights(file) {
        let path = Path::new("/").join(own);
        let (start, directory) = nest.start_of(path.as_os_str().as_bytes());
        if let Ok(made) = openat2(
            start,
            directory,
            how | OFlags::EXCL,
            Mode::from_raw_mode(0o600),
            resolve,
        ) {
            return Ok(made.into());
        }
    }
    for directory in [own, Path::new("var/tmp"), Path::new("tmp"), Path::new("dev/shm")] {
        let path = Path::new("/").join(directory);
        let (start, directory) = nest.start_of(path.as_os_str().as_bytes());
        let make = || openat2(start, directory, how, Mode::from_raw_mode(0o600), resolve);
        match rights.lend(make)? {
            Ok(made) if is_own || fstatvfs(&made)?.f_flag.contains(StatVfsMountFlags::NOSUID) => {
                return Ok(made.into());
            }
            Ok(_) => {}
            Err(error) => refused = error.into(),
        }
    }
    Err(refused)
}

/// Makes an empty file that will get the name `path`. Returns it with its present path.
fn make_in_shm(
    path: &[u8],
    file: &NamelessFile,
    rights: &Rights,
    nest: &NestFiles<'_>,
    tag: &str,
) -> io::Result<(File, Vec<u8>)> {
    if nest.is_taken(path) {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    if !could_have_made(rights, file) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let hidden = beside(path, &hidden_name(tag, file.id.1));
    let how = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    let open = || openat2(nest.root(), relative(&hidden), how, Mode::from_raw_mode(0o600), resolve);
    let made = rights.lend(open).map_err(io::Error::from)??;
    Ok((made.into(), hidden))
}

fn has_capabilities(file: &NamelessFile) -> bool {
    file.attributes.iter().any(|(name, _)| name.starts_with(b"security."))
}

/// Whether a process gains rights by executing a file.
fn lends_rights(file: &NamelessFile) -> bool {
    Mode::from_raw_mode(file.owner.2).intersects(Mode::SUID | Mode::SGID) || has_capabilities(file)
}

/// Whether a process with these rights could have made this file itself.
fn could_have_made(rights: &Rights, file: &NamelessFile) -> bool {
    /// CAP_CHOWN, CAP_FOWNER, CAP_FSETID and CAP_SETFCAP.
    const ANY_FILE: u64 = 1 | 1 << 3 | 1 << 4 | 1 << 31;
    let (user, group, _) = file.owner;
    rights.capabilities & ANY_FILE == ANY_FILE
        || (user == rights.user && rights.has_group(group) && !has_capabilities(file))
}

/// Sets owner, mode, attributes and times. The order matters, because some of these steps reset others.
pub(super) fn restore_attributes(made: &File, file: &NamelessFile) -> io::Result<()> {
    let (user, group, mode) = file.owner;
    fchown(
        made,
        Some(rustix::process::Uid::from_raw(user)),
        Some(rustix::process::Gid::from_raw(group)),
    )?;
    fchmod(made, Mode::from_raw_mode(mode))?;
    let mut names = vec![0u8; crate::descriptors::nameless::MAX_ATTRIBUTES];
    let length = flistxattr(made, &mut names[..]).unwrap_or(0);
    let is_left =
        |name: &&[u8]| name.starts_with(b"user.") && !file.attributes.iter().any(|(wanted, _)| wanted == name);
    for name in names[..length].split(|byte| *byte == 0).filter(is_left) {
        fremovexattr(made, name)?;
    }
    for (name, value) in &file.attributes {
        fsetxattr(made, name.as_slice(), value, XattrFlags::empty())?;
    }
    let [last_access, last_modification] = file.times.map(|(seconds, nanoseconds)| Timespec {
        tv_sec: seconds,
        tv_nsec: nanoseconds.into(),
    });
    futimens(
        made,
        &Timestamps {
            last_access,
            last_modification,
        },
    )?;
    Ok(())
}

pub(super) fn refusal(pid: Pid, file: &NamelessFile, error: &io::Error) -> Refusal {
    let name = match &file.origin {
        Origin::Deleted(path) => path,
        Origin::Memory { name, .. } => name,
        Origin::Shm(path) => {
            return Box::new(obstacle(
                pid,
                "file",
                String::from_utf8_lossy(path),
                format!("it cannot be made on the destination: {error}"),
                "remove the file of this name there, if no program needs it",
            ));
        }
    };
    Box::new(obstacle(
        pid,
        "file",
        format_args!("{} (deleted)", String::from_utf8_lossy(name)),
        format!("it has no name, and cannot be made again on the destination: {error}"),
        "close it before the move, or let its user write to /var/tmp there",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_gets_no_file_that_he_could_not_have_made() {
        let user = Rights {
            user: 1000,
            group: 1000,
            groups: vec![4],
            capabilities: 0,
        };
        let file = |user, group, attribute: Option<&str>| NamelessFile {
            id: FileId(1, 2),
            origin: Origin::Deleted(b"/tmp/x".to_vec()),
            is_installed: false,
            owner: (user, group, 0o6755),
            times: [(0, 0); 2],
            attributes: attribute.map(|name| (name.into(), Vec::new())).into_iter().collect(),
            length: 0,
            contents: None,
            changes: None,
        };
        assert!(could_have_made(&user, &file(1000, 4, Some("user.note"))));
        assert!(!could_have_made(&user, &file(0, 1000, None)));
        assert!(!could_have_made(&user, &file(1000, 0, None)));
        assert!(!could_have_made(&user, &file(1000, 1000, Some("security.capability"))));
        let root = Rights {
            user: 0,
            capabilities: u64::MAX,
            ..user
        };
        assert!(could_have_made(&root, &file(1000, 0, Some("security.capability"))));
    }
}
