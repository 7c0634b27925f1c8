//! Reads and parses the files of /proc about one process, see proc(5).
//!
//! The parsers take text and open no files, so tests can give them text. [`ProcDir`] opens the files. A line that does
//! not parse is an error that names it.

pub mod fdinfo;
pub mod limits;
pub mod machine;
pub mod maps;
pub mod mounts;
pub mod net;
pub mod special;
pub mod stat;
pub mod status;

use rustix::fs::{Mode, OFlags};
use rustix::path::DecInt;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// A directory of /proc: that of a process, or of one of its threads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcDir(PathBuf);

/// The open directories `fd` and `fdinfo` of a process.
#[derive(Debug)]
pub struct Descriptors {
    links: OwnedFd,
    infos: OwnedFd,
}

impl Descriptors {
    /// The file that a descriptor refers to, as the link in `fd` names it.
    pub fn link(&self, number: i32) -> io::Result<PathBuf> {
        let link = rustix::fs::readlinkat(&self.links, DecInt::new(number), Vec::new())?;
        Ok(OsString::from_vec(link.into_bytes()).into())
    }

    /// Replaces the content of `buffer` by a descriptor's fdinfo.
    pub fn info_into(&self, number: i32, buffer: &mut Vec<u8>) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&self.infos, DecInt::new(number), flags, Mode::empty())?;
        Descriptors::read_info(&file.into(), buffer)
    }

    /// Like [`Descriptors::info_into`], from an open file. That shows whichever descriptor has its number now.
    pub fn read_info(file: &File, buffer: &mut Vec<u8>) -> io::Result<()> {
        let mut some = [0; 4096];
        buffer.clear();
        loop {
            let got = rustix::io::pread(file, &mut some, buffer.len() as u64)?;
            buffer.extend_from_slice(&some[..got]);
            // An fdinfo is one record: the kernel returns less than there is room for only at its end.
            if got < some.len() {
                return Ok(());
            }
        }
    }
}

/// A file of /proc has a line that proc(5) does not describe.
#[derive(Debug, thiserror::Error)]
#[error("{file} has {line:?}, which is not as proc(5) describes it")]
pub struct ParseError {
    /// The name of the file.
    pub file: &'static str,
    /// The line, at most 200 characters of it.
    pub line: String,
}

impl From<ParseError> for io::Error {
    fn from(error: ParseError) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

pub(crate) fn parse_error(file: &'static str, line: &str) -> ParseError {
    ParseError {
        file,
        line: line.chars().take(200).collect(),
    }
}

/// How many bytes of memory the machine can give without swapping.
pub fn memory_available() -> Option<u64> {
    machine::memory().ok().map(|(_, available)| available)
}

/// Parses a thread's `schedstat`: how long it has run, and how long it has waited for a CPU, in nanoseconds.
pub fn parse_schedstat(text: &[u8]) -> Option<(u64, u64)> {
    two_numbers(str::from_utf8(text).ok()?)
}

/// The sizes in the lines that begin with `name`, in bytes. meminfo, status and smaps have such lines.
pub fn sizes(text: &str, name: &str) -> impl Iterator<Item = u64> {
    text.lines()
        .filter_map(move |line| Some(kib(line.strip_prefix(name)?)? << 10))
}

fn kib(value: &str) -> Option<u64> {
    value.strip_suffix(" kB")?.trim().parse().ok()
}

/// The inode and the name of each listener in `/proc/net/unix`. An abstract name begins with `@`.
pub fn unix_listeners(table: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    table.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.splitn(7, |byte| *byte == b' ');
        (fields.nth(3)? == b"00010000").then_some(())?;
        let mut rest = fields.nth(2)?.trim_ascii_start().splitn(2, |byte| *byte == b' ');
        Some((str::from_utf8(rest.next()?).ok()?.parse().ok()?, rest.next()?))
    })
}

