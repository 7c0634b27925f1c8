//! The memory that a tracer shares with one target, and in which its scripts lie: a memfd that both have mapped.
//!
//! It holds the script loop (a few dozen instructions that need no stack), the records that the loop works off, and the
//! saved state of the target's threads. The loop never returns into the program: at its end is the *park*, where a
//! thread waits for ever. If a tracer dies, the next one finds here what it needs to restore the threads.

use crate::PAGE;
use crate::ptrace::Registers;
use crate::ptrace::registers::{from_words, to_words};
use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};

std::arch::global_asm!(
    ".pushsection .text.dunlin_script, \"ax\"",
    ".globl dunlin_script_begin",
    ".globl dunlin_script_park",
    ".globl dunlin_script_end",
    "dunlin_script_begin:",
    // rbx: the next record. r12: how many are left. System calls change neither.
    "2: test r12, r12",
    "   jz 5f",
    "   mov eax, dword ptr [rbx]",
    "   mov rdi, [rbx + 8]",
    "   mov rsi, [rbx + 16]",
    "   mov rdx, [rbx + 24]",
    "   mov r10, [rbx + 32]",
    "   mov r8, [rbx + 40]",
    "   mov r9, [rbx + 48]",
    // rbp: the record's flags, read before the call. A child that shares this memory may run only after the next script
    // was written.
    "   mov ebp, dword ptr [rbx + 4]",
    "   syscall",
    "   test rax, rax",
    "   jnz 3f",
    "   test ebp, 4",
    "   jnz 8f",
    "   test ebp, 2",
    "   jnz dunlin_script_park",
    "3: mov [rbx + 56], rax",
    "   cmp rax, -4095",
    "   jb 4f",
    "   test dword ptr [rbx + 4], 1",
    "   jnz 5f",
    "4: add rbx, 64",
    "   dec r12",
    "   jmp 2b",
    // r13: the address of the word that says that the script is over. r14: how many turns the thread then spins, while
    // the tracer stops it. If the tracer has died, the thread goes on into the park. (A breakpoint here would then kill
    // it.)
    "5: mov qword ptr [r13], 1",
    "6: test r14, r14",
    "   jz dunlin_script_park",
    "   pause",
    "   dec r14",
    "   jmp 6b",
    "dunlin_script_park:",
    "   mov eax, 34",
    "   syscall",
    "   jmp dunlin_script_park",
    // A child that lends begins a session of its own. Else it would keep the numbers of its maker's group and session
    // in use.
    "8: mov eax, {setsid}",
    "   syscall",
    // The borrower sends an array of struct iovec to descriptor 0. vmsplice puts these ranges into the pipe at
    // descriptor 3 without copying them. The borrower then gets vmsplice's result. r15: room for the array and the
    // result.
    "7: xor eax, eax",
    "   xor edi, edi",
    "   mov rsi, r15",
    "   mov edx, {lend}",
    "   syscall",
    "   cmp rax, 16",
    "   jl dunlin_script_park",
    "   mov rdx, rax",
    "   shr rdx, 4",
    "   mov eax, {vmsplice}",
    "   mov edi, 3",
    "   mov rsi, r15",
    "   xor r10d, r10d",
    "   xor r9d, r9d",
    "   syscall",
    "   mov [r15 + {lend}], rax",
    "   mov eax, 1",
    "   xor edi, edi",
    "   lea rsi, [r15 + {lend}]",
    "   mov edx, 8",
    "   syscall",
    "   cmp rax, 8",
    "   je 7b",
    "   jmp dunlin_script_park",
    "dunlin_script_end:",
    ".popsection",
    lend = const LEND_BYTES,
    setsid = const libc::SYS_setsid,
    vmsplice = const libc::SYS_vmsplice,
);

// SAFETY: the assembler block above defines these symbols.
unsafe extern "C" {
    static dunlin_script_begin: u8;
    static dunlin_script_park: u8;
    static dunlin_script_end: u8;
}

/// The loop's instructions, for the first page of an arena.
fn code() -> &'static [u8] {
    // SAFETY: the three symbols bound one run of instructions in this program's own text.
    unsafe {
        let begin = &raw const dunlin_script_begin;
        std::slice::from_raw_parts(begin, (&raw const dunlin_script_end).offset_from(begin) as usize)
    }
}

