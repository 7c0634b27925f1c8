//! Finds the guard pages (MADV_GUARD_INSTALL) of a process. The kernel walks the page tables for that, and most programs have
//! none. So the whole search is made before the freeze, and repeated only if its result may have changed.

use super::freeze::Frozen;
use super::{MAX_LISTED_BYTES, Source};
use dunlin_process::memory::runs::{Run, overlaps};
use dunlin_process::space::Mapping;
use dunlin_sys::PAGE;
use dunlin_sys::pagemap::{Query, Range};
use std::io;
use std::time::{Duration, Instant};

/// So many bytes are searched about as fast as init answers. In a large process, the freeze searches only mappings up to this
/// size for their first guard page, such as thread stacks.
const SMALL_BYTES: u64 = 64 << 20;
/// Init sees a call before the kernel makes it.
const CALL_TAKES: Duration = Duration::from_secs(5);

/// What is known of the guard pages of a process.
pub(super) enum Guards {
    Unknown,
    /// A search that began at this time has found these.
    Found(Instant, Vec<Run>),
    /// It is stopped, and has none.
    Absent,
}

impl Frozen {
    /// Spares the search of those processes that had no guard pages, if no program has made any since. `quiet_for` tells for how
    /// long that is known.
    pub fn rule_out_guards(all: &mut [Frozen], quiet_for: impl FnOnce() -> Duration) {
        let bytes = |it: &Frozen| -> u64 {
            let mappings = it.source.plan.image.space.mappings.iter();
            mappings
                .filter(|m| it.source.may_have_guards(m))
                .map(|m| m.end - m.start)
                .sum()
        };
        if all.len() == 1 && bytes(&all[0]) <= SMALL_BYTES {
            return;
        }
        let quiet_for = quiet_for();
        for guards in all.iter_mut().map(|it| &mut it.source.pages.guards) {
            if matches!(guards, Guards::Found(at, found) if found.is_empty() && at.elapsed() + CALL_TAKES < quiet_for) {
                *guards = Guards::Absent;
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
    pub(super) fn with_other_guards(&self, mut all: Vec<Run>) -> io::Result<Vec<Run>> {
        all.extend(runs(&self.scan(|m| self.may_have_guards(m), Query::GUARDS)?));
        all.sort_unstable();
        Ok(all)
    }

    fn may_have_guards(&self, m: &Mapping) -> bool {
        let had_some = match &self.pages.guards {
            Guards::Absent => return false,
            Guards::Unknown => false,
            Guards::Found(_, found) => overlaps(found, m.start, m.end),
        };
        let is_small = self.plan.resident_bytes <= MAX_LISTED_BYTES || m.end - m.start <= SMALL_BYTES;
        m.kind.has_guards() && !m.kind.is_copied() && (had_some || is_small)
    }
}

pub(super) fn runs<'a>(ranges: impl IntoIterator<Item = &'a Range>) -> Vec<Run> {
    ranges
        .into_iter()
        .map(|it| (it.start, (it.end - it.start) / PAGE))
        .collect()
}
