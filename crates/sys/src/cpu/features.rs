//! The bits of CPUID that announce instructions for programs, beyond those that every CPU of x86-64 has.
//!
//! Bits that only tell of speed (ERMS), instructions that older CPUs ignore (PREFETCHW, CLDEMOTE, MPX) and those of the
//! kernel are left out.

/// A word of CPUID's answers: the leaf, the subleaf, and the register from 0 (EAX) to 3 (EDX).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Word(pub u32, pub u32, pub usize);

/// A group of instructions.
#[derive(Debug)]
pub struct Feature {
    /// The name, as in /proc/cpuinfo where that shows it.
    pub name: &'static str,
    /// The word that announces it.
    pub word: Word,
    /// Its bit in that word.
    pub bit: u32,
    /// The name of the feature that it extends, or nothing.
    base: &'static str,
}

impl Feature {
    /// The feature of this name.
    pub fn named(name: &str) -> Option<&'static Feature> {
        FEATURES.iter().find(|feature| feature.name == name)
    }

    /// Whether it is the feature of this name, or cannot be used without it.
    pub fn needs(&self, name: &str) -> bool {
        self.name == name || Feature::named(self.base).is_some_and(|base| base.needs(name))
    }

    /// The components of the XSAVE area that the kernel must have enabled for it, as bits of XCR0.
    pub fn state(&self) -> u64 {
        let own = match self.name {
            "avx" => 1 << 2,
            "avx512f" => 7 << 5,
            "ospke" => 1 << 9,
            "amx_tile" => 3 << 17,
            "apx" => 1 << 19,
            _ => 0,
        };
        own | Feature::named(self.base).map_or(0, Feature::state)
    }
}

const fn feature(name: &'static str, word: Word, bit: u32, base: &'static str) -> Feature {
    Feature { name, word, bit, base }
}

const LEAF_1_ECX: Word = Word(1, 0, 2);
const LEAF_7_EBX: Word = Word(7, 0, 1);
const LEAF_7_ECX: Word = Word(7, 0, 2);
const LEAF_7_EDX: Word = Word(7, 0, 3);
const LEAF_7_1_EAX: Word = Word(7, 1, 0);
const LEAF_7_1_EDX: Word = Word(7, 1, 3);
const LEAF_13_1_EAX: Word = Word(0xd, 1, 0);
const EXTENDED_1_ECX: Word = Word(0x8000_0001, 0, 2);
const EXTENDED_1_EDX: Word = Word(0x8000_0001, 0, 3);
const EXTENDED_8_EBX: Word = Word(0x8000_0008, 0, 1);

