//! Finds, reads and sets a task's semaphore adjustments (SEM_UNDO). See semop(2).
//!
//! The kernel shows an adjustment to nobody, but it fails with ERANGE if one leaves the range of 16 bits. A *probe* is
//! a semop(2) that adds 32767 to an adjustment and then subtracts 65535. Only 0 survives that. The last entry of a
//! probe always fails with EAGAIN, so the kernel reverts all entries before anybody sees them.

use crate::{Errno, check};
use serde::{Deserialize, Serialize};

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

/// The id of a set, and adjustments by the numbers of their semaphores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAdjustments(pub i32, pub Vec<(u16, i16)>);

/// The arguments of a semop(2). Only [`Semop::redo`] changes a value.
pub struct Semop {
    /// The id of the set.
    pub id: i32,
    /// An array of `struct sembuf`.
    pub entries: Vec<u8>,
}

impl Semop {
    fn probe(id: i32, some: &[Semaphore]) -> Semop {
        let up_and_down = |one: &Semaphore| [32767, -65535].map(|by| shift(*one, by)).concat();
        let entries = some.iter().flat_map(up_and_down).chain(REVERT);
        Semop::new(id, entries)
    }

    /// The call that makes again the changes which have given a task these adjustments. It does not wait.
    pub fn redo(SetAdjustments(id, all): &SetAdjustments) -> Semop {
        let entry = |(number, by): &(u16, i16)| [*number as i16, by.wrapping_neg(), NOWAIT | libc::SEM_UNDO as i16];
        Semop::new(*id, all.iter().map(entry))
    }

    fn new(id: i32, entries: impl IntoIterator<Item = Entry>) -> Semop {
        let entries = entries.into_iter().flatten().flat_map(i16::to_le_bytes).collect();
        Semop { id, entries }
    }

    /// The number of entries.
    pub fn count(&self) -> u64 {
        (self.entries.len() / SEMBUF_BYTES) as u64
    }

    /// Whether the raw result of a probe says that its caller may have an adjustment.
    pub fn has_found(result: i64) -> bool {
        !matches!(-result as i32, libc::EAGAIN | libc::EACCES | libc::EINVAL | libc::EIDRM)
    }

    /// Makes the call in this thread, and returns its raw result.
    pub fn call(&self) -> i64 {
        // SAFETY: the kernel reads `count` entries, which the vector has.
        let result = check(unsafe { libc::syscall(libc::SYS_semop, self.id, self.entries.as_ptr(), self.count()) });
        result.unwrap_or_else(|Errno(errno)| -i64::from(errno))
    }
}

fn result_of(raw: i64) -> Result<(), Errno> {
    if raw < 0 { Err(Errno(-raw as i32)) } else { Ok(()) }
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

/// A set whose values are known to within 4,095. Each `task` below makes a call, and returns its raw result.
pub struct SemaphoreSet {
    id: i32,
    all: Vec<Semaphore>,
}

impl SemaphoreSet {
    /// Reads a set of the calling thread's IPC namespace.
    pub fn read(id: i32) -> Result<SemaphoreSet, Errno> {
        let values = all_values(id, None)?;
        let values = values.as_chunks::<2>().0.iter().map(|it| i16::from_le_bytes(*it));
        let all = values.enumerate().collect();
        Ok(SemaphoreSet { id, all })
    }

    /// The probes for all its semaphores.
    pub fn probes(&self) -> Vec<Semop> {
        Vec::from_iter(
            self.all
                .chunks(SEMAPHORES_PER_PROBE)
                .map(|some| Semop::probe(self.id, some)),
        )
    }

    /// Whether a task has the permission to change the set.
    pub fn admits(&self, task: impl Fn(&Semop) -> i64) -> bool {
        result_of(task(&Semop::new(self.id, REVERT))) != Err(Errno(libc::EACCES))
    }

    /// A task's adjustments, by the number of their semaphore. None is 0.
    pub fn adjustments(&self, task: impl Fn(&Semop) -> i64) -> Result<Vec<(u16, i16)>, Errno> {
        let finds = |some: &[Semaphore]| Semop::has_found(task(&Semop::probe(self.id, some)));
        let adjusted = self.all.chunks(SEMAPHORES_PER_PROBE).filter(|some| finds(some));
        let mut found = Vec::new();
        for one in adjusted.flatten().filter(|one| finds(&[**one])) {
            // Finds the most that can be added, bit by bit.
            let mut room = 0;
            for bit in (0..16).rev() {
                let entries = shift(*one, room | 1 << bit).into_iter().chain(REVERT);
                match result_of(task(&Semop::new(self.id, entries))) {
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

    /// Adds to a task's adjustments.
    pub fn add(&self, task: impl Fn(&Semop) -> i64, adjustments: &[(u16, i16)]) -> Result<(), Errno> {
        adjustments
            .iter()
            .try_for_each(|&(number, by)| self.add_one(&task, number, by.into()))
    }

    /// Makes all of a task's adjustments 0.
    pub fn clear(&self, task: impl Fn(&Semop) -> i64) -> Result<(), Errno> {
        let mut all = self.adjustments(&task)?.into_iter();
        all.try_for_each(|(number, by)| self.add_one(&task, number, -i32::from(by)))
    }

    fn add_one(&self, task: impl Fn(&Semop) -> i64, number: u16, by: i32) -> Result<(), Errno> {
        let one = self.all.get(usize::from(number)).ok_or(Errno(libc::EFBIG))?;
        result_of(task(&Semop::new(self.id, shift(*one, by))))
    }
}

/// Sets `sem_otime`, and changes nothing else.
pub(super) fn touch(id: i32) -> Result<(), Errno> {
    let operate = |entries: &[Entry]| result_of(Semop::new(id, entries.iter().copied()).call());
    operate(&[[0, 0, NOWAIT]]).or_else(|_| operate(&[[0, -1, NOWAIT], [0, 1, NOWAIT]]))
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
        let set = || SemaphoreSet::read(id).unwrap();
        let is_found = || set().probes().iter().any(|probe| Semop::has_found(probe.call()));
        for (value, number, by) in [(0i16, 0, 1), (1, 44, -1), (32767, 20, -1), (20480, 19, 9000)] {
            let values = value.to_le_bytes().repeat(45);
            all_values(id, Some(&values)).unwrap();
            change(number, by);
            assert!(is_found());
            assert_eq!(set().adjustments(Semop::call), Ok(vec![(number, -by)]));
            change(number, -by);
            set().add(Semop::call, &[(number, i16::MIN)]).unwrap();
            assert_eq!(set().adjustments(Semop::call), Ok(vec![(number, i16::MIN)]));
            set().clear(Semop::call).unwrap();
            assert!(!is_found());
            assert_eq!(all_values(id, None), Ok(values));
        }
    }
}
