//! A foothold: the script loop and its arena, mapped into a stopped target.
//!
//! To map them, a few system calls are injected at the `syscall` instruction of the target's vDSO. No byte of the
//! program's text is changed, as that would make a private copy of a page of a file mapping. The descriptor that the
//! target needs for the mapping is closed again.

use crate::PAGE;
use crate::procfs::{ProcDir, maps};
use crate::ptrace::together::{ThreadCall, inject_all};
use crate::ptrace::{Stopped, TraceError};
use crate::script::{ARENA_BYTES, Arena};
use crate::{Errno, inspect, refuge};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// How long a former tracer's script may take to move the vDSO to its place.
const VDSO_MOVE_TIMEOUT: Duration = Duration::from_millis(200);

/// Why no foothold could be planted, found or removed.
#[derive(Debug, thiserror::Error)]
pub enum FootholdError {
    /// The thread could not be traced.
    #[error(transparent)]
    Trace(#[from] TraceError),
    /// /proc or a descriptor could not be read.
    #[error("{what}: {source}")]
    Io {
        /// What was read.
        what: &'static str,
        /// Why it failed.
        source: io::Error,
    },
    /// The program has no vDSO, so there is no `syscall` instruction to use.
    #[error("the program has no vDSO to borrow a syscall instruction from")]
    NoVdso,
    /// No gap in the address space is large enough for the arena.
    #[error("the address space has no free {} MiB", ARENA_BYTES >> 20)]
    NoRoom,
    /// The target may not make this system call: its limits or its seccomp filters forbid it.
    #[error("{call} in the target: {errno}")]
    Forbidden {
        /// The system call.
        call: &'static str,
        /// The kernel's answer.
        errno: Errno,
    },
}

/// The script loop and its arena in one target.
#[derive(Debug)]
pub struct Foothold {
    /// The memory shared with the target.
    pub arena: Arena,
    /// The address of a `syscall` instruction in the target's vDSO.
    pub syscall_at: u64,
}

impl Foothold {
    /// Plants a foothold through a stopped thread whose signals are all blocked. It lies where the target has no
    /// mapping, and outside the ranges of `avoid`. After an error, the target has no new mapping or descriptor, unless
    /// it may not even remove them.
    pub fn plant(thread: &Stopped, process: i32, avoid: &[(u64, u64)]) -> Result<Foothold, FootholdError> {
        let dir = ProcDir::process(process);
        let text = dir
            .bytes("maps")
            .map_err(|source| FootholdError::Io { what: "maps", source })?;
        let mappings = maps::parse(&text).map_err(|e| FootholdError::Io {
            what: "maps",
            source: e.into(),
        })?;
        let vdso = mappings
            .iter()
            .find(|m| m.name == b"[vdso]")
            .ok_or(FootholdError::NoVdso)?;
        let syscall_at = find_syscall(&dir, vdso)?;
        let mut taken: Vec<(u64, u64)> = mappings.iter().map(|m| (m.start, m.end)).collect();
        taken.extend_from_slice(avoid);
        let base = free_range(taken, ARENA_BYTES).ok_or(FootholdError::NoRoom)?;

        // memfd_create needs a name in the target's memory. Every vDSO begins with a usable string: "\x7fELF…\0".
        let flags = u64::from(libc::MFD_CLOEXEC | libc::MFD_EXEC);
        let create = [vdso.start, flags, 0, 0, 0, 0];
        let fd = inject(thread, syscall_at, "memfd_create", libc::SYS_memfd_create, create)?;
        let mapped = take_descriptor(process, fd as i32)
            .and_then(|memfd| Arena::over(memfd, base))
            .map_err(|source| FootholdError::Io {
                what: "the target's memfd",
                source,
            })
            .and_then(|arena| map(thread, syscall_at, base, fd).map(|()| arena));
        let closed = inject(thread, syscall_at, "close", libc::SYS_close, [fd, 0, 0, 0, 0, 0]);
        let foothold = Foothold {
            arena: mapped?,
            syscall_at,
        };
        if let Err(error) = closed {
            foothold.uproot(thread)?;
            return Err(error);
        }
        Ok(foothold)
    }

