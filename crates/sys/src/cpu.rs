//! Asks the CPU what a program would ask it: which instructions it has, and how it saves its registers.
//!
//! The flags of /proc/cpuinfo are no measure of that. They also tell what only the kernel uses, and so differ with
//! microcode, firmware settings and mitigations.

mod features;

pub use features::{FEATURES, Feature, Word};

use serde::{Deserialize, Serialize};
use std::arch::x86_64::{__cpuid_count, _xgetbv};

const XSAVE_LEAF: u32 = 0xd;

/// A part of the XSAVE area behind its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Component {
    /// Its bit in XCR0 and in the header.
    pub number: u8,
    /// Where it begins in the standard form of the area. CPUs of different vendors disagree.
    pub offset: u32,
    /// Its length.
    pub bytes: u32,
}

/// EAX, EBX, ECX and EDX of a leaf of CPUID. They are 0 if the CPU has no such leaf.
#[allow(unused_unsafe)] // the intrinsic is safe in newer compilers
fn cpuid(leaf: u32, subleaf: u32) -> [u32; 4] {
    // SAFETY: every CPU of x86-64 has CPUID, and it touches no memory.
    let ask = |leaf, subleaf| unsafe { __cpuid_count(leaf, subleaf) };
    if leaf > ask(leaf & 0x8000_0000, 0).eax {
        return [0; 4];
    }
    let answer = ask(leaf, subleaf);
    [answer.eax, answer.ebx, answer.ecx, answer.edx]
}

/// The components that the kernel has enabled (XCR0).
fn enabled() -> u64 {
    const OSXSAVE: u32 = 1 << 27;
    match cpuid(1, 0)[2] & OSXSAVE {
        0 => 0,
        // SAFETY: OSXSAVE says that XGETBV is enabled, and register 0 always exists.
        _ => unsafe { _xgetbv(0) },
    }
}

/// The names of the [`FEATURES`] that programs can use on this machine.
pub fn features() -> Vec<String> {
    let enabled = enabled();
    // A hypervisor answers CPUID slowly, so each word is read once.
    let words = FEATURES.chunk_by(|one, next| one.word == next.word);
    let present = words.flat_map(|all| {
        let Word(leaf, subleaf, register) = all[0].word;
        let bits = cpuid(leaf, subleaf)[register];
        all.iter().filter(move |feature| bits >> feature.bit & 1 != 0)
    });
    let usable = present.filter(|feature| feature.state() & !enabled == 0);
    usable.map(|feature| feature.name.to_owned()).collect()
}

/// The enabled components behind the header of the XSAVE area, in the order of their numbers.
pub fn components() -> Vec<Component> {
    let enabled = enabled();
    let describe = |number: u8| {
        let [bytes, offset, ..] = cpuid(XSAVE_LEAF, number.into());
        Component { number, offset, bytes }
    };
    (2..63).filter(|n| enabled >> n & 1 != 0).map(describe).collect()
}
