//! The *stat shim*: a page of code in a program, by which some files keep their device and inode numbers in stat(2).
//!
//! glibc compares the result after each of these calls. A jump to the shim replaces that comparison. The shim has a table
//! of paths, each with the numbers to be shown. A result gets them if the path leads to the same file now. So the table is
//! right on every node.

use crate::PAGE;
use crate::pthread::shim::{CALL, INT3, RESTORE_STACK, SKIP_RED_ZONE, branch};
use std::mem::offset_of;

/// The first bytes of the shim. The address of its table follows.
pub const SIGNATURE: [u8; 8] = *b"dnlnstat";
/// The table begins with a page of rows, each a device and an inode. The inode 0 ends them.
pub const ROW_BYTES: u64 = 16;
/// How many rows can be used.
pub const MAX_ROWS: usize = (PAGE / ROW_BYTES) as usize - 1;
/// The paths of the rows follow that page. Each ends with a zero.
pub const PATH_BYTES: u64 = 512;
/// The size of the table.
pub const TABLE_BYTES: u64 = PAGE + PAGE / ROW_BYTES * PATH_BYTES;
/// The bits of an inode number that are equal on all nodes. A file view changes the others if a number is taken.
pub const STEADY_INODE: u64 = (1 << 48) - 1;

const CODE_AT: u64 = 16;
/// Each call site has an entry of its own.
const ENTRIES_AT: usize = 1024;
const ENTRY_BYTES: usize = 48;
const MAX_SITES: usize = (PAGE as usize - ENTRIES_AT) / ENTRY_BYTES;

const CALLS: [i64; 4] = [libc::SYS_stat, libc::SYS_fstat, libc::SYS_lstat, libc::SYS_newfstatat];
const JUMP: u8 = 0xe9;
const SYSCALL: [u8; 2] = [0x0f, 0x05];
/// `cmp rax, -4096`. Without its first byte, it is `cmp eax, -4096`.
const COMPARE: [u8; 6] = [0x48, 0x3d, 0, 0xf0, 0xff, 0xff];

std::arch::global_asm!(
    ".pushsection .text.dunlin_stat_shim, \"ax\"",
    ".globl dunlin_stat_shim_begin",
    ".globl dunlin_stat_shim_end",
    // The registers are those after the call, and ecx has its number. Only rax, rcx, r11 and the flags change.
    "dunlin_stat_shim_begin:",
    ".Lstat_begin:",
    "   .irp register, rbx, rbp, r12, r13, r14, r15",
    "   push \\register",
    "   .endr",
    "   sub rsp, {stat_bytes}",
    // rbx: the result. r12: the call. r13: the table. rbp: the row's offset. r14, r15: its numbers. rsp: its file.
    "   mov r12d, ecx",
    "   mov rbx, rsi",
    "   cmp ecx, {fstatat}",
    "   cmove rbx, rdx",
    "   mov r13, [rip + .Lstat_begin - 8]",
    ".Lstat_first:",
    "   mov rbp, -{row_bytes}",
    ".Lstat_next:",
    "   test rax, rax",
    "   jnz .Lstat_leave",
    "   add rbp, {row_bytes}",
    "   mov r15, [r13 + rbp + 8]",
    "   mov r14, [r13 + rbp]",
    "   test r15, r15",
    "   jz .Lstat_leave",
    "   mov rcx, [rbx + {inode}]",
    "   xor rcx, r15",
    "   shl rcx, {unsteady_bits}",
    "   jnz .Lstat_next",
    "   call .Lstat_compare",
    "   je .Lstat_next",
    "   mov rcx, rsp",
    "   .irp register, rdi, rsi, rdx, r10",
    "   push \\register",
    "   .endr",
    "   mov edi, {cwd}",
    "   imul rsi, rbp, {path_bytes} / {row_bytes}",
    "   lea rsi, [r13 + rsi + {page}]",
    "   mov rdx, rcx",
    "   xor r10d, r10d",
    "   mov eax, {fstatat}",
    "   syscall",
    "   .irp register, r10, rdx, rsi, rdi",
    "   pop \\register",
    "   .endr",
    "   test rax, rax",
    "   jnz .Lstat_other",
    "   mov rcx, [rsp + {device}]",
    "   cmp rcx, [rbx + {device}]",
    "   jne .Lstat_other",
    "   mov rcx, [rsp + {inode}]",
    "   cmp rcx, [rbx + {inode}]",
    "   jne .Lstat_other",
    "   mov [rbx + {device}], r14",
    "   mov [rbx + {inode}], r15",
    ".Lstat_leave:",
    "   add rsp, {stat_bytes}",
    "   .irp register, r15, r14, r13, r12, rbp, rbx",
    "   pop \\register",
    "   .endr",
    "   ret",
    // The process may have moved between the two calls. The first one then gives other numbers now.
    ".Lstat_other:",
    "   mov r14, [rbx + {device}]",
    "   mov r15, [rbx + {inode}]",
    "   mov eax, r12d",
    "   syscall",
    "   call .Lstat_compare",
    "   je .Lstat_next",
    "   jmp .Lstat_first",
    ".Lstat_compare:",
    "   cmp r14, [rbx + {device}]",
    "   jne .Lstat_compared",
    "   cmp r15, [rbx + {inode}]",
    ".Lstat_compared:",
    "   ret",
    "dunlin_stat_shim_end:",
    ".popsection",
    fstatat = const libc::SYS_newfstatat,
    cwd = const libc::AT_FDCWD,
    stat_bytes = const size_of::<libc::stat>(),
    device = const offset_of!(libc::stat, st_dev),
    inode = const offset_of!(libc::stat, st_ino),
    unsteady_bits = const STEADY_INODE.leading_zeros(),
    row_bytes = const ROW_BYTES,
    path_bytes = const PATH_BYTES,
    page = const PAGE,
);