    /// The foothold that a former tracer left in a process, if there is one.
    pub fn find(process: i32) -> Result<Option<Foothold>, FootholdError> {
        let io = |what| move |source| FootholdError::Io { what, source };
        let dir = ProcDir::process(process);
        let deadline = Instant::now() + VDSO_MOVE_TIMEOUT;
        loop {
            let text = dir.bytes("maps").map_err(io("maps"))?;
            let mappings = maps::parse(&text).map_err(|e| FootholdError::Io {
                what: "maps",
                source: e.into(),
            })?;
            let arena = mappings.windows(2).find_map(|pair| match pair {
                [code, data] if is_pair(code, data) => Some((code, data)),
                _ => None,
            });
            let Some((code, data)) = arena else { return Ok(None) };
            let path = dir.path(&format!("map_files/{:x}-{:x}", data.start, data.end));
            let memfd = File::options().read(true).write(true).open(path);
            let memfd = memfd.map_err(io("the target's memfd"))?;
            let found = Arena::found(memfd.into(), code.start).map_err(io("the target's memfd"))?;
            let Some(arena) = found else { return Ok(None) };
            // There may be no vDSO for a moment: a former tracer's script may be moving it to its place.
            let vdso = mappings.iter().find(|m| m.name == b"[vdso]");
            match vdso
                .ok_or(FootholdError::NoVdso)
                .and_then(|vdso| find_syscall(&dir, vdso))
            {
                Ok(syscall_at) => return Ok(Some(Foothold { arena, syscall_at })),
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => std::thread::sleep(Duration::from_millis(1)),
            }
        }
    }

    /// Whether the foothold is still there. It is lost when the program executes another one.
    pub fn is_planted(&self, process: i32) -> bool {
        let (code, data) = (self.arena.base(), self.arena.base() + PAGE);
        let file = ProcDir::process(process).link(&format!("map_files/{code:x}-{data:x}"));
        file.is_ok_and(|name| Foothold::is_arena_name(name.as_os_str().as_encoded_bytes()))
    }

    /// Whether a mapping belongs to a foothold, told by the file name that only an arena has.
    pub fn is_arena(mapping: &maps::Mapping) -> bool {
        mapping.shared && Foothold::is_arena_name(&mapping.name)
    }

    /// Whether this is the file name of an arena.
    pub fn is_arena_name(name: &[u8]) -> bool {
        name.starts_with(b"/memfd:\x7fELF")
    }

    /// Unmaps the loop and the arena from the target. No thread may be inside them.
    pub fn uproot(&self, thread: &Stopped) -> Result<(), FootholdError> {
        unmap(thread, self.syscall_at, self.arena.base())
    }

    /// Does that in many targets at the same time, each through the thread with this TID.
    pub fn uproot_all<'a>(all: impl Iterator<Item = (&'a Foothold, i32)>) -> Vec<Result<(), FootholdError>> {
        let calls = all.map(|(foothold, tid)| ThreadCall {
            tid,
            instruction: foothold.syscall_at,
            number: libc::SYS_munmap,
            arguments: [foothold.arena.base(), ARENA_BYTES, 0, 0, 0, 0],
        });
        let answers = inject_all(&Vec::from_iter(calls)).into_iter();
        answers.map(|answer| succeeded("munmap", answer?).map(drop)).collect()
    }

    /// The addresses of the loop and the arena in the target, from the first to one past the last.
    pub fn range(&self) -> (u64, u64) {
        (self.arena.base(), self.arena.base() + ARENA_BYTES)
    }
}

/// Maps an arena's memfd, the target's descriptor `fd`, at `base`. After an error, nothing is mapped there.
fn map(thread: &Stopped, syscall_at: u64, base: u64, fd: u64) -> Result<(), FootholdError> {
    let how = (libc::MAP_SHARED | libc::MAP_FIXED_NOREPLACE) as u64;
    let map = |at, length, protection: i32, offset| {
        let arguments = [at, length, protection as u64, how, fd, offset];
        inject(thread, syscall_at, "mmap", libc::SYS_mmap, arguments)
    };
    map(base, PAGE, libc::PROT_READ | libc::PROT_EXEC, 0)?;
    let data = map(
        base + PAGE,
        ARENA_BYTES - PAGE,
        libc::PROT_READ | libc::PROT_WRITE,
        PAGE,
    );
    // A child that the program forks must not inherit the mapping.
    let hide = [base, ARENA_BYTES, libc::MADV_DONTFORK as u64, 0, 0, 0];
    let done = data.and_then(|_| inject(thread, syscall_at, "madvise", libc::SYS_madvise, hide));
    if let Err(error) = done {
        unmap(thread, syscall_at, base)?;
        return Err(error);
    }
    Ok(())
}

fn unmap(thread: &Stopped, syscall_at: u64, base: u64) -> Result<(), FootholdError> {
    let place = [base, ARENA_BYTES, 0, 0, 0, 0];
    inject(thread, syscall_at, "munmap", libc::SYS_munmap, place).map(drop)
}

/// Whether these are the two mappings of one arena.
fn is_pair(code: &maps::Mapping, data: &maps::Mapping) -> bool {
    Foothold::is_arena(code)
        && code.length() == PAGE
        && data.start == code.end
        && data.length() == ARENA_BYTES - PAGE
        && data.name == code.name
}

