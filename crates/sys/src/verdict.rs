//! Tells what seccomp filters would answer to a system call, without making it.
//!
//! This is an interpreter for the classic BPF that seccomp(2) accepts; `seccomp_check_filter` in the kernel's
//! kernel/seccomp.c lists its instructions. An instruction that it does not know forbids the call.

/// `AUDIT_ARCH_X86_64`: a call by the 64-bit entry.
pub const ARCH_X86_64: u32 = 0xc000_003e;
/// The actions that allow a call. The second one also logs it.
const ALLOW: u32 = 0x7fff_0000;
const LOG: u32 = 0x7ffc_0000;
/// The action that makes a call fail with an error number.
const ERRNO: u32 = 0x0005_0000;
const ACTION: u32 = 0xffff_0000;
/// The size of `struct seccomp_data` in words.
const DATA_WORDS: usize = 16;

/// A system call: name, number and arguments. Addresses are 0, because no filter can read what they point to.
pub type Call = (&'static str, i64, [u64; 6]);

/// Whether a filter allows this call of a 64-bit program. The filter is an array of `sock_filter` as bytes.
pub fn passes(filter: &[u8], number: i64, arguments: [u64; 6]) -> bool {
    matches!(action_for(filter, number, arguments), Some(ALLOW | LOG))
}

/// Whether a filter allows this call or lets it fail with an error number, so that the thread survives it.
pub fn spares(filter: &[u8], number: i64, arguments: [u64; 6]) -> bool {
    matches!(action_for(filter, number, arguments), Some(ALLOW | LOG | ERRNO))
}

pub(crate) fn action_for(filter: &[u8], number: i64, arguments: [u64; 6]) -> Option<u32> {
    let mut data = [0u32; DATA_WORDS];
    (data[0], data[1]) = (number as u32, ARCH_X86_64);
    for (words, argument) in data[4..].as_chunks_mut::<2>().0.iter_mut().zip(arguments) {
        (words[0], words[1]) = (argument as u32, (argument >> 32) as u32);
    }
    run(filter, &data).map(|answer| answer & ACTION)
}

/// The value that the filter returns. `None` if the kernel would not have accepted the program.
fn run(filter: &[u8], data: &[u32; DATA_WORDS]) -> Option<u32> {
    let instructions = filter.as_chunks::<8>().0;
    let (mut a, mut x, mut memory, mut at) = (0u32, 0u32, [0u32; 16], 0usize);
    loop {
        let [code, code_high, if_true, if_false, k @ ..] = *instructions.get(at)?;
        let (code, k) = (u16::from_le_bytes([code, code_high]), u32::from_le_bytes(k));
        at += 1;
        let operand = if code & 0x08 == 0 { k } else { x };
        let mut branch = |taken: bool| at += usize::from(if taken { if_true } else { if_false });
        match code {
            0x00 => a = k,
            0x01 => x = k,
            0x20 if k.is_multiple_of(4) => a = *data.get(k as usize / 4)?,
            0x60 => a = *memory.get(k as usize)?,
            0x61 => x = *memory.get(k as usize)?,
            0x02 => *memory.get_mut(k as usize)? = a,
            0x03 => *memory.get_mut(k as usize)? = x,
            0x80 => a = 4 * DATA_WORDS as u32,
            0x81 => x = 4 * DATA_WORDS as u32,
            0x04 | 0x0c => a = a.wrapping_add(operand),
            0x14 | 0x1c => a = a.wrapping_sub(operand),
            0x24 | 0x2c => a = a.wrapping_mul(operand),
            // A division by zero ends the filter with 0, which kills the thread.
            0x34 | 0x3c => a = a.checked_div(operand)?,
            0x44 | 0x4c => a |= operand,
            0x54 | 0x5c => a &= operand,
            0x64 | 0x6c => a = a.wrapping_shl(operand),
            0x74 | 0x7c => a = a.wrapping_shr(operand),
            0x84 => a = a.wrapping_neg(),
            0xa4 | 0xac => a ^= operand,
            0x05 => at = at.checked_add(k as usize)?,
            0x15 | 0x1d => branch(a == operand),
            0x25 | 0x2d => branch(a > operand),
            0x35 | 0x3d => branch(a >= operand),
            0x45 | 0x4d => branch(a & operand != 0),
            0x07 => x = a,
            0x87 => a = x,
            0x06 => return Some(k),
            0x16 => return Some(a),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(instructions: &[(u16, u8, u8, u32)]) -> Vec<u8> {
        let bytes = |(code, jt, jf, k): &(u16, u8, u8, u32)| {
            let mut bytes = code.to_le_bytes().to_vec();
            bytes.extend([*jt, *jf]);
            bytes.extend(k.to_le_bytes());
            bytes
        };
        instructions.iter().flat_map(bytes).collect()
    }

    #[test]
    fn filters_see_number_and_arguments() {
        // This filter allows socket(AF_UNIX, …) and every call but socket.
        let unix = filter(&[
            (0x20, 0, 0, 0),
            (0x15, 0, 3, 41),
            (0x20, 0, 0, 16),
            (0x15, 1, 0, 1),
            (0x06, 0, 0, 0x8000_0000),
            (0x06, 0, 0, ALLOW),
        ]);
        assert!(passes(&unix, 41, [1, 0, 0, 0, 0, 0]));
        assert!(!passes(&unix, 41, [2, 0, 0, 0, 0, 0]));
        assert!(passes(&unix, 34, [0; 6]));
    }

    #[test]
    fn a_logged_call_passes_and_a_failing_one_does_not() {
        assert!(!passes(&filter(&[(0x06, 0, 0, 0x0005_0001)]), 0, [0; 6]));
        assert!(passes(&filter(&[(0x06, 0, 0, LOG)]), 0, [0; 6]));
        assert!(!passes(&filter(&[(0xffff, 0, 0, 0)]), 0, [0; 6]), "not understood");
        assert!(!passes(&[], 0, [0; 6]));
    }

    #[test]
    fn arithmetic_works_as_in_the_kernel() {
        let upper_half = filter(&[
            (0x20, 0, 0, 20),
            (0x07, 0, 0, 0),
            (0x00, 0, 0, 1),
            (0x64, 0, 0, 4),
            (0x1c, 0, 0, 0),
            (0x15, 0, 1, 9),
            (0x06, 0, 0, ALLOW),
            (0x06, 0, 0, 0),
        ]);
        assert!(passes(&upper_half, 0, [7 << 32, 0, 0, 0, 0, 0]));
        assert!(!passes(&upper_half, 0, [8 << 32, 0, 0, 0, 0, 0]));
    }
}
