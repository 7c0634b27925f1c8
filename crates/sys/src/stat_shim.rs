//! The *stat shim*: code in a moved program that translates the numbers in the results of stat(2) and statfs(2).
//!
//! It is one page of code, which a [`table`] follows. [`sites`] finds the calls in a program, and [`stubs`] leads them here.
//! The code never changes afterwards, so a thread may be anywhere in it during a move, also below a signal handler.

mod decoding;
pub mod legacy;
pub mod sites;
pub mod stubs;
pub mod table;
pub mod tags;
#[cfg(test)]
mod tests;
pub mod walkers;

use crate::PAGE;
use std::mem::offset_of;

/// A process with this entry in its environment gets no shim.
pub const SWITCHED_OFF: &str = "DUNLIN_STAT_SHIM=off";

/// The calls that are translated.
const CALLS: [i64; 7] = [
    libc::SYS_stat,
    libc::SYS_fstat,
    libc::SYS_lstat,
    libc::SYS_newfstatat,
    libc::SYS_statx,
    libc::SYS_statfs,
    libc::SYS_fstatfs,
];

std::arch::global_asm!(
    ".pushsection .text.dunlin_stat_shim, \"ax\"",
    ".globl dunlin_stat_begin",
    ".globl dunlin_stat_end",
    // It is called in place of `syscall`, and changes the same registers. It must do with the reserve of a goroutine's stack.
    "dunlin_stat_begin:",
    ".Lstat_begin:",
    "   pushfq",
    "   push rbx",
    "   push rbp",
    "   mov ebx, eax",
    // A move may come between any two instructions. The call is repeated if the table's generation in rbp is over.
    ".Lstat_call:",
    "   mov rbp, [rip + .Lstat_begin + {table} + {generation}]",
    "   mov eax, ebx",
    "   syscall",
    "   test rax, rax",
    "   jnz .Lstat_return",
    "   .irp register, rdx, rsi, rdi, r8, r10",
    "   push \\register",
    "   .endr",
    "   call .Lstat_translate",
    "   .irp register, r10, r8, rdi, rsi, rdx",
    "   pop \\register",
    "   .endr",
    "   cmp rbp, [rip + .Lstat_begin + {table} + {generation}]",
    "   jne .Lstat_call",
    "   xor eax, eax",
    ".Lstat_return:",
    "   pop rbp",
    "   pop rbx",
    "   popfq",
    "   ret",
    // rsi and rdi become the addresses of the device and of the inode. r11 selects the form of device numbers in a row.
    ".Lstat_translate:",
    "   cmp ebx, {statfs}",
    "   je .Lstat_type",
    "   cmp ebx, {fstatfs}",
    "   je .Lstat_type",
    "   cmp ebx, {newfstatat}",
    "   cmove rsi, rdx",
    "   lea rdi, [rsi + {st_ino}]",
    "   xor r11d, r11d",
    "   cmp ebx, {statx}",
    "   jne .Lstat_numbers",
    "   lea rsi, [r8 + {stx_dev}]",
    "   lea rdi, [r8 + {stx_ino}]",
    "   mov r11d, 8",
    ".Lstat_numbers:",
    "   mov rdx, [rsi]",
    "   mov r10, [rdi]",
    "   call .Lstat_search",
    "   jrcxz .Lstat_done",
    "   mov rdx, [rcx + r11 + {shown}]",
    "   test rdx, rdx",
    "   jnz .Lstat_show",
    // The rule for subvolumes: the tag has the minor number. stat(2) keeps its upper bits apart, as makedev(3) does.
    "   mov rax, r10",
    "   shl rax, 2",
    "   shr rax, 50",
    "   shl r10, 16",
    "   shr r10, 16",
    "   mov edx, eax",
    "   shl rdx, 32",
    "   test r11d, r11d",
    "   jnz .Lstat_show",
    "   movzx edx, al",
    "   shr eax, 8",
    "   shl eax, 20",
    "   or edx, eax",
    ".Lstat_show:",
    "   mov [rsi], rdx",
    "   xor r10, [rcx + {change}]",
    "   mov [rdi], r10",
    ".Lstat_done:",
    "   ret",
    // statfs(2) names no device, so a file of FUSE takes a second call.
    ".Lstat_type:",
    "   cmp qword ptr [rsi], {fuse}",
    "   jne .Lstat_done",
    "   cmp qword ptr [rip + .Lstat_begin + {table} + {has_types}], 0",
    "   je .Lstat_done",
    "   mov r8, rsi",
    "   push 0",
    "   mov rsi, rsp",
    "   cmp ebx, {fstatfs}",
    "   je .Lstat_device",
    "   mov rsi, rdi",
    "   mov rdi, {cwd}",
    ".Lstat_device:",
    "   sub rsp, {stat_bytes}",
    "   mov rdx, rsp",
    "   mov r10d, {empty_path}",
    "   mov eax, {newfstatat}",
    "   syscall",
    "   mov rdx, [rsp]",
    "   add rsp, {stat_bytes} + 8",
    "   test rax, rax",
    "   jnz .Lstat_done",
    "   xor r10d, r10d",
    "   xor r11d, r11d",
    "   call .Lstat_search",
    "   jrcxz .Lstat_typed",
    "   mov rcx, [rcx + {magic}]",
    "   jrcxz .Lstat_typed",
    "   mov [r8], rcx",
    ".Lstat_typed:",
    "   ret",
    // rcx becomes the first row for the device in rdx and the inode in r10, or 0.
    ".Lstat_search:",
    "   lea rcx, [rip + .Lstat_begin + {table}]",
    ".Lstat_next:",
    "   lea rax, [rip + .Lstat_begin + {table}]",
    "   add rax, [rax + {length}]",
    "   add rcx, {row}",
    "   cmp rcx, rax",
    "   jae .Lstat_none",
    "   cmp rdx, [rcx + r11]",
    "   jne .Lstat_next",
    "   mov rax, r10",
    "   and rax, [rcx + {mask}]",
    "   cmp rax, [rcx + {inode}]",
    "   jne .Lstat_next",
    "   ret",
    ".Lstat_none:",
    "   xor ecx, ecx",
    "   ret",
    "dunlin_stat_end:",
    ".popsection",
    newfstatat = const libc::SYS_newfstatat,
    statx = const libc::SYS_statx,
    statfs = const libc::SYS_statfs,
    fstatfs = const libc::SYS_fstatfs,
    cwd = const libc::AT_FDCWD,
    empty_path = const libc::AT_EMPTY_PATH,
    fuse = const libc::FUSE_SUPER_MAGIC,
    stat_bytes = const size_of::<libc::stat>(),
    st_ino = const offset_of!(libc::stat, st_ino),
    stx_dev = const offset_of!(rustix::fs::Statx, stx_dev_major),
    stx_ino = const offset_of!(rustix::fs::Statx, stx_ino),
    table = const PAGE,
    row = const table::ROW_BYTES,
    // The words of the head and of a row, as `table::write` orders them.
    generation = const 8,
    length = const 16,
    has_types = const 24,
    shown = const 16,
    mask = const 32,
    inode = const 40,
    change = const 48,
    magic = const 56,
);

// SAFETY: the assembler block above defines these symbols.
unsafe extern "C" {
    static dunlin_stat_begin: u8;
    static dunlin_stat_end: u8;
}

/// What the shim's page begins with.
pub fn code() -> &'static [u8] {
    // SAFETY: the two symbols bound one run of instructions in this program's own text.
    unsafe {
        let begin = &raw const dunlin_stat_begin;
        std::slice::from_raw_parts(begin, (&raw const dunlin_stat_end).offset_from(begin) as usize)
    }
}

/// The call that the shim makes of its own for a rule with a [type](table::Rule::magic), for a seccomp filter to judge.
pub const OWN_CALL: (i64, [u64; 6]) = (libc::SYS_newfstatat, [0, 0, 0, libc::AT_EMPTY_PATH as u64, 0, 0]);
