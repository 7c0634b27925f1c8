//! A refuge: where a thread waits if its tracer dies during an injected system call.
//!
//! Calls are injected at the vDSO's `syscall` instruction. If no tracer stops the thread after the call, it runs the
//! instructions that follow: a return to an address on the stack. So before the call a *frame* is written below the red
//! zone of the thread's stack. It begins with the address of an instruction that jumps to itself (two bytes, found
//! somewhere in the program's own code). The thread then spins there and runs nothing of the program. The rest of the
//! frame is the thread's saved state, for the next tracer.
//!
//! - The `syscall` instruction must be followed by a plain return, see [`returns_plainly`]. Some compilers have it restore
//!   saved registers from the stack first. So the frame begins with the same address several times.
//! - Memory below the red zone may be in use: Go's small stacks lie in its heap. There a frame is written only while
//!   all threads are stopped, and the old bytes are put back.
//! - The child of an injected clone(2) shares the memory of its maker. It has a frame of its own, which says that it is
//!   no program: the next tracer must end it.

use crate::arena::MAX_SAVED;
use crate::procfs::{ProcDir, maps};
use crate::ptrace::{Registers, Stopped, TraceError};
use crate::script::Held;
use crate::{PAGE, nr};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

const JUMP_TO_ITSELF: [u8; 2] = [0xeb, 0xfe];
const SYSCALL: [u8; 2] = [0x0f, 0x05];
const MAGIC: u64 = 0x6567_7566_6572_6e64;
const MAGIC_OF_CLONE: u64 = 0x656e_6f6c_6372_6e64;
const MADV_POPULATE_WRITE: u64 = 23;
/// How far below the stack pointer the frame lies: the red zone (128 bytes) and room for the frame.
const BELOW: u64 = 128 + 512;
/// How far below the frame of its maker a clone has its frame.
const CLONE_BELOW: u64 = 64;
const REGISTER_WORDS: usize = size_of::<Registers>() / 8;
/// The magic number, the signal mask and the registers. Before them is the address of the jump, `MAX_SAVED + 1` times.
const FRAME_WORDS: usize = 2 + REGISTER_WORDS;
/// How much of the program's code is searched at most.
const MAX_SEARCH_BYTES: u64 = 16 << 20;
const CHUNK_BYTES: usize = 128 << 10;

/// The refuge of one program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refuge {
    jump_at: u64,
    syscall_at: u64,
    /// The main thread's stack, which the kernel made. Nothing else lies there.
    stack: Range<u64>,
}

/// The state of the other threads of the process during the injected calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Others {
    /// They run the program.
    Run,
    /// They are all stopped.
    Stopped,
}

/// The old content of the memory that a frame has overwritten.
#[derive(Debug)]
pub struct Trodden {
    at: u64,
    before: Vec<u8>,
}

impl Trodden {
    /// Writes the old content back. The thread must have its own registers again.
    pub fn smooth(self, process: i32) {
        let memory = File::options().write(true).open(ProcDir::process(process).path("mem"));
        // If the process is gone, there is nothing to restore.
        let _ = memory.and_then(|memory| memory.write_all_at(&self.before, self.at));
    }
}

impl Refuge {
    /// Looks for a refuge in a running process. `None` if the program's code has no jump to itself, or if no plain
    /// return follows the `syscall` instruction at `syscall_at`.
    pub fn find(process: i32, syscall_at: u64) -> io::Result<Option<Refuge>> {
        let dir = ProcDir::process(process);
        let memory = File::open(dir.path("mem"))?;
        if !returns_plainly(code_in(&memory), syscall_at + 2) {
            return Ok(None);
        }
        let mappings = maps::parse(&dir.bytes("maps")?)?;
        let stack = mappings.iter().find(|m| m.name == b"[stack]");
        let stack = stack.map_or(0..0, |m| m.start..m.end);
        let mut left = MAX_SEARCH_BYTES;
        let mut chunk = vec![0u8; CHUNK_BYTES];
        for mapping in mappings.iter().filter(|m| m.execute && !m.shared && m.inode != 0) {
            let mut at = mapping.start;
            while at < mapping.end && left > 0 {
                let length = (mapping.end - at).min(CHUNK_BYTES as u64) as usize;
                if memory.read_exact_at(&mut chunk[..length], at).is_err() {
                    break;
                }
                if let Some(found) = memchr::memmem::find(&chunk[..length], &JUMP_TO_ITSELF) {
                    return Ok(Some(Refuge {
                        jump_at: at + found as u64,
                        syscall_at,
                        stack,
                    }));
                }
                at += length as u64;
                left = left.saturating_sub(length as u64);
            }
        }
        Ok(None)
    }

