//! The *stat shim*: code in a program that changes the device and inode numbers in the results of glibc's stat(2) calls.
//!
//! Its first page has the code, and a table of [`Rule`]s follows. A *call site* is `mov eax, NUMBER` and `syscall`. It is
//! redirected like those of [mutexes](crate::pthread::sites), so a thread may be anywhere in it.

use crate::PAGE;
use crate::pthread::shim::{CALL, INT3, RESTORE_STACK, SKIP_RED_ZONE, branch};
use memchr::memmem;

/// The table begins with this. The digit is the version of its layout.
const SIGNATURE: [u8; 8] = *b"dnlnstt1";
/// Where the table begins.
pub const TABLE_AT: u64 = PAGE;
/// The signature, the generation, and the bytes of the rules.
pub const HEAD_BYTES: usize = 24;
/// Two identities. Each has the device as stat(2) and as statx(2) give it, and the inode.
const RULE_BYTES: usize = 48;
/// How many rules the table can have.
pub const MAX_RULES: usize = 4096;
/// The length of the shim's mapping.
pub const BYTES: u64 = (TABLE_AT + (HEAD_BYTES + MAX_RULES * RULE_BYTES) as u64).next_multiple_of(PAGE);

/// Each call site has an entry of its own in this part of the page. Those of the mutexes' shim are in the second half.
const ENTRIES: std::ops::Range<u64> = 512..2048;
const ENTRY_BYTES: u64 = 64;
const SITE_BYTES: u64 = 7;
const JUMP: u8 = 0xe9;
const JUMP_BACK: [u8; 2] = [0xeb, (SITE_BYTES as u8).wrapping_neg()];
const SYSCALL: [u8; 2] = [0x0f, 0x05];
/// The calls, each with the instruction that copies the address of its result to rcx.
const CALLS: [(i64, [u8; 3]); 5] = [
    (libc::SYS_stat, [0x48, 0x89, 0xf1]),
    (libc::SYS_fstat, [0x48, 0x89, 0xf1]),
    (libc::SYS_lstat, [0x48, 0x89, 0xf1]),
    (libc::SYS_newfstatat, [0x48, 0x89, 0xd1]),
    (libc::SYS_statx, [0x4c, 0x89, 0xc1]),
];

std::arch::global_asm!(
    ".pushsection .text.dunlin_stat_shim, \"ax\"",
    ".globl dunlin_stat_begin",
    ".globl dunlin_stat_end",
    // rax: the call's return value. rcx: its result. r11: 8 after statx(2), or else 0. Only rcx, r11 and the flags change.
    "dunlin_stat_begin:",
    ".Lstat_begin:",
    "   test rax, rax",
    "   jnz .Lstat_return",
    "   .irp register, rdx, rsi, rdi, r8, r9, r10",
    "   push \\register",
    "   .endr",
    // rsi and rdi: the addresses of the device and of the inode.
    "   mov eax, [rcx + {st_mode}]",
    "   lea rsi, [rcx + {st_dev}]",
    "   lea rdi, [rcx + {st_ino}]",
    "   test r11, r11",
    "   jz .Lstat_type",
    "   mov eax, [rcx + {stx_mode}]",
    "   lea rsi, [rcx + {stx_dev}]",
    "   lea rdi, [rcx + {stx_ino}]",
    ".Lstat_type:",
    "   and eax, {type_mask}",
    "   cmp eax, {regular}",
    "   jne .Lstat_leave",
    // A move may replace the table between any two instructions. The search begins again if the generation in r10 is over.
    ".Lstat_search:",
    "   lea rcx, [rip + .Lstat_begin + {table}]",
    "   mov r10, [rcx + 8]",
    "   lea rax, [rcx + {head} - {rule}]",
    "   mov rdx, [rcx + 16]",
    "   add rdx, rax",
    "   mov r8, [rsi]",
    "   mov r9, [rdi]",
    ".Lstat_next:",
    "   cmp rax, rdx",
    "   jae .Lstat_store",
    "   add rax, {rule}",
    "   cmp r9, [rax + 16]",
    "   jne .Lstat_next",
    "   cmp r8, [rax + r11]",
    "   jne .Lstat_next",
    "   mov r8, [rax + r11 + 24]",
    "   mov r9, [rax + 40]",
    ".Lstat_store:",
    "   cmp r10, [rcx + 8]",
    "   jne .Lstat_search",
    "   mov [rsi], r8",
    "   mov [rdi], r9",
    ".Lstat_leave:",
    "   .irp register, r10, r9, r8, rdi, rsi, rdx",
    "   pop \\register",
    "   .endr",
    "   xor eax, eax",
    ".Lstat_return:",
    "   ret",
    "dunlin_stat_end:",
    ".popsection",
    st_mode = const std::mem::offset_of!(libc::stat, st_mode),
    st_dev = const std::mem::offset_of!(libc::stat, st_dev),
    st_ino = const std::mem::offset_of!(libc::stat, st_ino),
    stx_mode = const std::mem::offset_of!(rustix::fs::Statx, stx_mode),
    stx_dev = const std::mem::offset_of!(rustix::fs::Statx, stx_dev_major),
    stx_ino = const std::mem::offset_of!(rustix::fs::Statx, stx_ino),
    type_mask = const libc::S_IFMT,
    regular = const libc::S_IFREG,
    table = const TABLE_AT,
    head = const HEAD_BYTES,
    rule = const RULE_BYTES,
);

