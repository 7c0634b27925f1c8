//! Keeps programs from using features of the CPU, so that they can move to machines without them.
//!
//! Linux cannot change what CPUID answers to an unmodified program: ARCH_SET_CPUID turns the instruction into a SIGSEGV,
//! and an exec turns that off. So the features are hidden where programs look apart from CPUID: in /proc/cpuinfo, and in
//! the variables by which glibc, Go and OpenSSL let users turn features off.

use dunlin_sys::cpu::{FEATURES, Feature, Word};
use dunlin_sys::procfs::ProcDir;

/// The variable that names what is hidden from a program. It gets lost together with the others.
const VARIABLE: &str = "DUNLIN_HIDDEN_CPU_FEATURES";
/// The features that glibc or Go can turn off: our name, glibc's and Go's.
const NAMES: [(&str, &str, &str); 27] = [
    ("pni", "", "sse3"),
    ("pclmulqdq", "", "pclmulqdq"),
    ("ssse3", "SSSE3", "ssse3"),
    ("fma", "FMA", "fma"),
    ("sse4_1", "SSE4_1", "sse41"),
    ("sse4_2", "SSE4_2", "sse42"),
    ("movbe", "MOVBE", ""),
    ("popcnt", "POPCNT", "popcnt"),
    ("aes", "", "aes"),
    ("xsave", "XSAVE", ""),
    ("avx", "AVX", "avx"),
    ("bmi1", "BMI1", "bmi1"),
    ("avx2", "AVX2", "avx2"),
    ("bmi2", "BMI2", "bmi2"),
    ("rtm", "RTM", ""),
    ("avx512f", "AVX512F", "avx512f"),
    ("avx512dq", "AVX512DQ", ""),
    ("adx", "", "adx"),
    ("avx512er", "AVX512ER", ""),
    ("avx512cd", "AVX512CD", ""),
    ("sha_ni", "", "sha"),
    ("avx512bw", "AVX512BW", "avx512bw"),
    ("avx512vl", "AVX512VL", "avx512vl"),
    ("xsavec", "XSAVEC", ""),
    ("abm", "LZCNT", ""),
    ("fma4", "FMA4", ""),
    ("rdtscp", "", "rdtscp"),
];

/// Features that are hidden from programs.
#[derive(Debug, Clone, Default)]
pub struct Hidden {
    features: Vec<&'static Feature>,
    /// Since when new programs do not see them, in clock ticks after the boot.
    pub since_ticks: u64,
}

impl Hidden {
    /// Those of the `present` features that have one of these names, or cannot be used without such a one.
    pub fn new(names: &[impl AsRef<str>], present: &[String]) -> Hidden {
        let is_hidden = |feature: &&Feature| {
            present.iter().any(|name| name == feature.name) && names.iter().any(|name| feature.needs(name.as_ref()))
        };
        Hidden {
            features: FEATURES.iter().filter(is_hidden).collect(),
            since_ticks: 0,
        }
    }

