//! Replaces descriptors, mappings and the working directory of a process by others of the same files, where it runs.
//! See docs/design/volumes.md.
//!
//! Both kinds lead to the same files. So a process works after each single step, unless it lacks a record lock for a moment.

mod executable;

pub use crate::identities::live::{Places, Return, Ways};

use crate::identities::live::{self, Shim};
use dunlin_process::confinement::filters;
use dunlin_process::error::CaptureError;
use dunlin_process::locks::{Holder, Locks};
use dunlin_process::namespaces::has_own_users;
use dunlin_process::tracee::injection::Injection;
use dunlin_process::tracee::install::{Installer, Wanted};
use dunlin_process::tracee::pause::Pause;
use dunlin_proto::ids::Pid;
use dunlin_sys::pagemap::{self, Query};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{Mapping, VmFlags};
use dunlin_sys::procfs::special::Watch;
use dunlin_sys::rights::Rights;
use dunlin_sys::script::Script;
use dunlin_sys::stat_shim::MOUNT_CALL;
use dunlin_sys::{nr, verdict, vmcopy};
use rustix::fs::OFlags;
use rustix::mm::{MapFlags, ProtFlags};
use std::io;
use std::os::fd::OwnedFd;

/// The flags of a mapping that madvise(2) sets, each with its advice.
const ADVICE: [(&[u8; 2], u64); 4] = [(b"rr", 1), (b"sr", 2), (b"dc", 10), (b"dd", 16)];

const EPOLL_CTL_ADD: u64 = 1;
const EPOLL_CTL_DEL: u64 = 2;

/// What a descriptor is replaced by.
pub enum Seat {
    /// This description.
    Open(OwnedFd),
    /// The file at this path, which the process opens with O_PATH.
    Path(Vec<u8>),
}

/// What one process gets.
#[derive(Default)]
pub struct Seats {
    /// Each with its number, and whether execve(2) closes it.
    pub descriptors: Vec<(i32, bool, Seat)>,
    /// Each with a description of its file.
    pub mappings: Vec<(Mapping, VmFlags, OwnedFd)>,
    /// The working directory.
    pub directory: Option<OwnedFd>,
    /// The file for [`Halted::replace_executable`].
    pub executable: Option<OwnedFd>,
    /// Its record locks on those files. The caller keeps rivals away, because a close(2) releases them.
    pub locks: Locks,
    /// Each entry of an epoll set for one of those descriptors, with the descriptor of its set.
    pub polled: Vec<(i32, Watch)>,
    /// The listeners among them that are to name this process to their callers, each with its backlog.
    pub listens: Vec<(i32, u32)>,
}

/// What becomes of the numbers of its files.
pub enum Numbering<'a> {
    /// It leaves the plain directory.
    View(Ways),
    /// It leaves the view.
    Plain(&'a mut Return, Places),
}

/// A process whose threads are all stopped. They run on when this is dropped.
pub struct Halted {
    pid: Pid,
    host: i32,
    first: Option<Pause>,
    others: Vec<Pause>,
}

/// The rights with which the process with this PID on the machine uses files.
pub fn rights_of(host: i32) -> io::Result<Rights> {
    let dir = ProcDir::process(host);
    let status = dir.status()?;
    Ok(Rights {
        user: status.uids[3],
        group: status.gids[3],
        groups: status.groups,
        // Those of a user namespace are none on the machine.
        capabilities: if has_own_users(&dir) { 0 } else { status.capabilities[2] },
    })
}

/// Does what takes long, while the process runs. Returns whether it can keep the numbers of its files.
pub fn prepare(host: i32) -> io::Result<bool> {
    live::prepare(host, rights_of(host)?)
}

impl Halted {
    /// The calling thread becomes its tracer.
    pub fn stop(pid: Pid, host: i32) -> Result<Halted, CaptureError> {
        let (first, others) = (Some(Pause::begin(host)?), Vec::new());
        let mut this = Halted {
            pid,
            host,
            first,
            others,
        };
        this.others = Pause::of_other_threads(host, Some(host))?;
        Ok(this)
    }

