//! A stopped thread of a running program, and what the program must find again: the thread's registers, its signal mask,
//! and the memory that its refuge overwrites.
//!
//! Whoever changes one of these holds a [`Borrowed`]. When that is dropped, also after an error or in a panic, the thread
//! gets its state back and runs on. If the daemon dies meanwhile, see [`dunlin_sys::refuge`].

use crate::tracee::{SCRIPT_MASK, restart};
use dunlin_sys::ptrace::{Stopped, TraceError};
use dunlin_sys::refuge::{Others, Refuge, Trodden};
use dunlin_sys::script::Held;
use std::ops::Deref;

/// A stopped thread that gets its own state back. Through its [`Stopped`], anything can be done to it meanwhile.
#[derive(Debug)]
pub struct Borrowed {
    thread: Stopped,
    debt: Debt,
}

/// What the thread gets back.
#[derive(Debug)]
struct Debt {
    own: Held,
    trodden: Option<Trodden>,
    end: End,
}

/// How the borrowing ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The thread gets its state back and runs on.
    RunsOn,
    /// The thread has its state back, and runs on.
    Detached,
    /// The thread gets its state back and stays stopped.
    StaysStopped,
    /// Nothing is done to the thread.
    IsKept,
}

impl Borrowed {
    /// Reads the state that the thread gets back. Changes only how an interrupted sleep continues, see [`restart`].
    ///
    /// # Errors
    ///
    /// If the state cannot be read. The thread then runs on.
    pub fn new(thread: Stopped) -> Result<Borrowed, TraceError> {
        let read = || -> Result<Held, TraceError> {
            let mut registers = thread.registers()?;
            if let Some(spared) = restart::avoid(&thread, &registers) {
                // Set them at once, because this daemon may die before the borrowing ends.
                thread.set_registers(&spared)?;
                registers = spared;
            }
            Ok(Held {
                tid: thread.tid(),
                mask: thread.signal_mask()?,
                registers,
            })
        };
        match read() {
            Ok(own) => Ok(Borrowed::with_state(thread, own)),
            Err(error) => {
                let _ = thread.detach(0);
                Err(error)
            }
        }
    }

    /// A thread that gets this state, whatever it has now.
    pub fn with_state(thread: Stopped, own: Held) -> Borrowed {
        Borrowed {
            thread,
            debt: Debt {
                own,
                trodden: None,
                end: End::RunsOn,
            },
        }
    }

    /// Leaves the thread stopped in the end, with its state.
    pub fn staying_stopped(mut self) -> Borrowed {
        self.debt.end = End::StaysStopped;
        self
    }

    /// The state that the thread gets back.
    pub fn own(&self) -> &Held {
        &self.debt.own
    }

    /// Changes the state that the thread gets back. For a system call that the program must repeat, or that must have
    /// another result.
    pub fn own_mut(&mut self) -> &mut Held {
        &mut self.debt.own
    }

    /// Blocks all signals, which injected calls and scripts need.
    pub fn block_signals(&self) -> Result<(), TraceError> {
        self.thread.set_signal_mask(SCRIPT_MASK)
    }

    /// Has the thread wait in a refuge if this daemon dies before the borrowing ends. See [`Refuge::enter`].
    pub fn enter_refuge(&mut self, refuge: &Refuge, others: Others) -> Result<(), TraceError> {
        let own = &self.debt.own;
        self.debt.trodden = refuge.enter(&self.thread, own.tid, own, others)?;
        Ok(())
    }

    /// Gives the thread its state back for now. It stays stopped and borrowed.
    pub fn give_back(&mut self) -> Result<(), TraceError> {
        self.debt.pay(&self.thread)
    }

    /// Gives the thread its state back for good. It stays stopped until it is released, and must not be changed any more.
    pub fn finish(&mut self) -> Result<(), TraceError> {
        self.debt.pay(&self.thread)?;
        self.debt.end = End::Detached;
        Ok(())
    }

    /// Ends the borrowing.
    ///
    /// # Errors
    ///
    /// [`TraceError::Gone`] if the thread has been killed meanwhile.
    pub fn release(mut self) -> Result<(), TraceError> {
        let end = std::mem::replace(&mut self.debt.end, End::IsKept);
        self.debt.settle(end, self.thread)
    }

    /// From now on, the thread does not get its state back by itself. Somebody else decides whether it runs on, and
    /// takes this back by [`Borrowed::expect_release`].
    pub fn keep(&mut self) {
        self.debt.end = End::IsKept;
    }

    /// The thread gets its state back again, and runs on.
    pub fn expect_release(&mut self) {
        self.debt.end = End::RunsOn;
    }

    /// The thread as it is now. It never gets its state back.
    pub fn into_thread(mut self) -> Stopped {
        self.keep();
        self.thread
    }
}

impl Deref for Borrowed {
    type Target = Stopped;

    fn deref(&self) -> &Stopped {
        &self.thread
    }
}

impl Debt {
    /// The registers come after the mask, because until then the thread is in its refuge.
    fn pay(&mut self, thread: &Stopped) -> Result<(), TraceError> {
        thread.set_signal_mask(self.own.mask)?;
        thread.set_registers(&self.own.registers)?;
        if let Some(trodden) = self.trodden.take() {
            trodden.smooth(self.own.tid);
        }
        Ok(())
    }

    fn settle(&mut self, end: End, thread: Stopped) -> Result<(), TraceError> {
        match end {
            End::RunsOn => {
                self.pay(&thread)?;
                thread.detach(0)
            }
            End::Detached => thread.detach(0),
            End::StaysStopped => self.pay(&thread),
            End::IsKept => Ok(()),
        }
    }
}

impl Drop for Debt {
    fn drop(&mut self) {
        let end = std::mem::replace(&mut self.end, End::IsKept);
        if end == End::IsKept {
            return;
        }
        match Stopped::find(self.own.tid).and_then(|thread| self.settle(end, thread)) {
            Ok(()) | Err(TraceError::Gone { .. }) => {}
            Err(error) => tracing::warn!(tid = self.own.tid, %error, "a stopped thread does not get its state back"),
        }
    }
}
