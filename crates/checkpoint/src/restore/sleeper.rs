//! Puts a thread back to sleep that was sleeping at the freeze, for the remaining time. See restart_syscall(2).
//!
//! The kernel restarts an interrupted sleep from a restart block, which only the sleeping task has. So the restored
//! thread makes the same call again, with the remaining time, and is interrupted where it would sleep. Its registers
//! then say −516 (ERESTART_RESTARTBLOCK), as they did on the source. When the thread is released, the kernel restarts
//! the sleep from the new block.

use crate::restore::Blank;
use crate::restore::rehearsal::Rehearsal;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Essence, ThreadImage};
use dunlin_process::space::MappingKind;
use dunlin_process::tracee::known_sleeps::{monotonic_ns, remember};
use dunlin_process::tracee::restart;
use dunlin_process::tracee::sleep::{Sleep, select_limit};
use dunlin_sys::nr;
use dunlin_sys::ptrace::registers::from_words;
use dunlin_sys::ptrace::together::{ThreadCall, interrupt_all};
use dunlin_sys::script::Script;
use std::time::{Duration, Instant};

const FUTEX_WAIT_BITSET: u64 = 9;
/// How long the threads may take for their calls, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(10);

/// A thread that slept at the freeze.
struct Sleeper<'a> {
    /// The index of its blank.
    blank: usize,
    host: i32,
    thread: &'a ThreadImage,
    number: i64,
    ends_ns: u64,
}

/// Lets the sleeping threads of all blanks fall asleep, and stops them again.
pub fn fall_asleep(blanks: &mut [Blank], essences: &[&Essence]) -> Result<(), RestoreError> {
    let (mut known, mut calling, mut calls) = (Vec::new(), Vec::new(), Vec::new());
    for (index, (blank, essence)) in blanks.iter_mut().zip(essences).enumerate() {
        // It never runs, and only holds the timeouts.
        let mut script = Script::new(&blank.tracee.foothold.arena);
        for (thread, mut sleep) in essence.threads.iter().filter_map(|it| Some((it, it.sleep?))) {
            sleep.remaining_ns = sleep.remaining_ns.saturating_sub(blank.ns_since(essence.clocks_ns[0]));
            let (host, number) = (blank.host_of(thread)?, sleep.number);
            let ends_ns = monotonic_ns().saturating_add(sleep.remaining_ns);
            let sleeper = Sleeper {
                blank: index,
                host,
                thread,
                number,
                ends_ns,
            };
            if let Some(address) = select_limit(number, sleep.arguments) {
                blank.limits.push((address, number, ends_ns));
            } else if number == nr::FUTEX && is_of_served_file(blank, sleep.arguments[0]) {
                // The source may keep the page until the commit. futex(2) allows a wake without a cause.
                known.push((sleeper, Rehearsal::Ended(0)));
            } else if number == nr::FUTEX && sleep.arguments[1] & 0x7f == FUTEX_WAIT_BITSET {
                // Its timeout is absolute, so a restart block would hold nothing but the call's arguments.
                known.push((sleeper, Rehearsal::Repeated(number)));
            } else if let Some(arguments) = arguments(&mut script, &sleep) {
                calling.push(sleeper);
                calls.push(ThreadCall {
                    tid: host,
                    instruction: blank.tracee.foothold.syscall_at,
                    number,
                    arguments,
                });
            } else {
                known.push((sleeper, Rehearsal::Asleep));
            }
        }
    }
    for (sleeper, answer) in calling
        .into_iter()
        .zip(interrupt_all(&calls, Instant::now() + PATIENCE))
    {
        let answer = answer.during(blanks[sleeper.blank].tracee.pid, "falling asleep")?;
        let rehearsal = Rehearsal::of(sleeper.number, answer);
        known.push((sleeper, rehearsal));
    }
    for (sleeper, rehearsal) in known {
        blanks[sleeper.blank].slept.insert(sleeper.host, rehearsal);
        if let Some(mut registers) = from_words(&sleeper.thread.registers)
            && !matches!(rehearsal, Rehearsal::Ended(_))
        {
            rehearsal.apply(&mut registers);
            let registers = restart::again(&registers).unwrap_or(registers);
            remember(sleeper.host, &registers, sleeper.number, sleeper.ends_ns);
        }
    }
    Ok(())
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
        nr::FUTEX if arguments[3] == 0 => {}
        nr::FUTEX => arguments[3] = left.address,
        _ => return None,
    }
    Some(arguments)
}
