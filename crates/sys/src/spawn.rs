//! Starts processes from a process that has several threads and is subject to the nest's seccomp filter.
//!
//! Between clone and exec, the [`child`] prepares itself. If a step fails, it reports that to its parent and exits. After
//! the exec it has no descriptor but the three standard ones, if given.

mod child;

use child::{become_program, clone3};
use rustix::event::{PollFd, PollFlags, Timespec};
use std::ffi::{CStr, CString, c_char};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// A process to be started.
#[derive(Debug)]
pub struct Child<'a> {
    /// The program to execute.
    pub program: Program<'a>,
    /// The arguments. The first is the program's name.
    pub argv: &'a [CString],
    /// The whole environment.
    pub env: &'a [CString],
    /// The mount namespace. `None`: the parent's.
    pub mounts: Option<BorrowedFd<'a>>,
    /// `cgroup.procs` of its control groups. In the other hierarchies it has the parent's.
    pub control_groups: &'a [OwnedFd],
    /// The working directory. `None`: the parent's.
    pub cwd: Option<&'a CStr>,
    /// The umask. `None`: the parent's.
    pub umask: Option<u32>,
    /// The user and groups. `None`: the parent's.
    pub owner: Option<Owner<'a>>,
    /// The files for descriptors 0, 1 and 2. Their own numbers must be 3 or more, see [`above_stdio`]. `None`: the
    /// child has no descriptor at all.
    pub stdio: Option<[BorrowedFd<'a>; 3]>,
    /// Whether the child begins a new session.
    pub session: bool,
    /// Whether descriptor 0 becomes the controlling terminal.
    pub controlling_tty: bool,
    /// The process group, in the child's session, that the child joins. 0: a new group of its own.
    pub group: Option<i32>,
    /// Whether the child starts with all signals blocked. Else it starts with none blocked.
    pub signals_blocked: bool,
    /// The child's oom_score_adj. A parent that has lowered its own would pass that on.
    pub oom_score_adj: Option<i32>,
    /// Limits and scheduling. By default the parent's.
    pub bounds: Bounds<'a>,
}

/// Resource limits and scheduling of a process.
#[derive(Debug, Clone, Copy, Default)]
pub struct Bounds<'a> {
    /// Resource limits: number, soft limit, hard limit. See setrlimit(2).
    pub limits: &'a [(u32, u64, u64)],
    /// Policy, flags, nice value and real-time priority. See sched_setattr(2).
    pub schedule: Option<[i64; 4]>,
    /// The I/O priority in the form of ioprio_get(2).
    pub io_priority: Option<i32>,
    /// The CPUs on which the process may run, as a bit mask.
    pub affinity: &'a [u64],
}

/// The file that a child executes.
#[derive(Debug, Clone, Copy)]
pub enum Program<'a> {
    /// The first of these paths that can be executed.
    Paths(&'a [CString]),
    /// An open file, by execveat(2).
    File(BorrowedFd<'a>),
}

/// The user and groups of a process.
#[derive(Debug, Clone, Copy)]
pub struct Owner<'a> {
    /// The real, effective and saved user ID.
    pub uid: u32,
    /// The real, effective and saved group ID.
    pub gid: u32,
    /// The supplementary group IDs.
    pub groups: &'a [u32],
}

/// A step that a child takes before its program runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Step {
    /// setsid or setpgid.
    Session = 1,
    /// dup2.
    Stdio,
    /// TIOCSCTTY.
    Terminal,
    /// setns or chdir.
    Directory,
    /// setgroups, setresgid, setresuid.
    Owner,
    /// prlimit, sched_setattr, sched_setaffinity.
    Bounds,
    /// execve.
    Exec,
}

impl Step {
    /// The step in words, for an error message.
    pub fn name(self) -> &'static str {
        match self {
            Step::Session => "making the session or process group",
            Step::Stdio => "setting the standard descriptors",
            Step::Terminal => "taking the controlling terminal",
            Step::Directory => "entering the working directory",
            Step::Owner => "becoming the user",
            Step::Bounds => "taking on its caller's limits",
            Step::Exec => "executing the program",
        }
    }

    fn from_byte(byte: u8) -> Step {
        match byte {
            1 => Step::Session,
            2 => Step::Stdio,
            3 => Step::Terminal,
            4 => Step::Directory,
            5 => Step::Owner,
            6 => Step::Bounds,
            _ => Step::Exec,
        }
    }
}

/// A child that exists and may not execute its program yet.
#[derive(Debug)]
pub struct Started {
    /// The child's PID in the parent's PID namespace.
    pub pid: i32,
    report: OwnedFd,
}

