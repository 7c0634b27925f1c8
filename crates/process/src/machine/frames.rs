//! Finds signal handlers that cannot return on another machine.
//!
//! While a handler runs, the kernel keeps the interrupted registers in a *frame* on the thread's stack (`rt_sigframe`).
//! They may point into the old vDSO. And rt_sigreturn(2) reads the vector registers in the layout of its own CPU, or
//! silently drops them if the size is not its own.
//!
//! Nothing but the stack tells of a frame. One that is left over from an earlier signal, in a buffer that the program has
//! not filled, looks the same. So a frame is never changed, and only one that would do harm keeps the process here.

use super::xsave::{self, PKRU};
use dunlin_sys::cpu::Component;
use std::ops::Range;

/// How much of a stack is searched, from the stack pointer upwards.
pub const MAX_STACK_BYTES: u64 = 256 << 10;
/// Offsets in a frame, which begins with the handler's return address.
const ALTERNATE_STACK: usize = 24;
const ALTERNATE_BYTES: usize = 40;
const RSP: usize = 168;
const RIP: usize = 176;
const CS: usize = 192;
const AREA: usize = 232;
/// How far behind the start of a frame its XSAVE area may begin.
const AREA_AFTER: Range<u64> = 440..520;
const USER_CS: u64 = 0x33;
/// Offsets in that area, and the words by which the kernel marks its start and its end.
const MAGIC_AT: usize = 464;
const LENGTH_AT: usize = 480;
const MAGIC: [u32; 2] = [0x4650_5853, 0x4650_5845];

/// A frame of a signal.
#[derive(Debug)]
pub struct Frame<'a> {
    /// Where the thread was interrupted.
    pub rip: u64,
    /// The stack pointer of the interrupted code, if the frame is on the alternate stack and that code is not.
    pub other_stack: Option<u64>,
    /// The interrupted XSAVE area.
    pub area: &'a [u8],
}

/// The frames in a copy of the stack that begins at the stack pointer `sp`.
pub fn find(stack: &[u8], sp: u64) -> impl Iterator<Item = Frame<'_>> {
    // A frame is aligned as after a call. The return from the handler takes its first word off the stack, so the caller
    // passes an `sp` that includes that word.
    let first = (8u64.wrapping_sub(sp) % 16) as usize;
    let places = (first..stack.len()).step_by(16);
    places.filter_map(move |at| frame(&stack[at..], sp + at as u64, sp + 8))
}

fn frame(bytes: &[u8], address: u64, sp: u64) -> Option<Frame<'_>> {
    let word = |at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
    let half = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
    let after = word(AREA)?.wrapping_sub(address);
    if !AREA_AFTER.contains(&after) || word(CS)? & 0xffff != USER_CS {
        return None;
    }
    let start = after as usize;
    let end = start + half(start + LENGTH_AT)? as usize;
    let alternate = word(ALTERNATE_STACK)?..word(ALTERNATE_STACK)?.saturating_add(word(ALTERNATE_BYTES)?);
    let is_alternate = alternate.contains(&address);
    // Go has its stacks side by side in the heap, so the search also meets alternate stacks that no thread is on.
    if [half(start + MAGIC_AT)?, half(end)?] != MAGIC || (is_alternate && !alternate.contains(&sp)) {
        return None;
    }
    Some(Frame {
        rip: word(RIP)?,
        other_stack: word(RSP).filter(|rsp| is_alternate && !alternate.contains(rsp)),
        area: &bytes[start..end],
    })
}

impl Frame<'_> {
    /// Whether a kernel with the layout `to` restores the registers that one with the layout `from` has saved.
    pub fn fits(&self, from: &[Component], to: &[Component]) -> bool {
        let length = xsave::length_in_frame(to);
        let is_misplaced = |part: &&Component| xsave::content(self.area, part).is_some() && !to.contains(part);
        if self.area.len() == length {
            return !from.iter().any(|part| is_misplaced(&part));
        }
        // The kernel restores at least x87 and SSE. Some versions take a shorter area as it is, and some look for the
        // mark behind its end, which on an alternate stack may be no memory.
        let is_shorter = self.area.len() < length;
        let mut used = from.iter().filter(|part| xsave::content(self.area, part).is_some());
        let is_spared = |part: &Component| part.number == PKRU && !(is_shorter && is_misplaced(&part));
        used.all(is_spared) && !(is_shorter && self.other_stack.is_some())
    }
}
