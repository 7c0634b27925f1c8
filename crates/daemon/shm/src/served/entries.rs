//! The calls on names and attributes.

use super::Served;
use crate::union::changes::ShmChange;
use crate::union::copies::CopyShm;
use crate::union::{NameLock, Silence, Subject, Survey};
use dunlin_files::shm::store;
use dunlin_files::shm::wire::{EntryEdit, ShmAnswer, StoreName};
use rustix::fs::{FileType, RenameFlags};
use rustix::io::{Errno, Result};
use std::os::fd::OwnedFd;

impl<'a> Served<'a> {
    pub(super) fn look_up(&self, path: Vec<u8>) -> Result<ShmAnswer> {
        let survey = self.union.find(&path)?;
        match survey.facts().cloned() {
            _ if self.sharing.shm.store.open(&path).is_ok() => {}
            _ if survey.is_absent() => return Err(Errno::NOENT),
            Some(facts) if facts.kind() == FileType::RegularFile => return Ok(ShmAnswer::Elsewhere(path, facts)),
            Some(_) => self.union.fetch(&path)?,
            None => {
                tracing::warn!(path = %path.escape_ascii(),
                    "a program cannot use a file in /dev/shm of a native nest; hint: run its users on one node");
                return Err(Errno::BUSY);
            }
        }
        Ok(ShmAnswer::Again)
    }

    /// Fails if another node has renamed a directory above a name before that was claimed.
    fn confirm(&self, name: &StoreName, path: &[u8]) -> Result<()> {
        (self.path(name)? == path).then_some(()).ok_or(Errno::AGAIN)
    }

    fn claim(&self, name: &StoreName) -> Result<(NameLock<'a>, Vec<u8>, Survey)> {
        let path = self.path(name)?;
        let (claim, survey) = self.union.claim(&Subject::Path(path.clone()), Silence::Endured)?;
        self.confirm(name, &path).map(|()| (claim, path, survey))
    }

    pub(super) fn reserve(&self, name: &StoreName) -> Result<NameLock<'a>> {
        let (claim, _, survey) = self.claim(name)?;
        survey.is_absent().then_some(claim).ok_or(Errno::EXIST)
    }

    pub(super) fn remove(&self, name: &StoreName, is_directory: bool) -> Result<()> {
        let (_claim, path, survey) = self.claim(name)?;
        check_removal(&survey, is_directory)?;
        self.change_name(path, &survey, &ShmChange::Remove)
    }

    /// The old target goes last, so that its name always leads to a file.
    pub(super) fn rename(&self, from: &StoreName, to: &StoreName, flags: u32) -> Result<()> {
        let (old, new, how) = (self.path(from)?, self.path(to)?, RenameFlags::from_bits_retain(flags));
        let subjects = [&old, &new].map(|path| Subject::Path(path.clone()));
        let _claim = self.union.claim_all(subjects.clone(), Silence::Endured)?;
        self.confirm(from, &old).and(self.confirm(to, &new))?;
        let [source, target] = subjects.map(|it| self.union.survey(&it, Silence::Endured));
        let (source, target) = (source?, target?);
        let inodes = |survey: &Survey| Vec::from_iter(survey.holders.iter().map(|(node, it)| (*node, it.inode)));
        let exchanges = how.contains(RenameFlags::EXCHANGE);
        match () {
            () if source.is_absent() => return Err(Errno::NOENT),
            () if how.contains(RenameFlags::NOREPLACE) && !target.is_absent() => return Err(Errno::EXIST),
            () if inodes(&source).iter().any(|it| inodes(&target).contains(it)) => return Ok(()),
            () if source.is_native || target.is_native => return Err(Errno::BUSY),
            () if exchanges && !source.holders.keys().eq(target.holders.keys()) => {
                return Err(Errno::INVAL);
            }
            () if exchanges => {}
            () => check_removal(
                &target,
                source.facts().is_some_and(|it| it.kind() == FileType::Directory),
            )?,
        }
        self.make_room(&source, &new)?;
        self.change_name(old, &source, &ShmChange::Rename(new.clone(), flags))?;
        match self.change_name(new, &target, &ShmChange::Remove) {
            Err(Errno::NOENT) => Ok(()),
            removed => removed,
        }
    }

    pub(super) fn link(&self, file: &OwnedFd, to: &StoreName) -> Result<()> {
        let (subject, new) = (self.subject(file)?, self.path(to)?);
        let target = Subject::Path(new.clone());
        let _claim = self
            .union
            .claim_all([subject.clone(), target.clone()], Silence::Endured)?;
        self.confirm(to, &new)?;
        let source = self.union.survey(&subject, Silence::Endured)?;
        match () {
            () if !self.union.survey(&target, Silence::Endured)?.is_absent() => return Err(Errno::EXIST),
            // The manager would take a node that has no name yet for one that has removed it.
            () if source.facts().is_some_and(|it| it.links == 0) && source.holders.len() > 1 => {
                return Err(Errno::BUSY);
            }
            () if self.has_native(&subject, &source)? => return Err(Errno::XDEV),
            () => self.make_room(&source, &new)?,
        }
        self.union
            .change(&subject, &source.holders, &ShmChange::Link(new), &self.rights()?)
    }

    pub(super) fn edit(&self, file: &OwnedFd, edit: EntryEdit) -> Result<()> {
        let subject = self.subject(file)?;
        let (_claim, survey) = self.union.claim(&subject, Silence::Endured)?;
        if self.subject(file)? != subject {
            return Err(Errno::AGAIN);
        }
        if survey.is_native {
            return Err(Errno::BUSY);
        }
        match (
            self.union
                .change(&subject, &survey.holders, &ShmChange::Edit(edit), &self.rights()?),
            subject,
        ) {
            (Err(Errno::NOENT), Subject::Segment(_)) => self.segment(file).and(Err(Errno::IO)),
            (edited, _) => edited,
        }
    }

    /// Gives all holders the directory of a new path.
    fn make_room(&self, source: &Survey, path: &[u8]) -> Result<()> {
        let copy = CopyShm {
            path: store::split(path).0.to_vec(),
        };
        source
            .holders
            .keys()
            .try_for_each(|node| self.union.order(*node, &copy))
    }

    fn change_name(&self, path: Vec<u8>, survey: &Survey, change: &ShmChange) -> Result<()> {
        if survey.is_native && survey.holders.is_empty() {
            return Err(Errno::BUSY);
        }
        self.union
            .change(&Subject::Path(path), &survey.holders, change, &self.rights()?)
    }
}

fn check_removal(survey: &Survey, is_directory: bool) -> Result<()> {
    match survey.facts().map(|it| it.kind() == FileType::Directory) {
        Some(true) if !is_directory => Err(Errno::ISDIR),
        Some(false) if is_directory => Err(Errno::NOTDIR),
        _ if survey.holders.values().any(|it| it.has_entries) => Err(Errno::NOTEMPTY),
        _ => Ok(()),
    }
}