/// Injects one call that must succeed. `at` is the address of a `syscall` instruction.
pub fn inject(
    thread: &Stopped,
    at: u64,
    call: &'static str,
    number: i64,
    arguments: [u64; 6],
) -> Result<u64, FootholdError> {
    succeeded(call, thread.inject(at, number, arguments)?)
}

fn succeeded(call: &'static str, answer: i64) -> Result<u64, FootholdError> {
    match answer {
        answer @ -4095..=-1 => Err(FootholdError::Forbidden {
            call,
            errno: Errno(-answer as i32),
        }),
        answer => Ok(answer as u64),
    }
}

/// A copy of a descriptor of another process, see pidfd_getfd(2).
pub fn take_descriptor(process: i32, fd: i32) -> io::Result<std::os::fd::OwnedFd> {
    Table::of(process)?.take(fd)
}

/// The descriptor table of a process, held by a pidfd. Cheaper than [`take_descriptor`] for many descriptors.
#[derive(Debug)]
pub struct Table(std::os::fd::OwnedFd);

/// The pidfd may also be that of a single thread.
impl From<std::os::fd::OwnedFd> for Table {
    fn from(pidfd: std::os::fd::OwnedFd) -> Table {
        Table(pidfd)
    }
}

impl Table {
    /// The table of the process with this PID in the caller's PID namespace.
    pub fn of(process: i32) -> io::Result<Table> {
        let pid = Pid::from_raw(process).ok_or(io::ErrorKind::InvalidInput)?;
        Ok(Table(pidfd_open(pid, PidfdFlags::empty())?))
    }

    /// A copy of the descriptor with this number.
    pub fn take(&self, fd: i32) -> io::Result<std::os::fd::OwnedFd> {
        Ok(pidfd_getfd(&self.0, fd, PidfdGetfdFlags::empty())?)
    }
}

/// The address of a `syscall` instruction in a process: the one in its vDSO.
pub fn syscall_instruction(dir: &ProcDir) -> Result<u64, FootholdError> {
    let text = dir
        .bytes("maps")
        .map_err(|source| FootholdError::Io { what: "maps", source })?;
    let mappings = maps::parse(&text).map_err(|e| FootholdError::Io {
        what: "maps",
        source: e.into(),
    })?;
    find_syscall(
        dir,
        mappings
            .iter()
            .find(|m| m.name == b"[vdso]")
            .ok_or(FootholdError::NoVdso)?,
    )
}

fn find_syscall(dir: &ProcDir, vdso: &maps::Mapping) -> Result<u64, FootholdError> {
    let read = || -> io::Result<Vec<u8>> {
        let mut code = vec![0u8; vdso.length() as usize];
        File::open(dir.path("mem"))?.read_exact_at(&mut code, vdso.start)?;
        Ok(code)
    };
    let code = read().map_err(|source| FootholdError::Io {
        what: "the vDSO",
        source,
    })?;
    let calls = || {
        code.windows(2)
            .enumerate()
            .filter(|(_, w)| *w == [0x0f, 0x05])
            .map(|(at, _)| at)
    };
    // Prefer one that a plain return follows: only that one can lead to a refuge.
    let at = calls()
        .find(|at| refuge::returns_plainly(refuge::code_of(&code), *at as u64 + 2))
        .or_else(|| calls().next())
        .ok_or(FootholdError::NoVdso)?;
    Ok(vdso.start + at as u64)
}

/// A free range in the middle of the largest gap: far from the heap, which grows up, and from the stacks, which grow
/// down.
pub fn free_range(mut taken: Vec<(u64, u64)>, length: u64) -> Option<u64> {
    const LOWEST: u64 = 1 << 24;
    const HIGHEST: u64 = 0x7fff_ffff_f000;
    taken.sort_unstable();
    let mut best: Option<(u64, u64)> = None;
    let mut from = LOWEST;
    for (start, end) in taken.into_iter().chain([(HIGHEST, HIGHEST)]) {
        let start = start.min(HIGHEST);
        if start > from && best.is_none_or(|(_, size)| start - from > size) {
            best = Some((from, start - from));
        }
        from = from.max(end);
    }
    let (from, size) = best?;
    (size >= 3 * length).then(|| inspect::page_down(from + size / 2 - length / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_range_is_in_the_middle_of_the_largest_gap() {
        let at = free_range(
            vec![(0x40_0000, 0x50_0000), (0x7000_0000_0000, 0x7fff_0000_0000)],
            ARENA_BYTES,
        )
        .unwrap();
        assert!(at > 0x3000_0000_0000 && at < 0x4000_0000_0000);
        assert_eq!(free_range(vec![(0, u64::MAX)], ARENA_BYTES), None);
    }
}
