//! Makes a task execute the surrogate program.
//!
//! A new surrogate is the child of a stopped task: an injected clone(2), which shares the memory of its maker for a moment,
//! and then an injected execveat(2). A task that was to become a process, or that a process has left, only executes the
//! program. One that needs the forked memory of its maker is a plain fork of that surrogate.

use crate::surrogates::job_control::kill;
use crate::surrogates::registry::HiddenKind;
use crate::surrogates::tasks::{Surrogates, impossible, other};
use dunlin_process::confinement::tasks::may_fork;
use dunlin_process::namespaces::InnerPids;
use dunlin_process::surroundings::nest_pid;
use dunlin_process::tracee::install::Wanted;
use dunlin_process::tracee::pause::Pause;
use dunlin_process::tracee::{SCRIPT_MASK, privileges};
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::{Foothold, syscall_instruction};
use dunlin_sys::nr;
use dunlin_sys::procfs::fdinfo::FdInfo;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::ptrace::{Options, Stopped};
use dunlin_sys::refuge::Refuge;
use dunlin_sys::surrogate::{self, title};
use rustix::process::Signal;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The number of seccomp filters that every task of the nest inherits from init.
const NEST_FILTERS: u32 = 1;
const AT_EMPTY_PATH: u64 = 0x1000;
const CLONE_VM: u64 = 0x100;
const CLONE_PARENT: u64 = 0x8000;
const CLONE_NEWPID: u64 = 0x2000_0000;
const SIGCHLD: u64 = 17;
/// The arguments of close_range(2).
const ALL_DESCRIPTORS: [u64; 6] = [0, u32::MAX as u64, 0, 0, 0, 0];

/// Where a new surrogate is put by the task that makes it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChildOptions<'a> {
    pub(crate) group: Group,
    /// Its parent is the parent of its maker (CLONE_PARENT), and not the maker.
    pub(crate) is_sibling: bool,
    /// It keeps a copy of the memory of its maker, which is a surrogate.
    pub(crate) is_fork: bool,
    /// Its PID in a namespace within the nest. With 1, it gets a new one.
    pub(crate) inner: Option<Pid>,
    /// The user namespace that owns such a new one.
    pub(crate) owner: Option<&'a File>,
}

/// The group and session of a new surrogate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Group {
    /// The group and session of its maker.
    Inherited,
    /// A new session, which it leads.
    NewSession,
    /// This group in its maker's session, as the new task knows it. If the group has its PID, it leads the group.
    Of(Pid),
    /// This group if it exists, and otherwise one that it leads.
    OfOrOwn(Pid),
}

impl Group {
    /// The same group, by the number that the task `pid` knows.
    pub(super) fn as_seen(self, pid: Pid, inner: &InnerPids) -> Group {
        match self {
            Group::Of(group) if inner.get(pid).is_some() => Group::Of(inner.own(group)),
            other => other,
        }
    }
}

impl Surrogates {
    /// Makes a surrogate by a call that is injected into another surrogate, or into a process.
    pub(super) fn make_by(&self, maker: i32, pid: Pid, options: ChildOptions<'_>, comm: &[u8]) -> io::Result<i32> {
        if !can_clone(maker) {
            return Err(io::Error::other(format!(
                "the entry of {pid} cannot be made: its parent has seccomp filters of its own"
            )));
        }
        if !surrogate::is_one(maker) && self.nest.confined()?.contains(&nest_pid(maker)) {
            return Err(impossible(format!(
                "Landlock confines the relative that must make the entry of {pid}"
            )));
        }
        self.with_stopped(maker, |thread| {
            self.reset_pids_for_children(thread)?;
            let make = || self.make_child(thread, (maker, None), pid, options, comm);
            match options.owner.filter(|_| options.inner == Some(Pid(1))) {
                Some(owner) => self.with_owned_pids(thread, pid, owner, make),
                None => make(),
            }
        })
    }

    /// Stops a relative while `work` injects calls into it. Afterwards it continues as it was. PID 1 of the nest is
    /// refused: while it is stopped, no process can start or arrive.
    pub fn with_stopped<T>(&self, host: i32, work: impl FnOnce(&Stopped) -> io::Result<T>) -> io::Result<T> {
        if host == self.nest.init_pid() {
            return Err(io::Error::other(
                "PID 1 of the nest was taken for a relative, and is never traced: please report this",
            ));
        }
        let mut pause = Pause::begin(host).map_err(other)?;
        let options = Options {
            follow: true,
            // A clone whose PID is steered must not be passed to init by the filter: it would wait for the steering to
            // end.
            suspend_seccomp: true,
            ..Options::default()
        };
        pause.set_options(options).map_err(other)?;
        if surrogate::secure(&pause, host)?.is_some() {
            pause.block_signals().map_err(other)?;
        } else {
            pause.ready_for_calls().map_err(other)?;
            if !pause.is_secured().map_err(other)? {
                return Err(io::Error::other(format!(
                    "process {host} of this machine is needed to make an entry, and would be lost if this daemon died \
                     meanwhile"
                )));
            }
        }
        let done = work(&pause);
        pause.end().map_err(other)?;
        done
    }