// SAFETY: the assembler block above defines these symbols.
unsafe extern "C" {
    static dunlin_stat_begin: u8;
    static dunlin_stat_end: u8;
}

/// A regular file with the first device and inode is shown with the second. The first rule that fits counts.
pub type Rule = ((u64, u64), (u64, u64));

/// A call site: its address, and its row of [`CALLS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Site(pub u64, usize);

/// The call sites in code that begins at the address `start`. `None` unless each stat(2) of it is known to be among them.
pub fn sites(code: &[u8], start: u64) -> Option<Vec<Site>> {
    const NEAR: usize = 24;
    let mut all = Vec::new();
    for (row, (number, _)) in CALLS.into_iter().enumerate() {
        for at in memmem::find_iter(code, &load_number(number)) {
            match code[at + 5..].windows(2).take(NEAR).position(|bytes| bytes == SYSCALL) {
                Some(0) => all.push(Site(start + at as u64, row)),
                // The small numbers have many other uses.
                Some(_) if number >= libc::SYS_newfstatat => return None,
                Some(_) | None => {}
            }
        }
    }
    let has = |number| all.iter().any(|site| CALLS[site.1].0 == number);
    let fits = ENTRIES.start + all.len() as u64 * ENTRY_BYTES <= ENTRIES.end;
    (has(libc::SYS_newfstatat) && has(libc::SYS_fstat) && fits).then_some(all)
}

/// The addresses at which a shim is, if a page of code has a site that is redirected to it. Other code can look the same.
pub fn candidates(code: &[u8], start: u64) -> impl Iterator<Item = u64> {
    memmem::find_iter(code, &JUMP_BACK).filter_map(move |end| {
        let [JUMP, distance @ ..] = *code[..end].last_chunk::<5>()? else {
            return None;
        };
        let entry = (start + end as u64).wrapping_add_signed(i32::from_le_bytes(distance).into());
        (ENTRIES.contains(&(entry % PAGE)) && entry.is_multiple_of(ENTRY_BYTES)).then_some(entry - entry % PAGE)
    })
}

