//! Lets the kernel of a volume's owner cache, while no other node reads or changes its files.
//!
//! That kernel knows of its own changes, so no file is watched. It caches for one *period* at a time. Such a call
//! ends the period, and waits until the caches are dropped.

use super::CallContext;
use super::table::stat_of;
use dunlin_files::local::since_1970;
use dunlin_files::wire::{FileAnswer, FileCall, Grant, NodeAttributes, Stamp};
use dunlin_sys::mutex::{IgnorePoison, lock, lock_after};
use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::{Errno, Result, pread};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

/// How long nothing is cached after a call of another node.
const QUIET_FOR: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct OwnCache {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    is_allowed: bool,
    is_serving: bool,
    /// The calls of other nodes that are being carried out, and when the last one has ended.
    visits: usize,
    visited_at: Option<Instant>,
    period: Option<Stamp>,
    /// A random number for the time since the last visit. Pages outlast a period while it stays.
    era: Option<u64>,
    /// The holder that has got a grant since it was last taken.
    granted: Option<u64>,
}

impl State {
    fn may_cache(&self) -> bool {
        self.is_allowed && self.is_serving && self.visits == 0
    }
}

/// A time in which the owner's kernel may cache. Drop it after the invalidation, because other nodes wait for that.
pub(crate) struct Period<'a> {
    cache: &'a OwnCache,
    pub stamp: Stamp,
}

/// A call of another node, or a handover. The owner caches nothing meanwhile.
pub(crate) struct Visit<'a>(&'a OwnCache);

/// Whether a call leaves all names, attributes and content as they are. The destination of a move prepares with these.
/// `Open` never truncates.
pub(super) fn is_harmless(call: &FileCall) -> bool {
    use FileCall::{Adopt, Attributes, Close, Forget, GetExtended, Hold, Locate, Lookup, Open, Space};
    matches!(
        call,
        Lookup(_)
            | Hold(_)
            | Forget(..)
            | Locate(_)
            | Attributes(_)
            | GetExtended { .. }
            | Space(_)
            | Open { .. }
            | Adopt(_)
            | Close(_)
    )
}

impl OwnCache {
    /// It is allowed while no program uses the files without the view. That would change them unseen.
    pub fn allow(&self, is_allowed: bool) {
        lock(&self.state).is_allowed = is_allowed;
        self.changed.notify_all();
    }

    /// Another node may become the owner while this one does not serve.
    pub(super) fn set_serving(&self, is_serving: bool) {
        lock(&self.state).is_serving = is_serving;
        self.changed.notify_all();
    }

    /// `None` if the owner is not alone within this time.
    pub fn begin(&self, within: Duration) -> Option<Period<'_>> {
        let is_early = |it: &State| !it.may_cache() || it.visited_at.is_some_and(|at| at.elapsed() < QUIET_FOR);
        let mut state = Some(lock_after(&self.state, &self.changed, within, is_early)).filter(|it| !is_early(it))?;
        let (follower, changes) = (dunlin_sys::random(), 0);
        state.era.get_or_insert(follower);
        let stamp = *state.period.insert(Stamp { follower, changes });
        Some(Period { cache: self, stamp })
    }

    pub fn visit(&self) -> Visit<'_> {
        let mut state = lock(&self.state);
        (state.visits, state.era) = (state.visits + 1, None);
        if state.period.is_some() {
            self.changed.notify_all();
            drop(self.changed.wait_while(state, |it| it.period.is_some()).ignore_poison());
        }
        Visit(self)
    }

    /// The owner's holder, if it has cached anything since the last call and does not any more.
    pub(super) fn take_has_cached(&self) -> Option<u64> {
        let mut state = lock(&self.state);
        let is_over = state.period.is_none();
        state.granted.take_if(|_| is_over)
    }

    fn period_and_era(&self) -> Option<(Stamp, u64)> {
        let state = lock(&self.state);
        state.period.zip(state.era)
    }
}

