//! Reads and sets properties of another task that have a system call of their own: kcmp(2), get_robust_list(2),
//! sched_getattr(2), ioprio_get(2), prlimit(2).

use crate::nr;
use crate::{Errno, check};
use std::cmp::Ordering;

/// Rounds an address down to the start of its page.
pub fn page_down(address: u64) -> u64 {
    address & !(crate::PAGE - 1)
}

/// Whether two descriptors of two processes refer to the same open file description. The caller must be allowed to
/// trace both processes.
///
/// Errors: EBADF if a descriptor is not open; EPERM; ENOSYS without CONFIG_KCMP. See kcmp(2).
pub fn same_description(pids: (i32, i32), fds: (i32, i32)) -> Result<bool, Errno> {
    kcmp(pids, KCMP_FILE, (fds.0 as u64, fds.1 as u64)).map(|order| order == 0)
}

/// Compares two open file descriptions, for sorting: 0 same, 1 less, 2 greater.
pub fn description_order(pids: (i32, i32), fds: (i32, i32)) -> Result<i64, Errno> {
    kcmp(pids, KCMP_FILE, (fds.0 as u64, fds.1 as u64))
}

/// Whether `candidate` (a process and its descriptor) is the file that an epoll descriptor watches under the number
/// `watched`. Several files may have been added under one number; `nth` selects one of them. Takes time linear in the
/// size of the epoll set.
///
/// Errors: ENOENT if no such file is left; EBADF. See KCMP_EPOLL_TFD in kcmp(2).
pub fn is_watched_by(process: i32, epoll: i32, watched: i32, nth: u32, candidate: (i32, i32)) -> Result<bool, Errno> {
    let slot = [epoll as u32, watched as u32, nth];
    let index = (candidate.1 as u64, slot.as_ptr() as u64);
    // The kernel reads the slot, which outlives the call.
    kcmp((candidate.0, process), KCMP_EPOLL_TFD, index).map(|order| order == 0)
}

/// Whether two tasks share their address space, descriptor table or file-system context, as after a clone with
/// CLONE_VM, CLONE_FILES or CLONE_FS.
pub fn shares(pids: (i32, i32), what: Sharing) -> Result<bool, Errno> {
    sharing_order(pids, what).map(|order| order == Ordering::Equal)
}

/// Compares two tasks, for sorting. Tasks that share `what` are equal.
pub fn sharing_order(pids: (i32, i32), what: Sharing) -> Result<Ordering, Errno> {
    let kind = match what {
        Sharing::Memory => KCMP_VM,
        Sharing::Files => KCMP_FILES,
        Sharing::FileSystem => KCMP_FS,
    };
    kcmp(pids, kind, (0, 0)).map(|order| match order {
        0 => Ordering::Equal,
        1 => Ordering::Less,
        _ => Ordering::Greater,
    })
}

/// Something that two tasks may share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// The address space.
    Memory,
    /// The descriptor table.
    Files,
    /// The root directory, the working directory and the umask.
    FileSystem,
}

const KCMP_FILE: i32 = 0;
const KCMP_VM: i32 = 1;
const KCMP_FILES: i32 = 2;
const KCMP_FS: i32 = 3;
const KCMP_EPOLL_TFD: i32 = 7;

fn kcmp(pids: (i32, i32), kind: i32, indexes: (u64, u64)) -> Result<i64, Errno> {
    // SAFETY: kcmp takes numbers. Only KCMP_EPOLL_TFD takes a pointer: to a slot that the caller keeps alive.
    check(unsafe { libc::syscall(libc::SYS_kcmp, pids.0, pids.1, kind, indexes.0, indexes.1) })
}

/// Whether programs can use Landlock on this machine. See landlock_create_ruleset(2).
pub fn has_landlock() -> bool {
    const VERSION: u32 = 1;
    let nothing = std::ptr::null::<u8>();
    // SAFETY: asked for its version, the call reads no memory and makes no descriptor.
    check(unsafe { libc::syscall(nr::LANDLOCK_CREATE_RULESET, nothing, 0usize, VERSION) }).is_ok()
}

