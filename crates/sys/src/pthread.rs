//! Recognizes glibc's process-shared mutexes in memory. Their layout is part of the x86-64 ABI (`bits/struct_mutex.h`).
//! `Documentation/locking/robust-futex-ABI.rst` describes the first word.

pub mod shim;
pub mod sites;
#[cfg(test)]
mod tests;

/// The offset of the field `__owner`.
pub const OWNER_AT: usize = 8;
/// How many bytes of a `pthread_mutex_t` are read.
pub const HEAD_BYTES: usize = 20;
/// The first word of a robust mutex whose holder has died.
pub const OWNER_DIED: u32 = FUTEX_WAITERS | 1 << 30;

const FUTEX_WAITERS: u32 = 1 << 31;
/// PID_MAX_LIMIT.
const MAX_TID: u32 = 1 << 22;
/// The owner of a mutex that was taken with EOWNERDEAD and is not consistent yet.
const INCONSISTENT: u32 = i32::MAX as u32;
const KIND_AT: usize = 16;
const ROBUST: u32 = 0x10;
const INHERITS: u32 = 0x20;
const SHARED: u32 = 0x80;
/// The bits of the kind that tell the mutex type and lock elision.
const TYPE: u32 = 0x303;

/// Bytes that may be the beginning of a mutex.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MutexHead {
    word: u32,
    count: u32,
    owner: u32,
    kind: u32,
}

impl MutexHead {
    /// Reads the fields.
    pub fn parse(bytes: &[u8; HEAD_BYTES]) -> MutexHead {
        let field = |at: usize| u32::from_ne_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        MutexHead {
            word: field(0),
            count: field(4),
            owner: field(OWNER_AT),
            kind: field(KIND_AT) & !TYPE,
        }
    }

    /// The TID of the holder, if this is a robust mutex that is held.
    pub fn robust_holder(&self) -> Option<u32> {
        let tid = self.word & !FUTEX_WAITERS;
        // The holder writes its TID into the word first, and into `owner` a moment later.
        let is_owned =
            self.count > 0 && [tid, INCONSISTENT].contains(&self.owner) || self.owner == 0 && self.word != tid;
        (self.kind & !INHERITS == ROBUST | SHARED && (1..=MAX_TID).contains(&tid) && is_owned).then_some(tid)
    }
}

/// The places in this memory that may be robust mutexes, each with its offset.
pub fn candidates(memory: &[u8]) -> Vec<(usize, MutexHead)> {
    let (mut found, mut at) = (Vec::new(), 0);
    while at + HEAD_BYTES <= memory.len() {
        if let 0x90..0xb4 = memory[at + KIND_AT] {
            found.extend(memory[at..].first_chunk().map(|head| (at, MutexHead::parse(head))));
        }
        at += 8;
    }
    found
}
