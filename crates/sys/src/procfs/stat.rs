//! Parses `stat`, for the numbers that no other file has.

use super::{ParseError, parse_error};

/// The fields of `stat` that dunlin needs, with their names in proc(5).
#[derive(Debug, Clone, Default)]
pub struct Stat {
    /// The command name, at most 15 bytes.
    pub comm: Vec<u8>,
    /// The state: R, S, D, T, t, Z, X or I.
    pub state: char,
    /// The parent's PID, in the reader's PID namespace.
    pub ppid: i32,
    /// The process group, in the reader's PID namespace.
    pub pgrp: i32,
    /// The session, in the reader's PID namespace.
    pub session: i32,
    /// The device number of the controlling terminal; 0 if there is none.
    pub tty_nr: i32,
    /// The foreground process group of that terminal; -1 if there is none.
    pub tpgid: i32,
    /// The kernel's `PF_*` flags of the task.
    pub flags: u64,
    /// `utime` plus `stime`, in clock ticks. For a process, this includes the threads that have ended.
    pub cpu_ticks: u64,
    /// The nice value, from -20 to 19.
    pub nice: i32,
    /// The number of threads.
    pub threads: u32,
    /// The time at which it started, in clock ticks after boot.
    pub start_time: u64,
    /// The number of resident pages.
    pub rss_pages: u64,
    /// The signal that the parent gets at the end. If it is 0, the parent gets none, and wait(2) reports the end only
    /// with __WCLONE or __WALL.
    pub exit_signal: i32,
    /// The CPU on which it last ran.
    pub processor: u32,
    /// The places of code, data, heap, stack, arguments and environment. The kernel hides them from a
    /// reader who may not trace the process.
    pub layout: Layout,
    /// The wait status that the parent would get.
    pub exit_code: i32,
}

/// The places of the parts of an address space. PR_SET_MM of prctl(2) has the same names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Layout {
    /// The first address of the program's code.
    pub start_code: u64,
    /// The end of the program's code.
    pub end_code: u64,
    /// The first address of initialized and uninitialized data.
    pub start_data: u64,
    /// The end of the data.
    pub end_data: u64,
    /// The address from which brk(2) extends the heap.
    pub start_brk: u64,
    /// The address at which the stack began.
    pub start_stack: u64,
    /// The first address of the arguments.
    pub arg_start: u64,
    /// The end of the arguments.
    pub arg_end: u64,
    /// The first address of the environment.
    pub env_start: u64,
    /// The end of the environment.
    pub env_end: u64,
}

/// The state in a whole `stat` file. This is cheaper than [`Stat::parse`].
pub fn state(text: &[u8]) -> Option<char> {
    let close = text.iter().rposition(|b| *b == b')')?;
    text.get(close + 2).map(|state| char::from(*state))
}

impl Stat {
    /// The device number of the controlling terminal, which the kernel prints with a sign; 0 if there is none.
    pub fn terminal(&self) -> u64 {
        u64::from(self.tty_nr as u32)
    }

    /// Whether the process has executed no program since it was forked (`PF_FORKNOEXEC`).
    pub fn is_only_forked(&self) -> bool {
        const PF_FORKNOEXEC: u64 = 0x40;
        self.flags & PF_FORKNOEXEC != 0
    }

    /// Whether the task is in exit(2) or past it (`PF_EXITING`).
    pub fn is_exiting(&self) -> bool {
        const PF_EXITING: u64 = 0x4;
        self.flags & PF_EXITING != 0 || matches!(self.state, 'Z' | 'X')
    }

    /// Parses a whole `stat` file.
    pub fn parse(text: &[u8]) -> Result<Stat, ParseError> {
        Stat::fields(text).ok_or_else(|| parse_error("stat", &String::from_utf8_lossy(text)))
    }

    fn fields(text: &[u8]) -> Option<Stat> {
        // The name can contain spaces and parentheses. It ends at the last parenthesis.
        let open = text.iter().position(|b| *b == b'(')?;
        let close = text.iter().rposition(|b| *b == b')')?;
        let comm = text.get(open + 1..close)?.to_vec();
        let rest = std::str::from_utf8(text.get(close + 1..)?).ok()?;
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        // proc(5) counts the fields from 1, and the name is field 2.
        let at = |n: usize| fields.get(n - 3).copied();
        let number = |n: usize| at(n)?.parse::<u64>().ok();
        let signed = |n: usize| at(n)?.parse::<i32>().ok();
        Some(Stat {
            comm,
            state: at(3)?.chars().next()?,
            ppid: signed(4)?,
            pgrp: signed(5)?,
            session: signed(6)?,
            tty_nr: signed(7)?,
            tpgid: signed(8)?,
            flags: number(9)?,
            cpu_ticks: number(14)? + number(15)?,
            nice: signed(19)?,
            threads: number(20)? as u32,
            start_time: number(22)?,
            rss_pages: number(24)?,
            exit_signal: signed(38)?,
            processor: number(39)? as u32,
            layout: Layout {
                start_code: number(26)?,
                end_code: number(27)?,
                start_stack: number(28)?,
                start_data: number(45)?,
                end_data: number(46)?,
                start_brk: number(47)?,
                arg_start: number(48)?,
                arg_end: number(49)?,
                env_start: number(50)?,
                env_end: number(51)?,
            },
            exit_code: signed(52)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_parentheses_is_parsed() {
        let mut text = b"7 (a) b (c) S 1 7 7 0 -1 4194304".to_vec();
        for n in 10..=52 {
            text.extend(format!(" {n}").bytes());
        }
        let stat = Stat::parse(&text).unwrap();
        assert_eq!(stat.comm, b"a) b (c");
        assert_eq!((state(&text), stat.tpgid, stat.cpu_ticks), (Some('S'), -1, 14 + 15));
        assert!(Stat::parse(b"7 (a").is_err() && Stat::parse(b"7 (a) R 1").is_err());
        assert_eq!((stat.state, stat.ppid, stat.nice, stat.start_time), ('S', 1, 19, 22));
        assert_eq!(
            (stat.layout.start_code, stat.layout.env_end, stat.exit_code),
            (26, 51, 52)
        );
    }

    #[test]
    fn own_stat_parses() {
        let stat = Stat::parse(&std::fs::read("/proc/self/stat").unwrap()).unwrap();
        assert!(stat.layout.start_stack != 0);
    }
}
