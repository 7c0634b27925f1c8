//! Finds, lists, makes and removes names.

use super::{CallContext, Server, Step};
use dunlin_files::errno;
use dunlin_files::local::{link_of, stat_at};
use dunlin_files::shm::service::BY_HANDLE;
use dunlin_files::shm::store::{self, StoreEntry, handle_of, is_hidden, is_shown, open_below};
use dunlin_files::shm::wire::{ShmAnswer, ShmCall, StoreHandle, StoreName};
use dunlin_files::wire::{EntryName, NodeAttributes, ROOT};
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags, RenameFlags};
use rustix::io::{Errno, Result};
use std::cell::OnceCell;
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// The most entries in the open directories of one user.
const MAX_LISTED: usize = 4 << 20;
/// What readdir(3) shows for a file of another node.
const UNKNOWN_INODE: u64 = u32::MAX as u64;

/// So many high bits of a directory's handle tell which service has opened it.
const LIFE_BITS: u32 = 16;

/// The entries that an open directory had at its first read, and the user who has read them.
pub(super) struct Listing(Arc<[StoreEntry]>, u32);

/// An inode that a program makes.
#[derive(Default)]
pub(in crate::shm) struct NewInode {
    /// The type and the permissions.
    pub mode: u32,
    pub umask: u32,
    pub device: u32,
    /// The target of a symbolic link.
    pub target: Vec<u8>,
}

/// A name with its directory, and the node of that directory.
struct Place<'a>(OwnedFd, &'a [u8], u64);

