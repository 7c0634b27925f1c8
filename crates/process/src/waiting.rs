//! Finds out from /proc whether a process waits for input from a descriptor, a file lock or a futex. The process is not stopped.

use dunlin_sys::procfs::fdinfo::{Lock, LockKind, LockedFile, Waiter, parse_waiters};
use dunlin_sys::procfs::{ProcDir, parse_call, special};
use dunlin_sys::stall::{Subject, Task};
use dunlin_sys::{nr, vmcopy};
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;

/// POLLIN and POLLRDNORM. Epoll uses the same bits.
const READABLE: u64 = 0x41;
/// The most entries that are read of an array in the process.
const MAX_ENTRIES: u64 = 4096;
/// One thread looks at the futexes of all users.
const READ_FUTEXES: Task = Task::per_call("futex list", Duration::from_millis(100));

/// How a process waits for input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wait {
    /// It waits until the descriptor is ready, or for a connection.
    Ready,
    /// It is blocked in a read of so many bytes.
    Read(u64),
}

/// The addresses of the shared words on which a thread sleeps, and the values that it expects.
pub fn for_futexes(process: i32, tid: i32) -> Option<Vec<(u64, u32)>> {
    /// FUTEX_WAIT and FUTEX_WAIT_BITSET, without FUTEX_PRIVATE_FLAG.
    const WAITS: [u8; 2] = [0, 9];
    let (number, [address, second, third, ..]) = ProcDir::thread(process, tid).call()?;
    match number {
        // A wait with a timeout goes on as restart_syscall(2) after a stop. Its arguments stay in the registers.
        nr::FUTEX | nr::RESTART_SYSCALL if WAITS.contains(&(second as u8)) => Some(vec![(address, third as u32)]),
        nr::FUTEX_WAIT => Some(vec![(address, second as u32)]),
        nr::FUTEX_WAITV => {
            // Up to 128 of `struct futex_waitv`: the value, the address, and flags.
            let mut list = vec![0; 24 * (second as u32).min(128) as usize];
            let read = move || {
                vmcopy::read(&vmcopy::open_mem(process).ok()?, address, &mut list).ok()?;
                Some(list)
            };
            let list = READ_FUTEXES.run(Subject::Process(process), read).ok()??;
            let wait = |entry: &[u8]| {
                Some((
                    u64::from_ne_bytes(*entry[8..].first_chunk()?),
                    u32::from_ne_bytes(*entry.first_chunk()?),
                ))
            };
            list.as_chunks::<24>().0.iter().map(|entry| wait(entry)).collect()
        }
        _ => None,
    }
}

/// How a process waits for its descriptor `number`, whose file has this inode. `None` if it does not.
pub fn for_input(host: i32, number: i32, inode: u64) -> Option<Wait> {
    let dir = ProcDir::process(host);
    let threads = dir.threads().unwrap_or_default().into_iter();
    let waits = threads.filter_map(|tid| of_thread(&ProcDir::thread(host, tid), number as u32));
    waits.max().or_else(|| is_watched(&dir, inode).then_some(Wait::Ready))
}

/// The locks for which the threads of a process wait, on the file with this device and inode. `listed` is that file as
/// /proc/locks names it.
pub fn for_locks(host: i32, file: (u64, u64), listed: LockedFile) -> Vec<Waiter> {
    const LOCK_SH: u32 = 1;
    const LOCK_EX: u32 = 2;
    const F_SETLKW: u32 = 7;
    const F_OFD_SETLKW: u32 = 38;
    const F_WRLCK: u16 = 1;
    const F_UNLCK: u16 = 2;
    let of_thread = |tid| {
        let dir = ProcDir::thread(host, tid);
        let (call, [fd, how, address, ..]) = dir.call()?;
        let whole = |kind, write| Lock {
            kind,
            write,
            file: listed,
            start: 0,
            last: None,
        };
        let record = |kind| {
            let [head, start, length] = words(&dir, address, 3)?[..] else {
                return None;
            };
            let whole = (head as u16 != F_UNLCK).then(|| whole(kind, head as u16 == F_WRLCK))?;
            // A range that is not counted forwards from the start of the file is taken for all of it.
            let is_plain = (head >> 16) as u16 == 0 && length as i64 >= 0;
            let last = length.checked_sub(1).map(|more| start.saturating_add(more));
            Some(if is_plain { Lock { start, last, ..whole } } else { whole })
        };
        let wanted = match (call, how as u32) {
            (nr::FLOCK, how @ (LOCK_SH | LOCK_EX)) => whole(LockKind::Flock, how == LOCK_EX),
            (nr::FCNTL, F_SETLKW) => record(LockKind::Posix)?,
            (nr::FCNTL, F_OFD_SETLKW) => record(LockKind::OpenFile)?,
            _ => return None,
        };
        let meta = std::fs::metadata(dir.path(&format!("fd/{}", fd as u32))).ok()?;
        ((meta.dev(), meta.ino()) == file).then_some(Waiter { pid: host, wanted })
    };
    let threads = ProcDir::process(host).threads().unwrap_or_default();
    threads.into_iter().filter_map(of_thread).collect()
}

