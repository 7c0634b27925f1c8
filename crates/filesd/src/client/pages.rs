//! Keeps the kernel from getting pages of a mapped file without an oplock, and takes them out of it again.
//!
//! A page is locked while its read waits, and an invalidation waits for each locked page. So a *sweep* leaves out the pages
//! whose reads wait. A read that comes during the sweep may be in its way. That read is answered if the sweep does not
//! advance, and another sweep follows.

use super::twins::Twins;
use dunlin_files::barrier::Raised;
use dunlin_files::wire::TERM;
use dunlin_sys::PAGE;
use dunlin_sys::mutex::{IgnorePoison, lock, lock_after};
use rustix::io::{Errno, Result};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long programs may use a new oplock before it is given back.
const SHORTEST_TURN: Duration = Duration::from_millis(2);
/// How long a recall waits for the first use of its oplock.
const USED_WITHIN: Duration = Duration::from_millis(50);
/// For how long after a recall the kernel may not read ahead.
const CONTESTED_FOR: Duration = Duration::from_millis(100);
/// How long a read waits for the first sweep. That doubles with each one.
const SWEEP_PATIENCE: Duration = Duration::from_millis(1);
/// How often a read that waits looks at its caller.
const TICK: Duration = Duration::from_millis(100);

/// The pages that this node's kernel has of one mapped file.
#[derive(Default)]
pub(super) struct Pages {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Whether the oplock is for writing. `None` without one.
    oplock: Option<bool>,
    /// Whether the kernel has the file open with O_RDWR.
    has_writer: bool,
    has_lockout: bool,
    /// At most one call asks for the oplock or gives it back.
    is_asking: bool,
    is_returning: bool,
    /// When the kernel has got its first page under this oplock.
    used_at: Option<Instant>,
    /// The reads that are being answered, and the writes of dirty pages.
    reads: usize,
    writes: usize,
    /// The offsets of the reads that wait.
    waiting: Vec<u64>,
    sweep: Option<Sweep>,
    /// The size of the file when the last oplock began.
    size: u64,
    recalls: u64,
    recalled_at: Option<Instant>,
    beside: Option<Beside>,
}

/// A process on the file's node has the file open during this oplock for writing.
struct Beside {
    /// `None` unless it can write.
    twins: Option<Twins>,
    /// Since when a barrier waits for the end of the oplock.
    awaited_since: Option<Instant>,
    _barrier: Raised,
}

struct Sweep {
    left_out: Vec<u64>,
    patience: Duration,
    advanced_at: Instant,
    is_spoiled: bool,
}

/// A read that may be answered. Keep it until the kernel has the reply.
pub(super) struct PageRead(Arc<Pages>);
/// A write of dirty pages. Keep it until the server has them.
pub(super) struct PageWrite(Arc<Pages>);

impl Pages {
    /// Returns whether the kernel may have pages that a writer must not get.
    pub fn set_writer(&self, has_writer: bool) -> bool {
        let mut state = lock(&self.state);
        state.has_writer = has_writer;
        has_writer && state.oplock == Some(false)
    }

    /// Whether the server keeps the processes of its own node from the file.
    pub fn has_lockout(&self) -> bool {
        lock(&self.state).has_lockout
    }

    /// The server's node has died.
    pub fn lose_oplock(&self) {
        let mut state = lock(&self.state);
        (state.oplock, state.has_lockout, state.beside) = (None, false, None);
    }

    /// See [`FileAnswer::Beside`](dunlin_files::wire::FileAnswer::Beside).
    pub fn set_beside(&self, has_writer: bool, barrier: Raised) {
        lock(&self.state).beside = Some(Beside {
            twins: has_writer.then(Twins::default),
            awaited_since: None,
            _barrier: barrier,
        });
    }

    /// Until when a barrier waits for the end of the oplock, and whether it is the first that does. `None` if none need wait.
    pub fn await_by_barrier(&self) -> Option<(Instant, bool)> {
        let mut state = lock(&self.state);
        let since = &mut state.beside.as_mut()?.awaited_since;
        let is_first = since.is_none();
        Some((*since.get_or_insert_with(Instant::now) + TERM, is_first))
    }

    /// Waits until the oplock for which a barrier has begun to wait has ended.
    pub fn await_end(&self, deadline: Instant) {
        let lasts = |it: &State| it.beside.as_ref().is_some_and(|it| it.awaited_since.is_some());
        let left = deadline.saturating_duration_since(Instant::now());
        drop(lock_after(&self.state, &self.changed, left, lasts));
    }

    fn with_twins<T>(&self, work: impl FnOnce(&mut Twins) -> T) -> Option<T> {
        lock(&self.state).beside.as_mut()?.twins.as_mut().map(work)
    }

    pub fn may_be_cached(&self) -> bool {
        let state = lock(&self.state);
        state.used_at.is_some() || state.reads > 0
    }

