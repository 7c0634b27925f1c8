//! Makes the threads of a blank, restores their state, and finally releases them all.
//!
//! Each thread gets its old TID. Until [`resume`], all threads are stopped and traced by this OS thread.

pub(super) mod attributes;

use crate::restore::rehearsal::Rehearsal;
use crate::restore::{Blank, mappings, signals, sleeper};
use attributes::{add_settings, is_here, not_given, set_attributes};
use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Essence, ThreadImage};
use dunlin_process::settings;
use dunlin_process::steps;
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_process::tracee::known_sleeps::{monotonic_ns, remember};
use dunlin_process::tracee::sleep::{Sleep, let_go, select_limit, select_unit_ns};
use dunlin_process::tracee::trap::Trap;
use dunlin_process::tracee::{SCRIPT_MASK, clocks, restart};
use dunlin_proto::ids::Pid;
use dunlin_sys::batch::Batch;
use dunlin_sys::nr;
use dunlin_sys::ptrace::registers::from_words;
use dunlin_sys::ptrace::{Stopped, TraceError};
use dunlin_sys::refuge::Others;
use dunlin_sys::script::{Held, Script};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

pub use attributes::{register_rest, reserve_time};

const PR_SET_PDEATHSIG: u64 = 1;
const PR_SET_NAME: u64 = 15;
const SS_DISABLE: u64 = 2;
/// The flags of pthread_create(3): CLONE_VM, FS, FILES, SIGHAND, THREAD and SYSVSEM.
const THREAD: u64 = 0x100 | 0x200 | 0x400 | 0x800 | 0x10000 | 0x40000;
const MAX_THREADS: usize = 32_768;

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

