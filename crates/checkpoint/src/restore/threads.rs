//! Makes the threads of a blank, and restores their state.
//!
//! Each thread gets its old TID. Until [`Blank::resume_all`], all threads are stopped and traced by this OS thread.

pub(super) mod attributes;

use crate::restore::{Blank, mappings, scripts, signals, sleeper};
use attributes::{add_settings, not_given, set_attributes};
use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Essence, ThreadImage};
use dunlin_process::settings;
use dunlin_process::steps;
use dunlin_process::tracee::{SCRIPT_MASK, clocks};
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::ptrace::registers::from_words;
use dunlin_sys::script::{Held, Script};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

pub use attributes::{register_rest, reserve_time};

const PR_SET_PDEATHSIG: u64 = 1;
const PR_SET_NAME: u64 = 15;
const SS_DISABLE: u64 = 2;
/// The flags of pthread_create(3): CLONE_VM, FS, FILES, SIGHAND, THREAD and SYSVSEM.
const THREAD: u64 = 0x100 | 0x200 | 0x400 | 0x800 | 0x10000 | 0x40000;
const MAX_THREADS: usize = 32_768;

/// Does ahead what would grow with the threads. The blank should have only one so far.
pub fn prepare(blank: &Blank) -> Result<(), RestoreError> {
    const SCRIPT_BYTES_OF_THREAD: u64 = 1 << 10;
    let tracee = &blank.tracee;
    tracee
        .foothold
        .arena
        .warm(blank.image.threads.len() as u64 * SCRIPT_BYTES_OF_THREAD);
    let mut script = Script::new(&tracee.foothold.arena);
    settings::PROCESS.give_barriers(&mut script, &blank.image.traits.settings);
    tracee.run(tracee.host, script, "registering for memory barriers")
}

/// Makes the threads that do not exist yet.
pub fn make(blank: &mut Blank, tids: impl Iterator<Item = Pid>, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    for tid in tids {
        if blank.threads.contains_key(&tid) {
            continue;
        }
        if blank.threads.len() >= MAX_THREADS {
            return Err(RestoreError::Unsound {
                pid: blank.tracee.pid,
                why: "more threads than a process may have",
            });
        }
        let inner = blank.image.lineage.inner.get(tid);
        let taken = (kit.steer)(tid, inner.map(|inner| (blank.tracee.host, inner)))
            .during(blank.tracee.pid, "steering a thread's number")?;
        let arguments = [THREAD, 0, 0, 0, 0, 0];
        let (answer, child) = blank
            .tracee
            .leader
            .inject_clone(blank.tracee.foothold.syscall_at, nr::CLONE, arguments)
            .during(blank.tracee.pid, "making a thread")?;
        taken().during(blank.tracee.pid, "steering a thread's number")?;
        let child = child
            .filter(|_| answer == i64::from(inner.unwrap_or(tid).0))
            .ok_or_else(|| RestoreError::Kernel {
                pid: blank.tracee.pid,
                what: "making a thread",
                source: format!("thread {tid} came out as {answer}").into(),
            })?;
        child
            .set_signal_mask(SCRIPT_MASK)
            .during(blank.tracee.pid, "blocking signals")?;
        // If this daemon dies, the thread waits in the loop.
        blank.park(&child)?;
        blank.threads.insert(tid, child.tid());
    }
    Ok(())
}

/// Ends all threads but these.
pub fn end_others(blank: &mut Blank, wanted: impl IntoIterator<Item = Pid>) -> Result<(), RestoreError> {
    let wanted = BTreeSet::from_iter(wanted);
    let gone: Vec<(Pid, i32)> = blank
        .threads
        .iter()
        .filter(|(tid, _)| !wanted.contains(*tid))
        .map(|(tid, host)| (*tid, *host))
        .collect();
    for (tid, host) in gone {
        // The call does not return; its result says that the thread has ended.
        let _ =
            Stopped::find(host).and_then(|thread| thread.inject(blank.tracee.foothold.syscall_at, nr::EXIT, [0; 6]));
        blank.threads.remove(&tid);
    }
    Ok(())
}

