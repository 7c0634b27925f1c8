//! Gives a volume the files that it had at a checkpoint. After any interruption, it can simply be done again.

use super::{Body, Entry, StoredTree, about, open, walk, xattrs_of};
use crate::checkpoints::activities::Activity;
use crate::checkpoints::content::{Attributes, FileTime};
use dunlin_archive::Packs;
use dunlin_process::files::{proc_fd, reopen};
use dunlin_sys::stat_shim::renumbering::{OldTime, Renumbered, Renumbering};
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Uid, XattrFlags};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

/// What a rollback needs beside the tree.
pub(crate) struct Rollback<'a> {
    pub(crate) top: BorrowedFd<'a>,
    pub(crate) packs: &'a Packs,
    /// Whether this machine has run since the checkpoint. A power cut can leave a file with new content and an old ctime.
    pub(crate) trusts_times: bool,
    /// The user of the volume. Only root's gets the set-user-ID files of others.
    pub(crate) user: u32,
    pub(crate) activity: &'a Activity,
}

impl StoredTree {
    /// Returns what turns the inode numbers and ctimes of the disk into those of the checkpoint.
    pub(crate) fn roll_back(&self, rollback: &Rollback<'_>) -> io::Result<Renumbering> {
        let kept = self.remove_others(rollback.top)?;
        let named = |entry: &Entry, done: io::Result<()>| done.map_err(|error| about(&self.top, &entry.path, &error));
        for entry in &self.entries {
            named(entry, rollback.restore(entry, kept.get(&entry.path[..])))?;
        }
        // Each new name has changed the time of its directory.
        for entry in self.entries.iter().filter(|it| matches!(it.body, Body::Directory)) {
            let directory = open(rollback.top, &entry.path, OFlags::DIRECTORY)?;
            named(entry, rollback.describe(entry, &directory))?;
        }
        self.renumbering(rollback.top)
    }

    /// Keeps the directories of the tree, and the very files that it had. Returns their present attributes.
    fn remove_others(&self, top: BorrowedFd<'_>) -> io::Result<BTreeMap<&[u8], Attributes>> {
        let stored = BTreeMap::from_iter(self.entries.iter().map(|entry| (&entry.path[..], entry)));
        let (mut kept, mut others) = (BTreeMap::new(), Vec::new());
        walk((top, &self.top), |path, _, now| {
            let stays = |entry: &&&Entry| match entry.body {
                Body::Directory => now.kind() == FileType::Directory,
                Body::File(_) => now.kind() == FileType::RegularFile && now.is_of_same_file(&entry.attributes),
                Body::Symlink(_) | Body::Link(_) | Body::Special(_) => false,
            };
            match stored.get(path).filter(stays) {
                Some(entry) => drop(kept.insert(&entry.path[..], now)),
                None => others.push((path.to_vec(), now.kind() == FileType::Directory)),
            }
            Ok(())
        })?;
        for (path, is_directory) in others.iter().rev() {
            let how = if *is_directory {
                AtFlags::REMOVEDIR
            } else {
                AtFlags::empty()
            };
            let removed = parent_of(top, path).and_then(|(above, name)| Ok(fs::unlinkat(above, name, how)?));
            removed.map_err(|error| about(&self.top, path, &error))?;
        }
        Ok(kept)
    }

    fn renumbering(&self, top: BorrowedFd<'_>) -> io::Result<Renumbering> {
        let nanoseconds = |(seconds, rest): FileTime| {
            seconds
                .cast_unsigned()
                .wrapping_mul(1_000_000_000)
                .wrapping_add(rest.into())
        };
        let mut rows = Vec::new();
        for entry in &self.entries {
            let (then, now) = (entry.attributes, Attributes::of(open(top, &entry.path, OFlags::PATH)?)?);
            let (own, shown) = (nanoseconds(now.changed), nanoseconds(then.changed));
            rows.push(Renumbered {
                own: now.inode,
                shown: then.inode,
                time: Some(OldTime { own: (own, own), shown }),
            });
        }
        // A new file must not get the number that is shown for another.
        let has_moved = rows.iter().any(|row| row.own != row.shown);
        let offset = rows.iter().map(|row| row.shown + 1).max().filter(|_| has_moved);
        Ok(Renumbering::new(rows, offset.unwrap_or(0)))
    }
}

