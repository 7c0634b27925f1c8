//! Reads the program's own seccomp filters, and checks that they allow what a move needs.
//!
//! While a thread is traced, its filters are suspended ([`Stopped::suspend_filters`]). But some calls are made without
//! a tracer: those of the surrogate that remains of the process, and those of the keeper of its memory. If a filter
//! forbids a call of the surrogate, the process does not move, and nothing is done to it. If it forbids making the keeper,
//! the process moves without one.

use crate::error::CaptureError;
use crate::obstacle::{obstacle, passing};
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Stopped, TraceError};
use dunlin_sys::{nr, surrogate, verdict};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// EACCES. The tracer lacks CAP_SYS_ADMIN or has a seccomp filter itself.
const NOT_ALLOWED: i32 = 13;
const CLONE_VM: u64 = 0x100;
/// The call that makes the keeper. Filters apply to it, because the nest's own filter must see it to give the keeper
/// its PID.
const KEEPER: verdict::Call = ("clone", 56, [CLONE_VM, 0, 0, 0, 0, 0]);
/// The call by which the surrogate [gets its program](crate::tracee::install). The nest's filter must see it, too.
const INSTALL: verdict::Call = ("pidfd_open", nr::PIDFD_OPEN, [0; 6]);

/// Whether these filters let a process make a keeper.
pub(crate) fn allow_keeper(filters: &[Vec<u8>]) -> bool {
    let (_, number, arguments) = KEEPER;
    filters.iter().all(|filter| verdict::passes(filter, number, arguments))
}

/// The filters of a stopped thread, the oldest first. The first `nest` filters are left out, because all processes of
/// the nest have them.
fn of(pid: Pid, thread: &Stopped, nest: usize) -> Result<Vec<Vec<u8>>, CaptureError> {
    let mut filters = Vec::new();
    loop {
        match thread.seccomp_filter(nest + filters.len()) {
            Ok(Some(filter)) => filters.push(filter),
            Ok(None) => return Ok(filters),
            Err(TraceError::Refused { errno, .. }) if errno.0 == NOT_ALLOWED => {
                let status = ProcDir::process(thread.tid()).status()?;
                return match status.seccomp_filters {
                    Some(count) if count as usize <= nest => Ok(Vec::new()),
                    Some(_) | None => Err(out_of_reach(pid)),
                };
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Reads the filters of a process through its stopped first thread. Fails if a move cannot respect them.
pub fn read(pid: Pid, leader: &Stopped, nest: usize) -> Result<Vec<Vec<u8>>, CaptureError> {
    dispatch(pid, leader)?;
    let filters = of(pid, leader, nest)?;
    if !filters.is_empty() && !leader.suspend_filters()? {
        return Err(out_of_reach(pid));
    }
    let forbids = |(name, number, arguments): &&verdict::Call| {
        // A surrogate works without a name, so its filter may make prctl(2) fail. But it must not kill the surrogate.
        let passes = |filter: &Vec<u8>| match *name {
            "prctl" => verdict::spares(filter, *number, *arguments),
            _ => verdict::passes(filter, *number, *arguments),
        };
        !filters.iter().all(passes)
    };
    match surrogate::CALLS.iter().chain([&INSTALL]).find(forbids) {
        None => Ok(filters),
        Some((name, ..)) => Err(refused(
            pid,
            &format!("its seccomp filter forbids {name}(2), which what stays here of a moved process must call"),
            "let the program's filter allow the call, or keep the process on this node",
        )),
    }
}

/// Reads the [dispatch](Stopped::dispatch) of a thread. Refuses one that would now get a SIGSYS for each injected call.
pub fn dispatch(pid: Pid, thread: &Stopped) -> Result<Option<[u64; 4]>, CaptureError> {
    const WHY: &str = "it answers its system calls itself (PR_SET_SYSCALL_USER_DISPATCH)";
    let found @ Some([_, selector, ..]) = thread.dispatch()? else {
        return Ok(None);
    };
    let mut blocks = [1];
    // Its page may still be on another node.
    let _ = File::open(ProcDir::process(thread.tid()).path("mem"))?.read_exact_at(&mut blocks, selector);
    match blocks {
        [0] => Ok(found),
        _ => Err(CaptureError::Obstacles(vec![passing(obstacle(
            pid,
            "permission",
            format_args!("process {pid}"),
            WHY,
            "try again while its selector allows calls",
        ))])),
    }
}

/// Reads the filters of a stopped process. A thread that comes with a place for its own may have further ones.
pub fn of_all<'t>(
    pid: Pid,
    mut threads: impl Iterator<Item = (&'t Stopped, Option<&'t mut Vec<Vec<u8>>>)>,
    nest: usize,
) -> Result<Vec<Vec<u8>>, CaptureError> {
    let filters = read(pid, threads.next().ok_or(CaptureError::Gone)?.0, nest)?;
    for (thread, own) in threads {
        let fits = match own {
            Some(own) => {
                *own = read(pid, thread, nest)?;
                own.starts_with(&filters)
            }
            None => of(pid, thread, nest)? == filters,
        };
        if !fits {
            return Err(refused(
                pid,
                "its threads have different seccomp filters",
                "set the filter before threads are made, or for all (SECCOMP_FILTER_FLAG_TSYNC)",
            ));
        }
    }
    Ok(filters)
}

fn out_of_reach(pid: Pid) -> CaptureError {
    refused(
        pid,
        "it has a seccomp filter of its own, which this node's daemon may not suspend",
        "run the daemon with CAP_SYS_ADMIN and without a seccomp filter: see `dunlin doctor`",
    )
}

fn refused(pid: Pid, why: &str, hint: &str) -> CaptureError {
    let process = format_args!("process {pid}");
    CaptureError::Obstacles(vec![obstacle(pid, "permission", process, why, hint)])
}
