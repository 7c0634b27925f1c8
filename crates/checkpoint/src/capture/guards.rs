//! Finds the guard pages (MADV_GUARD_INSTALL) of a process. The kernel walks the page tables for that, and most programs have
//! none. So the whole search is made before the freeze, and repeated only if its result may have changed.

use super::Source;
use super::freeze::Frozen;
use dunlin_process::memory::runs::{Run, overlaps, without};
use dunlin_process::space::Mapping;
use dunlin_sys::PAGE;
use dunlin_sys::pagemap::{Query, Range};
use std::io;
use std::time::{Duration, Instant};

/// So many bytes are searched about as fast as init answers.
const SMALL_BYTES: u64 = 64 << 20;
/// Init sees a call before the kernel makes it.
const CALL_TAKES: Duration = Duration::from_secs(5);

/// What is known of the guard pages of a process.
pub(super) enum Guards {
    Unknown,
    /// A search that began at this time has found these.
    Found(Instant, Vec<Run>),
    /// It is stopped, and has made none since these were found.
    Settled(Vec<Run>),
}

impl Frozen {
    /// Shortens the search if no program has made guard pages since the first one. `quiet_for` tells for how long that is known.
    pub fn rule_out_guards(all: &mut [Frozen], quiet_for: impl FnOnce() -> Duration) {
        let bytes = |it: &Frozen| -> u64 {
            let mappings = it.source.plan.image.space.mappings.iter();
            mappings.filter(|m| is_searched(m)).map(|m| m.end - m.start).sum()
        };
        if all.len() == 1 && bytes(&all[0]) <= SMALL_BYTES {
            return;
        }
        let quiet_for = quiet_for();
        for guards in all.iter_mut().map(|it| &mut it.source.pages.guards) {
            if let Guards::Found(at, found) = guards
                && at.elapsed() + CALL_TAKES < quiet_for
            {
                *guards = Guards::Settled(std::mem::take(found));
            }
        }
    }
}

impl Source {
    /// Searches all addresses of the running process, whose mappings may have changed since they were listed.
    pub(super) fn all_guards(&self) -> Guards {
        const END_OF_USER_SPACE: u64 = 0x7fff_ffff_f000;
        let began = Instant::now();
        let found = dunlin_sys::pagemap::scan(&self.pagemap, 0, END_OF_USER_SPACE, Query::GUARDS);
        found
            .collect::<Result<Vec<_>, _>>()
            .map_or(Guards::Unknown, |it| Guards::Found(began, runs(&it)))
    }

    /// Adds the guard pages of all other mappings to those of private file mappings.
    pub(super) fn with_other_guards(&self, of_files: Vec<Run>) -> io::Result<Vec<Run>> {
        let search = |is_wanted: &dyn Fn(&Mapping) -> bool| -> io::Result<Vec<Run>> {
            let mut all = runs(&self.scan(|m| is_searched(m) && is_wanted(m), Query::GUARDS)?);
            all.extend(&of_files);
            all.sort_unstable();
            Ok(all)
        };
        if let Guards::Settled(known) = &self.pages.guards {
            let found = search(&|m| overlaps(known, m.start, m.end))?;
            // Only mremap(2) can have brought one to another mapping. It is then missing at its old place.
            if without(known, &found).is_empty() {
                return Ok(found);
            }
        }
        search(&|_| true)
    }
}

fn is_searched(mapping: &Mapping) -> bool {
    mapping.kind.has_guards() && !mapping.kind.is_copied()
}

pub(super) fn runs<'a>(ranges: impl IntoIterator<Item = &'a Range>) -> Vec<Run> {
    ranges
        .into_iter()
        .map(|it| (it.start, (it.end - it.start) / PAGE))
        .collect()
}
