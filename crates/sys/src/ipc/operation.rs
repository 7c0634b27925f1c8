//! A system call on a System V object as data, so that another process can make it.
//!
//! Numbers and structures are those of x86-64. The kernel checks all arguments; this module only knows which of them
//! point to memory.

use super::undo::{self, SEMBUF_BYTES};
use crate::{Errno, check};
use libc::{SYS_msgrcv, SYS_msgsnd, SYS_semop, SYS_semtimedop, SYS_shmctl};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The longest message between nodes. The kernel's default limit is 8 KiB.
pub const MAX_TEXT_BYTES: usize = 1 << 20;
/// A message begins with its type.
pub(super) const TYPE_BYTES: usize = 8;
pub(super) const MSG_COPY: u64 = 0o40_000;

/// A call, with the memory that it reads.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Operation {
    nr: i64,
    arguments: [u64; 6],
    #[serde(with = "serde_bytes")]
    input: Vec<u8>,
    #[serde(with = "serde_bytes")]
    timeout: Option<[u8; 16]>,
}

/// What a call has returned.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Returned {
    /// The result, or a negated error number.
    pub value: i64,
    /// What it has written to memory.
    pub output: Vec<u8>,
}

impl From<rustix::io::Errno> for Returned {
    fn from(errno: rustix::io::Errno) -> Returned {
        Returned {
            value: -i64::from(errno.raw_os_error()),
            output: Vec::new(),
        }
    }
}

/// How a call uses the memory to which it points. Lengths are in bytes.
#[derive(Clone, Copy, PartialEq)]
enum Access {
    None,
    Reads(usize),
    Writes(usize),
    /// One value for each semaphore of the set.
    ReadsValues,
    WritesValues,
    /// A type, and a text of at most this length.
    Receives(usize),
}

impl Operation {
    /// A call without its [input](Operation::read). `None` if the kernel of any node can answer it: the command does
    /// not take an id, or a length is invalid.
    pub fn new(nr: i64, arguments: [u64; 6]) -> Option<Operation> {
        let operation = Operation {
            nr,
            arguments,
            input: Vec::new(),
            timeout: None,
        };
        operation.access().map(|_| operation)
    }

    /// The id of the object.
    pub fn id(&self) -> i32 {
        self.arguments[0] as i32
    }

    /// Whether the object is shared memory.
    pub fn is_on_memory(&self) -> bool {
        self.nr == SYS_shmctl
    }

    /// Whether the output has `shm_nattch`.
    pub fn counts_attachments(&self) -> bool {
        self.is_on_memory() && self.arguments[1] as i32 == libc::IPC_STAT
    }

    /// Whether the kernel repeats the call after an interruption that runs no signal handler.
    pub fn restarts(&self) -> bool {
        self.nr == SYS_msgsnd || self.nr == SYS_msgrcv
    }

    /// Whether the call has SEM_UNDO.
    pub fn has_undo(&self) -> bool {
        self.changes()
            .any(|[_, _, flags]| i32::from(flags) & libc::SEM_UNDO != 0)
    }

    /// The entries of a semop(2).
    fn changes(&self) -> impl DoubleEndedIterator<Item = [i16; 3]> {
        let is_semop = self.nr == SYS_semop || self.nr == SYS_semtimedop;
        let entries = self
            .input
            .as_chunks::<SEMBUF_BYTES>()
            .0
            .iter()
            .filter(move |_| is_semop);
        entries.map(|entry| [0, 2, 4].map(|at| i16::from_le_bytes([entry[at], entry[at + 1]])))
    }

