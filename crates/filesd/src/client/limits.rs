//! Fails the calls on a volume that only work on its owner, and tells the program's user why.

use super::View;
use super::callers::Caller;
use dunlin_files::control::FileSet;
use dunlin_files::local::awaited_call;
use dunlin_sys::nr;
use rustix::event::PollFlags;
use rustix::fs::{FileType, fstat};
use rustix::io::{Errno, Result};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::time::{Duration, Instant};

pub(super) const OPENS: [i64; 4] = [nr::OPEN, nr::OPENAT, nr::OPENAT2, nr::CREAT];
/// How long a call waits for the programs that can map its file on the owner. Those never give a mapping up for it.
pub(super) const MAPPED_WITHIN: Duration = Duration::from_secs(3);

/// What a program can do in a volume only on its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfarLimit {
    Watch,
    NamedPipe,
    Mapping,
}

#[derive(Default)]
pub(super) struct Refusals {
    whereabouts: String,
    /// A process may try thousands of times.
    last: Option<(i32, AfarLimit)>,
}

impl View {
    pub(super) fn is_volume(&self) -> bool {
        matches!(self.set, FileSet::Volume(_))
    }

    pub fn set_whereabouts(&self, whereabouts: String) {
        self.state().refusals.whereabouts = whereabouts;
    }

    /// Fails if this is a volume, and a program is in one of these calls.
    pub(super) fn refuse_calls(&self, caller: Caller, calls: &[i64], limit: AfarLimit) -> Result<()> {
        let is_in_call = || awaited_call(caller.thread as i32).is_some_and(|(number, _)| calls.contains(&number));
        match self.is_volume() && is_in_call() && caller.process() != self.daemon.pid() {
            true => Err(self.refuse(caller, limit)),
            false => Ok(()),
        }
    }

    /// Returns the error of the call.
    pub(super) fn refuse(&self, caller: Caller, limit: AfarLimit) -> Errno {
        let (errno, act) = match limit {
            // Programs take that error for the limit of watches, and poll.
            AfarLimit::Watch => (Errno::NOSPC, "watch its files by inotify"),
            AfarLimit::NamedPipe => (Errno::REMOTE, "open its named pipes"),
            AfarLimit::Mapping => (Errno::REMOTE, "map a file that a program there can map too"),
        };
        let process = caller.process();
        let mut state = self.state();
        if state.refusals.last.replace((process, limit)) != Some((process, limit)) {
            let message = format!(
                "{}, and only a program on that node can {act}",
                state.refusals.whereabouts
            );
            drop(state);
            tracing::info!(process, "{message}");
            // The log has it in any case.
            let _ = tell(
                process,
                &format!("dunlin: {}\n", message.replace(char::is_control, "?")),
            );
        }
        errno
    }
}

/// Writes to the standard error of a process, if that is a pipe or a terminal with room.
fn tell(process: i32, line: &str) -> Result<()> {
    let pidfd = pidfd_open(Pid::from_raw(process).ok_or(Errno::SRCH)?, PidfdFlags::empty())?;
    let is_stream = |mode| {
        matches!(
            FileType::from_raw_mode(mode),
            FileType::Fifo | FileType::CharacterDevice
        )
    };
    // A file may lie in this view, whose close(2) would wait for this thread.
    let link = format!("/proc/{process}/fd/2");
    let cached = rustix::fs::statx(
        rustix::fs::CWD,
        link,
        rustix::fs::AtFlags::STATX_DONT_SYNC,
        rustix::fs::StatxFlags::TYPE,
    )?;
    if is_stream(cached.stx_mode.into()) {
        let stream = pidfd_getfd(pidfd, 2, PidfdGetfdFlags::empty())?;
        let has_room = || dunlin_sys::poll::until(&stream, PollFlags::OUT, Instant::now()).unwrap_or(false);
        if is_stream(fstat(&stream)?.st_mode) && has_room() {
            rustix::io::write(&stream, line.as_bytes())?;
        }
    }
    Ok(())
}
