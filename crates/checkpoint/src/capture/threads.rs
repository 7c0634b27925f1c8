//! Reads the state of one stopped thread.

use dunlin_process::image::ThreadImage;
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_process::tracee::sleep::Sleep;
use dunlin_process::traits::ThreadRights;
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect;
use dunlin_sys::ptrace::TraceError;
use std::io;

use crate::capture::questions::ThreadAnswers;
use dunlin_sys::ptrace::registers::to_words;

/// A thread of a frozen process.
pub struct FrozenThread {
    /// The thread, with the state that it gets back if the move is aborted.
    pub thread: Borrowed,
    /// The TID in the nest.
    pub tid: Pid,
    /// The call with a timeout that it was in, if there was one.
    pub sleep: Option<Sleep>,
    /// When `sleep` was determined, by CLOCK_MONOTONIC.
    pub settled_ns: u64,
    /// Whether the stop made a call fail with EINTR, so that the thread must repeat it.
    pub is_ended: bool,
    /// Its rights, unless they are the first thread's.
    pub rights: Option<ThreadRights>,
    /// See [`ThreadImage::dispatch`].
    pub dispatch: Option<[u64; 4]>,
}

/// The parts of a thread's state that any other thread can change at any time. So they are read during the freeze.
pub struct ThreadAttributes {
    schedule: [i64; 4],
    reservation: Option<[u64; 3]>,
    utilization: Option<[u32; 2]>,
    affinity: Option<Vec<u8>>,
    io_priority: i32,
}

/// Reads these parts. `all_cpus` is the affinity of a process that was never bound to a CPU.
pub fn read_attributes(tid: i32, all_cpus: &[u8]) -> io::Result<ThreadAttributes> {
    let affinity = inspect::affinity(tid)?;
    let (schedule, reservation) = inspect::scheduling(tid)?;
    Ok(ThreadAttributes {
        schedule,
        reservation,
        utilization: inspect::utilization(tid)?,
        affinity: (affinity != all_cpus).then_some(affinity),
        io_priority: inspect::io_priority(tid)?,
    })
}

/// Combines all parts of a frozen thread's state.
pub fn image(
    frozen: &FrozenThread,
    attributes: ThreadAttributes,
    answers: ThreadAnswers,
) -> Result<ThreadImage, TraceError> {
    let mut xstate = Vec::new();
    frozen.thread.xstate(&mut xstate)?;
    let pending = frozen.thread.pending_signals(false)?;
    Ok(ThreadImage {
        tid: frozen.tid,
        comm: answers.comm,
        registers: to_words(&frozen.thread.own().registers),
        xstate,
        mask: frozen.thread.own().mask,
        pending: pending.into_iter().map(|info| info.to_vec()).collect(),
        alt_stack: answers.alt_stack,
        robust_list: inspect::robust_list(frozen.thread.tid()).unwrap_or_default(),
        clear_tid: answers.clear_tid,
        rseq: frozen
            .thread
            .rseq()?
            .map(|r| [r.pointer, u64::from(r.size), u64::from(r.signature)]),
        sleep: frozen.sleep,
        schedule: attributes.schedule,
        affinity: attributes.affinity,
        io_priority: attributes.io_priority,
        timer_slack_ns: answers.timer_slack_ns,
        parent_death_signal: answers.parent_death_signal,
        settings: answers.settings,
        rights: frozen.rights.clone().map(|it| (Box::new(it), answers.securebits)),
        reservation: attributes.reservation,
        utilization: attributes.utilization,
        dispatch: frozen.dispatch,
    })
}
