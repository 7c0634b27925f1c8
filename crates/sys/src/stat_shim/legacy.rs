//! Reads the stat shim of release 0.2.0, whose rules and call sites the present one takes over.
//!
//! There, `mov eax, NUMBER` has become a jump to the shim, and the `syscall` after it a jump back to that jump.

use super::table::{Rule, word};
use crate::PAGE;
use memchr::memmem;

/// The length of its mapping: a page of code, and the table.
pub const BYTES: u64 = 50 * PAGE;

/// The addresses at which a shim is, if a page of code has a site that is redirected to it. Other code can look the same.
pub fn candidates(code: &[u8], start: u64) -> impl Iterator<Item = u64> {
    const ENTRIES: std::ops::Range<u64> = 512..2048;
    const ENTRY_BYTES: u64 = 64;
    const JUMP_BACK: [u8; 2] = [0xeb, 0xf9];
    memmem::find_iter(code, &JUMP_BACK).filter_map(move |end| {
        let entry = super::stubs::target(code[..end].last_chunk::<5>()?, start + end as u64 - 5)?;
        (ENTRIES.contains(&(entry % PAGE)) && entry.is_multiple_of(ENTRY_BYTES)).then_some(entry - entry % PAGE)
    })
}

/// `fetch` gives so many bytes of the table. `None` if it is none.
pub fn read(fetch: impl Fn(usize) -> Option<Vec<u8>>) -> Option<Vec<Rule>> {
    const HEAD_BYTES: usize = 24;
    const RULE_BYTES: usize = 48;
    let head = fetch(HEAD_BYTES).filter(|head| head.starts_with(b"dnlnstt1") && word(head, 2) < BYTES)?;
    let bytes = fetch(HEAD_BYTES + word(&head, 2) as usize)?;
    let rule = |it| Rule::of_file((word(it, 0), word(it, 2)), (word(it, 3), word(it, 5)));
    Some(bytes[HEAD_BYTES..].chunks_exact(RULE_BYTES).map(rule).collect())
}
