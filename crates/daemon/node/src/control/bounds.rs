//! Reads the resource limits and scheduling of the process that calls `dunlin run`. Its program gets the same, as a
//! child would.
//!
//! The values come from `/proc` and from system calls, never from a message. The caller has to live, with its user ID,
//! until all are read, so they belong to one process.

use dunlin_nest::Bounds;
use dunlin_peers::failure::failure;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_sys::inspect;
use dunlin_sys::peergroups::peer_pidfd;
use dunlin_sys::procfs::{ProcDir, limits};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_peercred;
use std::io;
use std::os::unix::net::UnixStream;

const SCHED_OTHER: i64 = 0;
const SCHED_DEADLINE: i64 = 6;
const RESET_ON_FORK: i64 = 1;

/// Reads the limits, scheduling, CPU affinity, I/O priority and `oom_score_adj` of the process that opened the
/// connection. Fails if that process has ended, or its effective user is not `uid` any more.
pub fn of_caller(stream: &UnixStream, uid: u32) -> io::Result<Bounds> {
    let gone = || io::Error::other("the caller is gone, or has executed a program of another user");
    let pidfd = peer_pidfd(stream)?;
    let host = socket_peercred(stream)?.pid.as_raw_nonzero().get();
    let dir = ProcDir::process(host);
    let status = dir.status().map_err(|_| gone())?;
    let found = Bounds {
        limits: limits::parse(&dir.text("limits")?).map_err(io::Error::from)?,
        schedule: after_fork(inspect::schedule(host)?),
        io_priority: inspect::io_priority(host)?,
        affinity: inspect::affinity(host)?,
        oom_score_adj: dir.text("oom_score_adj")?.trim().parse().map_err(io::Error::other)?,
    };
    let (mut ended, now) = ([PollFd::new(&pidfd, PollFlags::IN)], Timespec { tv_sec: 0, tv_nsec: 0 });
    let lives = poll(&mut ended, Some(&now))? == 0;
    // The process still lives, so no other process had its PID meanwhile.
    (lives && status.uids[1] == uid).then_some(found).ok_or_else(gone)
}

/// The failure to report if [`of_caller`] fails.
pub fn unreadable(error: &io::Error) -> Failure {
    failure(
        FailureKind::Forbidden,
        format!("the limits of the caller, which hold for its program, cannot be read: {error}"),
        Some("`dunlin run` has to live until the program is started"),
    )
}

/// The scheduling that a child of the caller gets. See sched(7), "Resetting scheduling policy for child processes".
fn after_fork([policy, flags, nice, priority]: [i64; 4]) -> [i64; 4] {
    match flags & RESET_ON_FORK != 0 || policy == SCHED_DEADLINE {
        true if (1..=2).contains(&policy) || policy == SCHED_DEADLINE => [SCHED_OTHER, 0, 0, 0],
        true => [policy, 0, nice.max(0), priority],
        false => [policy, 0, nice, priority],
    }
}
