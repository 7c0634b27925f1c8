//! Gives a blank the written pages of its private file mappings, from its plan, its parent's plan or a fork.

use super::{Blank, Forked};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Essence, Plan};
use dunlin_process::memory::edits::{self, PageStore};
use dunlin_process::memory::runs::{addresses, are_sound};
use dunlin_sys::{PAGE, vmcopy};
use std::sync::Arc;

/// So many pages are written by one call. They stay in the CPU's cache.
const PAGES_AT_ONCE: usize = 16;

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
        let is_lacking = |(address, page): &(&u64, &Arc<[u8]>)| {
            let inherited = forked
                .files
                .filter(|_| self.inherited.overlaps(**address, **address + 1));
            inherited.and_then(|it| it.pages.get(address)) != Some(page)
        };
        let lacking = Vec::from_iter(self.file_pages.iter().filter(is_lacking));
        let runs = lacking.chunk_by(|one, next| one.0 + PAGE == *next.0);
        for run in runs.flat_map(|run| run.chunks(PAGES_AT_ONCE)) {
            let bytes = Vec::from_iter(run.iter().map(|(_, page)| &page[..])).concat();
            vmcopy::write(&self.memory, *run[0].0, &bytes).during(self.tracee.pid, "writing pages of file mappings")?;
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
