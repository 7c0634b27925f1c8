//! The programs and maps of one source file in bpf/, as the build script has compiled them.

use std::os::fd::{AsFd, AsRawFd};

/// The constant that stands for a program's first map, as in build.rs and in the users of bpf/kernel.h.
const FIRST_MAP: i32 = 0x7d10_0000;
/// The constant that stands for the first member's offset in a program.
pub(super) const FIRST_MEMBER: i32 = 0x7d11_0000;

/// The [`Object`] of bpf/NAME.bpf.c.
macro_rules! object {
    ($name:literal) => {
        include!(concat!(env!("OUT_DIR"), "/", $name, ".rs"))
    };
}
pub(crate) use object;

/// A compiled source file.
pub(crate) struct Object {
    /// The maps that the source defines, each with the argument of [`Map::make`](super::Map::make).
    pub maps: &'static [(&'static str, [u32; 5])],
    /// The programs, each with its instructions in the kernel's layout.
    pub programs: &'static [(&'static str, &'static [u8])],
}

impl Object {
    /// The definition of a map. It is a programmer's error to name a map that the source lacks.
    pub fn map(&self, name: &str) -> [u32; 5] {
        named(self.maps, name)
    }

    /// A program as it was compiled. It is a programmer's error to name a program that the source lacks.
    pub fn instructions(&self, name: &str) -> Vec<Instruction> {
        let (words, _) = named(self.programs, name).as_chunks();
        words.iter().copied().map(Instruction::from_bytes).collect()
    }

    /// A program with these maps and constants in place of the numbers that stand for them.
    pub fn link(&self, name: &str, maps: &[impl AsFd], constants: &[u32]) -> Vec<Instruction> {
        const PSEUDO_MAP: u8 = 1 << 4;

        let mut instructions = self.instructions(name);
        for instruction in &mut instructions {
            let place = |first: i32| instruction.immediate.wrapping_sub(first) as usize;
            if let Some(map) = maps.get(place(FIRST_MAP)) {
                instruction.registers |= PSEUDO_MAP;
                instruction.immediate = map.as_fd().as_raw_fd();
            } else if let Some(constant) = constants.get(place(FIRST_MEMBER)) {
                instruction.immediate = *constant as i32;
            }
        }
        instructions
    }
}

fn named<T: Copy>(entries: &[(&str, T)], wanted: &str) -> T {
    let found = entries.iter().find(|(name, _)| *name == wanted);
    found.unwrap_or_else(|| panic!("the BPF object has no {wanted}")).1
}

/// One BPF instruction, in the kernel's layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Instruction {
    /// The operation.
    pub code: u8,
    /// The destination register in the low half, the source register in the high half.
    pub registers: u8,
    /// The offset of a jump or of a memory access.
    pub offset: i16,
    /// The constant operand.
    pub immediate: i32,
}

impl Instruction {
    fn from_bytes(bytes: [u8; 8]) -> Instruction {
        let word = u64::from_le_bytes(bytes);
        Instruction {
            code: word as u8,
            registers: (word >> 8) as u8,
            offset: (word >> 16) as i16,
            immediate: (word >> 32) as i32,
        }
    }
}
