//! The interface between a pager and the place where missing pages come from.
//!
//! The pager reads the events of an address space and installs pages. A [`Store`] fetches the pages and reports what
//! arrived. Its pages are those of an *image*: a move has left them behind, or the program has lent them.

use super::stock::Stock;
use crate::pool::Pool;
use dunlin_cluster::page_map::Want;
use rustix::event::PollFlags;
use rustix::fd::BorrowedFd;
use std::time::{Duration, Instant};

/// How soon a page is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// A thread waits for the page, or will soon.
    Now,
    /// The program may need the page at some time.
    Later,
}

/// What a store reports.
pub(super) enum Arrival {
    /// The store accepts requests.
    Up,
    /// The connection broke. The requests in `asked` will not be answered.
    Down { asked: Vec<Want>, why: String },
    /// The pages of `want` whose bits are set in `present` have content, in `data` one after another. The others are
    /// zeros.
    Pages { want: Want, present: u64, data: Vec<u8> },
    /// Of the pages in `from..to`, only those in `present` have content.
    Known {
        from: u64,
        to: u64,
        present: Vec<(u64, u64)>,
    },
    /// The store no longer keeps pages for us, and is of no further use.
    Released,
}

/// A source of missing pages. The family's thread drives it, and no method blocks.
pub(super) trait Store {
    /// Whether it accepts requests now.
    fn is_up(&self) -> bool;
    /// Whether it accepts another request that is not urgent.
    fn has_room(&self) -> bool;
    /// Limits the bulk requests in flight while a program faults, because a fault may have to wait for them.
    fn narrow(&mut self, narrow: bool);
    /// Takes the pages of the memory at this shared address from a stock, as far as they are up to date.
    fn add_stock(&mut self, at: u64, stock: Stock);
    /// Requests pages.
    fn request(&mut self, want: Want, urgency: Urgency);
    /// Whether it is connected and every request is answered.
    fn is_idle(&self) -> bool;
    /// Whether a request that is not urgent is unanswered.
    fn has_bulk(&self) -> bool;
    /// Whether the last pages of the bulk came mostly from a stock.
    fn is_comparing(&self) -> bool;
    /// Whether an urgent request is unanswered.
    fn is_urgent(&self) -> bool;
    /// Whether the page was requested and will arrive about as soon as after a new request.
    fn arrives_soon(&self, source: u64) -> bool;
    /// Asks which pages in these ranges (first address, number of pages) have content.
    fn survey(&mut self, ranges: Vec<(u64, u64)>);
    /// Tells the store that nobody here needs it any more. [`Arrival::Released`] follows, if need be after a new
    /// connection.
    fn release(&mut self);
    /// Sends the requests.
    fn flush(&mut self);
    /// Calls `add` for each descriptor to poll. Bulk data is announced by the bell instead.
    fn poll_set<'a>(&'a self, add: &mut dyn FnMut(BorrowedFd<'a>, PollFlags));
    /// Whether [`Store::take`] may return something without waiting. Bulk data counts only if `bulk` is set.
    fn is_ready(&self, bulk: bool) -> bool;
    /// The time until [`Store::tick`] must be called.
    fn next_tick(&self) -> Option<Duration>;
    /// Does what is due at `now`.
    fn tick(&mut self, now: Instant);
    /// The next report that belongs to requests of this urgency.
    fn take(&mut self, urgency: Urgency, pool: &mut Pool) -> Option<Arrival>;
}