    /// Whether its seccomp filters allow the calls of a [`Numbering::Plain`].
    pub fn may_renumber(&self) -> bool {
        const OF_NEST: usize = 1;
        let all = self
            .first
            .as_ref()
            .and_then(|it| filters::read(self.pid, it, OF_NEST).ok());
        all.is_some_and(|all| all.iter().all(|it| verdict::passes(it, MOUNT_CALL.0, MOUNT_CALL.1)))
    }

    /// Whether a thread has just got names from a directory. Its shim would take their numbers for later ones.
    pub fn is_listing(&self) -> bool {
        let mut threads = self.first.iter().chain(&self.others);
        threads.any(|it| it.own().registers.orig_rax as i64 == nr::GETDENTS64)
    }

    /// The process stays stopped.
    pub fn reseat(
        &mut self,
        seats: Seats,
        numbering: Numbering<'_>,
        installer: &Installer,
    ) -> Result<(), CaptureError> {
        let (first, rights) = (self.first.take().ok_or(CaptureError::Gone)?, rights_of(self.host));
        let (mut first, done) = Injection::run_paused(first, self.pid, installer, |thread| {
            let mut shim = Shim::of(self.host)?;
            let has_changed = match numbering {
                Numbering::View(ways) => shim.add_view(ways),
                Numbering::Plain(all, places) => shim.add_plain(thread, all, &places).map(|()| true)?,
            };
            if has_changed {
                shim.install(thread, &mut self.others, rights?)?;
            }
            // Another process may share a set, and have changed its entry already.
            let polled = control_sets(thread, EPOLL_CTL_DEL, seats.polled)?;
            let replaced = replace(thread, seats.descriptors, seats.mappings, seats.directory);
            let added = control_sets(thread, EPOLL_CTL_ADD, polled.clone()).and_then(|it| match it == polled {
                true => Ok(()),
                false => Err(io::Error::other("an epoll set has refused a descriptor").into()),
            });
            let listen = |it: &(i32, u32)| thread.call(nr::LISTEN, &[it.0 as u64, it.1.into()]).map(drop);
            let replaced = replaced
                .and(added)
                .and_then(|()| seats.listens.iter().try_for_each(listen));
            let (first, foothold) = thread.parts();
            if let Some(mut holder) = Holder::new(self.pid, first, foothold, seats.locks) {
                holder.take()?;
                if !holder.missing().is_empty() {
                    tracing::error!(pid = %self.pid, "a process outside the nest has taken the lock of a file in a volume");
                }
            }
            replaced
        })?;
        first.give_back()?;
        self.first = Some(first);
        done
    }

    /// Makes this file its executable, once no mapping has the old one. The caller has steered the PID of the next task.
    pub fn replace_executable(&mut self, file: OwnedFd, installer: &Installer) -> Result<(), CaptureError> {
        let first = self.first.take().ok_or(CaptureError::Gone)?;
        let (mut first, done) = Injection::run_paused(first, self.pid, installer, |it| executable::replace(it, file))?;
        first.give_back()?;
        self.first = Some(first);
        done
    }
}

impl Drop for Halted {
    fn drop(&mut self) {
        // Only a thread that has been killed cannot run on.
        self.first
            .take()
            .into_iter()
            .chain(self.others.drain(..))
            .for_each(|it| drop(it.end()));
    }
}

/// Returns the entries for which epoll_ctl(2) has succeeded.
fn control_sets(
    thread: &mut Injection<'_>,
    operation: u64,
    all: Vec<(i32, Watch)>,
) -> Result<Vec<(i32, Watch)>, CaptureError> {
    let ((first, foothold), mut done) = (thread.parts(), Vec::new());
    for (set, entry) in all {
        let mut script = Script::new(&foothold.arena);
        let event = script.bytes(&[&entry.events.to_le_bytes()[..], &entry.data.to_le_bytes()].concat());
        let arguments = [set as u64, operation, entry.number as u64, event.address];
        let call = script.attempt("epoll_ctl", nr::EPOLL_CTL, &arguments);
        done.extend((script.run(first)?.of(call) == 0).then_some((set, entry)));
    }
    Ok(done)
}

