//! A traced and stopped process that is made to run system calls.
//!
//! The program must never notice the stop. So this module and its parts save and restore what a stop changes:
//! registers, the signal mask, pending signals, and the system call that the stop interrupted. Both directions of a
//! move use them. See ptrace(2).

pub mod borrowed;
pub mod clocks;
pub mod code;
pub mod continued;
pub mod death_signal;
pub mod ended;
pub mod escorted;
pub mod fatal;
pub mod freezer;
pub mod injection;
pub mod install;
pub mod known_sleeps;
pub mod note;
pub mod pause;
pub mod pending;
pub mod privileges;
pub mod registers;
pub mod restart;
pub mod shim;
pub mod sleep;
pub mod stop;
pub mod trap;
pub mod waker;
mod woken;
pub mod writes;

use crate::error::{During, RestoreError};
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Registers, Stopped};
use dunlin_sys::script::Script;
use std::cell::Cell;

/// The signal mask of a thread while it runs a script: all signals are blocked.
pub const SCRIPT_MASK: u64 = u64::MAX;

/// The signal mask of a thread that is single-stepped. SIGTRAP is open, because each step ends with it.
pub const STEP_MASK: u64 = !(1 << (SIGTRAP - 1));
/// The signal of a breakpoint or a single step.
pub const SIGTRAP: i32 = 5;

/// A traced process of the nest, with a foothold: the memory from which it runs scripts.
pub struct Tracee {
    /// The PID in the nest.
    pub pid: Pid,
    /// The PID on this machine.
    pub host: i32,
    /// The first thread.
    pub leader: Stopped,
    /// Where it runs scripts.
    pub foothold: Foothold,
    /// Its options of ptrace(2).
    pub options: Options,
    /// The signal by which the process was stopped when the last script ran, if it was.
    pub stopped: Cell<Option<i32>>,
}

impl Tracee {
    /// Whether it has entered a user namespace. The IDs of the machine mean other users in its calls.
    pub fn has_own_users(&self) -> bool {
        crate::namespaces::has_own_users(&ProcDir::process(self.host))
    }

    /// Runs a script in one thread. `what` names the step in the error.
    pub fn run(&self, tid: i32, script: Script<'_>, what: &'static str) -> Result<(), RestoreError> {
        if script.is_empty() {
            return Ok(());
        }
        let thread = Stopped::find(tid).during(self.pid, what)?;
        let answers = script.run(&thread).during(self.pid, what)?;
        self.stopped.set(answers.stopped_by());
        Ok(())
    }
}

/// The registers of a thread that waits in the arena's park loop until its tracer changes them. After an injected call,
/// it waits there again.
pub fn parked(foothold: &Foothold, registers: &Registers) -> Registers {
    Registers {
        rip: foothold.arena.park_address(),
        rsp: foothold.arena.landing(),
        orig_rax: u64::MAX,
        rax: 0,
        ..*registers
    }
}

/// Makes the process take its oldest pending signal of this number, without waiting. For a signal that is delivered on
/// the other node.
pub fn add_take(script: &mut Script<'_>, signal: i32) {
    if !(1..=64).contains(&signal) {
        return;
    }
    let set = script.bytes(&(1u64 << (signal - 1)).to_le_bytes());
    let no_time = script.bytes(&[0; 16]);
    script.attempt(
        "rt_sigtimedwait",
        nr::RT_SIGTIMEDWAIT,
        &[set.address, 0, no_time.address, 8],
    );
}
