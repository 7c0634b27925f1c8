//! Starts children of init: programs for `dunlin run`, and surrogates.
//!
//! No event reports the PID of a child that could not execute its program.

use super::steer::Steering;
use crate::wire::{Answer, MakeSurrogate, Spawn};
use dunlin_proto::ids::Pid;
use dunlin_sys::cookie;
use dunlin_sys::spawn::{self, Bounds, Child, Owner, Program, Started, Step};
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::process::WaitOptions;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// The search path if the program's environment has no PATH.
const DEFAULT_PATH: &[u8] = b"/usr/local/bin:/usr/bin:/bin";

const RLIMIT_NOFILE: u32 = 7;

/// The settings that init changed for itself and that its children get back.
#[derive(Debug)]
pub struct Defaults {
    /// As `/proc/PID/oom_score_adj`.
    pub oom_score_adj: i32,
    /// `RLIMIT_NOFILE`, soft and hard.
    pub open_files: (u64, u64),
}

impl Defaults {
    fn limits(&self) -> [(u32, u64, u64); 1] {
        let (soft, hard) = self.open_files;
        [(RLIMIT_NOFILE, soft, hard)]
    }

    /// A blank gets its descriptors before its limits, and its process may have raised them.
    fn limits_of_blank(&self) -> [(u32, u64, u64); 1] {
        let (_, hard) = self.open_files;
        [(RLIMIT_NOFILE, hard, hard)]
    }
}

/// A new process that may not execute its program yet.
#[derive(Debug)]
pub struct Launch {
    started: Started,
    name: String,
    /// The step that failed. The process has ended or will end at once.
    failure: Option<(Step, io::Error)>,
}

impl Launch {
    /// The PID of the process.
    pub fn pid(&self) -> Pid {
        Pid(self.started.pid)
    }

    /// What to poll for the next call of [`Launch::has_executed`]. `None` after a failure.
    pub fn poll(&self) -> Option<PollFd<'_>> {
        self.failure
            .is_none()
            .then(|| PollFd::new(&self.started, PollFlags::IN))
    }

    /// Whether the process executes its program now.
    pub fn has_executed(&mut self) -> bool {
        if self.failure.is_some() || !self.started.has_reported() {
            return false;
        }
        self.failure = self.started.executed().err();
        self.failure.is_none()
    }

    /// The answer to the request that asked for the process.
    pub fn answer(self) -> Answer {
        let pid = self.pid();
        match self.failure {
            None => Answer::Started(pid),
            Some((Step::Exec, error)) => Answer::NotExecuted {
                program: self.name,
                errno: errno(&error),
            },
            Some((step, error)) => failed(format!("{}: {}", self.name, step.name()), &error),
        }
    }
}