impl Place<'_> {
    fn entry(&self) -> Result<Option<OwnedFd>> {
        match open_below(&self.0, self.1) {
            Err(Errno::NOENT) => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn name(&self) -> Result<StoreName> {
        Ok(StoreName(handle_of(&self.0)?, self.1.to_vec()))
    }

    /// An empty name makes a file without one.
    fn make(&self, new: &NewInode) -> Result<OwnedFd> {
        let Place(directory, name, _) = self;
        let inherits = store::extended(directory, Some(b"system.posix_acl_default")).is_ok();
        let mode = Mode::from_raw_mode(if inherits { new.mode } else { new.mode & !new.umask });
        let how = OFlags::RDWR | OFlags::CLOEXEC;
        match FileType::from_raw_mode(new.mode) {
            _ if name.is_empty() => return fs::openat(directory, ".", how | OFlags::TMPFILE, mode),
            FileType::RegularFile => return fs::openat(directory, *name, how | OFlags::CREATE | OFlags::EXCL, mode),
            FileType::Directory => fs::mkdirat(directory, *name, mode),
            FileType::Symlink => fs::symlinkat(&new.target[..], directory, *name),
            kind => fs::mknodat(directory, *name, kind, mode, new.device.into()),
        }?;
        open_below(directory, name)
    }
}

impl Server {
    pub fn open_directory(&self) -> u64 {
        self.life << (u64::BITS - LIFE_BITS) | dunlin_sys::random() >> LIFE_BITS
    }

    fn has_opened(&self, handle: u64) -> bool {
        (handle ^ self.life << (u64::BITS - LIFE_BITS)).leading_zeros() >= LIFE_BITS
    }

    pub fn close_directory(&self, handle: u64) {
        lock(&self.listings).remove(&handle);
    }
}

impl CallContext<'_> {
    fn place<'a>(&self, at: &'a EntryName) -> Result<Place<'a>> {
        // The first kind of name is never listed, and the second leads the daemon to another inode.
        if [store::UNFINISHED, BY_HANDLE]
            .iter()
            .any(|own| at.name.starts_with(own.as_bytes()))
            && !self.is_daemon()
        {
            return Err(Errno::INVAL);
        }
        let directory = self.server.file(at.parent);
        Ok(Place(
            directory.map_err(|error| if error == Errno::STALE { Errno::NOENT } else { error })?,
            &at.name,
            at.parent,
        ))
    }

    /// Whether another node may have or make this name, whatever has it here.
    fn is_contested(&self, place: &Place<'_>) -> Result<bool> {
        Ok(!(place.2 == ROOT && self.server.monopoly.covers(place.1)) && self.is_public(&place.0)?)
    }

    /// What a service has made for this very call before it was killed. The kernel has kept the directory locked since it
    /// found the name missing, and what the daemon adds has a label or another's content.
    fn made_before(&self, place: &Place<'_>, new: &NewInode) -> Result<Option<OwnedFd>> {
        let Some(entry) = (self.is_resent() && !place.1.is_empty()).then(|| place.entry()) else {
            return Ok(None);
        };
        let kind = FileType::from_raw_mode(new.mode);
        let is_new = |stat: fs::Stat| {
            (FileType::from_raw_mode(stat.st_mode), stat.st_uid) == (kind, self.caller.user)
                && (kind != FileType::RegularFile || stat.st_size == 0)
        };
        Ok(entry?.filter(|it| fs::fstat(it).is_ok_and(is_new) && store::label_of(it) == Ok(None)))
    }

    /// Whether another node may have this name.
    fn is_common(&self, place: &Place<'_>) -> Result<bool> {
        match place.entry()? {
            Some(entry) => Ok(self.label(&entry)?.is_some()),
            None => Ok(!is_hidden(place.1) && self.is_contested(place)?),
        }
    }

    fn handle_in(&self, name: &[u8]) -> Option<StoreHandle> {
        let numbers = str::from_utf8(name)
            .ok()?
            .strip_prefix(BY_HANDLE)
            .filter(|_| self.is_daemon())?;
        let numbers: Vec<u8> = numbers.split('-').map_while(|it| it.parse().ok()).collect();
        numbers
            .split_first()
            .map(|(kind, bytes)| StoreHandle((*kind).into(), bytes.to_vec()))
    }

    pub fn look_up(&mut self, at: &EntryName) -> Result<NodeAttributes> {
        let (server, place) = (self.server, self.place(at)?);
        if let Some(handle) = self.handle_in(&at.name) {
            return server.enter(&server.store.find(&handle)?);
        }
        let above = OnceCell::new();
        let step = |it: &Self| match place.entry()?.map(|entry| server.enter(&entry)) {
            None if is_hidden(place.1) || !it.is_contested(&place)? => Err(Errno::NOENT),
            None if at.parent == ROOT && server.monopoly.is_due() => Ok(Step::Ask(ShmCall::Monopolize)),
            None | Some(Err(Errno::STALE)) => {
                // They may change while the daemon asks the other nodes.
                above.get_or_init(|| server.store.path_of(&place.0).and_then(|it| server.rights_down_to(&it)));
                Ok(Step::Ask(ShmCall::Lookup(place.name()?)))
            }
            Some(found) => found.map(Step::Done),
        };
        self.settle(step, |answer| match answer {
            ShmAnswer::Elsewhere(path, facts) => {
                server.enter_stub(path, facts, above.get().cloned().ok_or(Errno::IO)??)
            }
            _ => Err(Errno::IO),
        })
    }

    /// Returns the new inode, too. A file without a name lasts only while it is open.
    pub fn make(&mut self, at: &EntryName, new: &NewInode) -> Result<(NodeAttributes, OwnedFd)> {
        let (place, owner) = (
            self.place(at)?,
            Rights {
                capabilities: u64::MAX,
                ..self.caller.least_rights()
            },
        );
        let is_shown = !at.name.is_empty() && is_shown(&at.name, FileType::from_raw_mode(new.mode));
        let step = |it: &Self| match is_shown && it.reservation.is_none() && it.is_contested(&place)? {
            true => Ok(Step::Ask(ShmCall::Reserve(place.name()?))),
            false => owner.lend(|| place.make(new)).map_err(errno)?.map(Step::Done),
        };
        let file = match self.made_before(&place, new)? {
            Some(file) => file,
            None => self.settle(step, |_| Err(Errno::IO))?,
        };
        Ok((self.server.enter(&file)?, file))
    }

    pub fn link(&mut self, node: u64, at: &EntryName) -> Result<NodeAttributes> {
        let (file, place) = (self.server.file(node)?, self.place(at)?);
        let is_linked = || {
            place
                .entry()
                .is_ok_and(|it| it.and_then(|it| fs::fstat(it).ok()).is_some_and(|it| it.st_ino == node))
        };
        self.carry_out(|it| match it.label(&file)? {
            _ if it.is_resent() && is_linked() => Ok(Step::Done(())),
            Some(_) => Ok(Step::Ask(ShmCall::Link(handle_of(&file)?, place.name()?))),
            None if it.reservation.is_none() && it.is_common(&place)? => Ok(Step::Ask(ShmCall::Reserve(place.name()?))),
            None => fs::linkat(CWD, link_of(&file), &place.0, place.1, AtFlags::SYMLINK_FOLLOW).map(Step::Done),
        })?;
        self.server.enter(&file)
    }

    pub fn remove(&mut self, at: &EntryName, is_directory: bool) -> Result<()> {
        if self.handle_in(&at.name).is_some() {
            return Ok(());
        }
        let (place, how) = (
            self.place(at)?,
            if is_directory {
                AtFlags::REMOVEDIR
            } else {
                AtFlags::empty()
            },
        );
        let old = place.entry()?;
        let removed = self.carry_out(|it| match it.is_common(&place)? {
            true => Ok(Step::Ask(ShmCall::Remove(place.name()?, is_directory))),
            false => fs::unlinkat(&place.0, place.1, how).map(Step::Done),
        });
        self.end_removal(old, removed)
    }

    pub fn rename(&mut self, from: &EntryName, to: &EntryName, flags: u32) -> Result<()> {
        let (from, to, how) = (self.place(from)?, self.place(to)?, RenameFlags::from_bits_retain(flags));
        let old = to.entry()?;
        // A private target needs the claim too, because another node may be replacing it.
        let needs_claim =
            |it: &Self| -> Result<bool> { Ok(it.is_contested(&to)? || it.is_common(&from)? || it.is_common(&to)?) };
        let renamed = self.carry_out(|it| match needs_claim(it)? {
            _ if it.may_be_done() && how.contains(RenameFlags::EXCHANGE) => Err(Errno::IO),
            true => Ok(Step::Ask(ShmCall::Rename(from.name()?, to.name()?, flags))),
            false => fs::renameat_with(&from.0, from.1, &to.0, to.1, how).map(Step::Done),
        });
        self.end_removal(old, renamed)
    }

    /// `old` is the inode that had the name.
    fn end_removal(&self, old: Option<OwnedFd>, result: Result<()>) -> Result<()> {
        if let Some(old) = old
            && let Ok(stat) = fs::fstat(&old)
            && stat.st_nlink == 0
        {
            self.server.keep(stat.st_ino, old, result.is_ok());
        }
        // A name is missing if a daemon or a service has taken it away just before its death.
        if self.may_be_done() && result == Err(Errno::NOENT) {
            Ok(())
        } else {
            result
        }
    }

    /// The entries of an open directory. A read from its start sees it anew.
    pub fn list(&mut self, node: u64, handle: u64, is_start: bool) -> Result<Arc<[StoreEntry]>> {
        if let Some(known) = lock(&self.server.listings).get(&handle).filter(|_| !is_start) {
            return Ok(known.0.clone());
        }
        // An offset means nothing in a new listing, which would miss names.
        if !is_start && !self.server.has_opened(handle) {
            return Err(Errno::IO);
        }
        let directory = self.server.file(node)?;
        let step = |it: &Self| match it.is_public(&directory)? {
            true => Ok(Step::Ask(ShmCall::List(handle_of(&directory)?))),
            false => store::list(&directory).map(Step::Done),
        };
        let entries = self.settle(step, |answer| {
            let ShmAnswer::Entries(all) = answer else {
                return Err(Errno::IO);
            };
            let own: HashMap<_, _> = store::list(&directory)?
                .into_iter()
                .map(|it| (it.name, it.inode))
                .collect();
            let entry = |(name, mode)| StoreEntry {
                inode: own.get(&name).copied().unwrap_or(UNKNOWN_INODE),
                kind: FileType::from_raw_mode(mode),
                name,
            };
            Ok(all.into_iter().map(entry).collect())
        })?;
        let dots = [
            (".", node),
            ("..", stat_at(&directory, b"..").map_or(node, |it| it.stx_ino)),
        ];
        let dots = dots.map(|(name, inode)| StoreEntry {
            name: name.into(),
            inode,
            kind: FileType::Directory,
        });
        let (entries, user): (Arc<[_]>, _) = (dots.into_iter().chain(entries).collect(), self.caller.user);
        let mut listings = lock(&self.server.listings);
        if listings
            .values()
            .filter(|it| it.1 == user)
            .map(|it| it.0.len())
            .sum::<usize>()
            > MAX_LISTED
        {
            return Err(Errno::NOMEM);
        }
        listings.insert(handle, Listing(entries.clone(), user));
        Ok(entries)
    }
}
