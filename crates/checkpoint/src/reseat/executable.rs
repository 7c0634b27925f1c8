//! Gives a running process another file as its executable, which /proc shows and no writer can open.
//!
//! PR_SET_MM_MAP of prctl(2) needs a capability in the caller's user namespace. So a child with the same memory and a user
//! namespace of its own makes the call for an ordinary user.

use dunlin_process::error::CaptureError;
use dunlin_process::memory::space::{add_description, borders};
use dunlin_process::tracee::injection::Injection;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Running, Stopped};
use dunlin_sys::script::Script;
use rustix::process::{Pid, Signal, kill_process};
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// CLONE_VM, CLONE_FILES and CLONE_NEWUSER. Without an exit signal, the program cannot see the child by wait(2).
const FLAGS: u64 = 0x1000_0500;
const WALL: u64 = 0x4000_0000;
const STOPS_WITHIN: Duration = Duration::from_secs(2);

/// The old file must not be mapped any more. The caller has steered the PID of the next task.
pub(super) fn replace(thread: &mut Injection<'_>, file: OwnedFd) -> Result<(), CaptureError> {
    let (dir, number) = (ProcDir::process(thread.host), thread.install(file)?);
    let replace = |thread: &mut Injection<'_>| {
        let words = borders(dir.stat()?.layout, thread.call(nr::BRK, &[0])?);
        let set_map = |thread: &Stopped, foothold: &Foothold| {
            let mut script = Script::new(&foothold.arena);
            add_description(&mut script, words, &[], Some(number as i32));
            Ok(script.run(thread).map(drop)?)
        };
        let (first, foothold) = thread.parts();
        if set_map(first, foothold).is_ok() {
            return Ok(());
        } else if !first.suspend_filters()? {
            return Err(io::Error::other("its seccomp filters cannot be suspended").into());
        }
        let mut script = Script::new(&foothold.arena);
        let clone = script.child_parks("clone", nr::CLONE, &[FLAGS, 0, 0, 0, 0]);
        let child = script.run(first)?.of(clone) as i32;
        let is_it = |it: &i32| ProcDir::process(*it).status().is_ok_and(|it| it.own_pid() == child);
        let host = dir.children_of_thread(first.tid())?.into_iter().find(is_it);
        let host = host.and_then(Pid::from_raw).ok_or(CaptureError::Gone)?;
        let done = in_child(host.as_raw_nonzero().get(), |it| set_map(it, foothold));
        kill_process(host, Signal::KILL).map_err(io::Error::from)?;
        thread.call(nr::WAIT4, &[child as u64, 0, WALL, 0]).and(done)
    };
    let done = replace(thread);
    thread.call(nr::CLOSE, &[number]).and(done)
}

fn in_child(child: i32, act: impl FnOnce(&Stopped) -> Result<(), CaptureError>) -> Result<(), CaptureError> {
    let (child, _) = Running::seize(child, Options::default())?.stop(Instant::now() + STOPS_WITHIN)?;
    child.suspend_filters()?;
    let done = act(&child);
    child.detach(0)?;
    done
}