    /// Whether this memory still has the refuge. A process that has executed another program has lost it.
    pub fn is_in(&self, memory: &File) -> bool {
        let has = |code: [u8; 2], at| {
            let mut found = [0u8; 2];
            memory.read_exact_at(&mut found, at).is_ok() && found == code
        };
        has(JUMP_TO_ITSELF, self.jump_at)
            && has(SYSCALL, self.syscall_at)
            && returns_plainly(code_in(memory), self.syscall_at + 2)
    }

    /// Points a stopped thread at the refuge for the time of some injected calls. Afterwards the caller restores the
    /// thread's registers, and then calls [`Trodden::smooth`] on what this function returned.
    ///
    /// If no frame can be written, the thread stays as it is. With [`Others::Stopped`] the frame's page may still be on
    /// another node, where nobody can write to it from outside. Then the thread itself touches the page first and waits
    /// for it, so somebody must be able to deliver it.
    pub fn enter(
        &self,
        thread: &Stopped,
        process: i32,
        held: &Held,
        others: Others,
    ) -> Result<Option<Trodden>, TraceError> {
        let frame_at = (held.registers.rsp.wrapping_sub(BELOW)) & !15;
        let mut words = vec![self.jump_at; MAX_SAVED + 1];
        words.extend([MAGIC, held.mask]);
        words.extend(held.words());
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        let is_free = self.stack.contains(&frame_at) && self.stack.contains(&held.registers.rsp);
        if !is_free && others == Others::Run {
            return Ok(None);
        }
        let write = || -> io::Result<Option<Trodden>> {
            let mut how = File::options();
            let memory = how.read(true).write(true).open(ProcDir::process(process).path("mem"))?;
            let mut jump = [0u8; 2];
            memory.read_exact_at(&mut jump, self.jump_at)?;
            if jump != JUMP_TO_ITSELF {
                return Err(io::ErrorKind::NotFound.into());
            }
            let mut before = vec![0u8; bytes.len()];
            memory.read_exact_at(&mut before, frame_at)?;
            memory.write_all_at(&bytes, frame_at)?;
            Ok((!is_free).then_some(Trodden { at: frame_at, before }))
        };
        let mut written = write();
        if written.is_err() && others == Others::Stopped {
            let first = frame_at & !(PAGE - 1);
            let bytes = (frame_at + bytes.len() as u64 - first).next_multiple_of(PAGE);
            let arguments = [first, bytes, MADV_POPULATE_WRITE, 0, 0, 0];
            thread.inject(self.syscall_at, nr::MADVISE, arguments)?;
            written = write();
        }
        let Ok(trodden) = written else { return Ok(None) };
        thread.set_registers(&Registers {
            rip: self.jump_at,
            rsp: frame_at,
            rax: 0,
            orig_rax: u64::MAX,
            ..held.registers
        })?;
        Ok(trodden)
    }

    /// Prepares an injected clone(2) without CLONE_VFORK by a thread that has [entered](Refuge::enter) a refuge. Returns
    /// the stack pointer for the child. `None` if the thread is in no refuge.
    ///
    /// If the tracer dies before the child has executed another program, the child waits for ever, and
    /// [`Refuge::is_clone`] recognises it.
    pub fn stack_for_clone(thread: &Stopped, process: i32) -> Result<Option<u64>, TraceError> {
        let now = thread.registers()?;
        if Refuge::escaped(thread, process)?.is_none() {
            return Ok(None);
        }
        let mut words = vec![now.rip; MAX_SAVED + 1];
        words.push(MAGIC_OF_CLONE);
        let frame_at = now.rsp - CLONE_BELOW;
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        let memory = File::options().write(true).open(ProcDir::process(process).path("mem"));
        let written = memory.and_then(|memory| memory.write_all_at(&bytes, frame_at));
        Ok(written.is_ok().then_some(frame_at))
    }

    /// Whether a stopped thread is the child of an injected clone(2) whose tracer has died.
    pub fn is_clone(thread: &Stopped, process: i32) -> Result<bool, TraceError> {
        let frame = frame_of(&thread.registers()?, process).unwrap_or(None);
        Ok(frame.is_some_and(|words| words[0] == MAGIC_OF_CLONE))
    }

    /// The state that a stopped thread had before it came to a refuge. `None` if it is in no refuge.
    pub fn escaped(thread: &Stopped, process: i32) -> Result<Option<Held>, TraceError> {
        // If the memory cannot be read, there is no frame.
        let frame = frame_of(&thread.registers()?, process).unwrap_or(None);
        let frame = frame.filter(|words| words[0] == MAGIC);
        Ok(frame.and_then(|words| Held::from_words(thread.tid(), words[1], &words[2..])))
    }
}

