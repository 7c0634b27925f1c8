//! Finds the files of a program that wakes or is restored, and makes those that a boot has removed.

use super::{Access, Attributes, FileHolder, FileNote, locate, path_of};
use dunlin_archive::Packs;
use dunlin_process::files::{FileCopy, FileId, hidden_name, in_private_directory, reopen};
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::random;
use rustix::fs::{self, AtFlags, FileType, Gid, MemfdFlags, Mode, OFlags, RenameFlags, Uid};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

const ROOT: u32 = 0;
/// The name of a file until it is complete.
const MADE: &str = "made";

/// Why a file does not fit.
#[derive(Debug, thiserror::Error)]
enum Misfit {
    #[error("it was removed since the checkpoint")]
    Removed,
    #[error("it was replaced since the checkpoint")]
    Replaced,
    #[error("the program writes it, and it was changed since the checkpoint")]
    Changed,
    #[error("a boot has removed it, and it was made again with another owner or wider rights")]
    Usurped,
    #[error(transparent)]
    Disk(#[from] io::Error),
}

impl From<rustix::io::Errno> for Misfit {
    fn from(errno: rustix::io::Errno) -> Misfit {
        Misfit::Disk(errno.into())
    }
}

/// How a program comes back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Return {
    /// A file that no process holds is not made again: another program may have consumed it.
    WakeInSameBoot,
    WakeAfterBoot,
    /// It has run on since the checkpoint, so what it has changed in /tmp and /run is rolled back.
    Restore,
}

/// The files that the processes get, by their paths. `first` is named for a file that no process holds.
pub(crate) fn find_again(
    root: BorrowedFd<'_>,
    notes: &[FileNote],
    packs: &Packs,
    (first, how): (Pid, Return),
) -> Result<BTreeMap<Vec<u8>, FileCopy>, Box<Obstacle>> {
    let mut copies = BTreeMap::new();
    let is_needed = |note: &FileNote| {
        how != Return::WakeInSameBoot || note.holder.is_some() || note.attributes.kind() == FileType::Directory
    };
    for (at, note) in notes.iter().enumerate().filter(|(_, note)| is_needed(note)) {
        let found = note.find(root, &notes[..at], packs, how).map_err(|why| {
            let pid = note.holder.as_ref().map_or(first, |it| it.pid);
            let hint = "put it back as it was, or give the program up by `dunlin stop`";
            obstacle(pid, "file", path_of(&note.path).display(), why.to_string(), hint)
        })?;
        copies.extend(found.map(|copy| (note.path.clone(), copy)));
    }
    Ok(copies)
}

impl FileNote {
    /// `earlier` has the notes of its directories.
    fn find(
        &self,
        root: BorrowedFd<'_>,
        earlier: &[FileNote],
        packs: &Packs,
        how: Return,
    ) -> Result<Option<FileCopy>, Misfit> {
        let path = path_of(&self.path);
        let mut found = locate(root, path)?;
        if found.is_none() && self.is_volatile {
            self.make(root, earlier, packs)?;
            found = locate(root, path)?;
        } else if let Some(found) = found.as_ref().filter(|_| self.is_volatile && how == Return::Restore) {
            self.roll_back(found, packs)?;
        }
        let Some(holder) = &self.holder else { return Ok(None) };
        let (then, now) = (self.attributes, found.as_ref().map(Attributes::of).transpose()?);
        let is_same = now.is_some_and(|now| now.is_of_same_file(&then));
        let is_unchanged = now.is_some_and(|now| (now.size, now.modified) == (then.size, then.modified));
        // An earlier attempt may have made it. Nobody else can give a file its owner.
        let is_remade = self.is_volatile && now.is_some_and(|now| (now.kind(), now.owner) == (then.kind(), then.owner));
        let is_its_own = is_same || is_remade && is_unchanged;
        match (found, holder.access) {
            (Some(found), _) if is_its_own && is_unchanged => self.copy(found, false),
            (Some(found), Access::Appends) if is_its_own => self.copy(found, false),
            (Some(found), Access::Reads) if is_its_own && how != Return::Restore => self.copy(found, false),
            (Some(_), Access::Writes) if is_its_own => Err(Misfit::Changed),
            // Another node has the same package.
            (Some(found), Access::Reads | Access::Executes) if self.is_like(&found, packs)? => self.copy(found, false),
            (_, Access::Reads | Access::Executes) if self.content.is_some() => self.copy(self.stand_in(packs)?, true),
            // The destination of a move would take it too, if the user may read it.
            (Some(_), Access::Reads) if is_unchanged => Ok(None),
            // A log was rotated.
            (Some(found), Access::Appends) if holder.may_append(&found)? => self.copy(found, false),
            (Some(_), _) => Err(Misfit::Replaced),
            (None, _) => Err(Misfit::Removed),
        }
    }

