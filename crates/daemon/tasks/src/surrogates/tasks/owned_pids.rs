//! Makes a PID namespace that a user namespace owns. Its PID 1 is still born as root of the machine, as a restore needs it.

use super::{Surrogates, impossible, inject, other, succeeded};
use dunlin_process::surroundings::nest_pid;
use dunlin_process::tracee::install::Wanted;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::namespace::users::make_pids;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Stopped};
use dunlin_sys::{nr, surrogate};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

const FORBIDDEN: &str = "the relative that must make its entry may choose no PID namespace";

impl Surrogates {
    /// Has the child that `make` gives to a stopped surrogate be the first task of such a namespace. `pid` is its PID in the nest.
    pub(super) fn with_owned_pids(
        &self,
        maker: &Stopped,
        pid: Pid,
        owner: &File,
        make: impl FnOnce() -> io::Result<i32>,
    ) -> io::Result<i32> {
        if !surrogate::is_one(maker.tid()) {
            return Err(impossible(FORBIDDEN));
        }
        let own = File::open(ProcDir::process(maker.tid()).path("ns/pid"))?;
        // Any other PID could be that of a process on another node.
        let steering = self.nest.steer(pid)?;
        let new =
            make_pids(owner, own.as_fd(), || drop(steering)).map_err(|error| match Errno::from_io_error(&error) {
                Some(Errno::NOTTY) => impossible("a PID namespace that a user namespace owns needs Linux 6.11"),
                _ => error,
            })?;
        self.set_pids_for_children(maker, new)?;
        let made = make();
        self.reset_pids_for_children(maker).and(made)
    }

    /// Has the children of a surrogate stay in its own namespace. It can have another one from its process, or from a dead daemon.
    pub(super) fn reset_pids_for_children(&self, maker: &Stopped) -> io::Result<()> {
        let dir = ProcDir::process(maker.tid());
        if dir.link("ns/pid").ok() == dir.link("ns/pid_for_children").ok() || !surrogate::is_one(maker.tid()) {
            return Ok(());
        }
        self.set_pids_for_children(maker, File::open(dir.path("ns/pid"))?)
    }

    fn set_pids_for_children(&self, thread: &Stopped, namespace: File) -> io::Result<()> {
        const NUMBER: i32 = 3;
        let at = syscall_instruction(&ProcDir::process(thread.tid())).map_err(other)?;
        let wanted = Wanted {
            fd: Arc::new(namespace.into()),
            number: NUMBER,
            close_on_exec: true,
        };
        let options = Options {
            suspend_seccomp: true,
            follow: true,
            ..Options::default()
        };
        self.installer
            .install(thread, at, nest_pid(thread.tid()), vec![wanted], options)
            .map_err(other)?;
        let [answer, closed] = [nr::SETNS, nr::CLOSE].map(|call| inject(thread, call, [NUMBER as u64, 0, 0, 0, 0, 0]));
        succeeded(closed.and(answer)?).map_err(|_| impossible(FORBIDDEN))
    }
}