/// Makes a process for a program. `fds` are its standard streams, perhaps its mount namespace, and perhaps its control
/// groups. An error is the answer to the daemon's request.
pub fn program(
    spec: &Spawn,
    fds: &[OwnedFd],
    steering: &Steering,
    cookie: u64,
    defaults: &Defaults,
) -> Result<Launch, Answer> {
    let invalid = |what: &str| failed(what, &Errno::INVAL.into());
    let (fds, control_groups) = fds.split_at(fds.len().saturating_sub(spec.control_groups.into()));
    let [stdin, stdout, stderr, mounts @ ..] = fds else {
        return Err(invalid("three descriptors"));
    };
    // Received descriptors are above 2, because init's own 0, 1 and 2 are open.
    let stdio = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
    let strings = |list: &[Vec<u8>]| -> Option<Vec<CString>> {
        let strings = list.iter().map(|s| CString::new(s.as_slice()).ok());
        strings.collect()
    };
    let argv = strings(&spec.argv).ok_or_else(|| invalid("arguments"))?;
    let env = strings(&spec.env).ok_or_else(|| invalid("environment"))?;
    let cwd = CString::new(spec.cwd.as_slice()).map_err(|_| invalid("working directory"))?;
    let name = argv.first().ok_or_else(|| invalid("arguments"))?;
    let bounds = spec.bounds.clone().unwrap_or_default();
    let limits: Vec<(u32, u64, u64)> = match bounds.limits.is_empty() {
        true => defaults.limits().into(),
        false => (0..)
            .zip(&bounds.limits)
            .map(|(number, l)| (number, l.0, l.1))
            .collect(),
    };
    let affinity: Vec<u64> = bounds
        .affinity
        .chunks(8)
        .map(|bytes| bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)))
        .collect();
    let path = spec.env.iter().find_map(|e| e.strip_prefix(b"PATH="));
    let paths = spawn::candidates(name, path.unwrap_or(DEFAULT_PATH));
    let child = Child {
        program: Program::Paths(&paths),
        argv: &argv,
        env: &env,
        mounts: mounts.first().map(AsFd::as_fd),
        control_groups,
        cwd: Some(&cwd),
        umask: Some(spec.umask),
        owner: Some(Owner {
            uid: spec.uid,
            gid: spec.gid,
            groups: &spec.groups,
        }),
        stdio: Some(stdio),
        session: true,
        controlling_tty: spec.controlling_tty,
        group: None,
        signals_blocked: false,
        oom_score_adj: Some(spec.bounds.as_ref().map_or(defaults.oom_score_adj, |b| b.oom_score_adj)),
        bounds: Bounds {
            limits: &limits,
            schedule: spec.bounds.as_ref().map(|b| b.schedule),
            io_priority: spec.bounds.as_ref().map(|b| b.io_priority),
            affinity: &affinity,
        },
    };
    let name = String::from_utf8_lossy(name.to_bytes()).into_owned();
    match make(&child, None, steering, cookie) {
        Ok(started) => Ok(Launch {
            started,
            name,
            failure: None,
        }),
        Err(error) => Err(failed(format!("{name}: making a process"), &error)),
    }
}

/// Makes a surrogate with the PID that the daemon asks for.
pub fn surrogate(
    spec: &MakeSurrogate,
    program: &OwnedFd,
    steering: &Steering,
    cookie: u64,
    defaults: &Defaults,
) -> Answer {
    let Ok(comm) = CString::new(spec.comm.as_slice()) else {
        return failed("name", &Errno::INVAL.into());
    };
    let argv = [comm];
    // setpgid(2) takes 0 for the process's own PID.
    let group = spec.group.map(|g| if g == spec.pid { 0 } else { g.0 });
    let child = Child {
        program: Program::File(program.as_fd()),
        argv: &argv,
        env: &[],
        mounts: None,
        control_groups: &[],
        cwd: None,
        umask: None,
        owner: spec.owner.map(|(uid, gid)| Owner { uid, gid, groups: &[] }),
        stdio: None,
        session: spec.session,
        controlling_tty: false,
        group: if spec.session { None } else { group },
        signals_blocked: true,
        oom_score_adj: Some(defaults.oom_score_adj),
        bounds: Bounds {
            limits: &defaults.limits_of_blank(),
            ..Bounds::default()
        },
    };
    let about = |what: &str| format!("surrogate {}: {what}", spec.pid);
    let started = match make(&child, Some(spec.pid), steering, cookie) {
        Ok(started) => started,
        Err(error) => return failed(about("making a process"), &error),
    };
    // Unlike a program of a user, init's own is executed at once.
    match started.executed() {
        Ok(()) => Answer::Done,
        Err((step, error)) => {
            reap(started.pid);
            failed(about(step.name()), &error)
        }
    }
}

fn make(child: &Child<'_>, pid: Option<Pid>, steering: &Steering, cookie: u64) -> io::Result<Started> {
    let made = steering.make(pid, || {
        let started = spawn::start(child, cookie)?;
        Ok((Pid(started.pid), started))
    });
    let (got, started) = made?;
    if pid.is_some_and(|wanted| wanted != got) {
        let _ = cookie::kill(got.0, 9, cookie);
        reap(got.0);
        return Err(Errno::EXIST.into());
    }
    Ok(started)
}

fn reap(pid: i32) {
    let _ = rustix::process::waitpid(rustix::process::Pid::from_raw(pid), WaitOptions::empty());
}

fn failed(what: impl Into<String>, error: &io::Error) -> Answer {
    Answer::Failed {
        what: what.into(),
        errno: errno(error),
    }
}

fn errno(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(Errno::IO.raw_os_error())
}