    /// Which argument may be a pointer, and how it is used.
    fn access(&self) -> Option<(usize, Access)> {
        let [_, second, third, ..] = self.arguments;
        let control = |command: u64, bytes| match command as i32 {
            libc::IPC_RMID => Some(Access::None),
            libc::IPC_SET => Some(Access::Reads(bytes)),
            libc::IPC_STAT => Some(Access::Writes(bytes)),
            _ => None,
        };
        let bounded = |bytes: usize| (bytes <= MAX_TEXT_BYTES).then_some(bytes);
        Some(match self.nr {
            libc::SYS_semop | libc::SYS_semtimedop => {
                (1, Access::Reads(bounded(third as u32 as usize * SEMBUF_BYTES)?))
            }
            libc::SYS_semctl => match third as i32 {
                libc::GETPID | libc::GETVAL | libc::GETNCNT | libc::GETZCNT | libc::SETVAL => (3, Access::None),
                libc::GETALL => (3, Access::WritesValues),
                libc::SETALL => (3, Access::ReadsValues),
                _ => (3, control(third, size_of::<libc::semid_ds>())?),
            },
            libc::SYS_msgsnd => (1, Access::Reads(TYPE_BYTES + bounded(third as usize)?)),
            libc::SYS_msgrcv if third as i64 >= 0 => (1, Access::Receives(MAX_TEXT_BYTES.min(third as usize))),
            libc::SYS_msgctl => (2, control(second, size_of::<libc::msqid_ds>())?),
            libc::SYS_shmctl => (2, control(second, size_of::<libc::shmid_ds>())?),
            _ => return None,
        })
    }

    /// Reads the input from the caller's memory. `values` is the result of [`Operation::missing_values`], or 0.
    pub fn read<E>(&mut self, values: u16, read: impl Fn(u64, &mut [u8]) -> Result<(), E>) -> Result<(), E> {
        if self.nr == SYS_semtimedop && self.arguments[3] != 0 {
            read(self.arguments[3], self.timeout.insert([0; 16]))?;
        }
        let (pointer, bytes) = match self.access() {
            Some((pointer, Access::Reads(bytes))) => (pointer, bytes),
            Some((pointer, Access::ReadsValues)) => (pointer, 2 * usize::from(values)),
            _ => return Ok(()),
        };
        self.input = vec![0; bytes];
        read(self.arguments[pointer], &mut self.input)
    }

    /// Takes time off the call's timeout, if it has a valid one.
    pub fn shorten(&mut self, by: Duration) {
        let Some(timeout) = &mut self.timeout else { return };
        let both = u128::from_le_bytes(*timeout);
        if let (seconds @ 0.., nanoseconds @ 0..1_000_000_000) = (both as i64, both >> 64) {
            let left = Duration::new(seconds as u64, nanoseconds as u32).saturating_sub(by);
            *timeout = (u128::from(left.subsec_nanos()) << 64 | u128::from(left.as_secs())).to_le_bytes();
        }
    }

    /// The number of values that a SETALL needs, if it does not have them. Only the set's kernel knows the number.
    pub fn missing_values(&self) -> Option<u16> {
        self.access().filter(|(_, access)| *access == Access::ReadsValues)?;
        undo::size_of_set(self.id()).filter(|count| 2 * usize::from(*count) != self.input.len())
    }

    /// Makes the call with the rights of the calling thread. It blocks as the call does.
    pub fn execute(&self) -> Returned {
        let Some((pointer, access)) = self.access() else {
            return rustix::io::Errno::INVAL.into();
        };
        let mut arguments = self.arguments;
        let room = match access {
            Access::None => 0,
            Access::Reads(bytes) | Access::Writes(bytes) => bytes,
            Access::ReadsValues | Access::WritesValues => return self.execute_on_values(access),
            Access::Receives(bytes) => {
                // The text is cut only when it is delivered, so that it can be given back whole.
                let is_cut = arguments[4] & (libc::MSG_NOERROR as u64 | MSG_COPY) == libc::MSG_NOERROR as u64;
                let bytes = if is_cut { MAX_TEXT_BYTES } else { bytes };
                arguments[2] = bytes as u64;
                TYPE_BYTES + bytes
            }
        };
        let mut buffer = vec![0u8; room.max(self.input.len())];
        buffer[..self.input.len()].copy_from_slice(&self.input);
        if access != Access::None {
            arguments[pointer] = buffer.as_mut_ptr() as u64;
        }
        if self.nr == SYS_semtimedop {
            arguments[3] = self.timeout.as_ref().map_or(0, |timeout| timeout.as_ptr() as u64);
        }
        let [id, second, third, fourth, fifth, _] = arguments;
        // SAFETY: `access` admits known calls and commands only. Each of their pointers was replaced by one to our own
        // memory, which is as long as the call uses it.
        let value = check(unsafe { libc::syscall(self.nr, id, second, third, fourth, fifth) });
        returned(value.map(|value| {
            let written = match access {
                Access::Writes(bytes) => bytes,
                Access::Receives(_) => TYPE_BYTES + value as usize,
                Access::None | Access::Reads(_) | Access::ReadsValues | Access::WritesValues => 0,
            };
            (value, buffer[..written].to_vec())
        }))
    }

