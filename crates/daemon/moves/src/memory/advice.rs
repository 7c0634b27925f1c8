//! Answers madvise(2) on shared memory: [`MADV_RELEASE_CONSISTENCY`], and MADV_REMOVE, which removes pages.
//!
//! The kernel tells the pager only that a process has dropped pages, not whether the memory has lost them. So a call on
//! memory whose pages are still coming waits until they are here. On a segment, the call fails as on memory that does not
//! support it: other nodes would keep the pages.
//!
//! The pager is not told of [`HIDING_ADVICE`] at all. So the pages of its range are fetched first.

use dunlin_nest::{Nest, Response};
use dunlin_pager::spaces::Pager;
use dunlin_process::tracee::injection::ERESTARTNOINTR;
use dunlin_shm::SharedMemory;
use dunlin_sys::seccomp::{Answerer, HIDING_ADVICE, place_of_advice};
use dunlin_sys::shared::MADV_RELEASE_CONSISTENCY;
use dunlin_sys::{PAGE, nr};
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::{Call, Handler};
use std::sync::Arc;
use std::time::Duration;

const EAGAIN: i32 = 11;
const EOPNOTSUPP: i32 = 95;
const IOV_MAX: u64 = 1024;
/// How often to check whether the process still exists.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The longest range whose pages are fetched one by one. A call on a longer one waits for all pages of its process.
const MAX_FETCHED_BYTES: u64 = 256 * PAGE;

/// The handler of madvise(2) and process_madvise(2). The nest's filter passes on only these kinds of advice.
pub fn handler(tasks: &Tasks, segments: Arc<SharedMemory>) -> Handler {
    let parts = (tasks.nest.clone(), tasks.pager.clone(), segments);
    let take = move |call: Call| {
        let (nest, pager, segments) = parts.clone();
        call.answer_by(Response::Continue, move |call| {
            match call.number(place_of_advice(call.nr)) as u32 {
                MADV_RELEASE_CONSISTENCY => relax(&segments, call),
                advice if HIDING_ADVICE.contains(&advice) => match call.nr == nr::MADVISE && fetch_range(call) {
                    true => Response::Continue,
                    false => await_pages(&nest, &pager, call),
                },
                _ if is_on_segment(&nest, &segments, call) => Response::Errno(EOPNOTSUPP),
                _ => await_pages(&nest, &pager, call),
            }
        });
    };
    Handler {
        answerer: Answerer::Advice,
        take: Box::new(take),
    }
}

fn relax(segments: &SharedMemory, call: &Call) -> Response {
    let Ok(host) = call.host() else {
        return Response::Continue;
    };
    match segments.relax(host, call.number(0), call.number(1)) {
        Ok(()) => Response::Value(0),
        Err(errno) => Response::Errno(errno.raw_os_error()),
    }
}

fn is_on_segment(nest: &Nest, segments: &SharedMemory, call: &Call) -> bool {
    let Ok(sender) = call.sender() else { return false };
    let host = nest.host_pid(sender.process).ok().flatten();
    let has = |[start, length]: [u64; 2]| host.is_some_and(|host| segments.has_at(host, start, length));
    if call.nr == nr::MADVISE {
        return has([call.number(0), call.number(1)]);
    }
    let mut ranges = vec![[[0; 8]; 2]; call.number(2).min(IOV_MAX) as usize];
    let read = call.read(call.number(1), ranges.as_flattened_mut().as_flattened_mut());
    read.is_ok() && ranges.iter().any(|it| has(it.map(u64::from_ne_bytes)))
}

/// Reads a byte of each page that a call names. Returns whether all are here then.
fn fetch_range(call: &Call) -> bool {
    let (start, length) = (call.number(0), call.number(1));
    let mut pages = (start..start.saturating_add(length)).step_by(PAGE as usize);
    length <= MAX_FETCHED_BYTES && pages.all(|page| call.read(page, &mut [0]).is_ok())
}

fn await_pages(nest: &Nest, pager: &Pager, call: &Call) -> Response {
    let Ok(sender) = call.sender() else {
        return Response::Continue;
    };
    let host = || nest.host_pid(sender.process).ok().flatten();
    let Some(space) = host().and_then(|host| pager.space_of(host, CHECK_EVERY)) else {
        return Response::Continue;
    };
    while !space.wait_moved(CHECK_EVERY) && host().is_some() {
        if call.is_interrupted().unwrap_or(true) {
            return Response::Errno(ERESTARTNOINTR);
        }
    }
    if HIDING_ADVICE.contains(&(call.number(place_of_advice(call.nr)) as u32)) {
        let named = match call.nr {
            nr::MADVISE => call.number(0)..call.number(0).saturating_add(call.number(1)),
            _ => 0..u64::MAX,
        };
        // Lent pages come only if they are touched.
        let runs = space
            .missing()
            .into_iter()
            .map(|(_, start, pages)| start..start + pages * PAGE);
        let mut pages = runs
            .flat_map(|it| it.step_by(PAGE as usize))
            .filter(|it| named.contains(it));
        if !pages.all(|page| call.read(page, &mut [0]).is_ok()) {
            return Response::Errno(EAGAIN);
        }
    }
    Response::Continue
}
