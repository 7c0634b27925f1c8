//! Makes the mmap(2) of glibc and musl pass the flag [`MARK`], for which the nest's filter also notifies a private mapping of a file.
//!
//! The function begins with a test of its offset, which the kernel repeats. That test becomes an `or` of the flags.
//! One byte changes at a time, no instruction moves, and the function works after each step. So no thread is stopped.

use memchr::memmem;

/// The kernel ignores this flag, also with MAP_SHARED_VALIDATE.
pub const MARK: u32 = libc::MAP_EXECUTABLE as u32;
/// A larger private mapping is notified without the mark.
pub const MAX_UNSEEN_BYTES: u32 = 16 << 20;
/// How many bytes of the function [`steps`] needs.
pub const HEAD_BYTES: usize = 96;

/// Functions begin at multiples of this.
const ALIGNMENT: usize = 16;
const ENDBR64: [u8; 4] = [0xf3, 0x0f, 0x1e, 0xfa];
/// `mov r10d, ecx`.
const MOVE_FLAGS: [u8; 3] = [0x41, 0x89, 0xca];
/// `test r9d, 0xfff`.
const TEST: [u8; 7] = [0x41, 0xf7, 0xc1, 0xff, 0x0f, 0, 0];
/// `mov eax, 9`.
const CALL: [u8; 5] = [0xb8, 9, 0, 0, 0];
const SYSCALL: [u8; 2] = [0x0f, 0x05];

/// The offset of the function in code that begins at a page.
pub fn find(code: &[u8]) -> Option<usize> {
    let before = |call: usize| (call.saturating_sub(HEAD_BYTES).next_multiple_of(ALIGNMENT)..call).step_by(ALIGNMENT);
    let mut starts = memmem::find_iter(code, &CALL).flat_map(before);
    starts.find(|start| code[*start..].first_chunk().and_then(steps).is_some())
}

/// The bytes to write in this order, each after its offset. Empty if the function has the mark, and `None` for other code.
pub fn steps(head: &[u8; HEAD_BYTES]) -> Option<Vec<(usize, u8)>> {
    // musl has one `mov` between the two.
    let after = &head[memmem::find(head, &CALL)? + CALL.len()..];
    memmem::find(after, &SYSCALL).filter(|gap| [0, 3].contains(gap))?;
    let mut body = head.strip_prefix(&ENDBR64).unwrap_or(head);
    // `push` and `sub rsp` change no argument.
    while let [0x50..=0x57, rest @ ..] | [0x41, 0x50..=0x57, rest @ ..] | [0x48, 0x83, 0xec, _, rest @ ..] = body {
        body = rest;
    }
    // The REX prefix and the ModRM byte of the register with the flags.
    let (rest, rex, register) = match body.strip_prefix(&MOVE_FLAGS) {
        Some(rest) => (rest, 0x41, 0xc2),
        None => (body, 0x40, 0xc1),
    };
    let (or, flag, at) = (register | 8, (MARK >> 8) as u8, HEAD_BYTES - rest.len());
    // The place of the distance in the short and in the long form of `jne`.
    let distance = match rest.get(TEST.len()..)? {
        [0x75, _, ..] => 8,
        [0x0f, 0x85, _, 0, 0, 0, ..] => 9,
        _ => return None,
    };
    if rest.starts_with(&[rex, 0x81, or, 0, flag, 0, 0]) && rest[distance] == 0 {
        return Some(Vec::new());
    }
    // The jump leads to the next instruction. Then follow `test flags, 0`, `add flags, 0`, `or flags, 0` and `or flags, MARK`.
    let all = [
        (distance, 0),
        (3, 0),
        (4, 0),
        (0, rex),
        (2, register),
        (1, 0x81),
        (2, or),
        (4, flag),
    ];
    rest.starts_with(&TEST)
        .then(|| all.map(|(offset, byte)| (at + offset, byte)).to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_goes_into_the_register_that_has_the_flags() {
        for (first, or) in [
            (&MOVE_FLAGS[..], [0x41, 0x81, 0xca]),
            (&ENDBR64[..], [0x40, 0x81, 0xc9]),
            (&[0x53, 0x48, 0x83, 0xec, 0x28][..], [0x40, 0x81, 0xc9]),
        ] {
            let mut code = [
                &[0x90; 32][..],
                first,
                &TEST,
                &[0x75, 0x14],
                &CALL,
                &SYSCALL,
                &[0x90; HEAD_BYTES],
            ]
            .concat();
            assert_eq!((find(&code), find(&code[2..])), (Some(32), None));
            let head = code[32..].first_chunk_mut().unwrap();
            for (at, byte) in steps(head).unwrap() {
                head[at] = byte;
            }
            assert!(head.starts_with(&[first, &or, &MARK.to_le_bytes(), &[0x75, 0], &CALL].concat()));
            assert_eq!(steps(head), Some(Vec::new()));
        }
    }
}