/// The inode of the socket that a link in `fd` names. `None` for other files.
pub fn socket_inode(link: &[u8]) -> Option<u32> {
    let number = link.strip_prefix(b"socket:[")?.strip_suffix(b"]")?;
    str::from_utf8(number).ok()?.parse().ok()
}

fn two_numbers<T: std::str::FromStr>(text: &str) -> Option<(T, T)> {
    let mut words = text.split_ascii_whitespace();
    Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?))
}

/// The PIDs of all processes in /proc. One that starts or ends meanwhile may be missing.
pub fn pids() -> io::Result<impl Iterator<Item = i32>> {
    let entries = std::fs::read_dir("/proc")?.flatten();
    Ok(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()))
}

/// A thread whose directory shows the descriptors of a process, and their numbers. A first thread that has ended shows
/// none, although the others use them. The list is empty if the process has ended.
pub fn descriptor_numbers(pid: i32) -> (i32, Vec<i32>) {
    let shown = |tid| {
        let numbers = ProcDir::process(tid).numbers("fd").ok()?;
        (!numbers.is_empty()).then_some((tid, numbers))
    };
    let by_another = || ProcDir::process(pid).threads().ok()?.into_iter().find_map(shown);
    shown(pid).or_else(by_another).unwrap_or((pid, Vec::new()))
}

impl ProcDir {
    /// `/proc/PID`.
    pub fn process(pid: i32) -> ProcDir {
        ProcDir(format!("/proc/{pid}").into())
    }

    /// The directory of the calling process.
    pub fn own() -> ProcDir {
        ProcDir::process(std::process::id() as i32)
    }

    /// `/proc/PID/task/TID`.
    pub fn thread(pid: i32, tid: i32) -> ProcDir {
        ProcDir(format!("/proc/{pid}/task/{tid}").into())
    }

    /// The path of a file in this directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Reads a whole file into `buffer`, whose old content is dropped and whose memory is used again.
    pub fn read_into(&self, name: &str, buffer: &mut Vec<u8>) -> io::Result<()> {
        buffer.clear();
        // Files in /proc have no size. Without room, the first reads would be tiny; `take` saves the question for the size.
        buffer.reserve(4096);
        File::open(self.path(name))?
            .take(u64::MAX)
            .read_to_end(buffer)
            .map(drop)
    }

    /// Reads a whole file.
    pub fn bytes(&self, name: &str) -> io::Result<Vec<u8>> {
        let mut buffer = Vec::new();
        self.read_into(name, &mut buffer)?;
        buffer.shrink_to_fit();
        Ok(buffer)
    }

