//! Removes captured pending signals from the old copy of a process, and returns them if that copy runs on.
//!
//! A signal below SIGRTMIN is pending at most once, however often it is sent (signal(7)). A process that was captured
//! with such a signal takes it on the new node. The same signal may be sent again before the old copy is cleared away,
//! for instance by another key on a terminal. The old copy must receive that one as a new signal. If the captured one
//! were still pending there, the kernel would merge the two, and the new one would be lost.

use crate::tracee::add_take;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::{Script, ScriptError};
use dunlin_sys::siginfo::{self, SigInfo};

/// Makes signals pending again, for the whole process or for the thread that runs the script.
pub fn add_pending(script: &mut Script<'_>, process: Pid, thread: Option<Pid>, pending: &[Vec<u8>]) {
    for info in pending {
        let Some(signal) = info.first_chunk::<4>().map(|word| i32::from_le_bytes(*word)) else {
            continue;
        };
        let info = script.bytes(info);
        let (process, signal) = (process.0 as u64, signal as u64);
        match thread {
            None => {
                let arguments = [process, signal, info.address];
                script.attempt("rt_sigqueueinfo", nr::RT_SIGQUEUEINFO, &arguments);
            }
            Some(thread) => {
                let arguments = [process, thread.0 as u64, signal, info.address];
                script.attempt("rt_tgsigqueueinfo", nr::RT_TGSIGQUEUEINFO, &arguments);
            }
        }
    }
}

/// Removes captured signals from the old copy, as far as the kernel would merge them with new ones. `leader` is the
/// parked first thread. `captured` are the numbers of the captured signals; the removed ones are taken from it.
pub fn set_aside(leader: &Stopped, foothold: &Foothold, captured: &mut Vec<i32>) -> Result<(), ScriptError> {
    if !captured.iter().any(|signal| merges(*signal)) {
        return Ok(());
    }
    // rt_sigtimedwait(2) would take the thread's own signal first.
    let own: Vec<i32> = leader.pending_signals(false)?.iter().map(siginfo::signal).collect();
    let mut aside = leader.pending_signals(true)?;
    aside.retain(|info| {
        let signal = siginfo::signal(info);
        merges(signal) && captured.contains(&signal) && !own.contains(&signal) && !is_of_timer(info)
    });
    if aside.is_empty() {
        return Ok(());
    }
    // Record them in the arena first. If this daemon dies before the script runs, the next one sends them again, and
    // the kernel merges them with the pending ones.
    foothold.arena.set_aside(&aside);
    let mut script = Script::new(&foothold.arena);
    aside
        .iter()
        .for_each(|info| add_take(&mut script, siginfo::signal(info)));
    script.run(leader)?;
    captured.retain(|signal| !aside.iter().any(|info| siginfo::signal(info) == *signal));
    Ok(())
}

/// Makes the removed signals pending again, because the old copy runs on. `leader` is the parked first thread, with all
/// signals blocked.
pub fn bring_back(leader: &Stopped, process: Pid, foothold: &Foothold) -> Result<(), ScriptError> {
    let aside = foothold.arena.aside();
    if aside.is_empty() {
        return Ok(());
    }
    let mut script = Script::new(&foothold.arena);
    let aside: Vec<Vec<u8>> = aside.iter().map(|info| info.to_vec()).collect();
    let process = ProcDir::process(leader.tid())
        .status()
        .map_or(process, |it| Pid(it.own_pid()));
    add_pending(&mut script, process, None, &aside);
    script.run(leader)?;
    foothold.arena.set_aside(&[]);
    Ok(())
}

/// Whether the kernel merges a second signal with a pending one. Stop signals and SIGCONT are excluded, because each
/// removes the other when it is sent.
fn merges(signal: i32) -> bool {
    const SIGCONT: i32 = 18;
    const SIGTTOU: i32 = 22;
    const SIGRTMIN: i32 = 32;
    (1..SIGRTMIN).contains(&signal) && !(SIGCONT..=SIGTTOU).contains(&signal)
}

/// Whether a timer sent the signal. A periodic timer starts again when its signal is taken, which must not happen here.
fn is_of_timer(info: &SigInfo) -> bool {
    const SI_TIMER: i32 = -2;
    const SI_KERNEL: i32 = 0x80;
    /// SIGALRM, SIGVTALRM and SIGPROF, which setitimer(2) sends.
    const OF_INTERVALS: [i32; 3] = [14, 26, 27];
    match siginfo::code(info) {
        SI_TIMER => true,
        SI_KERNEL => OF_INTERVALS.contains(&siginfo::signal(info)),
        _ => false,
    }
}
