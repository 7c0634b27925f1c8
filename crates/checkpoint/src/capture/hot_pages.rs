//! Reads the pages of anonymous memory that travel in the essence.

use super::Source;
use dunlin_process::image::{Pages, ThreadImage};
use dunlin_process::memory::runs::joined;
use dunlin_process::space::{Mapping, MappingKind};
use dunlin_process::tracee::sleep;
use dunlin_sys::pagemap::{self, Query};
use dunlin_sys::ptrace::Registers;
use dunlin_sys::ptrace::registers::from_words;
use dunlin_sys::{PAGE, PAGE_BYTES, vmcopy};

/// The size of the largest structure that a repeated call reads. It may extend over two pages.
const TIMESPEC_BYTES: u64 = 16;
/// The most pages of arguments and environment that travel in the essence. The pager fetches the others.
const MAX_ARGUMENT_PAGES: usize = 32;
/// If more threads wait in calls, few of them wake up at once.
const FEW_THREADS: usize = 16;
/// A function may use so many bytes below its stack pointer.
const RED_ZONE: u64 = 128;
/// The destination writes the frame of its refuge up to so far below the stack pointer of the first thread.
const REFUGE_BELOW: u64 = 656;

impl Source {
    /// Reads the pages that will certainly be touched at once: those around the stack pointers, thread-local storage,
    /// rseq areas, robust lists, and the words that the kernel clears when a thread ends. Also those that the pager must
    /// not serve.
    pub(super) fn hot_pages(&self, threads: &[ThreadImage]) -> Vec<Pages> {
        let first = threads.first().and_then(|it| from_words(&it.registers));
        let mut wanted = first.map_or(Vec::new(), |it| vec![it.rsp.wrapping_sub(REFUGE_BELOW), it.rsp]);
        for thread in threads {
            let Some(registers) = from_words(&thread.registers) else {
                continue;
            };
            if threads.len() <= FEW_THREADS {
                wanted.extend(in_use(&registers));
            } else if (registers.orig_rax as i64) < 0 {
                wanted.extend([registers.rsp, registers.rsp.wrapping_sub(RED_ZONE)]);
            }
            wanted.extend([registers.fs_base, thread.clear_tid, thread.robust_list[0]]);
            if let Some([pointer, length, _]) = thread.rseq {
                wanted.extend([pointer, pointer + length.saturating_sub(1)]);
            }
            // The destination repeats the call during the freeze. Whatever the call reads must be there by then.
            for address in thread.sleep.iter().flat_map(sleep::reads) {
                wanted.extend([address, address.saturating_add(TIMESPEC_BYTES - 1)]);
            }
        }
        // The pager does not learn that a fork has wiped these (MADV_WIPEONFORK), and would fill them in the child.
        let is_wiped = |m: &Mapping| m.kind == MappingKind::Anonymous && m.flags.contains(b"wf");
        for range in self.scan(is_wiped, Query::CONTENT).unwrap_or_default() {
            wanted.extend((range.start..range.end).step_by(PAGE_BYTES));
        }
        self.read_hot(wanted)
    }

    /// Those that will be hot if the first thread is frozen where it was stopped before.
    pub(super) fn likely_hot_pages(&self, registers: &Registers) -> Vec<Pages> {
        let more = [
            registers.rsp.wrapping_sub(REFUGE_BELOW),
            registers.fs_base,
            registers.fs_base.wrapping_add(PAGE),
        ];
        self.read_hot([&in_use(registers)[..], &more[..]].concat())
    }

    /// Reads the pages that have these addresses, and those that every process needs.
    fn read_hot(&self, mut wanted: Vec<u64>) -> Vec<Pages> {
        let space = &self.plan.image.space;
        // Arguments and environment are read through /proc, where a missing page is no fault but reads as nothing.
        let [.., arg_start, _, _, env_end] = space.layout;
        wanted.extend(
            (arg_start & !(PAGE - 1)..env_end)
                .step_by(PAGE_BYTES)
                .take(MAX_ARGUMENT_PAGES),
        );
        // The destination renews the table of a stat shim.
        wanted.extend(crate::identities::tables(space).take(1));
        wanted.retain_mut(|address| {
            *address &= !(PAGE - 1);
            let mapping = space
                .mappings
                .get(space.mappings.partition_point(|m| m.end <= *address));
            mapping.is_some_and(|m| m.start <= *address && m.kind == MappingKind::Anonymous)
        });
        wanted.sort_unstable();
        wanted.dedup();
        // A page without content is left to the pager.
        let content = |(start, pages): (u64, u64)| {
            pagemap::scan(&self.pagemap, start, start + pages * PAGE, Query::CONTENT).flatten()
        };
        let read = |address| {
            let mut bytes = vec![0; PAGE_BYTES];
            vmcopy::read(&self.memory, address, &mut bytes).ok()?;
            Some(Pages { address, bytes })
        };
        let ranges = joined(wanted).into_iter().flat_map(content);
        ranges
            .flat_map(|it| (it.start..it.end).step_by(PAGE_BYTES))
            .filter_map(read)
            .collect()
    }
}

/// The top of a thread's stack, and what its arguments and saved registers may point to.
fn in_use(it: &Registers) -> [u64; 9] {
    let (below, above) = (it.rsp.wrapping_sub(RED_ZONE), it.rsp.wrapping_add(PAGE));
    [below, it.rsp, above, it.rdi, it.rsi, it.rdx, it.rbx, it.rbp, it.r12]
}
