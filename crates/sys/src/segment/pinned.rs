//! Finds the pages that the kernel has pinned, as for a direct read. It writes those without a page fault.
//!
//! No system call tells that, so a BPF program reads the counts of the pages. See `Documentation/core-api/pin_user_pages.rst`.

use super::MOST_GRIPPED;
use crate::bpf::fields::unpinned_pages;
use crate::{PAGE, PAGE_BYTES};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::pipe::{SpliceFlags, splice};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

/// GUP_PIN_COUNTING_BIAS.
const REFERENCES_OF_PIN: u32 = 1024;

static WORKS: LazyLock<bool> = LazyLock::new(|| try_counts().unwrap_or(false));

/// Whether this kernel's pins can be found.
pub fn sees_pins() -> bool {
    *WORKS
}

/// The first pinned one among these pages of shared memory.
pub fn first_pinned(file: BorrowedFd<'_>, pages: Range<u64>) -> Option<u64> {
    let mut starts = pages.clone().step_by(MOST_GRIPPED as usize);
    starts.find_map(|start| {
        let end = pages.end.min(start + MOST_GRIPPED);
        Some(start + unpinned_pages(file, start..end, REFERENCES_OF_PIN).ok()?).filter(|page| *page < end)
    })
}

/// The counts are no stable interface. A pin cannot be held at will, so the references of a pipe stand for one.
fn try_counts() -> io::Result<bool> {
    const HELD: u64 = 70;
    const REFERENCES: u32 = 8;
    let (file, (_reader, writer)) = (crate::shared::make(128 * PAGE)?, super::SegmentMemory::pipe()?);
    file.write_all_at(&[1; 2 * PAGE_BYTES], (HELD - 1) * PAGE)?;
    for _ in 0..REFERENCES {
        splice(&file, Some(&mut (HELD * PAGE)), &writer, None, 1, SpliceFlags::empty())?;
    }
    let unpinned = |bias| unpinned_pages(file.as_fd(), 64..96, bias);
    // A huge page counts its pins apart from its references.
    let is_found = unpinned(REFERENCES)? == HELD - 64 || super::may_be_huge();
    Ok(is_found && unpinned(REFERENCES_OF_PIN)? == 32)
}