/// Restores the state of all threads, but for registers and signal masks, which [`Blank::resume_all`] sets.
pub fn load_all(blanks: &mut [Blank], essences: &[&Essence]) -> Result<(), RestoreError> {
    let mut threads = Vec::new();
    for (blank, &essence) in blanks.iter().zip(essences) {
        for thread in &essence.threads {
            threads.push((blank, blank.host_of(thread)?, (thread, essence)));
        }
    }
    give_settings(&threads)?;
    steps::mark("scripts of threads");
    for (blank, host, (thread, _)) in threads {
        set_attributes(blank, host, thread)?;
    }
    steps::mark("manners of threads");
    signals::set_timers(blanks, essences)?;
    steps::mark("timers");
    sleeper::fall_asleep(blanks, essences)?;
    steps::mark("sleepers");
    for (blank, essence) in blanks.iter_mut().zip(essences) {
        mappings::lock_later_ones(blank)?;
        mappings::seal(blank)?;
        hold_registers(blank, essence)?;
    }
    steps::mark("extended state");
    Ok(())
}

/// Has each thread set what only it can set. The first thread does that for its process, too.
fn give_settings(threads: &[(&Blank, i32, (&ThreadImage, &Essence))]) -> Result<(), RestoreError> {
    let mut differing = Vec::new();
    scripts::run_all(
        threads.iter().copied(),
        "loading threads",
        |script, blank, (thread, essence)| {
            let pid = blank.tracee.pid;
            add_settings(script, pid, thread, essence);
            let of_process = (thread.tid == pid).then_some((settings::PROCESS, &essence.traits.settings));
            let lists = [(settings::THREAD, &thread.settings)].into_iter().chain(of_process);
            let asked = lists.map(|(list, wanted)| {
                list.give(script, wanted);
                (list, wanted, list.ask(script))
            });
            (thread, Vec::from_iter(asked))
        },
        |answers, blank, (thread, lists)| {
            for (list, wanted, asked) in lists {
                let has = asked.read(answers);
                if let Some(name) = list.wrong(wanted, &has) {
                    return Err(not_given(blank.tracee.pid, thread.tid, name));
                }
                if let Some(name) = list.forced(wanted, &has) {
                    return Err(attributes::forced(blank.tracee.pid, thread.tid, name));
                }
                differing.extend((has != *wanted).then_some((blank, thread, list, wanted, has)));
            }
            Ok(())
        },
    )?;
    for (blank, thread, list, wanted, has) in differing {
        let mut script = Script::new(&blank.tracee.foothold.arena);
        list.reset_inherited(&mut script, wanted, &has);
        blank
            .tracee
            .run(blank.host_of(thread)?, script, "resetting speculation controls")?;
    }
    Ok(())
}

/// Sets the extended state, and notes the other registers.
fn hold_registers(blank: &mut Blank, essence: &Essence) -> Result<(), RestoreError> {
    let pid = blank.tracee.pid;
    for (slot, thread) in essence.threads.iter().enumerate() {
        let mut registers = from_words(&thread.registers).ok_or(RestoreError::Unsound {
            pid,
            why: "registers are missing",
        })?;
        let stopped = Stopped::find(blank.host_of(thread)?).during(pid, "loading threads")?;
        if let Some(rehearsal) = blank.slept.get(&stopped.tid()) {
            rehearsal.apply(&mut registers);
        }
        // The registers are set when the thread may run. Until then, it waits in the loop, even if this daemon dies.
        let held = Held {
            tid: stopped.tid(),
            mask: thread.mask,
            registers,
        };
        blank.tracee.foothold.arena.hold(slot, &held);
        blank.loaded.insert(stopped.tid(), registers);
        stopped
            .set_xstate(&blank.xstate_of(thread)?)
            .during(pid, "setting the extended state")?;
    }
    Ok(())
}

/// Waits until the process's clocks have reached the values that it saw last, because they must not go backwards. The
/// clocks were set by a measurement over the network, so they may be slightly behind.
pub fn wait_for_clocks(blank: &Blank, essence: &Essence) -> Result<(), RestoreError> {
    const PATIENCE: Duration = Duration::from_millis(500);
    let deadline = Instant::now() + PATIENCE;
    while clocks::clocks(blank.clock_offsets)
        .iter()
        .zip(&essence.clocks_ns)
        .any(|(now, then)| now < then)
    {
        if Instant::now() > deadline {
            return Err(RestoreError::Unsound {
                pid: blank.tracee.pid,
                why: "its clocks are ahead of this node's",
            });
        }
    }
    Ok(())
}