/// The frame of a thread that is in a refuge, or on its way there, without the addresses at its beginning.
fn frame_of(now: &Registers, process: i32) -> io::Result<Option<[u64; FRAME_WORDS]>> {
    let memory = File::open(ProcDir::process(process).path("mem"))?;
    let mut jump = [0u8; 2];
    memory.read_exact_at(&mut jump, now.rip)?;
    let is_there = jump == JUMP_TO_ITSELF;
    // Or the thread was stopped between the call and the return.
    if !is_there && !returns_plainly(code_in(&memory), now.rip) {
        return Ok(None);
    }
    // At least one of the addresses is at the stack pointer or right before it.
    let mut bytes = [0u8; 8 * (MAX_SAVED + 2 + FRAME_WORDS)];
    let read = memory.read_at(&mut bytes, now.rsp.wrapping_sub(8))?;
    let words = bytes[..read].as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
    let words: Vec<u64> = words.collect();
    for part in words.windows(1 + FRAME_WORDS) {
        let leads_there = match is_there {
            true => part[0] == now.rip,
            false => memory.read_exact_at(&mut jump, part[0]).is_ok() && jump == JUMP_TO_ITSELF,
        };
        if matches!(part[1], MAGIC | MAGIC_OF_CLONE) && leads_there {
            return Ok(part[1..].try_into().ok());
        }
    }
    Ok(None)
}

/// Reads the code of a process, for [`returns_plainly`].
fn code_in(memory: &File) -> impl FnMut(u64) -> Option<[u8; 5]> {
    move |at| {
        let mut code = [0u8; 5];
        // The last instruction of a mapping may be shorter.
        memory
            .read_at(&mut code, at)
            .ok()
            .filter(|read| *read > 0)
            .map(|_| code)
    }
}

/// Reads code from a copy of it, for [`returns_plainly`]. Addresses are offsets, and behind the end are zeros.
pub fn code_of(code: &[u8]) -> impl FnMut(u64) -> Option<[u8; 5]> + '_ {
    move |at| {
        let rest = code.get(usize::try_from(at).ok()?..)?;
        Some(std::array::from_fn(|byte| rest.get(byte).copied().unwrap_or(0)))
    }
}

/// Whether the code at this address returns at once. Before that it may only clear registers, which a call may change anyway,
/// and restore up to [`MAX_SAVED`] of them from the stack.
pub fn returns_plainly(mut code: impl FnMut(u64) -> Option<[u8; 5]>, mut at: u64) -> bool {
    let mut saved = 0;
    for _ in 0..16 {
        at = match code(at) {
            Some([0xc3, ..]) => return saved <= MAX_SAVED,
            // xor of a register with itself
            Some([0x31, modrm, ..]) if is_self(modrm) => at + 2,
            Some([0x45, 0x31, modrm, ..]) if is_self(modrm) => at + 3,
            // pop of a register other than the stack pointer
            Some([0x58..=0x5b | 0x5d..=0x5f, ..]) => {
                saved += 1;
                at + 1
            }
            Some([0x41, 0x58..=0x5f, ..]) => {
                saved += 1;
                at + 2
            }
            // jmp
            Some([0xeb, distance, ..]) => (at + 2).wrapping_add_signed((distance as i8).into()),
            Some([0xe9, distance @ ..]) => (at + 5).wrapping_add_signed(i32::from_le_bytes(distance).into()),
            _ => return false,
        };
    }
    false
}

fn is_self(modrm: u8) -> bool {
    modrm >> 6 == 3 && (modrm >> 3) & 7 == modrm & 7
}

#[cfg(test)]
mod tests {
    use super::*;

    fn returns(code: &[u8], at: u64) -> bool {
        returns_plainly(code_of(code), at)
    }

    #[test]
    fn plain_returns_are_told_from_epilogues() {
        let plain = [0x31, 0xd2, 0x31, 0xc9, 0x45, 0x31, 0xdb, 0xc3, 0x90];
        assert!(returns(&plain, 0));
        assert!(!returns(&[0xc9, 0x31, 0xd2, 0xc3], 0), "leave");
        assert!(!returns(&[0x31, 0xd1, 0xc3], 0), "a register that is not cleared");
        assert!(!returns(&[0x31, 0xd2], 0));
        assert!(!returns(&[0x5c, 0xc3], 0), "pop %rsp");
    }

    /// As clang compiles `clock_getres` of the vDSO.
    #[test]
    fn a_return_may_come_after_a_jump_and_restored_registers() {
        let code = [0x5d, 0x31, 0xc9, 0x31, 0xff, 0x31, 0xf6, 0xc3, 0x0f, 0x05, 0xeb, 0xf4];
        assert!(returns(&code, 10));
        assert!(returns(&[0xe9, 1, 0, 0, 0, 0xcc, 0x41, 0x5e, 0x5b, 0xc3], 0));
        assert!(!returns(&JUMP_TO_ITSELF, 0));
    }
}