    /// How often another node has wanted the file.
    pub fn recalls(&self) -> u64 {
        lock(&self.state).recalls
    }

    /// The kernel has few places for reads ahead, so those ask at most once. They would also fetch much for a short turn.
    pub fn begin_read_ahead(self: &Arc<Self>, ask: impl FnOnce(bool) -> Result<()>) -> Option<PageRead> {
        let mut state = lock(&self.state);
        let is_calm = state.recalled_at.is_none_or(|at| at.elapsed() > CONTESTED_FOR);
        if is_calm && !state.has_oplock() && !state.is_asking && !state.is_returning {
            (state, _) = self.ask_once(state, ask);
        }
        (is_calm && state.has_oplock() && !state.is_returning).then(|| {
            state.reads += 1;
            PageRead(self.clone())
        })
    }

    /// Waits for the oplock. `page` is the offset of the page that is locked meanwhile. `ask` makes one call for an oplock to
    /// read or to write, and fails with EAGAIN if it is to be repeated.
    pub fn begin_read(
        self: &Arc<Self>,
        page: Option<u64>,
        mut ask: impl FnMut(bool) -> Result<()>,
        gives_up: impl Fn() -> bool,
    ) -> Result<PageRead> {
        let (mut state, mut looked_at) = (lock(&self.state), Instant::now());
        state.waiting.extend(page);
        let result = loop {
            if state.has_oplock() && !state.is_returning || page.is_some_and(|page| state.spoils_sweep(page)) {
                break Ok(());
            }
            if looked_at.elapsed() > TICK {
                if gives_up() {
                    break Err(Errno::INTR);
                }
                looked_at = Instant::now();
            }
            if state.is_asking || state.is_returning {
                let pause = state.sweep.as_ref().map_or(TICK, |it| it.patience);
                state = self.changed.wait_timeout(state, pause).ignore_poison().0;
                continue;
            }
            let asked;
            (state, asked) = self.ask_once(state, &mut ask);
            if asked.is_err_and(|error| error != Errno::AGAIN) {
                break asked;
            }
        };
        if let Some(at) = state.waiting.iter().position(|it| Some(*it) == page) {
            state.waiting.swap_remove(at);
        }
        state.reads += usize::from(result.is_ok());
        result.map(|()| PageRead(self.clone()))
    }

    fn ask_once(
        &self,
        mut state: MutexGuard<'_, State>,
        ask: impl FnOnce(bool) -> Result<()>,
    ) -> (MutexGuard<'_, State>, Result<()>) {
        state.is_asking = true;
        let writes = state.has_writer;
        drop(state);
        let (asked, mut state) = (ask(writes), lock(&self.state));
        state.is_asking = false;
        if asked.is_ok() {
            (state.oplock, state.has_lockout) = (Some(writes), state.has_lockout || writes);
        }
        self.changed.notify_all();
        (state, asked)
    }

    /// Has the kernel `raise` its size of the file before it gets a page. A fault beyond that size is SIGBUS, without a request.
    ///
    /// That may wait for a read of the last page. But such a read shows that the kernel knows of the page. The caller's own
    /// read reaches as far as `read_end`.
    pub fn follow_size(&self, size: u64, read_end: u64, raise: impl FnOnce() + Send + 'static) {
        if std::mem::replace(&mut lock(&self.state).size, size) != size {
            self.raise_size(size, read_end, raise);
        }
    }

    /// The same for a file that is known to have grown.
    pub fn raise_size(&self, size: u64, read_end: u64, raise: impl FnOnce() + Send + 'static) {
        let (tell, done) = std::sync::mpsc::channel::<()>();
        dunlin_files::spawn("size", move || {
            raise();
            drop(tell);
        });
        let is_known = || read_end >= size || lock(&self.state).waiting.iter().any(|page| page + PAGE >= size);
        while done.recv_timeout(SWEEP_PATIENCE) == Err(RecvTimeoutError::Timeout) && !is_known() {}
    }

    pub fn begin_write(self: &Arc<Self>) -> PageWrite {
        lock(&self.state).writes += 1;
        PageWrite(self.clone())
    }

    /// Waits for the writes of dirty pages. Returns whether there was one.
    pub fn await_writes(&self) -> bool {
        let has_writes = lock(&self.state).writes > 0;
        drop(self.lock_when(|it| it.writes == 0));
        has_writes
    }

    /// Lets the programs finish their turn after a recall.
    pub fn await_end_of_turn(&self) {
        let is_new = |it: &State| it.is_asking || it.oplock.is_some() && it.used_at.is_none();
        let used_at = lock_after(&self.state, &self.changed, USED_WITHIN, is_new).used_at;
        std::thread::sleep(used_at.map_or(Duration::ZERO, |at| SHORTEST_TURN.saturating_sub(at.elapsed())));
    }

