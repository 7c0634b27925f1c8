//! The *shim*: a page of code in a program that makes glibc's futex calls for priority-inheriting (PI) mutexes.
//!
//! While the shim is off, it passes each call to the kernel. While it is on, no thread waits in FUTEX_LOCK_PI for a shared
//! mutex, because the kernel cannot wait for a holder on another node.
//!
//! - A thread takes a free mutex by FUTEX_TRYLOCK_PI and releases it by FUTEX_UNLOCK_PI. So processes with and without a
//!   shim can share a mutex. Both calls fail with EFAULT if the page leaves meanwhile, and are repeated then.
//! - A waiter sleeps on the mutex's `__owner` field. A plain sleeper on the first word would make PI calls fail with EINVAL.
//! - Each sleep has a timeout, because a holder that dies or has no shim wakes nobody.

use super::sites::{JUMP, LOAD_NUMBER, Site, jump_back};
use super::{FUTEX_WAITERS, OWNER_AT, OWNER_DIED};

/// The first byte of the shim is its switch. It makes the first instruction a jump or `syscall`. So the switch is atomic,
/// and also applies to a call that the kernel restarts.
pub const ON: u8 = 0xeb;
/// See [`ON`].
pub const OFF: u8 = 0x0f;
/// The bytes after the switch. They are the same in all versions.
pub const SIGNATURE: [u8; 6] = *b"\x05\xc3dnln";

/// Each call site has an entry of its own in the second half of the page.
const ENTRIES_AT: usize = 2048;
const ENTRY_BYTES: usize = 32;
/// The timeout of a sleep doubles from the first value to the second.
const MIN_SLEEP_NS: u32 = 500_000;
const MAX_SLEEP_NS: u32 = 64_000_000;
pub(crate) const CALL: u8 = 0xe8;
pub(crate) const INT3: u8 = 0xcc;
/// `lea rsp, [rsp - 128]` and `lea rsp, [rsp + 128]`. The caller may have data in the red zone.
pub(crate) const SKIP_RED_ZONE: [u8; 5] = [0x48, 0x8d, 0x64, 0x24, 0x80];
pub(crate) const RESTORE_STACK: [u8; 8] = [0x48, 0x8d, 0xa4, 0x24, 0x80, 0, 0, 0];