    /// Reads a whole file as text. Bytes that are not UTF-8 (in a path or a name) are replaced.
    pub fn text(&self, name: &str) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&self.bytes(name)?).into_owned())
    }

    /// The target of a symbolic link in this directory.
    pub fn link(&self, name: &str) -> io::Result<PathBuf> {
        std::fs::read_link(self.path(name))
    }

    /// The names in a subdirectory that are numbers, ascending.
    pub fn numbers(&self, name: &str) -> io::Result<Vec<i32>> {
        let mut numbers = Vec::new();
        for entry in std::fs::read_dir(self.path(name))? {
            numbers.extend(entry?.file_name().to_str().and_then(|n| n.parse::<i32>().ok()));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Opens the descriptor table. For many descriptors this is cheaper, as the kernel looks `/proc/PID` up only once.
    pub fn descriptors(&self) -> io::Result<Descriptors> {
        let open = |name| rustix::fs::open(self.path(name), OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        Ok(Descriptors {
            links: open("fd")?,
            infos: open("fdinfo")?,
        })
    }

    /// The nice value of the process's autogroup; `None` if the kernel has no autogroups. See sched(7).
    pub fn autogroup_nice(&self) -> Option<i32> {
        self.text("autogroup").ok()?.trim().rsplit(' ').next()?.parse().ok()
    }

    /// The login user of audit. `u32::MAX` if it is not set, and `None` if the kernel has no audit.
    pub fn login_uid(&self) -> Option<u32> {
        self.text("loginuid").ok()?.trim().parse().ok()
    }

    /// The TIDs of a process's threads, in the reader's PID namespace.
    pub fn threads(&self) -> io::Result<Vec<i32>> {
        self.numbers("task")
    }

    /// The PIDs of the children of all its threads. A thread that has ended meanwhile has none.
    pub fn children(&self) -> io::Result<Vec<i32>> {
        let mut all = Vec::new();
        for tid in self.threads()? {
            match self.children_of_thread(tid) {
                Err(_) if !self.path(&format!("task/{tid}")).exists() => {}
                children => all.extend(children?),
            }
        }
        Ok(all)
    }

    /// The PIDs of the children of one of its threads, the youngest last.
    pub fn children_of_thread(&self, tid: i32) -> io::Result<Vec<i32>> {
        let text = self.text(&format!("task/{tid}/children"))?;
        Ok(text.split_ascii_whitespace().filter_map(|n| n.parse().ok()).collect())
    }

    /// The number and the arguments of the system call in which a task sleeps. `None` if it runs, or is in no call.
    pub fn call(&self) -> Option<(i64, [u64; 6])> {
        parse_call(&self.text("syscall").ok()?)
    }

    /// Reads and parses `status`.
    pub fn status(&self) -> io::Result<status::Status> {
        Ok(status::Status::parse(&self.text("status")?)?)
    }

    /// Reads and parses `stat`.
    pub fn stat(&self) -> io::Result<stat::Stat> {
        Ok(stat::Stat::parse(&self.bytes("stat")?)?)
    }

    /// Reads `stat`, and parses only the state.
    pub fn state(&self) -> io::Result<Option<char>> {
        Ok(stat::state(&self.bytes("stat")?))
    }

    /// Whether a process has ended or is ending: all its threads are in exit(2), or there is no such process.
    ///
    /// An ending process has no memory before it is a zombie, and its files in /proc are empty by then. A process whose
    /// first thread has ended while others run is not ending.
    pub fn is_ending(&self) -> bool {
        self.is_exiting() && {
            let threads = self.threads().unwrap_or_default().into_iter();
            let mut threads = threads.map(|tid| ProcDir(self.path(&format!("task/{tid}"))));
            threads.all(|thread| thread.is_exiting())
        }
    }

    /// Whether an ancestor of a process passes the test, by its PID. It is also true if one of them ends meanwhile.
    pub fn may_descend_from(&self, is_wanted: impl Fn(i32) -> bool) -> bool {
        /// PIDs may be used again during the walk, so it could go round in a circle.
        const MOST: usize = 1024;
        let mut process = self.clone();
        for _ in 0..MOST {
            match process.stat().map(|stat| stat.ppid) {
                Ok(0) => break,
                Ok(parent) if !is_wanted(parent) => process = ProcDir::process(parent),
                Ok(_) | Err(_) => return true,
            }
        }
        false
    }

    /// Whether a single task is in exit(2), or does not exist.
    pub fn is_exiting(&self) -> bool {
        match self.stat() {
            Ok(stat) => stat.is_exiting(),
            Err(error) => matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)),
        }
    }
}

/// Parses a `syscall` file, see [`ProcDir::call`].
pub fn parse_call(text: &str) -> Option<(i64, [u64; 6])> {
    let mut words = text.split_ascii_whitespace();
    let (number, mut arguments) = (words.next()?.parse().ok()?, [0; 6]);
    for argument in &mut arguments {
        *argument = u64::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok()?;
    }
    Some((number, arguments))
}

/// Reads `uid_map` or a file like it. A range has the first ID inside, the first outside, and their number.
pub fn id_map(dir: &ProcDir, name: &str) -> io::Result<Vec<[u32; 3]>> {
    let numbers = Vec::from_iter(
        dir.text(name)?
            .split_whitespace()
            .filter_map(|it| it.parse::<u32>().ok()),
    );
    Ok(numbers.as_chunks().0.to_vec())
}