    pub(super) fn restore_surrogate(&self, pid: Pid, host: i32, comm: &[u8]) -> io::Result<()> {
        let dir = ProcDir::process(host);
        let at = syscall_instruction(&dir).map_err(other)?;
        let mappings = maps::parse(&dir.bytes("maps")?)?;
        // Use our arena. If it does not exist yet, the program has not run, and its stack or data may be overwritten.
        let arena = mappings.iter().find(|m| m.write && Foothold::is_arena(m));
        let writable = arena.or_else(|| mappings.iter().find(|m| m.write && !m.shared));
        let writable = writable.ok_or_else(|| io::Error::other(format!("process {pid} has no memory to write to")))?;
        // The exec ends the other threads, which wait in the script loop. It also waits until the tracer of each has
        // seen its end, but the tracer is this thread, which waits for the exec. So detach them first.
        let detach_others = || -> io::Result<()> {
            for tid in dir.threads()?.into_iter().filter(|tid| *tid != host) {
                let _ = Stopped::find(tid).and_then(|thread| thread.detach(0));
            }
            Ok(())
        };
        detach_others()?;
        let thread = Stopped::find(host)?;
        thread.set_signal_mask(SCRIPT_MASK)?;
        if arena.is_none() {
            surrogate::secure(&thread, host)?;
        }
        clear_async(&thread, at, &dir)?;
        dunlin_sys::inspect::end_reservation(host)?;
        thread.inject(at, nr::CLOSE_RANGE, ALL_DESCRIPTORS)?;
        detach_others()?;
        let place = writable.end - title::room(comm).max(64);
        privileges::regain(&thread, at, place)?;
        self.execute(thread, pid, at, place, &dir, comm)
    }

    /// Makes a surrogate as a child of a process. This OS thread must trace the process, have stopped it, and have
    /// suspended its seccomp filters.
    pub(super) fn make_child(
        &self,
        thread: &Stopped,
        (maker, place): (i32, Option<u64>),
        pid: Pid,
        options: ChildOptions<'_>,
        comm: &[u8],
    ) -> io::Result<i32> {
        let dir = ProcDir::process(maker);
        let at = syscall_instruction(&dir).map_err(other)?;
        let (namespace, inner) = match options.inner {
            Some(Pid(1)) if options.owner.is_some() => (0, None),
            Some(Pid(1)) => (CLONE_NEWPID, None),
            Some(_) if dir.status()?.inner_ids().is_none() => {
                return Err(impossible(format!(
                    "no task of its PID namespace can make the entry of {pid}"
                )));
            }
            inner => (0, inner),
        };
        let guard = self.nest.steer_both(pid, inner.map(|inner| (maker, inner)))?;
        let is_sibling = if options.is_sibling { CLONE_PARENT } else { 0 };
        let (secured, stack) = match surrogate::is_one(maker) {
            true => (Some(surrogate::secure_for_clone(thread)?), None),
            false => (None, Refuge::stack_for_clone(thread, maker).map_err(other)?),
        };
        let memory = if options.is_fork { 0 } else { CLONE_VM };
        // With 0, the child has the stack pointer of its maker.
        let arguments = [
            memory | is_sibling | namespace | SIGCHLD,
            stack.unwrap_or(0),
            0,
            0,
            0,
            0,
        ];
        let made = thread.inject_clone(at, nr::CLONE, arguments);
        if let Some(secured) = secured {
            thread.set_registers(&secured)?;
        }
        let (answer, child) = made?;
        let _ = guard.finish()?;
        if answer < 0 && !may_fork(maker) {
            return Err(impossible(format!(
                "the relative that must make the entry of {pid} is at its limit of processes (RLIMIT_NPROC)"
            )));
        }
        if answer < 0 && namespace != 0 {
            return Err(impossible(format!(
                "the relative that must make the entry of {pid} may make no PID namespace"
            )));
        }
        let child = child.ok_or_else(|| io::Error::other(format!("the surrogate for {pid} came out as {answer}")))?;
        let host = child.tid();
        let got = nest_pid(host);
        if got != pid || inner.is_some_and(|inner| answer != i64::from(inner.0)) {
            // Init does not see that a PID is only the number of a session. This task would keep its group's in use.
            self.hidden.insert(got, HiddenKind::Leaving);
            kill(host, Signal::KILL)?;
            return Err(io::Error::other(format!(
                "PID {pid} is still in use as the number of a session; try again"
            )));
        }
        // The entry of an earlier task with this PID may still be there.
        self.hidden.set_stopped(pid, false);
        let place = place.unwrap_or(below_stack(thread)?);
        let became = separate(&child, pid, at, options.group).and_then(|()| match options.is_fork {
            true => self.begin_fork(child, pid),
            false => self.execute(child, pid, at, place, &dir, title::name(comm)),
        });
        if became.is_err() {
            let _ = kill(host, Signal::KILL);
        }
        became.map(|()| host)
    }