    /// Whether a file has the stored content, and gives it to the same users.
    fn is_like(&self, found: &OwnedFd, packs: &Packs) -> io::Result<bool> {
        let (then, now) = (self.attributes, Attributes::of(found)?);
        match self
            .content
            .as_ref()
            .filter(|_| (now.mode, now.owner) == (then.mode, then.owner))
        {
            Some(content) => content.equals(&reopen(found, OFlags::RDONLY)?.into(), packs),
            None => Ok(false),
        }
    }

    /// Gives the file at its path the stored content. Another file with another content may be another program's.
    fn roll_back(&self, found: &OwnedFd, packs: &Packs) -> Result<(), Misfit> {
        if self.content.is_none() {
            return Ok(());
        }
        // Code is in /tmp, too, and cannot be opened for writing while another program runs it.
        if self.is_like(found, packs)? {
            return Ok(fs::futimens(reopen(found, OFlags::RDONLY)?, &self.attributes.times())?);
        }
        if !Attributes::of(found)?.is_of_same_file(&self.attributes) {
            return Err(Misfit::Replaced);
        }
        Ok(self.fill(&reopen(found, OFlags::WRONLY)?.into(), packs)?)
    }

    fn copy(&self, file: OwnedFd, is_unnamed: bool) -> Result<Option<FileCopy>, Misfit> {
        let stat = fs::fstat(&file)?;
        Ok(Some(FileCopy {
            original: self.attributes.inode,
            id: FileId(stat.st_dev, stat.st_ino),
            unnamed: is_unnamed.then(|| file.into()),
        }))
    }

