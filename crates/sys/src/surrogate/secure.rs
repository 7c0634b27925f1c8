//! Has a surrogate begin anew if its tracer dies in an injected system call.
//!
//! The thread then returns to an address on its stack. So before the call, its stack pointer is set to words that hold
//! such addresses in the surrogate's own code. Each address is there several times, because the code after the call may
//! first restore registers from the stack.

use super::program::{HEADERS, entry_offsets};
use super::{NAME, is_one};
use crate::arena::MAX_SAVED;
use crate::procfs::{ProcDir, maps};
use crate::ptrace::{Registers, Stopped};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// How far below its stack pointer a secured surrogate has its return address.
const BELOW: u64 = 512;
/// How often each address is there. This keeps the stack aligned.
const TIMES: usize = (MAX_SAVED + 1).next_multiple_of(2);
/// The distance between the return addresses: for a plain call, for a clone, for a call of the clone's child.
const NEXT: u64 = 8 * TIMES as u64;

/// Has a stopped surrogate begin anew if its tracer dies in an injected call. The `syscall` instruction of that call
/// must be followed by a plain return. Returns the registers that the caller must restore after the last call; `None`
/// if the process is no surrogate.
pub fn secure(thread: &Stopped, process: i32) -> io::Result<Option<Registers>> {
    if !is_one(process) {
        return Ok(None);
    }
    let dir = ProcDir::process(process);
    let Some(places) = entries(&dir)? else { return Ok(None) };
    let places = places.map(|place| [place; TIMES]);
    let words: Vec<u8> = places
        .as_flattened()
        .iter()
        .flat_map(|word| word.to_le_bytes())
        .collect();
    let before = thread.registers().map_err(io::Error::other)?;
    let rsp = before.rsp.wrapping_sub(BELOW) & !15;
    let memory = File::options().write(true).open(dir.path("mem"))?;
    memory.write_all_at(&words, rsp)?;
    let secured = Registers { rsp, ..before };
    thread.set_registers(&secured).map_err(io::Error::other)?;
    Ok(Some(before))
}

/// Prepares a secured surrogate for an injected clone. If the tracer dies, the child waits for ever and touches
/// nothing, as it shares the surrogate's memory. Returns the registers that the surrogate needs for calls of other
/// kinds.
pub fn secure_for_clone(thread: &Stopped) -> io::Result<Registers> {
    let before = thread.registers().map_err(io::Error::other)?;
    let rsp = before.rsp + NEXT;
    let secured = Registers { rsp, ..before };
    thread.set_registers(&secured).map_err(io::Error::other)?;
    Ok(before)
}

/// Does for the child's own calls what [`secure_for_clone`] does for the clone.
pub fn secure_child(child: &Stopped) -> io::Result<()> {
    secure_for_clone(child).map(drop)
}

/// Has the stopped child that a surrogate has forked, with memory of its own, go on as a surrogate.
pub fn begin_anew(child: &Stopped) -> io::Result<()> {
    let [rip, ..] = entries(&ProcDir::process(child.tid()))?.ok_or(io::ErrorKind::NotFound)?;
    let (before, orig_rax) = (child.registers().map_err(io::Error::other)?, u64::MAX);
    child
        .set_registers(&Registers {
            rip,
            orig_rax,
            ..before
        })
        .map_err(io::Error::other)
}

/// The addresses of the [`entry_offsets`] in a process.
fn entries(dir: &ProcDir) -> io::Result<Option<[u64; 3]>> {
    let mappings = maps::parse(&dir.bytes("maps")?)?;
    let text = mappings
        .iter()
        .find(|m| m.execute && m.name.starts_with(NAME.as_bytes()));
    Ok(text.map(|text| entry_offsets().map(|offset| text.start + HEADERS + offset)))
}
