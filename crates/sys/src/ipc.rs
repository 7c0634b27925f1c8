//! Keys and ids of System V semaphore sets, message queues and shared memory. See sysvipc(7).
//!
//! All functions act in the IPC namespace of the calling thread.
//!
//! The kernel builds an id from a sequence number and an index. A *cluster id* has a sequence number from the upper
//! half, and its residue names the node that made the object. All lower ids are each node's own.

pub mod listing;
pub mod mqueue;
pub mod operation;
pub mod saved;
pub mod undo;

use crate::mutex::lock;
use crate::{Errno, check};
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::{Mutex, MutexGuard};

/// The lowest cluster id.
pub const FIRST_CLUSTER_ID: u32 = 1 << 30;
/// An id divided by this is its sequence number. The remainder is its index.
pub(crate) const INDEXES: u32 = 1 << 15;

/// A kind of System V object. Each kind has its own keys and ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ObjectKind {
    /// See semget(2).
    Semaphores,
    /// See msgget(2).
    Queue,
    /// See shmget(2).
    Memory,
}

/// The arguments of semget(2), msgget(2) or shmget(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyQuery {
    /// Which of the calls it is.
    pub kind: ObjectKind,
    /// The key, or IPC_PRIVATE.
    pub key: i32,
    size: u64,
    flags: i32,
}

impl KeyQuery {
    /// `None` for other calls.
    pub fn of(nr: i64, [key, second, third, ..]: [u64; 6]) -> Option<KeyQuery> {
        let (kind, size, flags) = match nr {
            libc::SYS_semget => (ObjectKind::Semaphores, second, third),
            libc::SYS_msgget => (ObjectKind::Queue, 0, second),
            libc::SYS_shmget => (ObjectKind::Memory, second, third),
            _ => return None,
        };
        Some(KeyQuery {
            kind,
            key: key as i32,
            size,
            flags: flags as i32,
        })
    }

    /// Whether the call makes an object without a key.
    pub fn is_private(&self) -> bool {
        self.key == libc::IPC_PRIVATE
    }

    /// Whether the call makes the object if none has the key.
    pub fn may_create(&self) -> bool {
        self.flags & libc::IPC_CREAT != 0
    }

    /// The result of the call if it needs no new object: an id, or a negated error number. This never makes an object.
    pub fn find(&self) -> Option<i64> {
        const EXCLUSIVE: i32 = libc::IPC_CREAT | libc::IPC_EXCL;
        if self.is_private() {
            return None;
        }
        let is_exclusive = self.flags & EXCLUSIVE == EXCLUSIVE;
        let (size, flags) = if is_exclusive {
            (0, 0)
        } else {
            (self.size, self.flags & !EXCLUSIVE)
        };
        // SAFETY: calls on plain integers.
        let id = unsafe {
            match self.kind {
                ObjectKind::Semaphores => libc::semget(self.key, size as i32, flags),
                ObjectKind::Queue => libc::msgget(self.key, flags),
                ObjectKind::Memory => libc::shmget(self.key, size as usize, flags),
            }
        };
        match check(id.into()) {
            Err(Errno(libc::ENOENT)) => None,
            _ if is_exclusive => Some(-i64::from(libc::EEXIST)),
            Ok(id) => Some(id),
            Err(Errno(errno)) => Some(-i64::from(errno)),
        }
    }
}

/// The residue of a cluster id.
pub fn residue(id: i32, modulus: u16) -> u16 {
    (id as u32 / INDEXES % u32::from(modulus)) as u16
}

/// The cluster id number `count` of a residue. If its index is in use, the kernel takes the next free one.
pub fn cluster_id(kind: ObjectKind, (modulus, residue): (u16, u16), count: u32) -> i32 {
    // The kernel's default limits. So many indexes must follow the one that we ask for.
    const SEMMNI: u32 = 32_000;
    const SHMMNI: u32 = 4096;
    let (modulus, residue) = (u32::from(modulus), u32::from(residue));
    let (first, span) = match kind {
        ObjectKind::Semaphores | ObjectKind::Queue => (0, INDEXES - SEMMNI),
        // Shared memory needs the same index on other nodes, so each node prefers a range of its own.
        ObjectKind::Memory => {
            let span = (INDEXES - SHMMNI) / modulus;
            (residue * span, span)
        }
    };
    let lowest = FIRST_CLUSTER_ID / INDEXES;
    let round = (count / span + count % span) % (lowest / modulus - 1);
    let sequence = lowest.next_multiple_of(modulus) + round * modulus + residue;
    (sequence * INDEXES + first + count % span) as i32
}

/// The id of the next new object of a kind. No other thread of this process changes it while this value exists.
pub struct NextId {
    path: &'static str,
    _turn: MutexGuard<'static, ()>,
}

impl NextId {
    /// Needs CAP_CHECKPOINT_RESTORE and a kernel with CONFIG_CHECKPOINT_RESTORE.
    pub fn set(kind: ObjectKind, id: i32) -> io::Result<NextId> {
        static TURNS: [Mutex<()>; 3] = [const { Mutex::new(()) }; 3];
        let path = match kind {
            ObjectKind::Semaphores => "/proc/sys/kernel/sem_next_id",
            ObjectKind::Queue => "/proc/sys/kernel/msg_next_id",
            ObjectKind::Memory => "/proc/sys/kernel/shm_next_id",
        };
        let _turn = lock(&TURNS[kind as usize]);
        std::fs::write(path, id.to_string())?;
        Ok(NextId { path, _turn })
    }

    /// Whether an object was made since.
    pub fn is_taken(&self) -> io::Result<bool> {
        Ok(std::fs::read(self.path)?.starts_with(b"-1"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn cluster_ids_name_their_node_and_differ() {
        for kind in [ObjectKind::Queue, ObjectKind::Memory] {
            for (modulus, slot) in [(1, 0), (7, 6), (64, 3), (1000, 999), (1024, 1023)] {
                let ids: BTreeSet<i32> = (0..800).map(|n| cluster_id(kind, (modulus, slot), n)).collect();
                assert_eq!(ids.len(), 800);
                assert!(
                    ids.iter()
                        .all(|id| *id >= FIRST_CLUSTER_ID as i32 && residue(*id, modulus) == slot)
                );
            }
        }
    }
}