// SAFETY: the assembler block above defines these symbols.
unsafe extern "C" {
    static dunlin_stat_shim_begin: u8;
    static dunlin_stat_shim_end: u8;
}

/// A call of the stat(2) family in glibc.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Site {
    /// The address of the instruction after the call.
    pub address: u64,
    /// The shim to which that instruction jumps.
    pub shim: Option<u64>,
    /// The length of that instruction.
    length: u64,
    number: u32,
}

/// The sites in code that begins at `start`. `None` if it has none, or makes such a call in an unknown way.
pub fn find(code: &[u8], start: u64) -> Option<Vec<Site>> {
    /// How far before a call its number is searched.
    const NEAR: usize = 20;
    const MOV_EAX: u8 = 0xb8;
    let mut sites = Vec::new();
    for at in memchr::memmem::find_iter(code, &SYSCALL) {
        let mut before = code[at.saturating_sub(NEAR)..at].windows(5).rev().enumerate();
        let loaded = before.find_map(|(distance, bytes)| match *bytes {
            [MOV_EAX, low, high, 0, 0] => Some((distance, u32::from_le_bytes([low, high, 0, 0]))),
            _ => None,
        });
        let Some((distance, number)) = loaded.filter(|(_, number)| CALLS.contains(&i64::from(*number))) else {
            continue;
        };
        let (address, after) = (start + (at + SYSCALL.len()) as u64, &code[at + SYSCALL.len()..]);
        let (length, shim) = match *after {
            _ if distance > 0 || sites.len() == MAX_SITES => return None,
            [JUMP, a, b, c, d, ..] => {
                let entry = (address + 5).wrapping_add_signed(i32::from_le_bytes([a, b, c, d]).into());
                (
                    5,
                    Some(
                        entry
                            .checked_sub(entry_at(sites.len()) as u64)
                            .filter(|it| it % PAGE == 0)?,
                    ),
                )
            }
            _ if after.starts_with(&COMPARE) => (6, None),
            _ if after.starts_with(&COMPARE[1..]) => (5, None),
            _ => return None,
        };
        sites.push(Site {
            address,
            shim,
            length,
            number,
        });
    }
    (!sites.is_empty()).then_some(sites)
}

/// The content of a shim. `shim` is its address, which must be within 2 GiB of all sites. None of them may have a shim.
pub fn page(shim: u64, table: u64, sites: &[Site]) -> Vec<u8> {
    const MOV_ECX: u8 = 0xb9;
    // SAFETY: the two symbols bound one run of instructions in this program's own text.
    let code = unsafe {
        let begin = &raw const dunlin_stat_shim_begin;
        std::slice::from_raw_parts(begin, (&raw const dunlin_stat_shim_end).offset_from(begin) as usize)
    };
    let mut page = [&SIGNATURE, &table.to_le_bytes(), code].concat();
    for (index, site) in sites.iter().enumerate() {
        page.resize(entry_at(index), INT3);
        page.extend([&SKIP_RED_ZONE[..], &[MOV_ECX], &site.number.to_le_bytes()].concat());
        page.extend(branch(CALL, shim + page.len() as u64, shim + CODE_AT));
        page.extend([&RESTORE_STACK[..], &COMPARE].concat());
        page.extend(branch(JUMP, shim + page.len() as u64, site.address + site.length));
    }
    page
}

/// The bytes for the address of a site, which has this index among those of [`page`].
pub fn detour(shim: u64, index: usize, site: &Site) -> [u8; 5] {
    branch(JUMP, site.address, shim + entry_at(index) as u64)
}

fn entry_at(index: usize) -> usize {
    ENTRIES_AT + index * ENTRY_BYTES
}