fn replace(
    thread: &mut Injection<'_>,
    descriptors: Vec<(i32, bool, Seat)>,
    mappings: Vec<(Mapping, VmFlags, OwnedFd)>,
    directory: Option<OwnedFd>,
) -> Result<(), CaptureError> {
    for (mapping, flags, file) in mappings {
        remap(thread, &mapping, &flags, file)?;
    }
    let mut open = Vec::new();
    for (number, close_on_exec, seat) in descriptors {
        let new = match seat {
            Seat::Open(fd) => {
                open.push(Wanted {
                    fd,
                    number,
                    close_on_exec,
                });
                continue;
            }
            Seat::Path(path) => {
                let (first, foothold) = thread.parts();
                let mut script = Script::new(&foothold.arena);
                let (path, how) = (script.text(&path), OFlags::PATH | OFlags::NOFOLLOW);
                let call = script.call("open", nr::OPEN, &[path.address, how.bits().into()]);
                script.run(first)?.of(call) as u64
            }
        };
        let flags = if close_on_exec { OFlags::CLOEXEC.bits() } else { 0 };
        thread.closing(new, || thread.call(nr::DUP3, &[new, number as u64, flags.into()]))?;
    }
    if !open.is_empty() {
        thread.replace(open)?;
    }
    if let Some(directory) = directory {
        let number = thread.install(directory)?;
        thread.closing(number, || thread.call(nr::FCHDIR, &[number]))?;
    }
    Ok(())
}

/// A private mapping is made beside the old one, and gets its written pages before it takes its place.
fn remap(thread: &Injection<'_>, mapping: &Mapping, flags: &VmFlags, file: OwnedFd) -> Result<(), CaptureError> {
    /// MREMAP_MAYMOVE and MREMAP_FIXED.
    const TO_ADDRESS: u64 = 3;
    let (start, bytes, number) = (mapping.start, mapping.end - mapping.start, thread.install(file)?);
    let mut protection = ProtFlags::empty();
    protection.set(ProtFlags::READ, mapping.read);
    protection.set(ProtFlags::WRITE, mapping.write);
    protection.set(ProtFlags::EXEC, mapping.execute);
    let (wanted, mut how) = match mapping.shared {
        true => (start, MapFlags::SHARED | MapFlags::FIXED),
        false => (0, MapFlags::PRIVATE),
    };
    how.set(MapFlags::NORESERVE, flags.contains(b"nr"));
    let [protection, how] = [protection.bits(), how.bits()].map(u64::from);
    let new = thread.closing(number, || {
        thread.call(nr::MMAP, &[wanted, bytes, protection, how, number, mapping.offset])
    })?;
    for (_, advice) in ADVICE.iter().filter(|it| flags.contains(it.0)) {
        thread.call(nr::MADVISE, &[new, bytes, *advice])?;
    }
    if new != start {
        let copied = copy_written(thread.host, mapping, new).map_err(CaptureError::from);
        let placed = copied.and_then(|()| thread.call(nr::MREMAP, &[new, bytes, bytes, TO_ADDRESS, start]));
        placed.inspect_err(|_| drop(thread.call(nr::MUNMAP, &[new, bytes])))?;
    }
    Ok(())
}

fn copy_written(host: i32, from: &Mapping, to: u64) -> io::Result<()> {
    const PIECE: u64 = 1 << 20;
    let (memory, pages) = (vmcopy::open_mem_writable(host)?, vmcopy::open_pagemap(host)?);
    for range in pagemap::scan(&pages, from.start, from.end, Query::CONTENT) {
        let pagemap::Range { start, end, .. } = range?;
        for at in (start..end).step_by(PIECE as usize) {
            let mut bytes = vec![0; PIECE.min(end - at) as usize];
            vmcopy::read(&memory, at, &mut bytes)?;
            vmcopy::write(&memory, to + (at - from.start), &bytes)?;
        }
    }
    Ok(())
}
