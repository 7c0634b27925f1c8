//! Gives a blank the written pages of its private file mappings, from its plan, its parent's plan or a fork.

use super::{Blank, Forked};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Essence, Plan};
use dunlin_process::memory::edits::{self, PageStore};
use dunlin_process::memory::runs::{addresses, are_sound};
use dunlin_sys::vmcopy;
use std::sync::Arc;

/// All such pages of a plan.
pub(super) fn planned(plan: &Plan, parent: Option<&Blank>) -> Result<PageStore, RestoreError> {
    let unsound = || RestoreError::Unsound {
        pid: plan.image.lineage.pid,
        why: "a page that its parent does not have",
    };
    if !are_sound(&plan.parents_pages) {
        return Err(unsound());
    }
    let parents = addresses(&plan.parents_pages).map(|at| Some((at, parent?.file_pages.get(&at)?.clone())));
    let own = edits::split(&plan.file_pages).map(|(at, page)| Some((at, Arc::<[u8]>::from(page))));
    parents.chain(own).collect::<Option<PageStore>>().ok_or_else(unsound)
}

impl Blank {
    /// Writes the [`planned`] pages that it has not inherited.
    pub(super) fn fill_file_pages(&self, plan: &Plan, forked: Forked<'_>) -> Result<(), RestoreError> {
        plan.file_pages.iter().try_for_each(|run| self.check_pages(run))?;
        for (&address, page) in &self.file_pages {
            let inherited = forked.files.filter(|_| self.inherited.overlaps(address, address + 1));
            if inherited.and_then(|it| it.pages.get(&address)) != Some(page) {
                vmcopy::write(&self.memory, address, page).during(self.tracee.pid, "writing pages of file mappings")?;
            }
        }
        Ok(())
    }

    /// Makes whole pages of those in an essence that have come as differences. Call this before anything reads them.
    pub fn expand_pages(&self, plan: &Plan, essence: &mut Essence) -> Result<(), RestoreError> {
        drop(self.spare.take());
        let planned = |address| self.file_pages.get(&address).map(|it| &it[..]);
        let of_files = edits::expand(&mut essence.file_pages, &essence.file_edits, planned);
        let hot = edits::expand(&mut essence.hot_pages, &essence.hot_edits, |address| {
            plan.hot_page(address)
        });
        of_files.and(hot).ok_or(RestoreError::Unsound {
            pid: self.tracee.pid,
            why: "a malformed difference of a page",
        })
    }
}