    /// A file without a name that has the stored content, as after an upgrade under a running program.
    fn stand_in(&self, packs: &Packs) -> io::Result<OwnedFd> {
        let name = path_of(&self.path).file_name().unwrap_or_default();
        let file = File::from(fs::memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::EXEC)?);
        self.fill(&file, packs)?;
        Ok(file.into())
    }

    /// Makes it at its path. Only root can open it until it is whole.
    fn make(&self, root: BorrowedFd<'_>, earlier: &[FileNote], packs: &Packs) -> Result<(), Misfit> {
        let path = path_of(&self.path);
        let (above, name) = path.parent().zip(path.file_name()).ok_or(Misfit::Removed)?;
        // Whoever has made a directory since the boot could read or replace what is put there.
        for directory in above.ancestors() {
            let Ok(at) = earlier.binary_search_by(|it| path_of(&it.path).cmp(directory)) else {
                continue;
            };
            let (then, now) = (
                earlier[at].attributes,
                Attributes::of(locate(root, directory)?.ok_or(Misfit::Removed)?)?,
            );
            if now.owner != then.owner || now.mode & !then.mode & 0o777 != 0 {
                return Err(Misfit::Usurped);
            }
        }
        let above = locate(root, above)?.ok_or(Misfit::Removed)?;
        Ok(self.make_as(&above, name, packs)?)
    }

    fn make_as(&self, directory: &OwnedFd, name: &OsStr, packs: &Packs) -> io::Result<()> {
        in_private_directory(directory, &hidden_name("wake", random()), ROOT, |private| {
            let made = self.make_in(private, packs);
            let publish = || {
                Ok(fs::renameat_with(
                    private,
                    MADE,
                    directory,
                    name,
                    RenameFlags::NOREPLACE,
                )?)
            };
            made.and_then(|()| publish()).inspect_err(|_| {
                let _ = fs::unlinkat(private, MADE, AtFlags::empty());
                let _ = fs::unlinkat(private, MADE, AtFlags::REMOVEDIR);
            })
        })
    }

    fn make_in(&self, private: &OwnedFd, packs: &Packs) -> io::Result<()> {
        let (user, group) = self.owner();
        match self.attributes.kind() {
            FileType::Symlink => {
                fs::symlinkat(&self.target[..], private, MADE)?;
                fs::chownat(private, MADE, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
            }
            FileType::Directory => {
                fs::mkdirat(private, MADE, Mode::RWXU)?;
                fs::chownat(private, MADE, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
                fs::chmodat(
                    private,
                    MADE,
                    Mode::from_raw_mode(self.attributes.mode),
                    AtFlags::empty(),
                )?;
            }
            _ => {
                let how = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
                self.fill(&fs::openat(private, MADE, how, Mode::RUSR)?.into(), packs)?;
            }
        }
        Ok(())
    }

    /// A copy is never set-user-ID: a user's hard link must not bring an old program back.
    fn fill(&self, file: &File, packs: &Packs) -> io::Result<()> {
        self.content.iter().try_for_each(|it| it.write_to(file, packs))?;
        let (user, group) = self.owner();
        fs::fchown(file, user, group)?;
        fs::fchmod(file, Mode::from_raw_mode(self.attributes.mode & 0o777))?;
        Ok(fs::futimens(file, &self.attributes.times())?)
    }

    fn owner(&self) -> (Option<Uid>, Option<Gid>) {
        let (user, group) = self.attributes.owner;
        (Some(Uid::from_raw(user)), Some(Gid::from_raw(group)))
    }
}

impl FileHolder {
    fn may_append(&self, file: &OwnedFd) -> io::Result<bool> {
        let is_regular = Attributes::of(file)?.kind() == FileType::RegularFile;
        Ok(is_regular
            && self
                .rights
                .lend(|| reopen(file, OFlags::WRONLY | OFlags::APPEND))?
                .is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    #[test]
    fn a_directory_that_takes_the_new_name_keeps_its_owner() {
        let path = std::env::temp_dir().join(format!("dunlin-swapped-{}", std::process::id()));
        std::fs::create_dir_all(path.join("secret")).unwrap();
        let (parent, secret) = (
            OwnedFd::from(File::open(&path).unwrap()),
            File::open(path.join("secret")).unwrap(),
        );
        let note = FileNote {
            path: Vec::new(),
            attributes: Attributes {
                owner: (1234, 1234),
                ..Attributes::of(&secret).unwrap()
            },
            holder: None,
            is_volatile: true,
            content: None,
            target: Vec::new(),
        };
        let (packs, is_over) = (Packs::default(), AtomicBool::new(false));
        let swap = || fs::renameat_with(&parent, "secret", &parent, "new", RenameFlags::EXCHANGE);
        // The secret is back in its place before each round.
        let turn = std::sync::Mutex::new(());
        let mut made = 0;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(SeqCst) {
                    let _turn = turn.lock().unwrap();
                    let _ = swap().and_then(|()| swap());
                }
            });
            for round in 0..300 {
                made += u32::from(note.make_as(&parent, "new".as_ref(), &packs).is_ok());
                let _turn = turn.lock().unwrap();
                let _ = fs::renameat(&parent, "new", &parent, round.to_string());
            }
            is_over.store(true, SeqCst);
        });
        std::fs::remove_dir_all(&path).unwrap();
        assert_eq!((made, secret.metadata().unwrap().uid()), (300, 0));
    }
}