/// All features, word by word.
pub const FEATURES: &[Feature] = &[
    feature("pni", LEAF_1_ECX, 0, ""),
    feature("pclmulqdq", LEAF_1_ECX, 1, ""),
    feature("ssse3", LEAF_1_ECX, 9, ""),
    feature("fma", LEAF_1_ECX, 12, "avx"),
    feature("cx16", LEAF_1_ECX, 13, ""),
    feature("sse4_1", LEAF_1_ECX, 19, ""),
    feature("sse4_2", LEAF_1_ECX, 20, ""),
    feature("movbe", LEAF_1_ECX, 22, ""),
    feature("popcnt", LEAF_1_ECX, 23, ""),
    feature("aes", LEAF_1_ECX, 25, ""),
    feature("xsave", LEAF_1_ECX, 26, ""),
    feature("avx", LEAF_1_ECX, 28, ""),
    feature("f16c", LEAF_1_ECX, 29, "avx"),
    feature("rdrand", LEAF_1_ECX, 30, ""),
    feature("fsgsbase", LEAF_7_EBX, 0, ""),
    feature("bmi1", LEAF_7_EBX, 3, ""),
    feature("hle", LEAF_7_EBX, 4, ""),
    feature("avx2", LEAF_7_EBX, 5, "avx"),
    feature("bmi2", LEAF_7_EBX, 8, ""),
    feature("rtm", LEAF_7_EBX, 11, ""),
    feature("avx512f", LEAF_7_EBX, 16, "avx2"),
    feature("avx512dq", LEAF_7_EBX, 17, "avx512f"),
    feature("rdseed", LEAF_7_EBX, 18, ""),
    feature("adx", LEAF_7_EBX, 19, ""),
    feature("avx512ifma", LEAF_7_EBX, 21, "avx512f"),
    feature("clflushopt", LEAF_7_EBX, 23, ""),
    feature("clwb", LEAF_7_EBX, 24, ""),
    feature("avx512pf", LEAF_7_EBX, 26, "avx512f"),
    feature("avx512er", LEAF_7_EBX, 27, "avx512f"),
    feature("avx512cd", LEAF_7_EBX, 28, "avx512f"),
    feature("sha_ni", LEAF_7_EBX, 29, ""),
    feature("avx512bw", LEAF_7_EBX, 30, "avx512f"),
    feature("avx512vl", LEAF_7_EBX, 31, "avx512f"),
    feature("avx512vbmi", LEAF_7_ECX, 1, "avx512f"),
    feature("ospke", LEAF_7_ECX, 4, ""),
    feature("waitpkg", LEAF_7_ECX, 5, ""),
    feature("avx512_vbmi2", LEAF_7_ECX, 6, "avx512f"),
    feature("gfni", LEAF_7_ECX, 8, ""),
    feature("vaes", LEAF_7_ECX, 9, "avx"),
    feature("vpclmulqdq", LEAF_7_ECX, 10, "avx"),
    feature("avx512_vnni", LEAF_7_ECX, 11, "avx512f"),
    feature("avx512_bitalg", LEAF_7_ECX, 12, "avx512f"),
    feature("avx512_vpopcntdq", LEAF_7_ECX, 14, "avx512f"),
    feature("rdpid", LEAF_7_ECX, 22, ""),
    feature("movdiri", LEAF_7_ECX, 27, ""),
    feature("movdir64b", LEAF_7_ECX, 28, ""),
    feature("avx512_4vnniw", LEAF_7_EDX, 2, "avx512f"),
    feature("avx512_4fmaps", LEAF_7_EDX, 3, "avx512f"),
    feature("avx512_vp2intersect", LEAF_7_EDX, 8, "avx512f"),
    feature("serialize", LEAF_7_EDX, 14, ""),
    feature("tsxldtrk", LEAF_7_EDX, 16, "rtm"),
    feature("amx_bf16", LEAF_7_EDX, 22, "amx_tile"),
    feature("avx512_fp16", LEAF_7_EDX, 23, "avx512f"),
    feature("amx_tile", LEAF_7_EDX, 24, ""),
    feature("amx_int8", LEAF_7_EDX, 25, "amx_tile"),
    feature("sha512", LEAF_7_1_EAX, 0, "avx"),
    feature("sm3", LEAF_7_1_EAX, 1, "avx"),
    feature("sm4", LEAF_7_1_EAX, 2, "avx"),
    feature("rao_int", LEAF_7_1_EAX, 3, ""),
    feature("avx_vnni", LEAF_7_1_EAX, 4, "avx2"),
    feature("avx512_bf16", LEAF_7_1_EAX, 5, "avx512f"),
    feature("cmpccxadd", LEAF_7_1_EAX, 7, ""),
    feature("amx_fp16", LEAF_7_1_EAX, 21, "amx_tile"),
    feature("avx_ifma", LEAF_7_1_EAX, 23, "avx2"),
    feature("movrs", LEAF_7_1_EAX, 31, ""),
    feature("avx_vnni_int8", LEAF_7_1_EDX, 4, "avx2"),
    feature("avx_ne_convert", LEAF_7_1_EDX, 5, "avx2"),
    feature("amx_complex", LEAF_7_1_EDX, 8, "amx_tile"),
    feature("avx_vnni_int16", LEAF_7_1_EDX, 10, "avx2"),
    feature("avx10", LEAF_7_1_EDX, 19, "avx512f"),
    feature("apx", LEAF_7_1_EDX, 21, ""),
    feature("xsaveopt", LEAF_13_1_EAX, 0, "xsave"),
    feature("xsavec", LEAF_13_1_EAX, 1, "xsave"),
    feature("xgetbv1", LEAF_13_1_EAX, 2, "xsave"),
    feature("lahf_lm", EXTENDED_1_ECX, 0, ""),
    feature("abm", EXTENDED_1_ECX, 5, ""),
    feature("sse4a", EXTENDED_1_ECX, 6, ""),
    feature("xop", EXTENDED_1_ECX, 11, "avx"),
    feature("fma4", EXTENDED_1_ECX, 16, "avx"),
    feature("tbm", EXTENDED_1_ECX, 21, ""),
    feature("mwaitx", EXTENDED_1_ECX, 29, ""),
    feature("rdtscp", EXTENDED_1_EDX, 27, ""),
    feature("3dnowext", EXTENDED_1_EDX, 30, "3dnow"),
    feature("3dnow", EXTENDED_1_EDX, 31, ""),
    feature("clzero", EXTENDED_8_EBX, 0, ""),
    feature("rdpru", EXTENDED_8_EBX, 4, ""),
];
