//! The settings of single threads: names, affinity, signal stacks, robust lists and restartable sequences.

use super::{PR_SET_NAME, PR_SET_PDEATHSIG, SS_DISABLE};
use crate::restore::Blank;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Essence, ThreadImage};
use dunlin_process::obstacle::obstacle;
use dunlin_process::tracee::pending::add_pending;
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect;
use dunlin_sys::nr;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;

const DEFAULT_SLACK_NS: u64 = 50_000;

pub(super) fn not_given(pid: Pid, tid: Pid, name: &str) -> RestoreError {
    RestoreError::Obstacles(vec![obstacle(
        pid,
        "permission",
        format_args!("thread {tid}"),
        format!("{name} cannot be set on the destination as it was"),
        "move it to a node with the same kind of CPU and kernel, whose daemon has all capabilities",
    )])
}

pub(super) fn forced(pid: Pid, tid: Pid, name: &str) -> RestoreError {
    RestoreError::Obstacles(vec![obstacle(
        pid,
        "family",
        format_args!("thread {tid}"),
        format!("on the destination, it would inherit PR_SPEC_FORCE_DISABLE for {name}, which Linux cannot undo"),
        "move it to a node that has none of its relatives",
    )])
}

/// Adds the calls for state that only the thread itself can set.
pub(super) fn add_settings(script: &mut Script<'_>, pid: Pid, thread: &ThreadImage, essence: &Essence) {
    let name = script.text(&thread.comm);
    script.call("prctl", nr::PRCTL, &[PR_SET_NAME, name.address, 0, 0, 0]);
    let [pointer, flags, size] = thread.alt_stack;
    if flags & SS_DISABLE == 0 && size != 0 {
        // SS_ONSTACK is only reported and cannot be set.
        let stack = script.bytes(&[pointer, flags & !1, size].map(u64::to_le_bytes).concat());
        script.attempt("sigaltstack", nr::SIGALTSTACK, &[stack.address, 0]);
    }
    script.call("set_tid_address", nr::SET_TID_ADDRESS, &[thread.clear_tid]);
    let [head, length] = thread.robust_list;
    if length != 0 {
        script.call("set_robust_list", nr::SET_ROBUST_LIST, &[head, length]);
    }
    if thread.rseq.is_some_and(|area| is_here(essence, area)) {
        add_rseq(script, thread);
    }
    if thread.parent_death_signal != 0 {
        script.attempt(
            "prctl",
            nr::PRCTL,
            &[PR_SET_PDEATHSIG, thread.parent_death_signal as u64, 0, 0, 0],
        );
    }
    let inner = &essence.lineage.inner;
    add_pending(script, inner.own(pid), Some(inner.own(thread.tid)), &thread.pending);
    if thread.tid == pid {
        add_pending(script, inner.own(pid), None, &essence.signals.pending);
    }
}

/// Registers the rseq areas whose pages did not come with the essence, because they were on a third node. The kernel
/// accesses them at once, as it does the selector of a dispatch. So the pager must already serve them.
pub fn register_rest(blank: &Blank, essence: &Essence) -> Result<(), RestoreError> {
    for thread in &essence.threads {
        if let Some(dispatch) = thread.dispatch {
            Stopped::find(blank.host_of(thread)?)
                .and_then(|it| it.set_dispatch(dispatch))
                .during(blank.tracee.pid, "letting it answer its system calls")?;
        }
        if thread.rseq.is_some_and(|area| !is_here(essence, area)) {
            tracing::debug!(tid = %thread.tid, "an rseq area comes by demand");
            let mut script = Script::new(&blank.tracee.foothold.arena);
            add_rseq(&mut script, thread);
            blank
                .tracee
                .run(blank.host_of(thread)?, script, "registering its rseq area")?;
        }
    }
    Ok(())
}

pub(in crate::restore) fn is_here(essence: &Essence, [area, length, _]: [u64; 3]) -> bool {
    let holds = |address: u64| {
        // The runs are in ascending order.
        [&essence.hot_pages, &essence.file_pages].iter().any(|runs| {
            let after = runs.partition_point(|run| run.address <= address);
            let run = after.checked_sub(1).map(|at| &runs[at]);
            run.is_some_and(|run| address < run.address + run.bytes.len() as u64)
        })
    };
    holds(area) && holds(area + length.saturating_sub(1))
}

fn add_rseq(script: &mut Script<'_>, thread: &ThreadImage) {
    if let Some([area, length, signature]) = thread.rseq {
        script.call("rseq", nr::RSEQ, &[area, length, 0, signature]);
    }
}

/// Gives a task the defaults that [`set_attributes`] leaves out. It may have other values from its maker or an earlier visit.
pub(in crate::restore) fn reset_attributes(host: i32) {
    let _ = inspect::affinity(0).and_then(|all| inspect::set_affinity(host, &all));
    set_slack(host, DEFAULT_SLACK_NS);
}

fn set_slack(host: i32, ns: u64) {
    let _ = std::fs::write(format!("/proc/{host}/timerslack_ns"), ns.to_string());
}

/// Restores scheduling, affinity and similar attributes from outside.
pub(super) fn set_attributes(blank: &Blank, host: i32, thread: &ThreadImage) -> Result<(), RestoreError> {
    let pid = blank.tracee.pid;
    if thread.reservation.is_none() && inspect::schedule(host).during(pid, "reading its scheduling")? != thread.schedule
    {
        inspect::set_schedule(host, thread.schedule).during(pid, "setting its scheduling")?;
    }
    if inspect::utilization(host).during(pid, "reading its utilization clamps")? != thread.utilization {
        // They are a hint, which the scheduler of this kernel may not take.
        let _ = inspect::set_utilization(host, thread.utilization);
    }
    if let Some(mask) = &thread.affinity {
        // If none of the CPUs exists on this node, the thread may use all.
        let _ = inspect::set_affinity(host, mask);
    }
    if inspect::io_priority(host).during(pid, "reading its I/O priority")? != thread.io_priority {
        inspect::set_io_priority(host, thread.io_priority).during(pid, "setting its I/O priority")?;
    }
    if thread.timer_slack_ns != DEFAULT_SLACK_NS {
        set_slack(host, thread.timer_slack_ns);
    }
    Ok(())
}

/// Sets SCHED_DEADLINE. Such a thread can make no task afterwards.
pub fn reserve_time(blank: &Blank, essence: &Essence) -> Result<(), RestoreError> {
    for (thread, reservation) in essence.threads.iter().filter_map(|it| Some((it, it.reservation?))) {
        if let Err(error) = inspect::reserve(blank.host_of(thread)?, thread.schedule, reservation) {
            let why = format!("the destination does not reserve its processor time (SCHED_DEADLINE): {error}");
            let hint = "choose another node, or give it another scheduling policy (chrt)";
            return Err(RestoreError::Obstacles(vec![obstacle(
                blank.tracee.pid,
                "thread",
                format_args!("thread {}", thread.tid),
                why,
                hint,
            )]));
        }
    }
    Ok(())
}
