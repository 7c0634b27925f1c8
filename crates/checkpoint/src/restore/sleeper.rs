//! Puts a thread back to sleep that was sleeping at the freeze, for the remaining time. See restart_syscall(2).
//!
//! The kernel restarts an interrupted sleep from a restart block, which only the sleeping task has. So the restored
//! thread makes the same call again, with the remaining time, and is interrupted as soon as it sleeps. Its registers
//! then say −516 (ERESTART_RESTARTBLOCK), as they did on the source. When the thread is released, the kernel restarts
//! the sleep from the new block.

use crate::restore::Blank;
use crate::restore::rehearsal::Rehearsal;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::space::MappingKind;
use dunlin_process::tracee::sleep::Sleep;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Event, Running, Stop, Stopped, TraceError};
use dunlin_sys::restart::ERESTART_RESTARTBLOCK;
use dunlin_sys::script::Script;
use std::time::{Duration, Instant};

const FUTEX_WAIT_BITSET: u64 = 9;
/// How long the thread may take to fall asleep, even on a busy machine. If it were stopped before it makes the call, it
/// would look as if the call had ended.
const PATIENCE: Duration = Duration::from_secs(5);

/// Lets the thread fall asleep and stops it again.
pub fn fall_asleep(blank: &Blank, host: i32, sleep: &Sleep) -> Result<Rehearsal, RestoreError> {
    let pid = blank.tracee.pid;
    // The source may keep the page until the commit. futex(2) allows a wake without a cause.
    if sleep.number == nr::FUTEX && is_of_served_file(blank, sleep.arguments[0]) {
        return Ok(Rehearsal::Ended(0));
    }
    let mut script = Script::new(&blank.tracee.foothold.arena);
    let Some(arguments) = arguments(&mut script, sleep) else {
        return Ok(Rehearsal::Asleep);
    };
    script.attempt("sleep", sleep.number, &arguments);
    let thread = Stopped::find(host).during(pid, "falling asleep")?;
    script.start(&thread).during(pid, "falling asleep")?;
    let mut running = thread.resume(0).during(pid, "falling asleep")?;
    let deadline = Instant::now() + PATIENCE;
    let dir = ProcDir::process(host);
    loop {
        running = match running.poll().during(pid, "falling asleep")? {
            Ok(Event::Stopped(thread, _)) => thread.resume(0).during(pid, "falling asleep")?,
            Ok(Event::Ended(_)) => return Err(RestoreError::Died(pid)),
            Err(still) => still,
        };
        let is_late = Instant::now() > deadline;
        if !is_late && !matches!(dir.state(), Ok(Some('S' | 'D'))) {
            continue;
        }
        stop(running, deadline + PATIENCE).during(pid, "falling asleep")?;
        let thread = Stopped::find(host).during(pid, "falling asleep")?;
        let registers = thread.registers().during(pid, "reading registers")?;
        if registers.rax as i64 == ERESTART_RESTARTBLOCK {
            return Ok(Rehearsal::Asleep);
        }
        // The sleep may be over. Its result is known when the loop has stored it.
        if let Some(answer) = Script::first_answer(&blank.tracee.foothold.arena) {
            return Ok(Rehearsal::of(sleep.number, answer));
        }
        if is_late {
            return Err(RestoreError::Unsound {
                pid,
                why: "one of its threads does not fall asleep",
            });
        }
        // It slept for another reason, such as a missing page, or it was stopped right after the call.
        running = thread.resume(0).during(pid, "falling asleep")?;
    }
}

fn is_of_served_file(blank: &Blank, address: u64) -> bool {
    let space = blank.space();
    let mut all = space.mappings.iter().filter(|it| (it.start..it.end).contains(&address));
    all.any(|it| matches!(it.kind, MappingKind::SharedFile { file, .. } if space.files[file as usize].served.is_some()))
}

/// The call's arguments with the remaining time. `None` for a call that cannot be repeated.
fn arguments(script: &mut Script<'_>, sleep: &Sleep) -> Option<[u64; 6]> {
    let (seconds, nanos) = (sleep.remaining_ns / 1_000_000_000, sleep.remaining_ns % 1_000_000_000);
    let left = script.bytes(&[seconds, nanos].map(u64::to_le_bytes).concat());
    let mut arguments = sleep.arguments;
    match sleep.number {
        nr::NANOSLEEP => arguments[0] = left.address,
        nr::CLOCK_NANOSLEEP => arguments[2] = left.address,
        // Rounded up, so that the sleep is not too short.
        nr::POLL if (arguments[2] as i32) >= 0 => arguments[2] = sleep.remaining_ns.div_ceil(1_000_000),
        nr::POLL => {}
        nr::FUTEX if arguments[1] & 0x7f == FUTEX_WAIT_BITSET || arguments[3] == 0 => {}
        nr::FUTEX => arguments[3] = left.address,
        _ => return None,
    }
    Some(arguments)
}

fn stop(running: Running, deadline: Instant) -> Result<(), TraceError> {
    running.interrupt()?;
    let mut running = running;
    loop {
        match running.wait_until(Some(deadline))? {
            Event::Ended(_) => return Ok(()),
            Event::Stopped(_, Stop::Interrupt | Stop::Group(_) | Stop::Signal(_)) => return Ok(()),
            Event::Stopped(thread, Stop::Syscall | Stop::Cloned(_) | Stop::Exec) => running = thread.resume(0)?,
        }
    }
}
