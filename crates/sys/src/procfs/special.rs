//! Parses the `fdinfo/N` of epoll, inotify, eventfd, timerfd and signalfd descriptors. See proc(5) and
//! Documentation/filesystems/proc.rst of the kernel.

use super::{ParseError, parse_error};
use crate::handle::Handle;

/// A `tfd:` line of an epoll descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watch {
    /// The descriptor number under which the file was added. By now the number may belong to another file.
    pub number: i32,
    /// The requested events, with EPOLLET, EPOLLONESHOT and the like.
    pub events: u32,
    /// The data that comes with an event.
    pub data: u64,
    /// The inode of the watched file.
    pub inode: u64,
}

/// The entries of an epoll descriptor, in the kernel's order. Entries with the same number stand in the order of the
/// offsets that KCMP_EPOLL_TFD takes.
pub fn watches(text: &str) -> Result<Vec<Watch>, ParseError> {
    let of = |line: &str| {
        // The kernel writes both `events: 19` and `pos:0`.
        let spaced = line.replace(':', ": ");
        let mut words = spaced.split_ascii_whitespace();
        let number = words.next()?.parse().ok()?;
        let mut hex = |key: &str| {
            words.find(|word| *word == key)?;
            u64::from_str_radix(words.next()?, 16).ok()
        };
        Some(Watch {
            number,
            events: u32::try_from(hex("events:")?).ok()?,
            data: hex("data:")?,
            inode: hex("ino:")?,
        })
    };
    let lines = text.lines().filter_map(|line| line.strip_prefix("tfd:"));
    lines
        .map(|line| of(line).ok_or_else(|| parse_error("fdinfo", line)))
        .collect()
}

/// A watch of an inotify descriptor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    /// The watch descriptor.
    pub number: i32,
    /// The requested events, with IN_ONESHOT and IN_EXCL_UNLINK.
    pub mask: u32,
    /// The device of the file system, as in `mountinfo`.
    pub device: u64,
    /// The inode of the watched file.
    pub inode: u64,
    /// Its handle, if the file system has such.
    pub handle: Option<Handle>,
}

/// The watches of an inotify descriptor, by ascending number.
pub fn marks(text: &str) -> Result<Vec<Mark>, ParseError> {
    const MINOR_BITS: u32 = 20;
    let of = |line: &str| {
        let field = |key: &str| line.split(' ').find_map(|word| word.strip_prefix(key));
        let hex = |key: &str| u64::from_str_radix(field(key)?, 16).ok();
        let handle = field("f_handle:").and_then(|digits| {
            let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
            Some(Handle {
                kind: hex("fhandle-type:")? as i32,
                bytes: (0..digits.len()).step_by(2).map(byte).collect::<Option<_>>()?,
            })
        });
        let device = hex("sdev:")? as u32;
        Some(Mark {
            number: hex("wd:")? as i32,
            mask: hex("mask:")? as u32,
            device: libc::makedev(device >> MINOR_BITS, device % (1 << MINOR_BITS)),
            inode: hex("ino:")?,
            handle,
        })
    };
    let lines = text.lines().filter_map(|line| line.strip_prefix("inotify "));
    let marks = lines.map(|line| of(line).ok_or_else(|| parse_error("fdinfo", line)));
    let mut marks = marks.collect::<Result<Vec<_>, _>>()?;
    marks.sort_unstable_by_key(|mark| mark.number);
    Ok(marks)
}

/// The count of an eventfd, and whether it is a semaphore (EFD_SEMAPHORE).
pub fn event(text: &str) -> Result<(u64, bool), ParseError> {
    let count = value(text, "eventfd-count:").and_then(|v| u64::from_str_radix(v, 16).ok());
    let count = count.ok_or_else(|| parse_error("fdinfo", text))?;
    Ok((count, value(text, "eventfd-semaphore:") == Some("1")))
}

/// The state of a timerfd. See timerfd_create(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timer {
    /// The number of its clock.
    pub clock: i32,
    /// How many expirations nobody has read.
    pub ticks: u64,
    /// The flags of its last timerfd_settime: TFD_TIMER_ABSTIME, TFD_TIMER_CANCEL_ON_SET.
    pub flags: u32,
    /// Nanoseconds until the next expiration. 0: the timer is not armed, or is about to expire.
    pub remaining_ns: u64,
    /// The interval in nanoseconds; 0 if the timer expires only once.
    pub interval_ns: u64,
}

/// Parses the state of a timerfd. The kernel counts the later expirations of an interval timer only when somebody asks
/// for them, so the newest may be missing.
pub fn timer(text: &str) -> Result<Timer, ParseError> {
    let time = |key: &str| {
        let (seconds, nanos) = value(text, key)?
            .strip_prefix('(')?
            .strip_suffix(')')?
            .split_once(", ")?;
        let seconds: u64 = seconds.parse().ok()?;
        seconds.checked_mul(1_000_000_000)?.checked_add(nanos.parse().ok()?)
    };
    let read = || {
        Some(Timer {
            clock: value(text, "clockid:")?.parse().ok()?,
            ticks: value(text, "ticks:")?.parse().ok()?,
            flags: u32::from_str_radix(value(text, "settime flags:")?, 8).ok()?,
            remaining_ns: time("it_value:")?,
            interval_ns: time("it_interval:")?,
        })
    };
    read().ok_or_else(|| parse_error("fdinfo", text))
}

/// The signals of a signalfd. Signal N is bit N − 1.
pub fn signal_mask(text: &str) -> Result<u64, ParseError> {
    let mask = value(text, "sigmask:").and_then(|v| u64::from_str_radix(v, 16).ok());
    mask.ok_or_else(|| parse_error("fdinfo", text))
}

/// The value of a key that occurs once in the file.
pub fn value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoll_entries_are_parsed() {
        let text = "pos:\t0\nflags:\t02\nmnt_id:\t15\nino:\t1040\n\
                    tfd:        5 events:       1d data: ffffffffffffffff  pos:0 ino:61af sdev:7\n\
                    tfd:        5 events: c0000019 data:                7  pos:0 ino:10 sdev:e\n";
        let all = watches(text).unwrap();
        assert_eq!(all.len(), 2);
        assert_eq!(
            all[0],
            Watch {
                number: 5,
                events: 0x1d,
                data: u64::MAX,
                inode: 0x61af
            }
        );
        assert_eq!((all[1].events, all[1].data, all[1].inode), (0xc000_0019, 7, 0x10));
        assert!(watches("tfd: 5 events: what\n").is_err());
    }

    #[test]
    fn an_eventfd_is_parsed() {
        let info = "pos:\t0\nflags:\t02\neventfd-count:               1f\neventfd-id: 3\neventfd-semaphore: 1\n";
        assert_eq!(event(info).unwrap(), (0x1f, true));
        assert!(event("pos:\t0\n").is_err());
    }

    #[test]
    fn timerfd_and_signalfd_are_parsed() {
        let text = "clockid: 1\nticks: 3\nsettime flags: 01\nit_value: (0, 49406829)\nit_interval: (1, 5)\n";
        let timer = timer(text).unwrap();
        assert_eq!((timer.clock, timer.ticks, timer.flags), (1, 3, 1));
        assert_eq!((timer.remaining_ns, timer.interval_ns), (49_406_829, 1_000_000_005));
        assert_eq!(signal_mask("sigmask:\t0000000000000006\n").unwrap(), 6);
    }
}
