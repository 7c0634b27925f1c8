//! Reads and makes the kernel's `siginfo_t`, see sigaction(2).

/// The size of a `siginfo_t`.
pub const SIGINFO_BYTES: usize = 128;

/// The bytes of a `siginfo_t`.
pub type SigInfo = [u8; SIGINFO_BYTES];

/// A signal that a process sends. `value` is the `si_value` of sigqueue(3).
pub fn new(signal: i32, code: i32, sender: i32, uid: u32, value: u64) -> SigInfo {
    let mut info = [0; SIGINFO_BYTES];
    info[0..4].copy_from_slice(&signal.to_ne_bytes());
    info[8..12].copy_from_slice(&code.to_ne_bytes());
    info[16..20].copy_from_slice(&sender.to_ne_bytes());
    info[20..24].copy_from_slice(&uid.to_ne_bytes());
    info[24..32].copy_from_slice(&value.to_ne_bytes());
    info
}

/// `si_signo`.
pub fn signal(info: &SigInfo) -> i32 {
    word(info, 0)
}

/// `si_code`.
pub fn code(info: &SigInfo) -> i32 {
    word(info, 8)
}

/// `si_pid`: the sender, or the child that the signal is about.
pub fn pid(info: &SigInfo) -> i32 {
    word(info, 16)
}

/// `si_uid`: the real user of that process.
pub fn uid(info: &SigInfo) -> u32 {
    word(info, 20) as u32
}

/// `si_status` of a child.
pub fn status(info: &SigInfo) -> i32 {
    word(info, 24)
}

fn word(info: &SigInfo, at: usize) -> i32 {
    i32::from_ne_bytes([info[at], info[at + 1], info[at + 2], info[at + 3]])
}