/// The directory of a path, and the name in that.
fn parent_of<'p>(top: BorrowedFd<'_>, path: &'p [u8]) -> io::Result<(OwnedFd, &'p [u8])> {
    let slash = path
        .iter()
        .rposition(|byte| *byte == b'/')
        .ok_or(io::ErrorKind::InvalidData)?;
    Ok((
        open(top, &path[..slash], OFlags::PATH | OFlags::DIRECTORY)?,
        &path[slash + 1..],
    ))
}

impl Rollback<'_> {
    /// `kept` has the attributes of what is at its path.
    fn restore(&self, entry: &Entry, kept: Option<&Attributes>) -> io::Result<()> {
        let place = || parent_of(self.top, &entry.path);
        let kind = entry.attributes.kind();
        match (&entry.body, kept) {
            (Body::Directory, Some(_)) => Ok(()),
            (Body::Directory, None) => place().and_then(|(above, name)| Ok(fs::mkdirat(above, name, Mode::RWXU)?)),
            (Body::File(content), Some(now)) if self.trusts_times && content.proof == Some(*now) => Ok(()),
            (Body::File(content), _) => {
                let file = match kept {
                    Some(now) => reopen(
                        &self.find(entry, |found, _| found.is_of_same_file(now))?,
                        OFlags::WRONLY,
                    )?,
                    None => open(self.top, &entry.path, OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY)?,
                };
                content.write_to(&file.try_clone()?.into(), self.packs)?;
                self.activity.add(entry.attributes.size);
                self.describe(entry, &file)
            }
            (Body::Link(first), _) => {
                let ((from, old), (above, name)) = (parent_of(self.top, first)?, place()?);
                Ok(fs::linkat(from, old, above, name, AtFlags::empty())?)
            }
            (Body::Symlink(target), _) => {
                place().and_then(|(above, name)| Ok(fs::symlinkat(&target[..], above, name)?))?;
                self.describe_new(entry)
            }
            (Body::Special(device), _) => {
                place().and_then(|(above, name)| Ok(fs::mknodat(above, name, kind, Mode::empty(), *device)?))?;
                self.describe_new(entry)
            }
        }
    }

    /// Opens an entry with O_PATH, unless somebody has put another file in its place. `fits` also gets the number of its names.
    fn find(&self, entry: &Entry, fits: impl Fn(&Attributes, u64) -> bool) -> io::Result<OwnedFd> {
        let found = open(self.top, &entry.path, OFlags::PATH)?;
        let attributes = Attributes::of(&found)?;
        match attributes.kind() == entry.attributes.kind() && fits(&attributes, fs::fstat(&found)?.st_nlink) {
            true => Ok(found),
            false => Err(io::Error::other("another program has just replaced it")),
        }
    }

    fn describe_new(&self, entry: &Entry) -> io::Result<()> {
        self.describe(entry, &self.find(entry, |_, names| names == 1)?)
    }

    /// Gives a file the attributes of an entry. A change of the owner clears capabilities and some bits, so it comes first.
    fn describe(
        &self,
        Entry {
            attributes,
            xattrs,
            body,
            ..
        }: &Entry,
        file: &OwnedFd,
    ) -> io::Result<()> {
        let ((user, group), link) = (attributes.owner, proc_fd(file));
        fs::chownat(
            file,
            "",
            Some(Uid::from_raw(user)),
            Some(Gid::from_raw(group)),
            AtFlags::EMPTY_PATH,
        )?;
        if matches!(body, Body::Directory | Body::File(_)) {
            for name in xattrs_of(file)?.keys().filter(|name| !xattrs.contains_key(*name)) {
                fs::removexattr(&link, &name[..])?;
            }
            for (name, value) in xattrs {
                fs::setxattr(&link, &name[..], value, XattrFlags::empty())?;
            }
        }
        if !matches!(body, Body::Symlink(_)) {
            let is_trusted = [0, user].contains(&self.user) || matches!(body, Body::Directory);
            let mask = if is_trusted { 0o7777 } else { 0o777 };
            fs::chmod(&link, Mode::from_raw_mode(attributes.mode & mask))?;
        }
        Ok(fs::utimensat(file, "", &attributes.times(), AtFlags::EMPTY_PATH)?)
    }
}
