//! Finds out whether a task has semaphore adjustments (SEM_UNDO). See semop(2).
//!
//! The kernel shows an adjustment to nobody, but it fails with ERANGE if one leaves the range of 16 bits. A *probe* is
//! a semop(2) that adds 32767 to an adjustment and then subtracts 65535. Only 0 survives that. The last entry of a
//! probe always fails with EAGAIN, so the kernel reverts all entries before anybody sees them.

use crate::{Errno, check};

/// The size of `struct sembuf`: number, change and flags, 16 bits each.
pub(super) const SEMBUF_BYTES: usize = 6;
/// The size of the values of the largest set that we handle. The kernel's default limit is 32,000 semaphores.
pub(super) const MAX_VALUES_BYTES: usize = 2 << 16;
/// By how much a probe changes a value at most.
const STEP: i16 = 8192;
/// Each semaphore takes 24 entries. The kernel's default limit for one call is 500.
const SEMAPHORES_PER_PROBE: usize = 20;

/// The argument of a semop(2) that changes nothing.
pub struct Probe {
    /// The id of the set.
    pub id: i32,
    /// An array of `struct sembuf`.
    pub entries: Vec<u8>,
}

impl Probe {
    /// The probes for all semaphores of a set. None if the set is gone.
    pub fn all_of(id: i32) -> Vec<Probe> {
        let values = all_values(id, None).unwrap_or_default();
        let values = values
            .chunks_exact(2)
            .map(|value| i16::from_le_bytes([value[0], value[1]]));
        let values: Vec<(usize, i16)> = values.enumerate().collect();
        values
            .chunks(SEMAPHORES_PER_PROBE)
            .map(|some| Probe::of(id, some))
            .collect()
    }

    fn of(id: i32, values: &[(usize, i16)]) -> Probe {
        const NOWAIT: i16 = libc::IPC_NOWAIT as i16;
        const UNDO: i16 = libc::SEM_UNDO as i16;
        let mut entries = Vec::new();
        for &(number, value) in values {
            let shifts = [STEP; 3].into_iter().chain([STEP - 1, 1 - STEP]).chain([-STEP; 7]);
            for shift in shifts {
                let mut pair = [[number as i16, -shift, NOWAIT | UNDO], [number as i16, shift, NOWAIT]];
                // The value must stay in its range, too. So a high value goes down first, and a low one up.
                if (shift > 0) != (value > 5 * (STEP / 2)) {
                    pair.reverse();
                }
                entries.extend(pair);
            }
        }
        // No semaphore is zero and positive at the same time.
        entries.extend([[0, 0, NOWAIT], [0, -1, NOWAIT]]);
        Probe {
            id,
            entries: entries.into_iter().flatten().flat_map(i16::to_le_bytes).collect(),
        }
    }

    /// The number of entries.
    pub fn count(&self) -> u64 {
        (self.entries.len() / SEMBUF_BYTES) as u64
    }

    /// Whether the raw result of a probe says that its caller may have an adjustment.
    pub fn has_found(result: i64) -> bool {
        !matches!(-result as i32, libc::EAGAIN | libc::EACCES | libc::EINVAL | libc::EIDRM)
    }

    /// Whether the calling thread may have an adjustment.
    pub fn finds_own(&self) -> bool {
        // SAFETY: the kernel reads `count` entries, which the vector has.
        let result = check(unsafe { libc::syscall(libc::SYS_semop, self.id, self.entries.as_ptr(), self.count()) });
        Probe::has_found(result.unwrap_or_else(|Errno(errno)| -i64::from(errno)))
    }
}

/// Gives the calling thread an empty list of adjustments. Threads that it starts share the list. The kernel applies the
/// list when the last of them ends.
pub fn begin_list() -> Result<(), Errno> {
    // SAFETY: a call on plain integers.
    check(unsafe { libc::unshare(libc::CLONE_SYSVSEM) }.into()).map(drop)
}

/// The number of semaphores in a set, whoever asks. `None` if there is no such set, or if it is too large for us.
pub fn size_of_set(id: i32) -> Option<u16> {
    const SEM_STAT_ANY: i32 = 20;
    // SAFETY: all fields are integers, so zeros are a value.
    let mut about: libc::semid_ds = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel fills the structure, which lives across the call.
    let found = unsafe { libc::syscall(libc::SYS_semctl, id, 0, SEM_STAT_ANY, &raw mut about) };
    // This command looks at the index only, and returns the id that has it.
    u16::try_from(about.sem_nsems)
        .ok()
        .filter(|_| id >= 0 && found == i64::from(id))
}

/// SETALL if there are `new` values, otherwise GETALL. Returns the values.
pub(super) fn all_values(id: i32, new: Option<&[u8]>) -> Result<Vec<u8>, Errno> {
    let bytes = 2 * usize::from(size_of_set(id).ok_or(Errno(libc::EINVAL))?);
    let mut values = vec![0u8; MAX_VALUES_BYTES];
    values
        .iter_mut()
        .zip(new.unwrap_or_default())
        .for_each(|(value, new)| *value = *new);
    let command = if new.is_some() { libc::SETALL } else { libc::GETALL };
    // SAFETY: the kernel uses `bytes` of the buffer. The rest is room for a larger set that takes the id meanwhile.
    check(unsafe { libc::syscall(libc::SYS_semctl, id, 0, command, values.as_mut_ptr()) })?;
    Ok(values[..bytes].to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_finds_each_adjustment_and_changes_nothing() {
        // SAFETY: calls on plain integers. The set ends with the thread's namespace.
        let id = unsafe {
            assert_eq!(libc::unshare(libc::CLONE_NEWIPC), 0);
            libc::semget(libc::IPC_PRIVATE, 45, 0o600)
        };
        let change = |sem_num, sem_op| {
            let mut entry = libc::sembuf {
                sem_num,
                sem_op,
                sem_flg: libc::SEM_UNDO as i16,
            };
            // SAFETY: the kernel reads one entry.
            assert_eq!(unsafe { libc::semop(id, &raw mut entry, 1) }, 0);
        };
        let is_found = || Probe::all_of(id).iter().any(Probe::finds_own);
        for (value, number, by) in [(0i16, 0, 1), (1, 44, -1), (32767, 20, -1), (20480, 19, 9000)] {
            let values = value.to_le_bytes().repeat(45);
            all_values(id, Some(&values)).unwrap();
            change(number, by);
            assert!(is_found());
            change(number, -by);
            assert!(!is_found());
            assert_eq!(all_values(id, None), Ok(values));
        }
    }
}