fn park_offset() -> u64 {
    // SAFETY: both symbols lie in the same run of instructions.
    unsafe { (&raw const dunlin_script_park).offset_from(&raw const dunlin_script_begin) as u64 }
}

/// How much address space an arena takes in the target, in bytes.
pub const ARENA_BYTES: u64 = 4 << 20;
pub(crate) const RECORD_BYTES: u64 = 64;
/// Behind scripts and buffers: a header, then the saved state of threads.
pub(crate) const HELD_AT: u64 = ARENA_BYTES - (1 << 20);
const HEADER_BYTES: u64 = 256;
const HELD_BYTES: u64 = 256;
/// How many threads' state can be saved.
pub const MAX_HELD: usize = ((ASIDE_AT - HELD_AT - HEADER_BYTES) / HELD_BYTES) as usize;
/// The two pages before the last: the signals that are set aside, after their number.
const ASIDE_AT: u64 = LEND_AT - 2 * PAGE;
const SIGINFO_BYTES: u64 = 128;
/// How many signals can be set aside: more than there are below SIGRTMIN.
const MAX_ASIDE: u64 = 32;
/// The last page: requests to a [lending](crate::script::Script::child_lends) child, and its answers.
pub(crate) const LEND_AT: u64 = ARENA_BYTES - PAGE;
/// How many ranges of memory can be borrowed with one request.
pub const MAX_LENT: usize = 64;
const LEND_BYTES: usize = MAX_LENT * size_of::<libc::iovec>();
const MAGIC: u64 = 0x616e_6572_6164_7564;
pub(crate) const DONE_AT: u64 = HELD_AT + 8;
/// How many words [`Arena::note`] stores.
pub const NOTE_WORDS: usize = 8;
const NOTE_AT: u64 = HELD_AT + 64;
/// How many words the code after an injected call may take from the stack before it returns.
pub(crate) const MAX_SAVED: usize = 4;
/// These words are the park's address. A return with the stack pointer here leads to the park, even if it restores registers
/// first.
const LANDING_AT: u64 = HELD_AT + 192;
const REGISTER_WORDS: usize = size_of::<Registers>() / 8;

/// The state of a thread before its tracer made it do something else.
#[derive(Debug, Clone, Copy)]
pub struct Held {
    /// The thread's TID in the tracer's PID namespace.
    pub tid: i32,
    /// The signals that it had blocked.
    pub mask: u64,
    /// The general registers that it had.
    pub registers: Registers,
}

impl Held {
    /// The registers as words, in the order of `user_regs_struct`.
    pub fn words(&self) -> Vec<u64> {
        to_words(&self.registers)
    }

    /// The opposite of [`Held::words`]. `None` if the number of words is wrong.
    pub fn from_words(tid: i32, mask: u64, words: &[u64]) -> Option<Held> {
        let registers = from_words(words)?;
        Some(Held { tid, mask, registers })
    }
}

/// Memory shared by the tracer and one target, with the script loop in it.
#[derive(Debug)]
pub struct Arena {
    memory: NonNull<u8>,
    memfd: OwnedFd,
    base: u64,
}

// SAFETY: the mapping belongs to the arena alone; moving it to another thread moves the only handle.
unsafe impl Send for Arena {}

impl Arena {
    /// Makes an arena of a memfd that the target created and that the tracer took from it. The target must then map it
    /// at `base`: the first page readable and executable, the rest readable and writable.
    pub fn over(memfd: OwnedFd, base: u64) -> std::io::Result<Arena> {
        ftruncate(&memfd, ARENA_BYTES)?;
        let arena = Arena::map(memfd, base)?;
        arena.write(0, code());
        for word in 0..=MAX_SAVED as u64 {
            arena
                .word(LANDING_AT + 8 * word)
                .store(arena.park_address(), Ordering::Release);
        }
        arena.word(HELD_AT).store(MAGIC, Ordering::Release);
        Ok(arena)
    }

