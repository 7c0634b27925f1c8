//! Repeats the changes of other nodes in the view of a volume, so that this kernel reports them to inotify(7).
//! The view answers these calls itself, and changes nothing.

use super::Mounted;
use crate::control::{Echo, EchoKind, Expectation};
use crate::link::Link;
use crate::local::{set_times, stat_at};
use crate::wire::{EntryName, NewTime};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RenameFlags};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;

impl Mounted {
    /// A change whose directory cannot be found is left out.
    pub fn repeat(&self, link: &Link, all: &[Echo]) {
        // The kernel ends the watch of a removed directory with its last descriptor.
        let mut directories = BTreeMap::new();
        for at in all.iter().flat_map(Echo::names) {
            if let Entry::Vacant(place) = directories.entry(at.parent)
                && let Ok(found) = self.find(link, at.parent, b"/")
            {
                place.insert(found);
            }
        }
        for echo in all {
            if let Err(error) = self.repeat_one(link, echo, &directories) {
                tracing::debug!(%error, ?echo, "a change of another node is not reported to watches");
            }
        }
        // The names may have changed again since.
        for (parent, name) in BTreeSet::from_iter(all.iter().flat_map(Echo::names).map(|it| (it.parent, &it.name))) {
            let _ = directories.get(&parent).map(|it| stat_at(it, name));
        }
    }

    fn repeat_one(&self, link: &Link, echo: &Echo, directories: &BTreeMap<u64, OwnedFd>) -> io::Result<()> {
        let above = |at: &EntryName| directories.get(&at.parent).ok_or(io::ErrorKind::NotFound);
        let expecting = |act: &dyn Fn() -> io::Result<()>| self.expecting(link, Expectation::Echo(echo.clone()), act);
        let Some(at) = &echo.at else {
            let top = self.find(link, echo.node, b"/")?;
            return expecting(&|| Ok(set_times(&top, [Some(NewTime::Now); 2])?));
        };
        // A name is one component.
        if echo
            .names()
            .any(|it| it.name.contains(&b'/') || [&b"."[..], b".."].contains(&&it.name[..]))
        {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let (directory, name, kind) = (above(at)?, &at.name[..], FileType::from_raw_mode(echo.mode));
        let open = || {
            fs::openat(
                directory,
                name,
                OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                Mode::empty(),
            )
        };
        if echo.kind == EchoKind::Closed {
            let file = self.expecting(link, Expectation::Echo(echo.clone()), || Ok(open()?))?;
            let is_ours = kind.is_file() && self.is_node(&file, echo.node);
            return is_ours
                .then(|| self.open_blank(link, &file, OFlags::WRONLY))
                .transpose()
                .map(drop);
        }
        let touch = |accessed| {
            let file = open()?;
            match self.is_node(&file, echo.node) {
                true => Ok(set_times(&file, [accessed, Some(NewTime::Now)])?),
                false => Ok(()),
            }
        };
        expecting(&|| match (&echo.kind, kind) {
            (EchoKind::Made, FileType::Directory) => Ok(fs::mkdirat(directory, name, Mode::empty())?),
            (EchoKind::Made, FileType::Symlink) => Ok(fs::symlinkat(".", directory, name)?),
            (EchoKind::Made, _) => Ok(fs::mknodat(directory, name, kind, Mode::empty(), 0)?),
            (EchoKind::Removed, FileType::Directory) => Ok(fs::unlinkat(directory, name, AtFlags::REMOVEDIR)?),
            (EchoKind::Removed, _) => Ok(fs::unlinkat(directory, name, AtFlags::empty())?),
            (EchoKind::Renamed { to, exchanges, .. }, _) => {
                let how = if *exchanges {
                    RenameFlags::EXCHANGE
                } else {
                    RenameFlags::empty()
                };
                Ok(fs::renameat_with(directory, name, above(to)?, &to.name[..], how)?)
            }
            // The kernel reports the time of modification alone as IN_MODIFY, and both times as IN_ATTRIB.
            (EchoKind::Written, _) => touch(None),
            (EchoKind::Altered | EchoKind::Closed, _) => touch(Some(NewTime::Now)),
        })
    }
}