    /// The names of the features.
    pub fn names(&self) -> Vec<&'static str> {
        self.features.iter().map(|feature| feature.name).collect()
    }

    /// Adds the variables to the environment of a new program. Settings of its user in the same variables stay.
    pub fn add_to(&self, environment: &mut Vec<Vec<u8>>) {
        let names = self.names();
        if names.is_empty() {
            return;
        }
        let known = || NAMES.iter().filter(|(name, ..)| names.contains(name));
        let glibc = known().filter(|(_, name, _)| !name.is_empty());
        let mut glibc: Vec<String> = glibc.map(|(_, name, _)| format!("-{name}")).collect();
        if !glibc.is_empty() {
            // The last of two equal tunables wins.
            const HWCAPS: &str = "glibc.cpu.hwcaps=";
            let theirs = take(environment, "GLIBC_TUNABLES");
            let (own, mut all): (Vec<&str>, Vec<&str>) =
                theirs.split_terminator(':').partition(|t| t.starts_with(HWCAPS));
            glibc.extend(own.last().map(|tunable| tunable[HWCAPS.len()..].to_owned()));
            let ours = format!("{HWCAPS}{}", glibc.join(","));
            all.push(&ours);
            environment.push(format!("GLIBC_TUNABLES={}", all.join(":")).into_bytes());
        }
        let go = known().filter(|(.., name)| !name.is_empty());
        let mut go: Vec<String> = go.map(|(.., name)| format!("cpu.{name}=off")).collect();
        if !go.is_empty() {
            let theirs = take(environment, "GODEBUG");
            go.splice(..0, (!theirs.is_empty()).then_some(theirs));
            environment.push(format!("GODEBUG={}", go.join(",")).into_bytes());
        }
        let bits = |word| {
            let features = self.features.iter().filter(|feature| feature.word == word);
            features.fold(0u64, |bits, feature| bits | 1 << feature.bit)
        };
        // OpenSSL takes two words of CPUID in each field. Without a third field it uses no later word.
        let masks = [
            bits(Word(1, 0, 2)) << 32,
            bits(Word(7, 0, 1)) | bits(Word(7, 0, 2)) << 32,
        ];
        let theirs = take(environment, "OPENSSL_ia32cap");
        let openssl = match theirs.is_empty() {
            true => format!("~{:#x}:~{:#x}", masks[0], masks[1]),
            false => theirs,
        };
        environment.push(format!("OPENSSL_ia32cap={openssl}").into_bytes());
        take(environment, VARIABLE);
        environment.push(format!("{VARIABLE}={}", names.join(",")).into_bytes());
    }

    /// The names of the features that were hidden from a process when it executed its program. `init` is the PID of the
    /// nest's init.
    pub fn of_process(&self, host: i32, init: i32) -> Vec<String> {
        let environment = ProcDir::process(host).bytes("environ").unwrap_or_default();
        let mut entries = environment.split_inclusive(|byte| *byte == 0);
        let prefix = format!("{VARIABLE}=");
        if let Some(names) = entries.clone().find_map(|entry| entry.strip_prefix(prefix.as_bytes())) {
            let names = String::from_utf8_lossy(names);
            return names.trim_end_matches('\0').split(',').map(String::from).collect();
        }
        // Servers write their titles over the environment. Then it counts when their run was started.
        let is_overwritten = entries.any(|entry| !entry.contains(&b'='));
        match is_overwritten && started_ticks(host, init).is_some_and(|ticks| ticks >= self.since_ticks) {
            true => self.names().into_iter().map(String::from).collect(),
            false => Vec::new(),
        }
    }
}

/// When the oldest ancestor of a process below init was started.
fn started_ticks(mut host: i32, init: i32) -> Option<u64> {
    const MAX_DEPTH: usize = 256;
    for _ in 0..MAX_DEPTH {
        let stat = ProcDir::process(host).stat().ok()?;
        if stat.ppid == init {
            return Some(stat.start_time);
        }
        host = stat.ppid;
    }
    None
}

/// Removes a variable, and returns its value.
fn take(environment: &mut Vec<Vec<u8>>, name: &str) -> String {
    let prefix = format!("{name}=");
    let value = environment
        .iter()
        .find_map(|entry| entry.strip_prefix(prefix.as_bytes()));
    let value = String::from_utf8_lossy(value.unwrap_or_default()).into_owned();
    environment.retain(|entry| !entry.starts_with(prefix.as_bytes()));
    value
}

/// The text of /proc/cpuinfo without these flags.
pub fn cpuinfo_without(text: &str, flags: &[&str]) -> String {
    // The kernel shows `ospke` under two names.
    let is_shown = |flag: &&str| !flags.contains(if *flag == "pku" { &"ospke" } else { flag });
    let line = |line: &str| match line.split_once(": ") {
        Some((key, all)) if key.trim_end() == "flags" => {
            format!(
                "{key}: {}\n",
                all.split(' ').filter(is_shown).collect::<Vec<_>>().join(" ")
            )
        }
        _ => format!("{line}\n"),
    };
    text.lines().map(line).collect()
}