    /// The arena that a former tracer planted, by its memfd. `None` if the memfd holds no arena of this version.
    pub fn found(memfd: OwnedFd, base: u64) -> std::io::Result<Option<Arena>> {
        if rustix::fs::fstat(&memfd)?.st_size != ARENA_BYTES as i64 {
            return Ok(None);
        }
        let arena = Arena::map(memfd, base)?;
        let known = arena.word(HELD_AT).load(Ordering::Acquire) == MAGIC && arena.read(0, code().len()) == code();
        Ok(known.then_some(arena))
    }

    fn map(memfd: OwnedFd, base: u64) -> std::io::Result<Arena> {
        // SAFETY: a new mapping at an address of the kernel's choice.
        let memory = unsafe {
            mmap(
                std::ptr::null_mut(),
                ARENA_BYTES as usize,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                &memfd,
                0,
            )?
        };
        let memory = NonNull::new(memory.cast()).ok_or(std::io::ErrorKind::OutOfMemory)?;
        Ok(Arena { memory, memfd, base })
    }

    /// Saves the state of a thread before the tracer makes it do something else. If the tracer dies, whoever finds the
    /// arena can restore the thread. With a `slot` of [`MAX_HELD`] or more, nothing is saved.
    pub fn hold(&self, slot: usize, held: &Held) {
        if slot >= MAX_HELD {
            return;
        }
        let at = HELD_AT + HEADER_BYTES + slot as u64 * HELD_BYTES;
        let word = |i: u64| self.word(at + 8 * i);
        word(0).store(0, Ordering::Release);
        word(1).store(held.mask, Ordering::Relaxed);
        for (i, value) in held.words().iter().enumerate() {
            word(2 + i as u64).store(*value, Ordering::Relaxed);
        }
        word(0).store(held.tid as u64, Ordering::Release);
    }

    /// Forgets all saved state, after the threads have been restored.
    pub fn release(&self) {
        for slot in 0..MAX_HELD as u64 {
            let word = self.word(HELD_AT + HEADER_BYTES + slot * HELD_BYTES);
            if word.load(Ordering::Relaxed) == 0 {
                return;
            }
            word.store(0, Ordering::Release);
        }
    }

    /// The threads whose state is saved.
    pub fn held(&self) -> Vec<Held> {
        let mut all = Vec::new();
        for slot in 0..MAX_HELD as u64 {
            let at = HELD_AT + HEADER_BYTES + slot * HELD_BYTES;
            let word = |i: u64| self.word(at + 8 * i).load(Ordering::Acquire);
            if word(0) == 0 {
                break;
            }
            let mut words = [0u64; REGISTER_WORDS];
            words.iter_mut().zip(2..).for_each(|(to, i)| *to = word(i));
            all.extend(Held::from_words(word(0) as i32, word(1), &words));
        }
        all
    }

    /// Stores signals that are taken out of the target and may have to come back. Replaces those that were stored
    /// before.
    pub fn set_aside(&self, signals: &[[u8; 128]]) {
        self.word(ASIDE_AT).store(0, Ordering::Release);
        let room = signals.iter().take(MAX_ASIDE as usize);
        for (at, info) in (ASIDE_AT + SIGINFO_BYTES..)
            .step_by(SIGINFO_BYTES as usize)
            .zip(room.clone())
        {
            self.write(at, info);
        }
        self.word(ASIDE_AT).store(room.len() as u64, Ordering::Release);
    }

    /// The signals that were taken out of the target.
    pub fn aside(&self) -> Vec<[u8; 128]> {
        let count = self.word(ASIDE_AT).load(Ordering::Acquire).min(MAX_ASIDE);
        let info = |i| self.read(ASIDE_AT + SIGINFO_BYTES * (1 + i), SIGINFO_BYTES as usize);
        (0..count).filter_map(|i| info(i).try_into().ok()).collect()
    }

    /// Stores words for the next tracer that finds the arena.
    pub fn note(&self, words: [u64; NOTE_WORDS]) {
        for (i, word) in words.into_iter().enumerate() {
            self.word(NOTE_AT + 8 * i as u64).store(word, Ordering::Release);
        }
    }

    /// The words that [`Arena::note`] stored.
    pub fn noted(&self) -> [u64; NOTE_WORDS] {
        std::array::from_fn(|i| self.word(NOTE_AT + 8 * i as u64).load(Ordering::Acquire))
    }