impl Period<'_> {
    /// Waits for this time. Returns `false` as soon as the period must end.
    pub fn lasts(&self, time: Duration) -> bool {
        lock_after(&self.cache.state, &self.cache.changed, time, State::may_cache).may_cache()
    }
}

impl Drop for Period<'_> {
    fn drop(&mut self) {
        lock(&self.cache.state).period = None;
        self.cache.changed.notify_all();
    }
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        (state.visits, state.visited_at) = (state.visits - 1, Some(Instant::now()));
    }
}

impl CallContext<'_> {
    /// Answers a call of the owner, with what its kernel may cache.
    pub(super) fn answer_owner(&self, call: FileCall) -> Result<FileAnswer> {
        let Some((stamp, era)) = self.movable.and_then(|it| it.turnstile.cache.period_and_era()) else {
            return self.answer(call, None);
        };
        self.movable
            .inspect(|it| lock(&it.turnstile.cache.state).granted = Some(self.holder));
        let (name, renewed, is_reader) = match call {
            FileCall::Lookup(_) => (true, None, false),
            FileCall::Renew(opening) => (false, Some(opening), false),
            FileCall::Open { flags, .. } => (false, None, Grant::may_have_content(OFlags::from_bits_retain(flags))),
            FileCall::Attributes(_) => (false, None, false),
            _ => return self.answer(call, None),
        };
        let grant = |opening: Option<u64>, attributes| Grant {
            name,
            attributes,
            content: opening.and_then(|it| self.version_of_program(it)).map(|it| it ^ era),
            ..Grant::of_nothing(stamp)
        };
        match self.answer(call, None) {
            Ok(FileAnswer::Node(found)) => {
                // A write clears these bits, and the kernel would keep them.
                let is_set_id = FileType::from_raw_mode(found.mode).is_file()
                    && Mode::from_raw_mode(found.mode).intersects(Mode::SUID | Mode::SGID);
                let grant = Some(grant(renewed, !is_set_id && !found.is_contested));
                Ok(FileAnswer::Node(NodeAttributes { grant, ..found }))
            }
            Ok(FileAnswer::Opened(opening, _)) if is_reader => {
                Ok(FileAnswer::Opened(opening, Some(grant(Some(opening), false))))
            }
            Err(Errno::NOENT) if name => Ok(FileAnswer::Missing(grant(None, false))),
            other => other,
        }
    }

    /// The ctime of a program or a library. Other files may get a shared mapping, which takes no oplock if it is cached.
    fn version_of_program(&self, opening: u64) -> Option<u64> {
        let (opening, mut magic) = (self.table.held_opening(self.holder, opening).ok()?, [0; 4]);
        pread(&opening.file, &mut magic, 0)
            .ok()
            .filter(|_| magic == *b"\x7fELF")?;
        Some(since_1970(stat_of(&opening.file).ok()?.stx_ctime).as_nanos() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_visit_waits_for_the_end_of_the_period_and_voids_the_pages() {
        let cache = OwnCache::default();
        cache.set_serving(true);
        assert!(cache.begin(Duration::ZERO).is_none());
        cache.allow(true);
        let first = cache
            .begin(Duration::ZERO)
            .and_then(|_period| cache.period_and_era())
            .unwrap();
        let period = cache.begin(Duration::ZERO).unwrap();
        assert_eq!(cache.period_and_era(), Some((period.stamp, first.1)));
        assert_ne!(period.stamp, first.0);
        std::thread::scope(|scope| {
            let visitor = scope.spawn(|| cache.visit());
            assert!(!period.lasts(Duration::from_secs(600)) && !visitor.is_finished());
            drop(period);
            let _visit = visitor.join().unwrap();
            assert!(cache.begin(Duration::ZERO).is_none());
        });
        let _period = cache.begin(QUIET_FOR).unwrap();
        assert_ne!(cache.period_and_era().unwrap().1, first.1);
    }
}
