//! Tells which bytes of some files the system calls of all processes have written (bpf/ranges.bpf.c).
//!
//! Each system call of the machine is a little slower while a [`RangeRecord`] exists.

use crate::bpf::fields::{offsets_of, run};
use crate::bpf::{Map, Object, attach_to_tracepoint, load, object};
use crate::fdpass;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;

static OBJECT: Object = object!("ranges");

/// In the order of `enum member`.
const MEMBERS: [&str; 18] = [
    "task_struct.files",
    "task_struct.thread_info.status",
    "task_struct.group_leader",
    "task_struct.thread_pid",
    "pid.level",
    "pid.numbers",
    "files_struct.count",
    "files_struct.fdt",
    "fdtable.max_fds",
    "fdtable.fd",
    "file.f_inode",
    "file.f_mode",
    "file.f_flags",
    "file.f_pos",
    "inode.i_sb",
    "inode.i_ino",
    "inode.i_size",
    "inode.i_dio_count",
];

const HASH: u32 = 1;
const ARRAY: u32 = 2;
const QUEUE: u32 = 22;
const NO_PREALLOC: u32 = 1;
const RAW_TRACEPOINT: u32 = 17;

/// The sizes of `struct call` and `struct note`.
const CALL_BYTES: u32 = 72;
const NOTE_BYTES: usize = 32;
/// `ALL_COUNTERS` and `LOST`.
const COUNTERS: u32 = 8192;
const LOST: u32 = 1;
/// So many files can be followed.
const MAX_FILES: u32 = 1 << 20;
/// So many threads can be in a call that matters.
const MAX_CALLS: u32 = 32 << 10;
/// So many notes can wait for the reader.
const MAX_NOTES: u32 = 128 << 10;
const MAX_DOUBTS: u32 = 4096;

/// A range that ends here reaches to the end of its file.
pub const END: u64 = 1 << 62;

/// Stands for a followed file. Files of different Btrfs subvolumes can have the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FileNumber(u32);

/// What a call has done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// These bytes may differ now.
    Written(FileNumber, Range<u64>),
    /// Any bytes may.
    Anywhere(FileNumber),
    /// It has made a shared mapping that can be written.
    Mapped(FileNumber),
    /// It is about to ask Linux AIO to write these bytes.
    Requested(FileNumber, Range<u64>),
    /// The kernel has all requests of this thread. It may not have carried them out yet.
    Submitted,
}

/// A change, with its author.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// What has happened.
    pub change: Change,
    /// The PID, as fanotify(7) tells it to this process.
    pub process: i32,
    /// Tells the threads apart.
    pub thread: u32,
}

/// Why the notes may lack a change. The first two have the PID of its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Doubt {
    /// A write may have gone to another of its files.
    Misplaced(i32),
    /// It may write at any time without a note: by io_uring, by 32-bit calls, or by a mapping or a request of an unknown file.
    Blind(i32),
    /// Any file may have changed. A call such as truncate(2) has no descriptor of it, or a note was lost.
    Total,
}

/// The programs, attached to all system calls.
#[derive(Debug)]
pub struct RangeRecord {
    counters: Map,
    notes: Map,
    doubts: Map,
    follow: io::Result<OwnedFd>,
    direct_requests: io::Result<OwnedFd>,
    /// The count of lost notes at the last look.
    lost: Vec<u8>,
    /// The programs of the entry and the exit, and how many calls they had missed at the last look.
    attached: [OwnedFd; 2],
    missed: u64,
    last_number: u32,
    _links: [OwnedFd; 2],
}

/// Loads the programs of a record. A confined process cannot do that. Returns a socket in which their descriptors wait for
/// [`RangeRecord::begin`]. It needs the kernel's types (BTF).
pub fn load_record() -> io::Result<OwnedFd> {
    let offsets = offsets_of(&MEMBERS)?;
    let followed = Map::make([HASH, 16, 4, MAX_FILES, NO_PREALLOC])?;
    let calls = Map::make([HASH, 4, CALL_BYTES, MAX_CALLS, 0])?;
    let counters = Map::make([ARRAY, 4, 8, COUNTERS, 0])?;
    let notes = Map::make([QUEUE, 0, NOTE_BYTES as u32, MAX_NOTES, 0])?;
    let doubts = Map::make([HASH, 8, 4, MAX_DOUBTS, 0])?;
    let maps = [&followed, &calls, &counters, &notes, &doubts];
    let names = ["follow", "direct_requests", "call_entered", "call_left"].into_iter();
    let programs = names.map(|name| load(name, RAW_TRACEPOINT, 0, &OBJECT.link(name, &maps, &offsets)));
    let programs: Vec<_> = programs.collect::<io::Result<_>>()?;
    let read_maps = [&counters, &notes, &doubts].map(AsFd::as_fd);
    let all = Vec::from_iter(read_maps.into_iter().chain(programs.iter().map(AsFd::as_fd)));
    let (sending, receiving) = UnixDatagram::pair()?;
    fdpass::send(sending, b"", &all, None, false)?;
    Ok(receiving.into())
}

