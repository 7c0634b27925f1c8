//! Gives prepared blanks the files that their processes have opened since the plans.

use super::{Stage, install_changed, make, served};
use crate::restore::blank::Blank;
use dunlin_process::descriptors::opened::OpenedFile;
use dunlin_process::descriptors::{Description, DescriptionKind, Descriptor, Kit};
use std::collections::HashMap;

impl Blank {
    /// Whatever fails here is left to the freeze, which may no longer need it.
    pub fn add_opened(blanks: &mut [Blank], opened: &[OpenedFile], kit: &mut Kit<'_>) {
        let mut uses = HashMap::<u64, usize>::new();
        for key in blanks.iter().flat_map(|it| it.files().keys()) {
            *uses.entry(key).or_default() += 1;
        }
        // A shared description stays, because the freeze corrects it through any one of its descriptors.
        let can_go = |it: &Description| matches!(it.kind, DescriptionKind::Served(_)) && uses.get(&it.key) == Some(&1);
        for own in opened.chunk_by(|one, next| one.pid == next.pid) {
            let Some(blank) = blanks.iter_mut().find(|it| it.tracee.pid == own[0].pid) else {
                continue;
            };
            kit.options = blank.tracee.options;
            let mut keys = Vec::new();
            for new in own {
                if blank.files().at(new.number).is_none_or(can_go)
                    && is_blank(new, kit)
                    && let Ok(Ok(fd)) = make(blank, &new.description, kit)
                {
                    enter(blank, new, kit);
                    kit.common.keep(new.description.key, fd);
                    keys.push(new.description.key);
                }
            }
            let files = std::mem::take(&mut blank.image.files);
            let installed = install_changed(vec![(blank, &files)], Stage::Complete, kit);
            blank.image.files = files;
            match installed {
                Ok(()) => served::stow(blank, &mut kit.common),
                Err(_) => keys.into_iter().for_each(|key| kit.common.forget(key)),
            }
        }
    }
}

/// Whether it gives a new blank description of a view.
fn is_blank(new: &OpenedFile, kit: &Kit<'_>) -> bool {
    let DescriptionKind::Served(served) = &new.description.kind else {
        return false;
    };
    new.number >= 0
        && !kit.common.made.contains_key(&new.description.key)
        && served.root(&kit.files).is_ok_and(|root| root.view().is_some())
}

/// Puts it into the planned table.
fn enter(blank: &mut Blank, new: &OpenedFile, kit: &mut Kit<'_>) {
    let (files, number, close_on_exec) = (&mut blank.image.files, new.number, new.close_on_exec);
    match files.table.binary_search_by_key(&number, |it| it.number) {
        Ok(at) => {
            files.table[at].close_on_exec = close_on_exec;
            let old = &mut files.descriptions[files.table[at].description as usize];
            kit.common.forget(old.key);
            old.clone_from(&new.description);
        }
        Err(at) => {
            let description = files.descriptions.len() as u32;
            files.table.insert(
                at,
                Descriptor {
                    number,
                    description,
                    close_on_exec,
                },
            );
            files.descriptions.push(new.description.clone());
        }
    }
    // No description has this key. So the freeze replaces or closes what a failed installation leaves.
    blank.installed.insert(number, (0, 0, false));
}
