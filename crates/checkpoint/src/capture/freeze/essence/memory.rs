//! The pages that are sent with the essence.

use super::TIMESPEC_BYTES;
use crate::capture::freeze::Frozen;
use dunlin_process::image::{Pages, ThreadImage};
use dunlin_process::space::MappingKind;
use dunlin_process::tracee::sleep;
use dunlin_sys::PAGE;
use dunlin_sys::pagemap::{self, Query};
use dunlin_sys::ptrace::registers::from_words;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;

impl Frozen {
    /// Reads the pages that will certainly be touched at once: those around the stack pointers, thread-local storage,
    /// rseq areas, robust lists, and the words that the kernel clears when a thread ends. Also those that the pager must
    /// not serve.
    pub(super) fn hot_pages(&self, threads: &[ThreadImage]) -> Vec<Pages> {
        let mut wanted = BTreeSet::new();
        for thread in threads {
            let Some(registers) = from_words(&thread.registers) else {
                continue;
            };
            let mut add = |address: u64| {
                wanted.insert(address & !(PAGE - 1));
            };
            let few = threads.len() <= 16;
            // If many threads wait in calls, few of them wake up at once.
            if few || (registers.orig_rax as i64) < 0 {
                add(registers.rsp);
                add(registers.rsp.wrapping_sub(128));
            }
            if few {
                add(registers.rsp + PAGE);
                for word in [
                    registers.rdi,
                    registers.rsi,
                    registers.rdx,
                    registers.rbx,
                    registers.rbp,
                    registers.r12,
                ] {
                    add(word);
                }
            }
            add(registers.fs_base);
            add(thread.clear_tid);
            add(thread.robust_list[0]);
            if let Some([pointer, length, _]) = thread.rseq {
                add(pointer);
                add(pointer + length.saturating_sub(1));
            }
            // The destination repeats the call during the freeze. Whatever the call reads must be there by then.
            if let Some(sleep) = &thread.sleep {
                for address in sleep::reads(sleep) {
                    add(address);
                    add(address.saturating_add(TIMESPEC_BYTES - 1));
                }
            }
        }
        // Arguments and environment are read through /proc, where a missing page is no fault but reads as nothing.
        let [.., arg_start, _, _, env_end] = self.source.plan.image.space.layout;
        let words = (arg_start & !(PAGE - 1)..env_end).step_by(PAGE as usize);
        wanted.extend(words.take(MAX_ARGUMENT_PAGES));
        // The destination renews the table of a stat shim.
        wanted.extend(crate::identities::tables(&self.source.plan.image.space).take(1));
        // The pager does not learn that a fork has wiped these (MADV_WIPEONFORK), and would fill them in the child.
        let mappings = &self.source.plan.image.space.mappings;
        for wiped in mappings
            .iter()
            .filter(|m| m.kind == MappingKind::Anonymous && m.flags.contains(b"wf"))
        {
            for range in pagemap::scan(&self.source.pagemap, wiped.start, wiped.end, Query::CONTENT).flatten() {
                wanted.extend((range.start..range.end).step_by(PAGE as usize));
            }
        }
        let anonymous = |address: u64| {
            let at = mappings.partition_point(|m| m.end <= address);
            mappings
                .get(at)
                .is_some_and(|m| m.start <= address && m.kind == MappingKind::Anonymous)
        };
        let mut pages = Vec::new();
        for address in wanted.into_iter().filter(|a| anonymous(*a)) {
            let mut bytes = vec![0u8; PAGE as usize];
            // A page without content is left to the pager.
            let present =
                pagemap::scan(&self.source.pagemap, address, address + PAGE, Query::CONTENT).any(|range| range.is_ok());
            if present && self.source.memory.read_exact_at(&mut bytes, address).is_ok() {
                pages.push(Pages { address, bytes });
            }
        }
        pages
    }
}

/// The most pages of arguments and environment that travel in the essence. The pager fetches the others.
const MAX_ARGUMENT_PAGES: usize = 32;
