//! Parses `fdinfo/N` of any descriptor, and the POSIX timers in `timers`.

use super::{ParseError, parse_error};

/// What fdinfo tells about every descriptor.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FdInfo {
    /// The file offset of the open file description.
    pub position: u64,
    /// The flags of the open file description, with `O_CLOEXEC` if the descriptor has that.
    pub flags: u32,
    /// The locks that the process set through this descriptor, and those of the open file description.
    pub locks: Vec<Lock>,
}

/// A `lock:` line of fdinfo. Its fields are those of `/proc/locks`, see proc_locks(5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lock {
    /// The kind of the lock.
    pub kind: LockKind,
    /// Whether it is a write lock (exclusive).
    pub write: bool,
    /// The locked file.
    pub file: LockedFile,
    /// The first locked byte.
    pub start: u64,
    /// The last locked byte; `None` if the lock reaches to the end of the file, also when the file grows.
    pub last: Option<u64>,
}

/// A file as the kernel's lists of locks name it: the major and minor number of its file system, and its inode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LockedFile(u32, u32, u64);

impl LockedFile {
    /// The file with these numbers in `/proc/PID/maps`.
    pub fn mapped((major, minor): (u32, u32), inode: u64) -> LockedFile {
        LockedFile(major, minor, inode)
    }
}

/// A process that waits for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiter {
    /// Its PID. /proc/locks has -1 for a lock of an open file description.
    pub pid: i32,
    /// The lock that it has asked for.
    pub wanted: Lock,
}

/// The waiters in `/proc/locks`. Their lines have an arrow after the number.
pub fn parse_waiters(text: &str) -> Vec<Waiter> {
    let one = |line: &str| {
        let line = &line[line.find("->")?..];
        Some(Waiter {
            pid: line.split_ascii_whitespace().nth(4)?.parse().ok()?,
            wanted: Lock::parse(line)?,
        })
    };
    text.lines().filter_map(one).collect()
}

/// The locks in `/proc/locks` that are held.
pub fn parse_held(text: &str) -> Vec<Lock> {
    text.lines()
        .filter(|line| !line.contains("->"))
        .filter_map(Lock::parse)
        .collect()
}

/// The kinds of file locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    /// fcntl(2), F_SETLK. It belongs to the process.
    Posix,
    /// fcntl(2), F_OFD_SETLK. It belongs to the open file description.
    OpenFile,
    /// flock(2).
    Flock,
    /// F_SETLEASE of fcntl(2), or a delegation of a file server.
    Lease,
}

impl Lock {
    /// Whether this lock keeps another owner from getting `wanted`. On NFS, flock(2) and fcntl(2) block each other, so the
    /// kinds do not count.
    pub fn blocks(&self, wanted: &Lock) -> bool {
        let reaches = |one: &Lock, other: &Lock| one.last.is_none_or(|last| last >= other.start);
        self.file == wanted.file && (self.write || wanted.write) && reaches(self, wanted) && reaches(wanted, self)
    }

    /// Parses what follows `lock:`, such as `1: POSIX  ADVISORY  WRITE 1234 fe:00:77 0 EOF`.
    fn parse(text: &str) -> Option<Lock> {
        let mut words = text.split_ascii_whitespace().skip(1);
        let kind = match words.next()? {
            "POSIX" => LockKind::Posix,
            "OFDLCK" => LockKind::OpenFile,
            "FLOCK" => LockKind::Flock,
            "LEASE" | "DELEG" => LockKind::Lease,
            _ => return None,
        };
        let write = words.nth(1)? == "WRITE";
        let mut parts = words.nth(1)?.split(':');
        let mut device = || u32::from_str_radix(parts.next()?, 16).ok();
        let file = LockedFile(device()?, device()?, parts.next()?.parse().ok()?);
        let start = words.next()?.parse().ok()?;
        let last = match words.next()? {
            "EOF" => None,
            last => Some(last.parse().ok()?),
        };
        Some(Lock {
            kind,
            write,
            file,
            start,
            last,
        })
    }
}

impl FdInfo {
    /// Parses a whole fdinfo. Lines that only special kinds of descriptors have are ignored.
    pub fn parse(text: &str) -> Result<FdInfo, ParseError> {
        let mut info = FdInfo::default();
        for line in text.lines() {
            if let Some(value) = line.strip_prefix("pos:") {
                // Only /dev/mem and the like can have a negative offset. Keep its bits.
                info.position = value.trim().parse::<i64>().map_err(|_| parse_error("fdinfo", line))? as u64;
            } else if let Some(value) = line.strip_prefix("flags:") {
                info.flags = u32::from_str_radix(value.trim(), 8).map_err(|_| parse_error("fdinfo", line))?;
            } else if let Some(value) = line.strip_prefix("lock:") {
                info.locks
                    .push(Lock::parse(value).ok_or_else(|| parse_error("fdinfo", line))?);
            }
        }
        Ok(info)
    }
}

