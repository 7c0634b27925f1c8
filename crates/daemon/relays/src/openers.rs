//! A thread in the open(2) of a named pipe. /proc shows neither its file nor when the call ends.

use dunlin_sys::nr::{self, open_flags};
use dunlin_sys::procfs::{ProcDir, parse_call};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

/// A thread that has used so much CPU time has left the call.
const CALL_TAKES_NS: u64 = 5_000_000;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Opener {
    /// Its TID on this machine.
    pub thread: i32,
    flags: u32,
    used_ns: u64,
    /// Whether the file service still holds its call.
    pub is_held: bool,
}

impl Opener {
    pub fn new(thread: i32, flags: OFlags) -> Opener {
        Opener {
            thread,
            flags: flags.bits(),
            used_ns: used_ns(thread).unwrap_or(0),
            is_held: true,
        }
    }

    /// Whether it reads, and whether it writes.
    pub fn access(&self) -> [bool; 2] {
        let flags = OFlags::from_bits_retain(self.flags);
        [!flags.contains(OFlags::WRONLY), flags.intersects(OFlags::ACCMODE)]
    }

    pub fn is_nonblocking(&self) -> bool {
        self.flags & OFlags::NONBLOCK.bits() != 0
    }

    pub fn may_be_opening(&self) -> bool {
        let text = ProcDir::process(self.thread).text("syscall").unwrap_or_default();
        let flags = parse_call(&text).and_then(|(number, arguments)| match number {
            // Its flags are in memory, which a user can stall.
            nr::OPENAT2 => Some(self.flags),
            _ => open_flags(number, arguments),
        });
        match text.starts_with("running") {
            true => used_ns(self.thread).is_none_or(|now| now < self.used_ns + CALL_TAKES_NS),
            false => flags == Some(self.flags),
        }
    }

    /// Whether it certainly waits for a partner.
    pub fn waits(&self) -> bool {
        let place = ProcDir::process(self.thread).text("wchan").unwrap_or_default();
        place.starts_with("wait_for_partner") || place.starts_with("fifo_open")
    }
}

fn used_ns(thread: i32) -> Option<u64> {
    ProcDir::process(thread)
        .text("schedstat")
        .ok()?
        .split(' ')
        .next()?
        .parse()
        .ok()
}