/// Whether a set of Landlock's rules confines signals. Linux does not show that, so a new thread enforces the rules, and asks
/// whether it may signal `other`. That must be another process, which the caller may signal.
pub fn confines_signals(rules: &std::os::fd::OwnedFd, other: i32) -> std::io::Result<bool> {
    use std::os::fd::AsRawFd;
    let other = rustix::process::Pid::from_raw(other).ok_or(std::io::ErrorKind::InvalidInput)?;
    crate::threads::scoped("landlock probe", || {
        // SAFETY: the call reads no memory, and confines only this thread.
        check(unsafe { libc::syscall(nr::LANDLOCK_RESTRICT_SELF, rules.as_raw_fd(), 0u32) })?;
        Ok(rustix::process::test_kill_process(other).is_err())
    })
}

/// The address and the length of a thread's robust list head. See get_robust_list(2).
pub fn robust_list(tid: i32) -> Result<[u64; 2], Errno> {
    let mut head = 0u64;
    let mut length = 0usize;
    // SAFETY: both out-parameters outlive the call.
    check(unsafe { libc::syscall(libc::SYS_get_robust_list, tid, &raw mut head, &raw mut length) })?;
    Ok([head, length as u64])
}

/// The scheduling of a thread: policy, flags, nice value, real-time priority. See sched_getattr(2).
pub fn schedule(tid: i32) -> Result<[i64; 4], Errno> {
    Ok(scheduling(tid)?.0)
}

/// The same, with the run time, the deadline and the period of SCHED_DEADLINE.
pub fn scheduling(tid: i32) -> Result<([i64; 4], Option<[u64; 3]>), Errno> {
    // SAFETY: an all-zero sched_attr is valid.
    let mut attr: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::sched_attr>();
    // SAFETY: `attr` outlives the call and is as long as said.
    check(unsafe { libc::syscall(libc::SYS_sched_getattr, tid, &raw mut attr, size, 0) })?;
    let schedule = [
        i64::from(attr.sched_policy),
        attr.sched_flags as i64,
        i64::from(attr.sched_nice),
        i64::from(attr.sched_priority),
    ];
    let reservation = [attr.sched_runtime, attr.sched_deadline, attr.sched_period];
    Ok((
        schedule,
        (attr.sched_policy == libc::SCHED_DEADLINE as u32).then_some(reservation),
    ))
}

/// `struct sched_attr` with the fields that libc lacks.
#[repr(C)]
struct ClampedAttributes {
    common: libc::sched_attr,
    clamps: [u32; 2],
}

fn clamped_attributes(tid: i32) -> Result<ClampedAttributes, Errno> {
    // SAFETY: the structure has only integers.
    let mut attr: ClampedAttributes = unsafe { std::mem::zeroed() };
    let size = size_of::<ClampedAttributes>();
    // SAFETY: `attr` outlives the call and is as long as said.
    check(unsafe { libc::syscall(libc::SYS_sched_getattr, tid, &raw mut attr, size, 0) })?;
    Ok(attr)
}

/// The least and the greatest utilization that the scheduler assumes of a thread. `None` if they are those of its policy, or if
/// the kernel lacks CONFIG_UCLAMP_TASK.
pub fn utilization(tid: i32) -> Result<Option<[u32; 2]>, Errno> {
    const FULL: u32 = 1024;
    let ClampedAttributes { common, clamps } = clamped_attributes(tid)?;
    let is_real_time = matches!(common.sched_policy as i32, libc::SCHED_FIFO | libc::SCHED_RR);
    let usual = [if is_real_time { FULL } else { 0 }, FULL];
    // A kernel without clamps shows zeros for each thread.
    let is_absent = clamps == [0, 0] && clamped_attributes(0)?.clamps == [0, 0];
    Ok((clamps != usual && !is_absent).then_some(clamps))
}

/// Sets those. Errors: EOPNOTSUPP without CONFIG_UCLAMP_TASK.
pub fn set_utilization(tid: i32, clamps: Option<[u32; 2]>) -> Result<(), Errno> {
    const OF_POLICY: [u32; 2] = [u32::MAX; 2];
    let mut attr = clamped_attributes(tid)?;
    attr.common.sched_flags = (libc::SCHED_FLAG_KEEP_ALL | libc::SCHED_FLAG_UTIL_CLAMP) as u64;
    attr.clamps = clamps.unwrap_or(OF_POLICY);
    // SAFETY: `attr` outlives the call, and has the size that the kernel has written into it.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, tid, &raw const attr, 0) }).map(|_| ())
}

/// Takes a thread out of SCHED_DEADLINE, in which it could not make a task.
pub fn end_reservation(tid: i32) -> Result<(), Errno> {
    scheduling(tid)?.1.map_or(Ok(()), |_| set_schedule(tid, [0; 4]))
}

