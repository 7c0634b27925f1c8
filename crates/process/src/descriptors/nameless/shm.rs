//! Restores files in the nest's /dev/shm, which keep their names.
//!
//! Such a file is made under a hidden name beside its own, and renamed after the commit. So other programs never see it half
//! filled, and an aborted move leaves nothing.

use super::make::{Made, refusal};
use super::{NamelessFile, Origin, beside};
use crate::files::{NestFiles, Renaming, hidden_name};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::rights::Rights;
use std::io;

impl NamelessFile {
    /// The path of a file in /dev/shm, and the one that it has until the commit of the move with this tag.
    pub fn paths_in_shm(&self, tag: &str) -> Option<(&[u8], Vec<u8>)> {
        let Origin::Shm(path) = &self.origin else { return None };
        Some((path, beside(path, &hidden_name(tag, self.id.1))))
    }

    /// The obstacle that the node already has a file of this name.
    pub fn taken(&self, pid: Pid, nest: &NestFiles<'_>) -> Option<Obstacle> {
        let is_taken = matches!(&self.origin, Origin::Shm(path) if nest.is_taken(path));
        is_taken.then(|| *refusal(pid, self, &io::ErrorKind::AlreadyExists.into()))
    }
}

impl Made {
    /// Returns how the files of a process get their own names. Removes those that the program has deleted since the plan.
    pub fn renamings(
        &mut self,
        files: &[NamelessFile],
        rights: &Rights,
        nest: &NestFiles<'_>,
    ) -> io::Result<Vec<(u64, Renaming)>> {
        let mut renamings = Vec::new();
        for file in files {
            let Some(one) = self.0.get_mut(&file.id) else { continue };
            let Some(hidden) = one.hidden.take() else { continue };
            match &file.origin {
                Origin::Shm(path) => renamings.push((
                    file.id.1,
                    Renaming {
                        from: hidden,
                        to: path.clone(),
                        rights: rights.clone(),
                        replaces: false,
                    },
                )),
                Origin::Deleted(_) | Origin::Memory { .. } => nest.remove_own(&hidden, &one.file)?,
            }
        }
        Ok(renamings)
    }

    /// Removes the files that have no renaming yet, because the move was aborted.
    pub fn remove_hidden(&self, nest: &NestFiles<'_>) -> io::Result<()> {
        let hidden = self
            .0
            .values()
            .filter_map(|one| Some((one.hidden.as_ref()?, &one.file)));
        hidden
            .into_iter()
            .try_for_each(|(path, file)| nest.remove_own(path, file))
    }
}
