//! Lets the daemon make a task with a chosen PID, through a traced thread of the nest.
//!
//! While a [`SteerGuard`] exists, no other process of the nest can make a task. So it must be held only briefly.

use super::Nest;
use super::failure::unexpected;
use crate::wire::{Answer, Request};
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_sys::namespace::pids::PidSettings;
use dunlin_sys::namespace::set_next_pid;
use dunlin_sys::procfs::ProcDir;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::MutexGuard;

/// The right to make the next task of the nest, with the requested PID. A traced thread makes it while its seccomp
/// filters are suspended, so that its clone is not notified.
#[derive(Debug)]
#[must_use = "dropping it ends the steering"]
pub struct SteerGuard<'a> {
    nest: &'a Nest,
    ended: bool,
    _turn: MutexGuard<'a, ()>,
}

impl<'a> SteerGuard<'a> {
    pub(super) fn begin(nest: &'a Nest, pid: Pid) -> io::Result<SteerGuard<'a>> {
        let turn = nest.steering_turn();
        nest.taken(Request::SteerBegin(pid))?;
        Ok(SteerGuard {
            nest,
            ended: false,
            _turn: turn,
        })
    }

    /// Sets the PID of the task after this one. Returns whether the last PID was taken.
    pub fn aim(&mut self, pid: Pid) -> io::Result<bool> {
        self.nest.taken(Request::SteerBegin(pid))
    }

    /// Lets other processes make tasks again. Returns whether the last PID was taken.
    pub fn finish(mut self) -> io::Result<bool> {
        self.ended = true;
        self.nest.taken(Request::SteerEnd)
    }
}

impl Drop for SteerGuard<'_> {
    fn drop(&mut self) {
        if !self.ended {
            // If this fails, init is gone and nobody waits.
            let _ = self.nest.taken(Request::SteerEnd);
        }
    }
}

impl Nest {
    /// Like [`Nest::steer`]. With `inner`, the task also gets that PID in the namespace of its maker, which is given by its
    /// PID on the machine.
    pub fn steer_both(&self, pid: Pid, inner: Option<(i32, Pid)>) -> io::Result<SteerGuard<'_>> {
        let mut guard = self.steer(pid)?;
        if let Some((maker, inner)) = inner {
            set_next_pid(pid_namespace(maker)?.as_fd(), inner.0)?;
            guard.aim(pid)?;
        }
        Ok(guard)
    }

    /// The state of the PID namespace of a process of this machine. All its members must be stopped.
    pub fn pid_settings(&self, host: i32) -> io::Result<PidSettings> {
        let (namespace, _guard) = (pid_namespace(host)?, self.steer_own()?);
        PidSettings::read(namespace.as_fd())
    }

    /// Gives such a namespace that state.
    pub fn set_pid_settings(&self, host: i32, settings: PidSettings) -> io::Result<()> {
        let (namespace, _guard) = (pid_namespace(host)?, self.steer_own()?);
        settings.write(namespace.as_fd())
    }

    /// Steers one of the low PIDs that every nest has for itself, for a task that ends before the guard.
    pub fn steer_own(&self) -> io::Result<SteerGuard<'_>> {
        // Surrogates and outsiders take them from both ends.
        let middle = LAST_OWN_PID / 2;
        for pid in (middle..=LAST_OWN_PID).chain(2..middle) {
            match self.steer(Pid(pid)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                guard => return guard,
            }
        }
        Err(io::Error::other("the nest has no number left for itself"))
    }

    fn taken(&self, request: Request) -> io::Result<bool> {
        match self.0.connection.ask(request, &[])?.answer {
            Answer::Taken(taken) => Ok(taken),
            other => Err(unexpected(other)),
        }
    }
}

fn pid_namespace(host: i32) -> io::Result<File> {
    File::open(ProcDir::process(host).path("ns/pid"))
}