/// Sets the scheduling of a thread. Errors: EPERM if the caller may not give it so high a priority. See
/// sched_setattr(2).
pub fn set_schedule(tid: i32, schedule: [i64; 4]) -> Result<(), Errno> {
    reserve(tid, schedule, [0; 3])
}

/// The same for SCHED_DEADLINE. Errors: EBUSY if the machine has not so much time left.
pub fn reserve(tid: i32, schedule: [i64; 4], reservation: [u64; 3]) -> Result<(), Errno> {
    // SAFETY: an all-zero sched_attr is valid.
    let mut attr: libc::sched_attr = unsafe { std::mem::zeroed() };
    attr.size = size_of::<libc::sched_attr>() as u32;
    attr.sched_policy = schedule[0] as u32;
    attr.sched_flags = schedule[1] as u64;
    attr.sched_nice = schedule[2] as i32;
    attr.sched_priority = schedule[3] as u32;
    [attr.sched_runtime, attr.sched_deadline, attr.sched_period] = reservation;
    // SAFETY: `attr` outlives the call.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, tid, &raw const attr, 0) }).map(|_| ())
}

/// Sets how long the calling thread runs at a time while others want its CPU (Linux 6.12; a hint from 0.1 to 100 ms).
/// Its share of the CPU stays the same. With a short slice it runs soon after a wake-up; with a long one it lets other
/// threads go first when they wake up. Policy and nice value stay. See sched_setattr(2).
pub fn set_own_slice(slice: std::time::Duration) -> Result<(), Errno> {
    // SAFETY: an all-zero sched_attr is valid.
    let mut attr: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::sched_attr>();
    // SAFETY: `attr` outlives the call and is as long as said.
    check(unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attr, size, 0) })?;
    attr.size = size as u32;
    attr.sched_runtime = slice.as_nanos() as u64;
    // SAFETY: `attr` outlives the call.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attr, 0) }).map(|_| ())
}

/// Gives another thread the shortest [slice](set_own_slice), or the usual one again. Its new tasks inherit that.
pub fn set_prompt(tid: i32, is_prompt: bool) {
    const SHORTEST_NS: u64 = 100_000;
    if let Ok((schedule, None)) = scheduling(tid) {
        // It is only a hint.
        let _ = reserve(tid, schedule, [if is_prompt { SHORTEST_NS } else { 0 }, 0, 0]);
    }
}

/// Has the calling thread run soon after each wake-up, also by a timer. Meant for chains of short steps. See
/// [`set_own_slice`] and PR_SET_TIMERSLACK(2const).
pub fn be_prompt() {
    const SHORTEST: std::time::Duration = std::time::Duration::from_micros(100);
    // An older kernel does not know slices. The thread then runs a little later.
    let _ = set_own_slice(SHORTEST);
    // SAFETY: numbers only.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1, 0, 0, 0) };
}

/// The processor time that all threads of a process have used. That of a running thread is as of its last tick.
pub fn process_time(pid: i32) -> Result<std::time::Duration, Errno> {
    const CPUCLOCK_SCHED: i32 = 2;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only `time`. The clock is that of clock_getcpuclockid(3).
    check(unsafe { libc::clock_gettime((!pid << 3) | CPUCLOCK_SCHED, &mut time) }.into())?;
    Ok(std::time::Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Whether a task is the first thread of a process. Only such a one has a process's CPU clock. This needs no file of /proc.
pub fn is_leader(task: i32) -> bool {
    let mut clock = 0;
    // SAFETY: the call writes one clock ID.
    unsafe { libc::clock_getcpuclockid(task, &raw mut clock) == 0 }
}

/// The session of a process, see getsid(2). It is 0 if the caller's PID namespace has no number for it.
pub fn session(pid: i32) -> Result<i32, Errno> {
    // SAFETY: the call takes and returns a number.
    check(unsafe { libc::getsid(pid) }.into()).map(|session| session as i32)
}

/// The process group of a thread. 0 if it has no number in the caller's PID namespace.
pub fn process_group(tid: i32) -> Result<i32, Errno> {
    // SAFETY: the call takes and returns a number.
    check(unsafe { libc::getpgid(tid) }.into()).map(|group| group as i32)
}

/// The processor time that the calling thread has used.
pub fn thread_time() -> std::time::Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}

/// The I/O priority of a thread. See ioprio_get(2).
pub fn io_priority(tid: i32) -> Result<i32, Errno> {
    const IOPRIO_WHO_PROCESS: i32 = 1;
    // SAFETY: numbers only.
    check(unsafe { libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, tid) }).map(|v| v as i32)
}

