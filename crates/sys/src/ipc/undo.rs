//! Finds, reads and sets a task's semaphore adjustments (SEM_UNDO). See semop(2).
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
const NOWAIT: i16 = libc::IPC_NOWAIT as i16;
/// The entries that always fail. No semaphore is zero and positive at the same time.
const REVERT: [Entry; 2] = [[0, 0, NOWAIT], [0, -1, NOWAIT]];

/// A `struct sembuf`.
type Entry = [i16; 3];
/// The number of a semaphore in its set, and its value.
type Semaphore = (usize, i16);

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
        let all = semaphores(id).unwrap_or_default();
        all.chunks(SEMAPHORES_PER_PROBE)
            .map(|some| Probe::of(id, some))
            .collect()
    }

    fn of(id: i32, some: &[Semaphore]) -> Probe {
        let up_and_down = |one: &Semaphore| [32767, -65535].map(|by| shift(*one, by)).concat();
        let entries = some.iter().flat_map(up_and_down).chain(REVERT);
        Probe {
            id,
            entries: entries.flatten().flat_map(i16::to_le_bytes).collect(),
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

/// The entries that add to an adjustment, and leave the value as it is.
fn shift((number, value): Semaphore, mut by: i32) -> Vec<Entry> {
    const UNDO: i16 = libc::SEM_UNDO as i16;
    let mut entries = Vec::new();
    while by != 0 {
        let step = by.clamp((-STEP).into(), STEP.into()) as i16;
        let mut pair = [[number as i16, -step, NOWAIT | UNDO], [number as i16, step, NOWAIT]];
        // The value must stay in its range, too. So a high value goes down first, and a low one up.
        if (step > 0) != (value > 5 * (STEP / 2)) {
            pair.reverse();
        }
        entries.extend(pair);
        by -= i32::from(step);
    }
    entries
}

fn semaphores(id: i32) -> Result<Vec<Semaphore>, Errno> {
    let values = all_values(id, None)?;
    let values = values.chunks_exact(2).map(|it| i16::from_le_bytes([it[0], it[1]]));
    Ok(values.enumerate().collect())
}

fn operate(id: i32, entries: &[Entry]) -> Result<(), Errno> {
    // SAFETY: the kernel reads as many entries as the slice has.
    check(unsafe { libc::syscall(libc::SYS_semop, id, entries.as_ptr(), entries.len()) }).map(drop)
}

/// The calling thread's adjustments in a set that nobody changes, by the number of their semaphore. None is 0.
pub fn adjustments(id: i32) -> Result<Vec<(u16, i16)>, Errno> {
    let (all, mut found) = (semaphores(id)?, Vec::new());
    let adjusted = all
        .chunks(SEMAPHORES_PER_PROBE)
        .filter(|some| Probe::of(id, some).finds_own());
    for one in adjusted.flatten() {
        // Finds the most that can be added, bit by bit.
        let mut room = 0;
        for bit in (0..16).rev() {
            match operate(id, &[&shift(*one, room | 1 << bit)[..], &REVERT].concat()) {
                Err(Errno(libc::EAGAIN)) => room |= 1 << bit,
                Err(Errno(libc::ERANGE)) => {}
                other => other?,
            }
        }
        found.push((one.0 as u16, (i32::from(i16::MAX) - room) as i16));
    }
    found.retain(|(_, by)| *by != 0);
    Ok(found)
}

/// Adds to the calling thread's [`adjustments`].
pub fn adjust(id: i32, adjustments: &[(u16, i16)]) -> Result<(), Errno> {
    let all = semaphores(id)?;
    adjustments.iter().try_for_each(|&(number, by)| {
        let one = all.get(usize::from(number)).ok_or(Errno(libc::EFBIG))?;
        operate(id, &shift(*one, by.into()))
    })
}

/// Sets `sem_otime`, and changes nothing else.
pub(super) fn touch(id: i32) -> Result<(), Errno> {
    operate(id, &[[0, 0, NOWAIT]]).or_else(|_| operate(id, &[[0, -1, NOWAIT], [0, 1, NOWAIT]]))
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
            assert_eq!(adjustments(id), Ok(vec![(number, -by)]));
            change(number, -by);
            adjust(id, &[(number, i16::MIN)]).unwrap();
            assert_eq!(adjustments(id), Ok(vec![(number, i16::MIN)]));
            adjust(id, &[(number, i16::MAX), (number, 1)]).unwrap();
            assert!(!is_found());
            assert_eq!(all_values(id, None), Ok(values));
        }
    }
}