fn of_thread(dir: &ProcDir, fd: u32) -> Option<Wait> {
    let text = dir.text("syscall").ok()?;
    let (call, [first, second, third, _, fifth, _]) = parse_call(&text)?;
    let is_on_it = first as u32 == fd;
    let wait = match call {
        nr::READ | nr::RECVFROM if is_on_it => Wait::Read(third),
        nr::SPLICE if is_on_it => Wait::Read(fifth),
        nr::READV if is_on_it => Wait::Read(vector_bytes(dir, second, third)?),
        nr::RECVMSG if is_on_it => {
            let header = words(dir, second, 4)?;
            Wait::Read(vector_bytes(dir, header[2], header[3])?)
        }
        nr::ACCEPT | nr::ACCEPT4 if is_on_it => Wait::Ready,
        // After a stop, poll(2) goes on as restart_syscall(2), with the same registers.
        nr::RESTART_SYSCALL if !dir.text("wchan").ok()?.contains("poll") => return None,
        nr::POLL | nr::PPOLL | nr::RESTART_SYSCALL => {
            let asks = |entry: &u64| *entry as u32 == fd && (entry >> 32) & READABLE != 0;
            words(dir, first, second)?.iter().any(asks).then_some(Wait::Ready)?
        }
        nr::SELECT | nr::PSELECT6 if fd < first as u32 => {
            let word = words(dir, second.checked_add(u64::from(fd / 64 * 8))?, 1)?[0];
            ((word >> (fd % 64)) & 1 == 1).then_some(Wait::Ready)?
        }
        _ => return None,
    };
    // A stopped thread still shows its last call.
    (dir.stat().ok()?.state == 'S' && dir.text("syscall").ok()? == text).then_some(wait)
}

/// Whether an epoll set of a running process watches a file for input. A busy event loop is seldom seen asleep.
fn is_watched(dir: &ProcDir, inode: u64) -> bool {
    let wants_it = |watch: &special::Watch| watch.inode == inode && u64::from(watch.events) & READABLE != 0;
    let is_set = |number: &i32| {
        let link = dir.link(&format!("fd/{number}"));
        link.is_ok_and(|link| link.as_os_str() == "anon_inode:[eventpoll]")
    };
    let sets = dir.numbers("fd").unwrap_or_default().into_iter().filter(is_set);
    let mut infos = sets.filter_map(|number| dir.text(&format!("fdinfo/{number}")).ok());
    infos.any(|info| special::watches(&info).is_ok_and(|watches| watches.iter().any(wants_it)))
        && dir.stat().is_ok_and(|stat| !matches!(stat.state, 't' | 'T'))
}

/// The total length of an array of `struct iovec`.
fn vector_bytes(dir: &ProcDir, address: u64, count: u64) -> Option<u64> {
    let lengths = words(dir, address, count.checked_mul(2)?)?
        .into_iter()
        .skip(1)
        .step_by(2);
    Some(lengths.fold(0, u64::saturating_add))
}

fn words(dir: &ProcDir, address: u64, count: u64) -> Option<Vec<u64>> {
    let mut bytes = vec![0; 8 * count.min(MAX_ENTRIES) as usize];
    let memory = File::open(dir.path("mem")).ok()?;
    memory.read_exact_at(&mut bytes, address).ok()?;
    let word = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_le_bytes);
    bytes.chunks(8).map(word).collect()
}

/// All waiters for locks of local file systems. Reading them waits for an RCU grace period.
pub fn listed_for_locks() -> std::io::Result<Vec<Waiter>> {
    Ok(parse_waiters(&std::fs::read_to_string("/proc/locks")?))
}