    /// The first call of the script that was stored last: its number, its arguments and its result.
    pub fn first_call(&self) -> (i64, [u64; 6], i64) {
        let word = |i: u64| self.word(PAGE + 8 * i).load(Ordering::Acquire);
        let arguments = std::array::from_fn(|i| word(1 + i as u64));
        (i64::from(word(0) as u32), arguments, word(7) as i64)
    }

    /// Whether a thread with this instruction pointer and stack pointer is in the loop, or in an injected call that
    /// returns to the park (see [`Arena::landing`]). Such a thread does not run the program.
    pub fn has(&self, rip: u64, rsp: u64) -> bool {
        (self.base..self.base + PAGE).contains(&rip) || (self.base..self.base + ARENA_BYTES).contains(&rsp)
    }

    pub(crate) fn word(&self, at: u64) -> &AtomicU64 {
        assert!(at.is_multiple_of(8) && at + 8 <= ARENA_BYTES, "a word past the arena");
        // SAFETY: an aligned word inside the mapping (asserted), which lives as long as `self`. The target may write
        // it, hence atomic.
        unsafe { AtomicU64::from_ptr(self.memory.as_ptr().add(at as usize).cast()) }
    }

    /// An arena in a memfd that the tracer creates.
    pub fn new(base: u64) -> std::io::Result<Arena> {
        Arena::over(memfd_create("dunlin-script", MemfdFlags::CLOEXEC)?, base)
    }

    /// The memfd that holds the arena.
    pub fn memfd(&self) -> BorrowedFd<'_> {
        self.memfd.as_fd()
    }

    /// The inode number of the memfd. It tells the arena from every other one of this machine, also from a later one at
    /// the same address.
    pub fn number(&self) -> std::io::Result<u64> {
        Ok(rustix::fs::fstat(&self.memfd)?.st_ino)
    }

    /// The arena's address in the target.
    pub fn base(&self) -> u64 {
        self.base
    }

    /// The address of the park in the target: a thread that jumps there waits for ever.
    pub fn park_address(&self) -> u64 {
        self.base + park_offset()
    }

    /// A stack pointer from which a plain return leads to the park. A parked thread has it, so that an injected call
    /// ends in the park if the tracer dies meanwhile.
    pub fn landing(&self) -> u64 {
        self.base + LANDING_AT
    }

    /// Touches the first `bytes` of the arena, so that their page faults do not fall into a freeze.
    pub fn warm(&self, bytes: u64) {
        for page in (PAGE..bytes.min(ARENA_BYTES)).step_by(PAGE as usize) {
            let value = self.read(page, 1)[0];
            self.write(page, &[value]);
        }
    }

    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) {
        assert!(offset + bytes.len() as u64 <= ARENA_BYTES, "a script outgrew its arena");
        // SAFETY: the range lies inside the mapping (asserted); the target does not run while the tracer writes.
        unsafe {
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.memory.as_ptr().add(offset as usize), bytes.len());
        }
    }

    pub(crate) fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        assert!(offset + length as u64 <= ARENA_BYTES, "a read past the arena");
        let mut bytes = vec![0u8; length];
        // SAFETY: the range lies inside the mapping (asserted), and `bytes` is as long.
        unsafe {
            std::ptr::copy_nonoverlapping(self.memory.as_ptr().add(offset as usize), bytes.as_mut_ptr(), length);
        }
        bytes
    }

    /// Whether the target has set the word at this offset.
    pub(crate) fn is_set(&self, word: u64) -> bool {
        self.word(word).load(Ordering::Acquire) != 0
    }

    pub(crate) fn answer(&self, record: u64) -> i64 {
        let at = PAGE + record * RECORD_BYTES + 56;
        // SAFETY: a record's answer is an aligned u64 inside the mapping; the target may have written it, hence atomic.
        unsafe { AtomicU64::from_ptr(self.memory.as_ptr().add(at as usize).cast()) }.load(Ordering::Acquire) as i64
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        // SAFETY: this mapping was made in `map`, and nobody else has its address.
        let _ = unsafe { munmap(self.memory.as_ptr().cast(), ARENA_BYTES as usize) };
    }
}