/// What is to be written for a new shim, by address. `shim` must be within 2 GiB of all sites.
pub fn patches(shim: u64, sites: &[Site]) -> Vec<(u64, Vec<u8>)> {
    // SAFETY: the two symbols bound one run of instructions in this program's own text.
    let mut page = unsafe {
        let begin = &raw const dunlin_stat_begin;
        std::slice::from_raw_parts(begin, (&raw const dunlin_stat_end).offset_from(begin) as usize).to_vec()
    };
    let mut all = Vec::new();
    for (entry, &Site(address, row)) in ENTRIES.step_by(ENTRY_BYTES as usize).zip(sites) {
        let (number, load_result) = CALLS[row];
        // mov r11d, column
        let load_column = [0x41, 0xbb, if number == libc::SYS_statx { 8 } else { 0 }, 0, 0, 0];
        page.resize(entry as usize, INT3);
        page.extend(
            [
                &load_number(number)[..],
                &SYSCALL,
                &load_result,
                &load_column,
                &SKIP_RED_ZONE,
            ]
            .concat(),
        );
        page.extend(branch(CALL, shim + page.len() as u64, shim));
        page.extend(RESTORE_STACK);
        page.extend(branch(JUMP, shim + page.len() as u64, address + SITE_BYTES));
        all.push((address, [&branch(JUMP, address, shim + entry)[..], &JUMP_BACK].concat()));
    }
    all.push((shim, page));
    all
}

/// A table of a new generation.
pub fn table(rules: &[Rule]) -> Vec<u8> {
    let halves = |device| u64::from(libc::major(device)) | u64::from(libc::minor(device)) << 32;
    let head = [
        u64::from_le_bytes(SIGNATURE),
        crate::random(),
        (rules.len() * RULE_BYTES) as u64,
    ];
    let identities = rules.iter().flat_map(|(from, to)| [*from, *to]);
    let words = identities.flat_map(|(device, inode)| [device, halves(device), inode]);
    head.into_iter().chain(words).flat_map(u64::to_le_bytes).collect()
}

/// The length of the table with this head. `None` if it is none.
pub fn table_bytes(head: &[u8]) -> Option<usize> {
    let bytes = usize::from_le_bytes(*head.strip_prefix(&SIGNATURE)?.get(8..)?.first_chunk()?);
    (bytes <= MAX_RULES * RULE_BYTES).then(|| HEAD_BYTES + bytes)
}

/// The rules of a table.
pub fn rules(table: &[u8]) -> Vec<Rule> {
    let each = table.get(HEAD_BYTES..).unwrap_or_default().chunks_exact(RULE_BYTES);
    let word = |rule: &[u8], at: usize| u64::from_le_bytes(std::array::from_fn(|i| rule[8 * at + i]));
    each.map(|it| ((word(it, 0), word(it, 2)), (word(it, 3), word(it, 5))))
        .collect()
}

fn load_number(number: i64) -> [u8; 5] {
    let [a, b, c, d, ..] = number.to_le_bytes();
    [0xb8, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(number: i64, between: &[u8]) -> Vec<u8> {
        [&load_number(number), between, &SYSCALL].concat()
    }

    #[test]
    fn a_redirected_site_leads_to_its_shim_and_an_unknown_one_spoils_all() {
        let code = [call(libc::SYS_fstat, &[]), call(libc::SYS_newfstatat, &[])].concat();
        let found = sites(&code, 0x50_0000).unwrap();
        assert_eq!(Vec::from_iter(found.iter().map(|it| it.0)), [0x50_0000, 0x50_0007]);
        for (address, bytes) in &patches(0x10_0000, &found)[..2] {
            assert_eq!(Vec::from_iter(candidates(bytes, *address)), [0x10_0000]);
        }
        assert_eq!(sites(&code[..7], 0), None);
        assert_eq!(sites(&[code, call(libc::SYS_statx, &[0x31, 0xd2])].concat(), 0), None);
    }

    #[test]
    fn a_table_is_read_back_unless_the_program_has_spoiled_it() {
        let written = [((1, 2), (3, 4)), ((5, 6), (7, 8))];
        let mut bytes = table(&written);
        assert_eq!(
            (table_bytes(&bytes), rules(&bytes)),
            (Some(bytes.len()), written.to_vec())
        );
        bytes[16..24].fill(0xff);
        assert_eq!(table_bytes(&bytes), None);
    }
}
