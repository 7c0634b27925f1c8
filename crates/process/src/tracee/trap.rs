//! Preserves a program's choice to ignore SIGTRAP.
//!
//! A single step ends with a forced SIGTRAP. If the program ignores SIGTRAP, the kernel first resets the action to the
//! default (`force_sig_info_to_task`), before the tracer sees the signal. So a [`Trap`] records the action before the
//! first step, and [`Trap::put_back`] restores it after the last.

use dunlin_sys::foothold::{Foothold, FootholdError, inject};
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use std::io;

const SIGTRAP: u64 = 5;
const SIG_IGN: u64 = 1;

/// Whether a program ignores SIGTRAP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Trap {
    ignored: bool,
}

impl Trap {
    /// Reads the state of a process. It must be stopped, and must not have been single-stepped yet.
    pub fn look(dir: &ProcDir) -> io::Result<Trap> {
        Ok(Trap::seen(&dir.status()?))
    }

    /// Like [`Trap::look`], from a status that was already read.
    pub fn seen(status: &Status) -> Trap {
        Trap {
            ignored: status.ignored & (1 << (SIGTRAP - 1)) != 0,
        }
    }

    /// The state that a table of 64 signal actions describes.
    pub fn of(actions: &[[u64; 4]]) -> Trap {
        Trap {
            ignored: actions.get(SIGTRAP as usize - 1).is_some_and(|a| a[0] == SIG_IGN),
        }
    }

    /// The state as an earlier daemon recorded it.
    pub fn known(ignored: bool) -> Trap {
        Trap { ignored }
    }

    /// Whether the program ignores SIGTRAP.
    pub fn is_ignored(self) -> bool {
        self.ignored
    }

    /// Corrects a table of signal actions that was read after a single step.
    pub fn correct(self, actions: &mut [[u64; 4]]) {
        if let Some(action) = actions.get_mut(SIGTRAP as usize - 1)
            && self.ignored
        {
            action[0] = SIG_IGN;
        }
    }

    /// Restores the action. Call this after the last script and before the foothold is removed. The thread must not be
    /// single-stepped afterwards.
    pub fn put_back(self, thread: &Stopped, foothold: &Foothold, actions: &[[u64; 4]]) -> Result<(), FootholdError> {
        let Some(action) = actions.get(SIGTRAP as usize - 1).filter(|_| self.ignored) else {
            return Ok(());
        };
        let words = [SIG_IGN, action[1], action[2], action[3]];
        let bytes: Vec<u8> = words.iter().flat_map(|w| w.to_le_bytes()).collect();
        let place = Script::new(&foothold.arena).bytes(&bytes);
        let arguments = [SIGTRAP, place.address, 0, 8, 0, 0];
        inject(thread, foothold.syscall_at, "rt_sigaction", nr::RT_SIGACTION, arguments).map(drop)
    }
}
