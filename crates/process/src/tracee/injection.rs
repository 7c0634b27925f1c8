//! Makes system calls in one thread of a running program, so that its pages can leave this node.
//!
//! The other threads run on, unless they are [parked](Injection::parking). The program notices nothing but the effect of the calls.

use super::install::{InstallError, Installer, Wanted};
use super::parked;
use super::pause::Pause;
use super::trap::Trap;
use crate::error::CaptureError;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::{Foothold, take_descriptor};
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, TraceError};
use dunlin_sys::restart;
use dunlin_sys::script::{MAX_HELD, Script};
use dunlin_sys::uffd::Uffd;
use std::fs::OpenOptions;
use std::io;
use std::os::fd::OwnedFd;

/// [`restart::ERESTARTNOINTR`] as the errno with which a notified call is answered.
pub const ERESTARTNOINTR: i32 = -restart::ERESTARTNOINTR as i32;

const USERFAULTFD_IOC_NEW: u64 = 0xaa00;
const O_CLOEXEC_NONBLOCK: u64 = 0o2_004_000;
const MADV_DONTNEED: u64 = 4;
const O_RDWR: u64 = 2;
const SIG_IGN: u64 = 1;

/// A stopped thread that makes calls for us.
pub struct Injection<'a> {
    pause: Pause,
    /// The thread's TID in the nest.
    tid: Pid,
    /// The PID of its process on this machine.
    pub host: i32,
    foothold: Foothold,
    installer: &'a Installer,
    /// The result of the call in which the thread was stopped, if we have made that call for it.
    result: Option<i64>,
}