/// Sets the I/O priority of a thread. See ioprio_set(2).
pub fn set_io_priority(tid: i32, priority: i32) -> Result<(), Errno> {
    const IOPRIO_WHO_PROCESS: i32 = 1;
    // SAFETY: numbers only.
    check(unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, tid, priority) }).map(|_| ())
}

/// The CPU affinity of a thread, as the kernel's bit mask without trailing zero bytes. See sched_getaffinity(2).
pub fn affinity(tid: i32) -> Result<Vec<u8>, Errno> {
    let mut mask = vec![0u8; 1024];
    // SAFETY: the kernel writes at most as many bytes as said.
    let length = check(unsafe { libc::syscall(libc::SYS_sched_getaffinity, tid, mask.len(), mask.as_mut_ptr()) })?;
    mask.truncate(length as usize);
    while mask.last() == Some(&0) {
        mask.pop();
    }
    Ok(mask)
}

/// Sets the CPU affinity of a thread. Errors: EINVAL if this machine has none of these CPUs.
pub fn set_affinity(tid: i32, mask: &[u8]) -> Result<(), Errno> {
    let mut whole = vec![0u8; mask.len().next_multiple_of(8).max(8)];
    whole[..mask.len()].copy_from_slice(mask);
    // SAFETY: the kernel reads as many bytes as said.
    check(unsafe { libc::syscall(libc::SYS_sched_setaffinity, tid, whole.len(), whole.as_ptr()) }).map(|_| ())
}

/// The soft and hard limit of a process for a resource. See prlimit(2).
pub fn limit(pid: i32, resource: u32) -> Result<(u64, u64), Errno> {
    let mut limit = libc::rlimit64 {
        rlim_cur: 0,
        rlim_max: 0,
    };
    let none: *const libc::rlimit64 = std::ptr::null();
    // SAFETY: `limit` outlives the call; no new limit is given.
    check(unsafe { libc::syscall(libc::SYS_prlimit64, pid, resource, none, &raw mut limit) })?;
    Ok((limit.rlim_cur, limit.rlim_max))
}

/// Sets the soft and hard limit of a process for a resource. Errors: EPERM if the hard limit would rise without
/// CAP_SYS_RESOURCE.
pub fn set_limit(pid: i32, resource: u32, (soft, hard): (u64, u64)) -> Result<(), Errno> {
    let limit = libc::rlimit64 {
        rlim_cur: soft,
        rlim_max: hard,
    };
    let none: *mut libc::rlimit64 = std::ptr::null_mut();
    // SAFETY: `limit` outlives the call; the old one is not asked for.
    check(unsafe { libc::syscall(libc::SYS_prlimit64, pid, resource, &raw const limit, none) }).map(|_| ())
}

/// The flags in /proc/cpuinfo. See [`crate::cpu`] for those that programs can use.
pub fn cpu_flags() -> Vec<String> {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = text.lines().find_map(|line| line.strip_prefix("flags"));
    let flags = flags
        .and_then(|line| line.split_once(':'))
        .map_or("", |(_, flags)| flags);
    flags.split_ascii_whitespace().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    #[test]
    fn properties_of_the_own_process_can_be_read_and_set() {
        let me = std::process::id() as i32;
        let file = std::fs::File::open("/dev/null").unwrap();
        let duplicate = file.try_clone().unwrap();
        let other = std::fs::File::open("/dev/null").unwrap();
        assert_eq!(
            same_description((me, me), (file.as_raw_fd(), duplicate.as_raw_fd())),
            Ok(true)
        );
        assert_eq!(
            same_description((me, me), (file.as_raw_fd(), other.as_raw_fd())),
            Ok(false)
        );
        let mask = affinity(0).unwrap();
        set_affinity(0, &mask).unwrap();
        assert!(robust_list(0).unwrap()[1] > 0);
        assert_eq!(schedule(0).unwrap()[0], 0);
        let before = schedule(0).unwrap();
        set_own_slice(std::time::Duration::from_micros(100)).unwrap();
        assert_eq!(schedule(0).unwrap(), before, "only the slice has changed");
        let limits = limit(0, libc::RLIMIT_NOFILE).unwrap();
        set_limit(0, libc::RLIMIT_NOFILE, limits).unwrap();
    }
}