impl Started {
    /// Whether [`Started::executed`] returns at once.
    pub fn has_reported(&self) -> bool {
        let mut report = [PollFd::new(&self.report, PollFlags::IN)];
        rustix::event::poll(&mut report, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }

    /// Blocks until the program is executed. If a step failed, returns it with its error. The child has exited then,
    /// and the caller must still reap it.
    pub fn executed(&self) -> Result<(), (Step, io::Error)> {
        let mut report = [0u8; 5];
        let failed = loop {
            match rustix::io::read(&self.report, &mut report) {
                Ok(n) => break n == report.len(),
                Err(rustix::io::Errno::INTR) => {}
                Err(_) => break false,
            }
        };
        if !failed {
            return Ok(());
        }
        let errno = i32::from_ne_bytes([report[1], report[2], report[3], report[4]]);
        Err((Step::from_byte(report[0]), io::Error::from_raw_os_error(errno)))
    }
}

impl AsFd for Started {
    /// Readable when [`Started::executed`] returns at once.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.report.as_fd()
    }
}

/// Clones the caller, with `cookie` in the sixth argument, and lets the child execute its program. Returns as soon as
/// the child has its PID. [`Started::executed`] waits for the program.
pub fn start(child: &Child<'_>, cookie: u64) -> io::Result<Started> {
    let (report, report_end) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    let pointers = |strings: &[CString]| -> Vec<*const c_char> {
        let ends = std::iter::once(std::ptr::null());
        strings.iter().map(|s| s.as_ptr()).chain(ends).collect()
    };
    let (argv, env) = (pointers(child.argv), pointers(child.env));
    let mut oom = [0u8; 12];
    let oom = child.oom_score_adj.map(|score| {
        use io::Write;
        let mut rest = &mut oom[..];
        let _ = write!(rest, "{score}");
        let left = rest.len();
        (oom, oom.len() - left)
    });
    // SAFETY: without CLONE_VM the child has a copy of all memory. It calls only `become_program`, which makes raw
    // system calls, and never returns into code that relies on the threads that were not cloned.
    let pid = unsafe { clone3(libc::SIGCHLD as u64, cookie) };
    match pid {
        0 => {
            // SAFETY: this is the child; the pointers are to its own copy of the parent's live strings.
            let (step, errno) = unsafe { become_program(child, &argv, &env, oom.as_ref(), cookie) };
            let mut message = [step as u8; 5];
            message[1..].copy_from_slice(&errno.to_ne_bytes());
            // SAFETY: raw calls on a descriptor and a buffer of our own; the second does not return.
            unsafe {
                libc::write(report_end.as_raw_fd(), message.as_ptr().cast(), message.len());
                libc::_exit(127)
            }
        }
        e if e < 0 => Err(io::Error::from_raw_os_error(-e as i32)),
        pid => Ok(Started {
            pid: pid as i32,
            report,
        }),
    }
}

/// The paths at which to look for a program, as execvp(3) does: the name itself if it has a slash, else one for each
/// directory of `path`.
pub fn candidates(name: &CStr, path: &[u8]) -> Vec<CString> {
    if name.to_bytes().contains(&b'/') {
        return vec![name.to_owned()];
    }
    if name.is_empty() {
        return Vec::new();
    }
    path.split(|b| *b == b':')
        .filter_map(|directory| {
            let directory: &[u8] = if directory.is_empty() { b"." } else { directory };
            CString::new([directory, b"/", name.to_bytes()].concat()).ok()
        })
        .collect()
}

/// A command in the surroundings that cron gives to a job of root: nothing of this process but its output.
pub fn as_roots_job(program: &str) -> std::process::Command {
    let mut command = std::process::Command::new(program);
    command.env_clear().env("HOME", "/root");
    command.env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    command.current_dir("/").stdin(std::process::Stdio::null());
    with_stdio_alone(&mut command);
    command
}

/// Has a command start with its three standard descriptors only, even if this process has others without O_CLOEXEC.
pub fn with_stdio_alone(command: &mut Command) -> &mut Command {
    let close = || {
        // Mark the descriptors instead of closing them: the command reports a failed exec through one of them.
        // SAFETY: a system call without pointers.
        match unsafe { libc::syscall(libc::SYS_close_range, 3u32, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    };
    // SAFETY: between fork and exec the closure makes one system call and allocates nothing.
    unsafe { command.pre_exec(close) }
}

/// A copy of a descriptor with a number of 3 or more. Such copies can become the standard descriptors in any order.
pub fn above_stdio(fd: impl AsFd) -> io::Result<OwnedFd> {
    Ok(rustix::io::fcntl_dupfd_cloexec(fd, 3)?)
}

#[cfg(test)]
mod tests;