std::arch::global_asm!(
    ".pushsection .text.dunlin_shim, \"ax\"",
    ".globl dunlin_shim_begin",
    ".globl dunlin_shim_end",
    // The registers are those of futex(2). Only rax, rcx, r11 and the flags change.
    "dunlin_shim_begin:",
    "   syscall",
    "   ret",
    "   .ascii \"dnln\"",
    "   mov ecx, esi",
    "   and ecx, ~{realtime}",
    "   cmp ecx, {lock2}",
    "   je .Lshim_enter",
    "   sub ecx, {lock}",
    "   cmp ecx, {trylock} - {lock}",
    "   jbe .Lshim_enter",
    "   syscall",
    "   ret",
    // rbx: the mutex. ebp: the operation. r12: the deadline, or null. r8: the next timeout. rsp: a timespec.
    ".Lshim_enter:",
    "   .irp register, rbx, rbp, r12, rdi, rsi, rdx, r10, r8, r9",
    "   push \\register",
    "   .endr",
    "   sub rsp, 16",
    "   mov rbx, rdi",
    "   mov ebp, esi",
    "   mov r12, r10",
    "   cmp ebp, {unlock}",
    "   je .Lshim_unlock",
    ".Lshim_lock:",
    "   mov r8d, {min_sleep}",
    ".Lshim_look:",
    "   mov eax, [rbx]",
    "   test eax, {tid_mask}",
    "   jz .Lshim_take",
    // With FUTEX_WAITERS, the holder's glibc calls its shim to unlock.
    "   mov ecx, eax",
    "   or ecx, {waiters}",
    "   lock cmpxchg [rbx], ecx",
    "   jne .Lshim_look",
    ".Lshim_busy:",
    "   mov rax, -{eagain}",
    "   cmp ebp, {trylock}",
    "   je .Lshim_leave",
    // edi: the clock of the deadline. edx: the operation that waits by this clock.
    "   mov edi, {clock_monotonic}",
    "   mov edx, {wait}",
    "   test r12, r12",
    "   jz .Lshim_time",
    "   mov rax, -{einval}",
    "   cmp qword ptr [r12 + 8], {second}",
    "   jae .Lshim_leave",
    "   cmp ebp, {lock2}",
    "   je .Lshim_time",
    "   mov edi, {clock_realtime}",
    "   or edx, {realtime}",
    ".Lshim_time:",
    "   mov rsi, rsp",
    "   mov eax, {clock_gettime}",
    "   syscall",
    "   add [rsp + 8], r8",
    "   cmp qword ptr [rsp + 8], {second}",
    "   jb .Lshim_earlier",
    "   sub qword ptr [rsp + 8], {second}",
    "   inc qword ptr [rsp]",
    // r10: the end of the timeout or the deadline, whichever is earlier.
    ".Lshim_earlier:",
    "   mov r10, rsp",
    "   test r12, r12",
    "   jz .Lshim_sleep",
    "   mov rax, [r12 + 8]",
    "   cmp rax, [rsp + 8]",
    "   mov rax, [r12]",
    "   sbb rax, [rsp]",
    "   cmovl r10, r12",
    ".Lshim_sleep:",
    "   mov esi, edx",
    "   lea rdi, [rbx + {owner_at}]",
    "   mov edx, [rdi]",
    "   test dword ptr [rbx], {waiters}",
    "   jz .Lshim_lock",
    "   mov r9d, -1",
    "   mov eax, {futex}",
    "   syscall",
    "   cmp r10, r12",
    "   jne .Lshim_woken",
    "   cmp eax, -{etimedout}",
    "   je .Lshim_leave",
    "   cmp eax, -{einval}",
    "   je .Lshim_leave",
    ".Lshim_woken:",
    "   cmp eax, -{etimedout}",
    "   jne .Lshim_lock",
    "   cmp r8d, {max_sleep}",
    "   jae .Lshim_look",
    "   add r8d, r8d",
    "   jmp .Lshim_look",
    ".Lshim_take:",
    "   mov esi, {trylock}",
    "   call .Lshim_call",
    "   test eax, eax",
    "   jnz .Lshim_busy",
    // An unlock wakes one thread. That thread's unlock must wake the next.
    "   lock or dword ptr [rbx], {waiters}",
    "   jmp .Lshim_leave",
    ".Lshim_unlock:",
    "   call .Lshim_call",
    "   cmp eax, -{eagain}",
    "   je .Lshim_unlock",
    "   mov rbp, rax",
    "   lea rdi, [rbx + {owner_at}]",
    "   mov esi, {wake}",
    "   mov edx, 1",
    "   mov eax, {futex}",
    "   syscall",
    "   mov rax, rbp",
    ".Lshim_leave:",
    "   add rsp, 16",
    "   .irp register, r9, r8, r10, rdx, rsi, rdi, r12, rbp, rbx",
    "   pop \\register",
    "   .endr",
    "   ret",
    // Makes the PI call in esi. The write fetches the page, or raises SIGBUS if the page is lost.
    ".Lshim_call:",
    "   lock or dword ptr [rbx], 0",
    "   mov rdi, rbx",
    "   mov eax, {futex}",
    "   syscall",
    "   cmp eax, -{efault}",
    "   je .Lshim_call",
    "   ret",
    "dunlin_shim_end:",
    ".popsection",
    futex = const libc::SYS_futex,
    clock_gettime = const libc::SYS_clock_gettime,
    clock_monotonic = const libc::CLOCK_MONOTONIC,
    clock_realtime = const libc::CLOCK_REALTIME,
    lock = const libc::FUTEX_LOCK_PI,
    lock2 = const libc::FUTEX_LOCK_PI2,
    trylock = const libc::FUTEX_TRYLOCK_PI,
    unlock = const libc::FUTEX_UNLOCK_PI,
    wait = const libc::FUTEX_WAIT_BITSET,
    wake = const libc::FUTEX_WAKE,
    realtime = const libc::FUTEX_CLOCK_REALTIME,
    eagain = const libc::EAGAIN,
    efault = const libc::EFAULT,
    einval = const libc::EINVAL,
    etimedout = const libc::ETIMEDOUT,
    waiters = const FUTEX_WAITERS,
    tid_mask = const !OWNER_DIED,
    owner_at = const OWNER_AT,
    min_sleep = const MIN_SLEEP_NS,
    max_sleep = const MAX_SLEEP_NS,
    second = const 1_000_000_000,
);

// SAFETY: the assembler block above defines these symbols.
unsafe extern "C" {
    static dunlin_shim_begin: u8;
    static dunlin_shim_end: u8;
}

/// The content of a shim that is off. `shim` is its address, which must be within 2 GiB of all sites.
pub fn page(shim: u64, sites: &[Site]) -> Vec<u8> {
    // SAFETY: the two symbols bound one run of instructions in this program's own text.
    let mut page = unsafe {
        let begin = &raw const dunlin_shim_begin;
        std::slice::from_raw_parts(begin, (&raw const dunlin_shim_end).offset_from(begin) as usize).to_vec()
    };
    for (index, site) in sites.iter().enumerate() {
        page.resize(entry_at(index), INT3);
        page.extend([&LOAD_NUMBER, site.between, &SKIP_RED_ZONE].concat());
        page.extend(branch(CALL, shim + page.len() as u64, shim));
        page.extend(RESTORE_STACK);
        page.extend(branch(JUMP, shim + page.len() as u64, site.end()));
    }
    page
}

/// The bytes that replace a call site, which has this index among those of [`page`].
pub fn detour(shim: u64, index: usize, site: &Site) -> Vec<u8> {
    let jump = branch(JUMP, site.address, shim + entry_at(index) as u64);
    [&jump, site.between, &jump_back(site.between)].concat()
}

fn entry_at(index: usize) -> usize {
    ENTRIES_AT + index * ENTRY_BYTES
}

pub(crate) fn branch(opcode: u8, from: u64, to: u64) -> [u8; 5] {
    let [a, b, c, d, ..] = to.wrapping_sub(from + 5).to_le_bytes();
    [opcode, a, b, c, d]
}