    fn execute_on_values(&self, access: Access) -> Returned {
        let output = match access == Access::ReadsValues {
            true => undo::all_values(self.id(), Some(&self.input)).map(|_| Vec::new()),
            false => undo::all_values(self.id(), None),
        };
        returned(output.map(|output| (0, output)))
    }

    /// Writes the output to the caller's memory, and returns the call's result. Nothing is written where the call
    /// could not write, whatever `returned` says.
    pub fn deliver<E>(&self, returned: &Returned, write: impl Fn(u64, &[u8]) -> Result<(), E>) -> Result<i64, E> {
        let (pointer, room, value) = match self.access().filter(|_| returned.value >= 0) {
            Some((pointer, Access::Writes(bytes))) => (pointer, bytes, returned.value),
            Some((pointer, Access::WritesValues)) => (pointer, undo::MAX_VALUES_BYTES, returned.value),
            Some((pointer, Access::Receives(bytes))) => (pointer, TYPE_BYTES + bytes, returned.value.min(bytes as i64)),
            _ => return Ok(returned.value),
        };
        write(
            self.arguments[pointer],
            &returned.output[..room.min(returned.output.len())],
        )?;
        Ok(value)
    }

    /// The call that gives back what this one may have waited for: a message, or semaphores. It never blocks.
    pub fn reverse(&self, returned: &Returned) -> Option<Operation> {
        const NOWAIT: i16 = libc::IPC_NOWAIT as i16;
        let length = u64::try_from(returned.value).ok()?;
        let (nr, length, input) = if self.nr == SYS_msgrcv && self.arguments[4] & MSG_COPY == 0 {
            (SYS_msgsnd, length, returned.output.clone())
        } else if self
            .changes()
            .any(|[_, change, flags]| change <= 0 && flags & NOWAIT == 0)
        {
            let changes = self.changes().rev().filter(|[_, change, _]| *change != 0);
            let reversed = changes.flat_map(|[number, change, flags]| [number, change.wrapping_neg(), flags | NOWAIT]);
            let input: Vec<u8> = reversed.flat_map(i16::to_le_bytes).collect();
            (SYS_semop, (input.len() / SEMBUF_BYTES) as u64, input)
        } else {
            return None;
        };
        let arguments = [self.arguments[0], 0, length, NOWAIT as u64, 0, 0];
        (!input.is_empty()).then_some(Operation {
            nr,
            arguments,
            input,
            timeout: None,
        })
    }
}

pub(super) fn returned(result: Result<(i64, Vec<u8>), Errno>) -> Returned {
    let (value, output) = result.unwrap_or_else(|Errno(errno)| (-i64::from(errno), Vec::new()));
    Returned { value, output }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_timeout_is_shortened() {
        let bytes = |timespec: [i64; 2]| timespec.map(i64::to_le_bytes).concat().try_into().ok();
        for (before, after) in [
            ([3, 7], [1, 500_000_007]),
            ([1, 0], [0, 0]),
            ([-1, 0], [-1, 0]),
            ([9, -1], [9, -1]),
        ] {
            let mut operation = Operation::new(SYS_semtimedop, [0; 6]).unwrap();
            operation.timeout = bytes(before);
            operation.shorten(Duration::from_millis(1500));
            assert_eq!(operation.timeout, bytes(after));
        }
    }
}