impl<'a> Injection<'a> {
    /// Lets `work` use a paused thread, whose TID in the nest is `tid`. Then the thread runs on, also after an error.
    pub fn run<T>(
        pause: Pause,
        tid: Pid,
        installer: &'a Installer,
        work: impl FnOnce(&mut Injection<'a>) -> Result<T, CaptureError>,
    ) -> Result<T, CaptureError> {
        let (pause, done) = Injection::run_paused(pause, tid, installer, work)?;
        pause.end()?;
        done
    }

    /// Like [`Injection::run`], but the caller gets the thread back with the result of `work`, and ends its pause.
    pub fn run_paused<T>(
        mut pause: Pause,
        tid: Pid,
        installer: &'a Installer,
        work: impl FnOnce(&mut Injection<'a>) -> Result<T, CaptureError>,
    ) -> Result<(Pause, Result<T, CaptureError>), CaptureError> {
        let status = ProcDir::process(pause.tid()).status()?;
        let (trap, host) = (Trap::seen(&status), status.tgid);
        pause.ready_for_calls()?;
        let foothold = Foothold::plant(&pause, host, &[])?;
        foothold.arena.hold(0, pause.own());
        let mut this = Injection {
            pause,
            tid,
            host,
            foothold,
            installer,
            result: None,
        };
        let done = work(&mut this);
        let restored = trap.put_back(&this.pause, &this.foothold, &[[SIG_IGN, 0, 0, 0]; 64]);
        if let Some(result) = this.result {
            this.pause.own_mut().registers.rax = result as u64;
        }
        this.foothold.uproot(&this.pause)?;
        restored?;
        Ok((this.pause, done))
    }

    /// The thread's TID on this machine.
    pub(super) fn host_tid(&self) -> i32 {
        self.pause.tid()
    }

    /// Whether the thread is about to repeat this call, which was answered with [`ERESTARTNOINTR`]. If not, it has entered a
    /// signal handler, and repeats the call after that.
    pub fn repeats(&self, number: i64) -> bool {
        let registers = &self.pause.own().registers;
        // Older kernels drop an answer that comes just after the interrupt, and return ERESTARTSYS.
        registers.orig_rax as i64 == number
            && matches!(registers.rax as i64, restart::ERESTARTSYS | restart::ERESTARTNOINTR)
    }

    /// Ends the call that the thread [would repeat](Injection::repeats) with this result, or negative errno.
    pub fn finish_call(&mut self, result: i64) {
        self.result = Some(result);
    }

    /// Makes a call. Returns its result, or the negative errno.
    pub fn attempt(&self, number: i64, arguments: &[u64]) -> Result<i64, CaptureError> {
        let mut script = Script::new(&self.foothold.arena);
        let call = script.attempt("a call on shared memory", number, arguments);
        Ok(script.run(&self.pause)?.of(call))
    }

    /// Makes a call that must succeed.
    pub fn call(&self, number: i64, arguments: &[u64]) -> Result<u64, CaptureError> {
        succeeded(self.attempt(number, arguments)?)
    }

    /// Calls `work` while this thread and the `others` would wait for the next daemon if this one died.
    pub fn parking<T>(&self, others: &mut [Pause], work: impl FnOnce() -> T) -> Result<T, CaptureError> {
        if others.len() >= MAX_HELD {
            return Err(refused("it has too many threads"));
        }
        let before = self.pause.registers()?;
        let park = || -> Result<(), TraceError> {
            for (slot, thread) in others.iter().enumerate() {
                self.foothold.arena.hold(slot + 1, thread.own());
                thread.block_signals()?;
                thread.set_registers(&parked(&self.foothold, &thread.own().registers))?;
            }
            self.pause.set_registers(&parked(&self.foothold, &before))
        };
        let done = park().map(|()| work());
        // Each gets its state back, also after an error of another: the loop is about to be unmapped.
        let each = others.iter_mut().map(|it| it.give_back());
        each.fold(self.pause.set_registers(&before), Result::and)?;
        Ok(done?)
    }

    /// The thread and its memory for scripts.
    pub fn parts(&mut self) -> (&mut Pause, &Foothold) {
        (&mut self.pause, &self.foothold)
    }

    /// Makes the process drop the pages of these ranges, each with its start and its end.
    pub fn drop_pages(&self, runs: &[(u64, u64)]) -> Result<(), CaptureError> {
        let mut script = Script::new(&self.foothold.arena);
        for (start, end) in runs {
            script.call("madvise", nr::MADVISE, &[*start, end - start, MADV_DONTNEED]);
        }
        Ok(script.run(&self.pause).map(drop)?)
    }

    /// Opens a file for reading and writing, with the program's own rights. Returns the descriptor's number.
    pub fn open(&self, path: &[u8]) -> Result<u64, CaptureError> {
        let mut script = Script::new(&self.foothold.arena);
        let path = script.text(path);
        let call = script.attempt("open", nr::OPEN, &[path.address, O_RDWR | O_CLOEXEC_NONBLOCK]);
        succeeded(script.run(&self.pause)?.of(call))
    }

    /// Gives the program a descriptor. Returns its number.
    pub fn install(&self, fd: OwnedFd) -> Result<u64, CaptureError> {
        let at = self.foothold.syscall_at;
        let installed = self
            .installer
            .install_anywhere(&self.pause, at, self.tid, fd, Options::default());
        self.after_install(installed).map(|number| number as u64)
    }

    /// Gives the program descriptors in place of those with the same numbers, in one call.
    pub fn replace(&self, all: Vec<Wanted>) -> Result<(), CaptureError> {
        let at = self.foothold.syscall_at;
        self.after_install(
            self.installer
                .install(&self.pause, at, self.tid, all, Options::default()),
        )
    }

    fn after_install<T>(&self, installed: Result<T, InstallError>) -> Result<T, CaptureError> {
        self.pause.suspend_filters()?;
        match installed {
            Ok(result) => Ok(result),
            Err(InstallError::Trace(error)) => Err(error.into()),
            Err(InstallError::Refused(error)) => Err(refused(error)),
        }
    }

    /// Calls `work`, and then closes the program's descriptor with this number.
    pub fn closing<T>(&self, number: u64, work: impl FnOnce() -> Result<T, CaptureError>) -> Result<T, CaptureError> {
        let done = work();
        self.call(nr::CLOSE, &[number])?;
        done
    }

    /// Makes a userfaultfd(2) for the program's address space. The program has no descriptor of it afterwards.
    pub fn userfaultfd(&self) -> Result<Uffd, CaptureError> {
        // An ordinary user may not call userfaultfd(2), but may use an open descriptor of the device.
        let device = OpenOptions::new().read(true).write(true).open("/dev/userfaultfd");
        let device = self.install(device.map_err(refused)?.into())?;
        let made = self.closing(device, || {
            self.call(nr::IOCTL, &[device, USERFAULTFD_IOC_NEW, O_CLOEXEC_NONBLOCK])
        })?;
        let taken = self.closing(made, || Ok(take_descriptor(self.host, made as i32)?))?;
        Uffd::from_fd(taken).map_err(refused)
    }
}

fn succeeded(result: i64) -> Result<u64, CaptureError> {
    u64::try_from(result).map_err(|_| refused(io::Error::from_raw_os_error(-result as i32)))
}

/// The error of a step by which memory is served.
pub fn refused(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> CaptureError {
    CaptureError::Kernel {
        what: "serving its shared memory",
        source: source.into(),
    }
}
