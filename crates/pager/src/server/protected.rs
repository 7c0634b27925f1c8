//! Gets the pages of an image that their process may not read itself, such as secrets behind PROT_NONE.
//!
//! Only a tracer can read those, see [`dunlin_sys::vmcopy`]. A running process has none, so they are *withheld* until its
//! freeze. From then on its tracer reads them, until a keeper has the memory.

use dunlin_proto::pages::PAGE_BYTES;
use dunlin_sys::{PAGE, vmcopy};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// The addresses whose pages share one word of bits.
const WINDOW: u64 = 64 * PAGE;
/// How long the tracer may be busy with other work. The client asks again after a failure.
const TRACER_PATIENCE: Duration = Duration::from_secs(30);

/// Work that only the tracer of a process can do.
pub type Errand = Box<dyn FnOnce() + Send>;

/// Gives an errand to the thread that traces the process of an image, or drops it if that thread has ended.
pub type ToTracer = Box<dyn Fn(Errand) + Send + Sync>;

/// The pages of a running process for which a client has got zeros, or nothing.
#[derive(Default)]
pub(super) struct Withheld(BTreeMap<u64, u64>);

impl Withheld {
    pub(super) fn add(&mut self, span: vmcopy::Span) {
        for address in (span.address..span.address + span.len as u64).step_by(PAGE_BYTES) {
            let offset = address % WINDOW;
            *self.0.entry(address - offset).or_default() |= 1 << (offset / PAGE);
        }
    }

    /// The first address and the number of pages of each run, in ascending order.
    pub(super) fn into_runs(self) -> Vec<(u64, u64)> {
        let mut runs: Vec<(u64, u64)> = Vec::new();
        for (window, bits) in self.0 {
            for run in crate::bits::runs(bits) {
                let address = window + run.start * PAGE;
                let length = run.end - run.start;
                match runs.last_mut() {
                    Some((start, pages)) if *start + *pages * PAGE == address => *pages += length,
                    _ => runs.push((address, length)),
                }
            }
        }
        runs
    }
}

/// Has the tracer of a stopped process read its memory.
pub(super) fn read_by_tracer(tracer: &ToTracer, mem: &Arc<File>, address: u64, into: &mut [u8]) -> io::Result<()> {
    let (answer, answered) = mpsc::channel();
    let mem = mem.clone();
    let mut bytes = vec![0; into.len()];
    tracer(Box::new(move || {
        let read = vmcopy::read(&mem, address, &mut bytes);
        // This fails if the caller has given up.
        let _ = answer.send(read.map(|()| bytes));
    }));
    let bytes = answered
        .recv_timeout(TRACER_PATIENCE)
        .map_err(|_| io::ErrorKind::TimedOut)??;
    into.copy_from_slice(&bytes);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withheld_pages_come_back_sorted_joined_and_once() {
        let mut withheld = Withheld::default();
        for (first, pages) in [(200, 1), (60, 10), (62, 70), (3, 1), (200, 1)] {
            withheld.add(vmcopy::Span {
                address: first * PAGE,
                len: pages * PAGE_BYTES,
            });
        }
        assert_eq!(withheld.into_runs(), [(3 * PAGE, 1), (60 * PAGE, 72), (200 * PAGE, 1)]);
    }
}
