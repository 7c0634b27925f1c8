//! Compares the descriptor table of a stopped process with its plan.

use super::mapped::{add_known, add_mapped, find_mapped};
use super::refresh::{is_volatile, refresh};
use crate::capture::{Source, descriptors, mapped_locks};
use dunlin_process::descriptors::Files;
use dunlin_process::descriptors::glimpse::Glimpse;
use dunlin_process::descriptors::met::Met;
use dunlin_process::descriptors::nameless::NamelessFile;
use dunlin_process::error::CaptureError;
use dunlin_process::space::Space;
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use std::collections::HashSet;
use std::fs::File;
use std::path::PathBuf;

impl Source {
    /// Opens the fdinfo files of large descriptor tables, so that the freeze need only read them. Opens at most `budget` files.
    pub fn open_infos(all: &mut [Source], mut budget: usize) {
        const FEW: usize = 32;
        let mut seen: HashSet<&PathBuf> = HashSet::new();
        // The freeze begins with the last process, and reads each file once.
        for Source {
            glimpses, dir, infos, ..
        } in all.iter_mut().rev()
        {
            let glimpses: &[Glimpse] = glimpses;
            let is_new = |it: &&Glimpse| {
                it.link.as_os_str().as_encoded_bytes().starts_with(b"anon_inode:") || !seen.contains(&it.link)
            };
            if glimpses.iter().filter(is_new).count() >= FEW {
                let open = |glimpse: &Glimpse| File::open(dir.path(&format!("fdinfo/{}", glimpse.number))).ok();
                *infos = glimpses.iter().take(budget).map_while(open).collect();
                budget -= infos.len();
            }
            seen.extend(glimpses.iter().map(|it| &it.link));
        }
    }

    /// Reads the tables of stopped processes side by side, before each is compared with its plan.
    pub fn glimpse_all<'a>(all: impl Iterator<Item = &'a Source>, met: &mut Met) {
        met.glimpse_all(&Vec::from_iter(
            all.map(|it| (it.host, &it.glimpses[..], &it.infos[..])),
        ));
        dunlin_process::steps::mark("tables of descriptors");
    }

    /// Returns the descriptor table and the files that travel, if they are not as in the plan. `space` is the address space,
    /// if that has changed.
    pub(crate) fn files_now(
        &mut self,
        space: Option<&Space>,
        around: &Surroundings<'_>,
        met: &mut Met,
        obstacles: &mut Vec<Obstacle>,
    ) -> Result<Option<Files>, CaptureError> {
        let needs_table = around.moving.len() > 1 || self.plan.image.files.has_served();
        let changed = met.glimpse(self.host, needs_table, &self.glimpses, &self.infos)?;
        let glimpses = changed.as_deref().unwrap_or(&self.glimpses);
        obstacles.extend(self.readings.obstacles(self.pid, glimpses));
        // The program may have closed a locked descriptor since the plan.
        let is_gone = |old: &Glimpse| {
            !glimpses
                .binary_search_by_key(&old.number, |it| it.number)
                .is_ok_and(|at| glimpses[at].link == old.link && glimpses[at].info.locks == old.info.locks)
        };
        // Only a mapping of its file keeps the lock then. An overlay may show another inode number there.
        let is_mapped = |old: &Glimpse| {
            let (inode, name) = (old.inode(), old.link.as_os_str().as_encoded_bytes());
            self.listing
                .iter()
                .any(|(it, _)| inode.is_none_or(|inode| inode == it.inode) || it.name.starts_with(name))
        };
        if !self.mapped_locks.is_empty()
            || space.is_some_and(|now| now.files != self.plan.image.space.files)
            || changed.is_some()
                && self
                    .glimpses
                    .iter()
                    .any(|it| it.link.is_absolute() && is_gone(it) && is_mapped(it))
        {
            let now = (space.unwrap_or(&self.plan.image.space), &self.listing[..]);
            self.mapped_locks = mapped_locks::look((self.pid, self.host), now, around, obstacles)?;
        }
        let owner = descriptors::Owner {
            pid: self.pid,
            host: self.host,
            around,
        };
        // The destination has the content of the plan. Without it, files are equal if nothing has changed.
        let outlines = self
            .plan
            .image
            .files
            .nameless
            .iter()
            .map(NamelessFile::outline)
            .collect();
        let nameless = std::mem::replace(&mut self.plan.image.files.nameless, outlines);
        let planned = &self.plan.image.files;
        // Something that was closed while the plan was made is missing in it, even if the same file is open again now.
        let same = changed.is_none()
            && glimpses.len() == planned.table.len()
            && planned
                .descriptions
                .iter()
                .all(|description| description.owner.is_none())
            && met.share_as(self.host, glimpses, planned.keys())?;
        let space = space.unwrap_or(&self.plan.image.space);
        if same && !is_volatile(planned) && space.carried().next().is_none() {
            descriptors::shared_since(&owner, glimpses, planned, met, obstacles)?;
            return Ok(None);
        }
        let mut files = if same {
            planned.clone()
        } else {
            let before = Some((self.glimpses.as_slice(), planned));
            descriptors::read(&owner, glimpses, before, met, obstacles)?
        };
        refresh(&owner, glimpses, &nameless, &mut files, met, obstacles)?;
        if !add_known(space, &mut files.nameless, met) {
            let carried = find_mapped(&self.dir, space)?;
            add_mapped(&owner, carried, &nameless, &mut files.nameless, met, obstacles)?;
        }
        descriptors::shared_since(&owner, glimpses, &files, met, obstacles)?;
        if let Some(glimpses) = changed {
            self.glimpses = glimpses;
        }
        if files == self.plan.image.files {
            return Ok(None);
        }
        self.planned_files = std::mem::replace(&mut self.plan.image.files, files.outline());
        Ok(Some(files))
    }
}
