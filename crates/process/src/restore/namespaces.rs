//! Puts a blank into the UTS, IPC and cgroup namespaces of its process. It may have inherited others from a relative.

use crate::descriptors::{Common, Kit};
use crate::error::RestoreError;
use crate::image::Plan;
use crate::namespaces::{CarriedKind, OwnNamespace};
use crate::obstacle::obstacle;
use crate::tracee::Tracee;
use crate::tracee::install::Wanted;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::{syscall_instruction, take_descriptor};
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use dunlin_sys::vmcopy;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

/// The blank has no descriptor yet.
const NUMBER: i32 = 3;

pub(super) fn enter_all(tracee: &Tracee, own: &[OwnNamespace], kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    CarriedKind::ALL.into_iter().try_for_each(|kind| {
        enter(tracee, kind, own.iter().find(|it| it.kind == kind), kit).map_err(|error| {
            let what = format!("the {} namespace of process {}", kind.name(), tracee.pid);
            let why = format!("its entry on the destination cannot get it: {error}");
            RestoreError::Obstacles(vec![obstacle(
                tracee.pid,
                "permission",
                what,
                why,
                "move it to a node that has none of its relatives",
            )])
        })
    })
}

/// The first member of a namespace makes it. So its control group is the root of a new cgroup namespace.
fn enter(tracee: &Tracee, kind: CarriedKind, own: Option<&OwnNamespace>, kit: &mut Kit<'_>) -> io::Result<()> {
    let present = kind.path(&ProcDir::process(tracee.host));
    let call = |name, number, argument| {
        let mut script = Script::new(&tracee.foothold.arena);
        script.call(name, number, &[argument, 0]);
        script.attempt("close", nr::CLOSE, &[NUMBER as u64]);
        script.run(&tracee.leader).map(drop).map_err(io::Error::other)
    };
    let wanted = match own.map(|own| (own, kit.common.namespaces.get(&own.id))) {
        None => File::open(kind.path(&ProcDir::process((kit.host_of)(Pid(1)).ok_or(io::ErrorKind::NotFound)?)))?,
        Some((_, Some(made))) => made.try_clone()?,
        Some((own, None)) => {
            call("unshare", nr::UNSHARE, kind.flag() as u64)?;
            return own.fill(kit.common.namespaces.entry(own.id).or_insert(File::open(present)?));
        }
    };
    if wanted.metadata()?.ino() == fs::metadata(present)?.ino() {
        return Ok(());
    }
    let wanted = Wanted {
        fd: wanted.into(),
        number: NUMBER,
        close_on_exec: true,
    };
    kit.install(tracee, vec![wanted]).map_err(io::Error::other)?;
    call("setns", nr::SETNS, NUMBER as u64)
}

/// Has the stopped task for the first process of a move begin the kernel's file systems of its mounts, by fsopen(2).
/// They show the namespaces of the caller. The result has one place for each file system of the table.
pub fn open_file_systems(thread: &Stopped, plan: &Plan, common: &mut Common) -> io::Result<Vec<Option<OwnedFd>>> {
    let dir = ProcDir::process(thread.tid());
    let at = syscall_instruction(&dir).map_err(io::Error::other)?;
    let call = |number, argument| match thread.inject(at, number, [argument, 0, 0, 0, 0, 0])? {
        error @ ..0 => Err(io::Error::from_raw_os_error(-error as i32)),
        answer => Ok(answer),
    };
    if let Some(own) = plan
        .image
        .traits
        .namespaces
        .iter()
        .find(|it| it.kind == CarriedKind::Ipc)
    {
        call(nr::UNSHARE, own.kind.flag() as u64)?;
        own.fill(
            common
                .namespaces
                .entry(own.id)
                .or_insert(File::open(own.kind.path(&dir))?),
        )?;
    }
    let (memory, place) = (vmcopy::open_mem_writable(thread.tid())?, thread.registers()?.rsp - 1024);
    let open = |kind: &str| {
        vmcopy::write(&memory, place, &[kind.as_bytes(), b"\0"].concat())?;
        let number = call(nr::FSOPEN, place)?;
        let context = take_descriptor(thread.tid(), number as i32);
        call(nr::CLOSE, number as u64).and(context)
    };
    plan.mounts
        .iter()
        .flat_map(|it| it.kernel_kinds())
        .map(|kind| kind.map(open).transpose())
        .collect()
}