    /// Ends the oplock. `invalidate` has the kernel write back and drop a range: an offset, and a length or 0 for the rest.
    /// `tell` learns whether the file has no writer any more.
    pub fn give_back(&self, is_recalled: bool, invalidate: impl Fn(u64, u64), tell: impl FnOnce(bool)) {
        self.lock_when(|it| !it.is_returning).is_returning = true;
        let mut patience = SWEEP_PATIENCE;
        while !self.sweep(patience, &invalidate) {
            patience = TICK.min(patience * 2);
        }
        let mut state = lock(&self.state);
        let leaves = !state.has_writer;
        (state.oplock, state.used_at, state.has_lockout) = (None, None, state.has_lockout && !leaves);
        if is_recalled {
            (state.recalls, state.recalled_at) = (state.recalls + 1, Some(Instant::now()));
        }
        drop(state);
        tell(leaves);
        let mut state = lock(&self.state);
        (state.is_returning, state.beside) = (false, None);
        self.changed.notify_all();
    }

    /// Returns whether the kernel has no page afterwards.
    fn sweep(&self, patience: Duration, invalidate: impl Fn(u64, u64)) -> bool {
        let mut state = self.lock_when(|it| !it.is_asking && it.reads == 0);
        if state.used_at.is_none() {
            return true;
        }
        let ranges = around(state.waiting.clone());
        state.sweep = Some(Sweep {
            left_out: state.waiting.clone(),
            patience,
            advanced_at: Instant::now(),
            is_spoiled: false,
        });
        drop(state);
        ranges
            .into_iter()
            .for_each(|(offset, length)| invalidate(offset, length));
        lock(&self.state).sweep.take().is_some_and(|it| !it.is_spoiled)
    }

    fn lock_when(&self, holds: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        self.changed
            .wait_while(lock(&self.state), |it| !holds(it))
            .ignore_poison()
    }
}

impl State {
    fn has_oplock(&self) -> bool {
        self.oplock >= Some(self.has_writer)
    }

    /// Whether the sweep may be waiting for this page, which the kernel is then to get.
    fn spoils_sweep(&mut self, page: u64) -> bool {
        let Some(sweep) = &mut self.sweep else { return false };
        let is_stuck = self.writes == 0 && sweep.advanced_at.elapsed() >= sweep.patience;
        let spoils = is_stuck && !sweep.left_out.contains(&page);
        sweep.is_spoiled |= spoils;
        spoils
    }
}

/// The ranges between the pages at these offsets. The last one has the length 0.
fn around(mut pages: Vec<u64>) -> Vec<(u64, u64)> {
    let (mut ranges, mut start) = (Vec::new(), 0);
    pages.sort_unstable();
    for page in pages {
        ranges.extend((start < page).then(|| (start, page - start)));
        start = page + PAGE;
    }
    ranges.push((start, 0));
    ranges
}

impl PageRead {
    /// The kernel is about to get these pages. Returns whether the oplock must end, because it has too many twins.
    pub fn note(&self, offset: u64, bytes: &[u8]) -> bool {
        self.0.with_twins(|it| it.keep(offset, bytes)) == Some(true)
    }
}

impl PageWrite {
    /// The bytes that programs have changed, as a mask. `None` if all are to be written.
    pub fn changes(&self, offset: u64, bytes: &[u8]) -> Option<Vec<u8>> {
        self.0.with_twins(|it| it.compare(offset, bytes))
    }
}

impl Drop for PageRead {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.reads -= 1;
        state.used_at.get_or_insert_with(Instant::now);
        self.0.changed.notify_all();
    }
}

impl Drop for PageWrite {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.writes -= 1;
        state.sweep.iter_mut().for_each(|it| it.advanced_at = Instant::now());
        self.0.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn a_sweep_leaves_out_the_pages_that_wait() {
        assert_eq!(around(vec![]), [(0, 0)]);
        assert_eq!(
            around(vec![3 * PAGE, 0, 4 * PAGE, 0]),
            [(PAGE, 2 * PAGE), (5 * PAGE, 0)]
        );
    }

    #[test]
    fn a_read_that_holds_up_a_sweep_is_answered_and_swept_away() {
        let (pages, sweeps) = (Arc::<Pages>::default(), Cell::new(0));
        drop(pages.begin_read(Some(0), |_| Ok(()), || false));
        let invalidate = |_, _| {
            if sweeps.replace(sweeps.get() + 1) == 0 {
                assert!(pages.begin_read_ahead(|_| Ok(())).is_none());
                assert!(pages.begin_read(Some(PAGE), |_| Err(Errno::IO), || false).is_ok());
            }
        };
        pages.give_back(true, invalidate, |_| assert_eq!(sweeps.get(), 2));
        assert_eq!(
            pages.begin_read(Some(0), |_| Err(Errno::IO), || false).err(),
            Some(Errno::IO)
        );
    }
}