/// Ends the threads that have ended on the source since the plan.
pub fn end_others(blank: &mut Blank, wanted: &[ThreadImage]) -> Result<(), RestoreError> {
    let gone: Vec<(Pid, i32)> = blank
        .threads
        .iter()
        .filter(|(tid, _)| !wanted.iter().any(|t| t.tid == **tid))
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

/// Restores the state of all threads, but for registers and signal masks, which [`resume`] sets.
pub fn load(blank: &mut Blank, essence: &Essence) -> Result<(), RestoreError> {
    let pid = blank.tracee.pid;
    let mut loaded = 0;
    while loaded < essence.threads.len() {
        let mut batch = Batch::new(&blank.tracee.foothold.arena);
        let mut asked = Vec::new();
        for thread in &essence.threads[loaded..] {
            if !batch.has_room() {
                break;
            }
            let script = batch.lane(host_of(blank, thread)?);
            add_settings(script, pid, thread, essence);
            let of_process = (thread.tid == pid).then_some((settings::PROCESS, &essence.traits.settings));
            for (list, wanted) in [(settings::THREAD, &thread.settings)].into_iter().chain(of_process) {
                list.give(script, wanted);
                asked.push((thread, list, wanted, list.ask(script)));
            }
            loaded += 1;
        }
        let answers = batch.run().during(pid, "loading threads")?;
        blank.tracee.stopped.set(answers.stopped_by());
        let mut differing = Vec::new();
        for (thread, list, wanted, asked) in asked {
            let has = asked.read(&answers);
            list.wrong(wanted, &has)
                .map_or(Ok(()), |name| Err(not_given(pid, thread.tid, name)))?;
            differing.extend((has != *wanted).then_some((thread, list, wanted, has)));
        }
        for (thread, list, wanted, has) in differing {
            let mut script = Script::new(&blank.tracee.foothold.arena);
            list.reset_inherited(&mut script, wanted, &has);
            blank
                .tracee
                .run(host_of(blank, thread)?, script, "resetting speculation controls")?;
        }
    }
    steps::mark("scripts of threads");
    for thread in &essence.threads {
        set_attributes(blank, host_of(blank, thread)?, thread)?;
    }
    steps::mark("manners of threads");
    // Time passes for the process while it is frozen, so less is left of its timers by now.
    let late_ns = late_ns(blank, essence);
    signals::set_timers(blank, &essence.signals, essence.clocks_ns[0], late_ns)?;
    steps::mark("timers");
    for thread in &essence.threads {
        if let Some(sleep) = thread.sleep {
            let sleep = &Sleep {
                remaining_ns: sleep.remaining_ns.saturating_sub(late_ns),
                ..sleep
            };
            let host = host_of(blank, thread)?;
            let ends_ns = monotonic_ns() + sleep.remaining_ns;
            if let Some(address) = select_limit(sleep.number, sleep.arguments) {
                blank.limits.push((address, sleep.number, ends_ns));
                continue;
            }
            let rehearsal = sleeper::fall_asleep(blank, host, sleep)?;
            blank.slept.insert(host, rehearsal);
            if let Some(mut registers) = from_words(&thread.registers)
                && !matches!(rehearsal, Rehearsal::Ended(_))
            {
                rehearsal.apply(&mut registers);
                let registers = restart::again(&registers).unwrap_or(registers);
                remember(host, &registers, sleep.number, ends_ns);
            }
        }
    }
    steps::mark("sleepers");
    mappings::lock_later_ones(blank)?;
    mappings::seal(blank)?;
    for (slot, thread) in essence.threads.iter().enumerate() {
        let mut registers = from_words(&thread.registers).ok_or(RestoreError::Unsound {
            pid,
            why: "registers are missing",
        })?;
        let stopped = Stopped::find(host_of(blank, thread)?).during(pid, "loading threads")?;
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
    steps::mark("extended state");
    Ok(())
}

/// The time since the essence was made, by the process's own clock.
fn late_ns(blank: &Blank, essence: &Essence) -> u64 {
    let [now, _] = clocks::clocks(blank.clock_offsets);
    u64::try_from(now - essence.clocks_ns[0]).unwrap_or(0)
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

/// Sets the registers and signal masks and releases all threads. If the process was stopped by a signal, the blank
/// already is, because its parent may run by now and continue it. After an error, the threads run on too, but may keep a
/// part of the foothold.
pub fn resume(blank: &Blank, essence: &Essence) -> Result<(), RestoreError> {
    let pid = blank.tracee.pid;
    let actions = &essence.signals.actions;
    let states = essence.threads.iter().map(|thread| state_of(blank, thread));
    let states = states.collect::<Result<Vec<Held>, RestoreError>>()?;
    let threads = states
        .into_iter()
        .map(|own| Ok(Borrowed::with_state(Stopped::find(own.tid)?, own)));
    let threads: Result<Vec<Borrowed>, TraceError> = threads.collect();
    let mut threads = threads.during(pid, "setting registers")?;
    let first = threads.iter().position(|thread| thread.tid() == blank.tracee.host);
    let mut leader = threads.swap_remove(first.ok_or(RestoreError::Unsound {
        pid,
        why: "it has no first thread",
    })?);
    shorten_timeouts(blank, essence);
    // Remove the loop only when no thread but the first is in it.
    for thread in &mut threads {
        thread.finish().during(pid, "setting registers")?;
    }
    steps::mark("last stores");
    Trap::of(actions)
        .put_back(&leader, &blank.tracee.foothold, actions)
        .during(pid, "setting the action of SIGTRAP")?;
    // If this daemon dies before the thread has its registers, the next one finds the thread in its refuge.
    if let Some(refuge) = &blank.refuge {
        leader
            .enter_refuge(refuge, Others::Stopped)
            .during(pid, "entering its refuge")?;
    }
    blank
        .tracee
        .foothold
        .uproot(&leader)
        .during(pid, "taking the loop out")?;
    steps::mark("taking the loop out");
    leader.finish().during(pid, "setting registers")?;
    for thread in essence.threads.iter().filter(|thread| thread.sleep.is_some()) {
        let_go(blank.tracee.host, host_of(blank, thread)?);
    }
    leader.release().during(pid, "letting it run")?;
    for thread in threads {
        match thread.release() {
            // The program runs already, so the thread may have ended.
            Err(TraceError::Gone { .. }) => {}
            done => done.during(pid, "letting it run")?,
        }
    }
    steps::mark("letting it run");
    Ok(())
}

/// The state with which a thread of the program continues.
fn state_of(blank: &Blank, thread: &ThreadImage) -> Result<Held, RestoreError> {
    let tid = host_of(blank, thread)?;
    let registers = blank.loaded.get(&tid).copied().ok_or(RestoreError::Unsound {
        pid: blank.tracee.pid,
        why: "a thread that was never loaded",
    })?;
    Ok(Held {
        tid,
        mask: thread.mask,
        registers,
    })
}

/// Shortens the timeouts of select(2) and similar calls. They continue with the timeout that the kernel wrote when they
/// were stopped, and time has passed since.
fn shorten_timeouts(blank: &Blank, essence: &Essence) {
    let now = monotonic_ns();
    for (address, number, ends_ns) in &blank.limits {
        let left = ends_ns.saturating_sub(now);
        let (seconds, nanos) = (left / 1_000_000_000, left % 1_000_000_000);
        let words = [seconds, nanos / select_unit_ns(*number)].map(u64::to_le_bytes);
        // If the page is on another node, writing to it would keep all threads waiting.
        if is_here(essence, [*address, 16, 0])
            && let Err(error) = blank.memory.write_all_at(&words.concat(), *address)
        {
            tracing::debug!(%error, "a select(2) takes longer by the length of the freeze");
        }
    }
}

fn host_of(blank: &Blank, thread: &ThreadImage) -> Result<i32, RestoreError> {
    blank.threads.get(&thread.tid).copied().ok_or(RestoreError::Unsound {
        pid: blank.tracee.pid,
        why: "a thread that was never made",
    })
}
