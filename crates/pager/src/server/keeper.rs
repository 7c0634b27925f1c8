//! Reads the memory of a keeper: a process that shares an image's memory, and runs nothing.

use dunlin_sys::mutex::lock;
use dunlin_sys::vmcopy;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Mutex;

/// Names the keeper of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewKeeper {
    /// Its PID on this machine.
    pub pid: i32,
    /// Whether its pages may be read in the faster ways that pin them.
    pub may_pin: bool,
}

pub(super) struct Keeper {
    pid: i32,
    may_pin: bool,
    pidfd: OwnedFd,
    /// Bound to this very task, so it overrides protections for no later owner of the PID.
    pub(super) mem: File,
    /// A task has one tracer at a time.
    tracing: Mutex<()>,
}

impl Keeper {
    pub(super) fn new(NewKeeper { pid, may_pin }: NewKeeper) -> io::Result<Keeper> {
        let number = Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?;
        Ok(Keeper {
            pid,
            may_pin,
            pidfd: rustix::process::pidfd_open(number, PidfdFlags::empty())?,
            mem: vmcopy::open_mem(pid)?,
            tracing: Mutex::default(),
        })
    }

    /// Reads the spans with process_vm_readv(2), if it may. Returns how many bytes are valid.
    pub(super) fn gather(&self, spans: &[vmcopy::Span], into: &mut [u8]) -> usize {
        if !self.may_pin {
            return 0;
        }
        let read = vmcopy::gather(self.pid, spans, into).unwrap_or(0);
        if self.is_alive() { read } else { 0 }
    }

    /// Reads whatever the protection is. Fails while another thread traces the keeper.
    pub(super) fn read_protected(&self, address: u64, into: &mut [u8]) -> io::Result<()> {
        let _tracing = lock(&self.tracing);
        if !self.is_alive() {
            return Err(rustix::io::Errno::SRCH.into());
        }
        vmcopy::overriding(self.pid, || vmcopy::read(&self.mem, address, into))
    }

    /// Its PID may belong to another process once it has ended.
    fn is_alive(&self) -> bool {
        let mut ended = [PollFd::new(&self.pidfd, PollFlags::IN)];
        poll(&mut ended, Some(&Timespec::default())) == Ok(0)
    }
}
