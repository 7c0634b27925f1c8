//! Replaces descriptors, shared mappings and the working directory of a process by others of the same files, where it runs.
//! See docs/design/volumes.md.
//!
//! Both kinds lead to the same files. So a process works after each single step, unless it lacks a record lock for a moment.

use crate::identities::live;
use dunlin_process::error::CaptureError;
use dunlin_process::locks::{Holder, Locks};
use dunlin_process::tracee::injection::Injection;
use dunlin_process::tracee::install::Installer;
use dunlin_process::tracee::pause::Pause;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{Mapping, VmFlags};
use dunlin_sys::rights::Rights;
use dunlin_sys::script::Script;
use dunlin_sys::stat_shim::table::Numbers;
use rustix::fs::OFlags;
use rustix::mm::{MapFlags, ProtFlags};
use std::io;
use std::os::fd::OwnedFd;

/// The flags of a mapping that madvise(2) sets, each with its advice.
const ADVICE: [(&[u8; 2], u64); 4] = [(b"rr", 1), (b"sr", 2), (b"dc", 10), (b"dd", 16)];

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
    /// Its record locks on those files. The caller keeps rivals away, because a close(2) releases them.
    pub locks: Locks,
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
    let status = ProcDir::process(host).status()?;
    Ok(Rights {
        user: status.uids[3],
        group: status.gids[3],
        groups: status.groups,
        capabilities: status.capabilities[2],
    })
}

/// Does what takes long, while the process runs.
pub fn prepare(host: i32) -> io::Result<()> {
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

    /// The process goes on afterwards. It sees the files on the device `view` as those of the directory with the numbers `plain`.
    pub fn reseat(mut self, seats: Seats, numbers: (Numbers, u64), installer: &Installer) -> Result<(), CaptureError> {
        let (first, rights) = (self.first.take().ok_or(CaptureError::Gone)?, rights_of(self.host));
        Injection::run(first, self.pid, installer, |thread| {
            live::renumber(thread, &mut self.others, rights?, numbers)?;
            let replaced = replace(thread, seats.descriptors, seats.mappings, seats.directory);
            let (first, foothold) = thread.parts();
            if let Some(mut holder) = Holder::new(self.pid, first, foothold, seats.locks) {
                holder.take()?;
                if !holder.missing().is_empty() {
                    tracing::error!(pid = %self.pid, "a process outside the nest has taken the lock of a file in a volume");
                }
            }
            replaced
        })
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

fn replace(
    thread: &mut Injection<'_>,
    descriptors: Vec<(i32, bool, Seat)>,
    mappings: Vec<(Mapping, VmFlags, OwnedFd)>,
    directory: Option<OwnedFd>,
) -> Result<(), CaptureError> {
    for (mapping, flags, file) in mappings {
        let (start, bytes, number) = (mapping.start, mapping.end - mapping.start, thread.install(file)?);
        let mut protection = ProtFlags::empty();
        protection.set(ProtFlags::READ, mapping.read);
        protection.set(ProtFlags::WRITE, mapping.write);
        protection.set(ProtFlags::EXEC, mapping.execute);
        let [protection, how] = [protection.bits(), (MapFlags::SHARED | MapFlags::FIXED).bits()].map(u64::from);
        thread.closing(number, || {
            thread.call(nr::MMAP, &[start, bytes, protection, how, number, mapping.offset])
        })?;
        for (_, advice) in ADVICE.iter().filter(|it| flags.contains(it.0)) {
            thread.call(nr::MADVISE, &[start, bytes, *advice])?;
        }
    }
    for (number, closes_on_exec, seat) in descriptors {
        let new = match seat {
            Seat::Open(description) => thread.install(description)?,
            Seat::Path(path) => {
                let (first, foothold) = thread.parts();
                let mut script = Script::new(&foothold.arena);
                let (path, how) = (script.text(&path), OFlags::PATH | OFlags::NOFOLLOW);
                let call = script.call("open", nr::OPEN, &[path.address, how.bits().into()]);
                script.run(first)?.of(call) as u64
            }
        };
        let flags = if closes_on_exec { OFlags::CLOEXEC.bits() } else { 0 };
        thread.closing(new, || thread.call(nr::DUP3, &[new, number as u64, flags.into()]))?;
    }
    if let Some(directory) = directory {
        let number = thread.install(directory)?;
        thread.closing(number, || thread.call(nr::FCHDIR, &[number]))?;
    }
    Ok(())
}