/// A POSIX timer, as `timers` describes it. See timer_create(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PosixTimer {
    /// The timer's number in its process.
    pub id: i32,
    /// The signal that it sends.
    pub signal: i32,
    /// The value that comes with the signal.
    pub value: u64,
    /// The kind of notification: `SIGEV_SIGNAL` 0, `SIGEV_NONE` 1, `SIGEV_THREAD_ID` 4.
    pub notify: i32,
    /// The thread that gets the signal for `SIGEV_THREAD_ID`, in the reader's PID namespace.
    pub target: i32,
    /// The number of its clock, see clock_gettime(2).
    pub clock: i32,
}

/// Parses a whole `timers` file.
pub fn parse_timers(text: &str) -> Result<Vec<PosixTimer>, ParseError> {
    let mut timers: Vec<PosixTimer> = Vec::new();
    for line in text.lines() {
        let (key, value) = line.split_once(':').ok_or_else(|| parse_error("timers", line))?;
        let value = value.trim();
        parse_timer_line(&mut timers, key, value).ok_or_else(|| parse_error("timers", line))?;
    }
    Ok(timers)
}

fn parse_timer_line(timers: &mut Vec<PosixTimer>, key: &str, value: &str) -> Option<()> {
    match key {
        "ID" => timers.push(PosixTimer {
            id: value.parse().ok()?,
            signal: 0,
            value: 0,
            notify: 0,
            target: 0,
            clock: 0,
        }),
        "signal" => {
            let (signal, payload) = value.split_once('/')?;
            let timer = timers.last_mut()?;
            timer.signal = signal.parse().ok()?;
            timer.value = u64::from_str_radix(payload.trim_start_matches("0x"), 16).ok()?;
        }
        "notify" => {
            let (kind, target) = value.split_once('/')?;
            let timer = timers.last_mut()?;
            timer.notify = match kind {
                "signal" => 0,
                "none" => 1,
                "thread" => 2,
                _ => return None,
            };
            let (which, number) = target.split_once('.')?;
            timer.target = number.parse().ok()?;
            if which == "tid" {
                timer.notify |= 4;
            }
        }
        "ClockID" => timers.last_mut()?.clock = value.parse().ok()?,
        _ => {}
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiters_are_told_from_holders() {
        let waiters = parse_waiters(
            "1: POSIX  ADVISORY  WRITE 70 fe:00:77 0 9\n\
             1: -> OFDLCK ADVISORY  READ -1 fe:00:77 9 EOF\n\
             1:  -> POSIX  ADVISORY  WRITE 72 fe:00:77 10 12\n\
             2: -> FLOCK  ADVISORY  WRITE 73 fe:01:77 0 EOF\n",
        );
        let held = Lock::parse("1: POSIX  ADVISORY  WRITE 70 fe:00:77 0 9").unwrap();
        let found: Vec<_> = waiters.iter().map(|w| (w.pid, held.blocks(&w.wanted))).collect();
        assert_eq!(found, [(-1, true), (72, false), (73, false)]);
    }

    #[test]
    fn position_and_flags_are_parsed() {
        let info = FdInfo::parse("pos:\t42\nflags:\t02100002\nmnt_id:\t24\nino:\t7\n").unwrap();
        assert_eq!(
            info,
            FdInfo {
                position: 42,
                flags: 0o2100002,
                locks: Vec::new(),
            }
        );
        assert!(FdInfo::parse("flags:\t9\n").is_err());
    }

    #[test]
    fn locks_of_every_kind_are_parsed() {
        let text = "lock:\t1: POSIX  ADVISORY  WRITE 1234 fe:00:77 1073741824 1073741825\n\
                    lock:\t2: OFDLCK ADVISORY  READ  -1 fe:00:77 0 EOF\n\
                    lock:\t3: FLOCK  ADVISORY  WRITE 1234 fe:00:77 0 EOF\n\
                    lock:\t4: LEASE  ACTIVE    READ  1234 fe:00:77 0 EOF\n";
        let locks = FdInfo::parse(text).unwrap().locks;
        let kinds: Vec<_> = locks.iter().map(|l| (l.kind, l.write)).collect();
        let expected = [
            (LockKind::Posix, true),
            (LockKind::OpenFile, false),
            (LockKind::Flock, true),
            (LockKind::Lease, false),
        ];
        assert_eq!(kinds, expected);
        assert_eq!((locks[0].start, locks[0].last), (1_073_741_824, Some(1_073_741_825)));
        assert!(FdInfo::parse("lock:\t1: POSIX\n").is_err());
    }

    #[test]
    fn timers_for_a_process_and_a_thread_are_parsed() {
        let text = "ID: 1\nsignal: 60/00007fff86e452a8\nnotify: signal/pid.2634\nClockID: 0\n\
                    ID: 0\nsignal: 14/0000000000000001\nnotify: signal/tid.2635\nClockID: 1\n";
        let timers = parse_timers(text).unwrap();
        assert_eq!(timers[0].value, 0x7fff86e452a8);
        assert_eq!((timers[1].notify, timers[1].target, timers[1].clock), (4, 2635, 1));
    }
}