impl RangeRecord {
    /// Begins a record with the result of [`load_record`].
    pub fn begin(loaded: OwnedFd) -> io::Result<RangeRecord> {
        let all = <[OwnedFd; 7]>::try_from(fdpass::receive(loaded, false)?.fds);
        let [counters, notes, doubts, follow, direct_requests, entered, left] =
            all.or(Err(io::ErrorKind::InvalidData))?;
        let follow = Ok(follow);
        // The program also learns the PID namespace of its caller. The descriptor of a map is no file that matters.
        run(&follow, notes.as_fd(), [0; 3])?;
        // The exit comes first, so that no entry is left without one.
        let exit = attach_to_tracepoint(left.as_fd(), c"sys_exit")?;
        let entry = attach_to_tracepoint(entered.as_fd(), c"sys_enter")?;
        Ok(RangeRecord {
            follow,
            direct_requests: Ok(direct_requests),
            lost: vec![0; 8],
            attached: [entered, left],
            missed: 0,
            last_number: 0,
            _links: [entry, exit],
            counters: Map::from_fd(counters)?,
            notes: Map::from_fd(notes)?,
            doubts: Map::from_fd(doubts)?,
        })
    }

    /// Each call that ends from now on notes what it has written to this file. `None` if the record is full.
    pub fn follow(&mut self, file: BorrowedFd<'_>) -> Option<FileNumber> {
        self.last_number += 1;
        let number = run(&self.follow, file, [self.last_number.into(), 0, 0]).ok()?;
        (number != 0).then_some(FileNumber(number))
    }

    /// Whether it is certain that no direct request of a file is under way.
    pub fn is_settled(&self, file: BorrowedFd<'_>) -> bool {
        counts_requests(file) && run(&self.direct_requests, file, [0; 3]).is_ok_and(|count| count == 0)
    }

    /// Whether it is certain that a direct request of a file is under way.
    pub fn has_direct_requests(&self, file: BorrowedFd<'_>) -> bool {
        run(&self.direct_requests, file, [0; 3]).is_ok_and(|count| count != 0)
    }

    /// Passes on the notes from before this call, and perhaps later ones.
    pub fn drain(&self, mut take: impl FnMut(Note)) -> io::Result<()> {
        for _ in 0..MAX_NOTES {
            match self.notes.pop()? {
                Some(bytes) => take(parse(&bytes)),
                None => break,
            }
        }
        Ok(())
    }

    /// The doubts since the last call.
    pub fn take_doubts(&mut self) -> io::Result<Vec<Doubt>> {
        let mut all = Vec::new();
        for key in self.doubts.keys()? {
            self.doubts.remove(&key)?;
            let [process, kind] = [0, 1].map(|at| i32::from_ne_bytes(key.as_chunks().0[at]));
            match kind {
                0 => all.push(Doubt::Misplaced(process)),
                1 => all.push(Doubt::Blind(process)),
                2 => all.push(Doubt::Total),
                // The mapping of an unknown file may have ended before anybody looks for it.
                _ => all.extend([Doubt::Blind(process), Doubt::Total]),
            }
        }
        let lost = self.counters.get(&LOST.to_ne_bytes())?.unwrap_or_default();
        if std::mem::replace(&mut self.lost, lost) != self.lost {
            all.push(Doubt::Total);
        }
        let missed = self.attached.iter().map(missed_runs).sum::<io::Result<u64>>()?;
        if std::mem::replace(&mut self.missed, missed) != missed {
            all.push(Doubt::Total);
        }
        Ok(all)
    }
}

/// Whether a file has a count of its direct requests. Overlayfs counts them at the file below.
pub fn counts_requests(file: BorrowedFd<'_>) -> bool {
    let counting = [
        libc::EXT4_SUPER_MAGIC,
        libc::XFS_SUPER_MAGIC,
        libc::BTRFS_SUPER_MAGIC,
        libc::TMPFS_MAGIC,
    ];
    rustix::fs::fstatfs(file).is_ok_and(|system| counting.contains(&system.f_type))
}

/// The kernel skips a program that is already running on the same CPU. That happens where it can preempt one.
fn missed_runs(program: &OwnedFd) -> io::Result<u64> {
    let info = std::fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", program.as_raw_fd()))?;
    let count = info.lines().find_map(|line| line.strip_prefix("recursion_misses:"));
    let count = count.and_then(|count| count.trim().parse().ok());
    count.ok_or_else(|| io::Error::other("the kernel does not count the missed runs of a BPF program"))
}

fn parse(bytes: &[u8; NOTE_BYTES]) -> Note {
    let [from, to] = [0, 1].map(|at| u64::from_ne_bytes(bytes.as_chunks().0[at]).min(END));
    let [file, change, process, thread] = [4, 5, 6, 7].map(|at| u32::from_ne_bytes(bytes.as_chunks().0[at]));
    let file = FileNumber(file);
    Note {
        change: match change {
            0 => Change::Written(file, from..to),
            2 => Change::Mapped(file),
            3 => Change::Requested(file, from..to),
            4 => Change::Submitted,
            _ => Change::Anywhere(file),
        },
        process: process.cast_signed(),
        thread,
    }
}