    fn begin_fork(&self, child: Stopped, pid: Pid) -> io::Result<()> {
        self.nest.register_surrogate(pid)?;
        surrogate::begin_anew(&child)?;
        child.detach(0).map_err(other)
    }

    /// Makes a stopped task execute the surrogate program, and detaches it. `comm` is its [title]. `place` has the
    /// [room](title::room) for that, in the memory of the process whose directory is `memory`.
    pub fn execute(
        &self,
        thread: Stopped,
        pid: Pid,
        at: u64,
        place: u64,
        memory: &ProcDir,
        comm: &[u8],
    ) -> io::Result<()> {
        self.nest.register_surrogate(pid)?;
        let program = self.nest.surrogate_program().try_clone_to_owned()?;
        let wanted = vec![Wanted {
            fd: Arc::new(program),
            number: 3,
            close_on_exec: true,
        }];
        let options = Options {
            suspend_seccomp: true,
            follow: true,
            ..Options::default()
        };
        self.installer
            .install(&thread, at, pid, wanted, options)
            .map_err(other)?;
        let (words, [path, vector, environment]) = title::block(comm, place);
        OpenOptions::new()
            .write(true)
            .open(memory.path("mem"))?
            .write_all_at(&words, place)?;
        let arguments = [3, path, vector, environment, AT_EMPTY_PATH, 0];
        let executed = thread.inject_exec(at, nr::EXECVEAT, arguments)?;
        executed?;
        thread.set_signal_mask(u64::MAX)?;
        dunlin_peers::failure::log("naming a surrogate", title::complete(&thread, comm));
        thread.detach(0).map_err(other)
    }
}

/// An address below the stack of a stopped thread, whose memory may be overwritten.
pub(super) fn below_stack(thread: &Stopped) -> io::Result<u64> {
    Ok((thread.registers()?.rsp - 2048) & !15)
}

/// Puts a new task into its process group, and closes the descriptors that it has inherited.
fn separate(child: &Stopped, pid: Pid, at: u64, group: Group) -> io::Result<()> {
    if surrogate::is_one(child.tid()) {
        surrogate::secure_child(child)?;
    }
    child.set_signal_mask(u64::MAX)?;
    let (number, arguments) = match group {
        Group::Inherited => (nr::GETPID, [0; 6]),
        Group::NewSession => (nr::SETSID, [0; 6]),
        Group::Of(group) | Group::OfOrOwn(group) => (nr::SETPGID, [0, group.0 as u64, 0, 0, 0, 0]),
    };
    let mut answer = child.inject(at, number, arguments)?;
    if answer < 0 && matches!(group, Group::OfOrOwn(_)) {
        answer = child.inject(at, nr::SETPGID, [0; 6])?;
    }
    if answer < 0 {
        let why = dunlin_sys::Errno(-answer as i32);
        return Err(io::Error::other(format!(
            "the entry of {pid} could not be put in its process group: {why}"
        )));
    }
    child.inject(at, nr::CLOSE_RANGE, ALL_DESCRIPTORS)?;
    Ok(())
}

/// Removes O_ASYNC from all descriptors of a task, before they are closed. Otherwise a descriptor could signal the
/// task, and the surrogate that it becomes would pass that on to the process.
fn clear_async(thread: &Stopped, at: u64, dir: &ProcDir) -> io::Result<()> {
    const F_SETFL: u64 = 4;
    const O_ASYNC: u32 = 0o20_000;
    for number in dir.numbers("fd")? {
        let info = FdInfo::parse(&dir.text(&format!("fdinfo/{number}"))?).map_err(io::Error::from)?;
        if info.flags & O_ASYNC != 0 {
            let arguments = [number as u64, F_SETFL, u64::from(info.flags & !O_ASYNC), 0, 0, 0];
            thread.inject(at, nr::FCNTL, arguments)?;
        }
    }
    Ok(())
}

/// Whether this process can make surrogates. A surrogate inherits the seccomp filters of its maker, and filters of a
/// program may forbid what a surrogate does.
pub(super) fn can_clone(host: i32) -> bool {
    let status = ProcDir::process(host).status().ok();
    let filters = status.and_then(|status| status.seccomp_filters);
    filters.is_none_or(|count| count <= NEST_FILTERS)
}
