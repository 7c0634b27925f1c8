//! Makes the namespaces of a process, and puts its blank into them. That may have inherited others from a relative.
//!
//! The blank stays root of the machine until it gets its credentials. So it enters its user namespace [last](super::traits).

use crate::restore::Blank;
use dunlin_process::descriptors::{Common, Kit};
use dunlin_process::error::RestoreError;
use dunlin_process::image::{Essence, Lineage, Plan, Traits};
use dunlin_process::namespaces::{CarriedKind, UserNamespace, objects};
use dunlin_process::obstacle::obstacle;
use dunlin_process::tracee::install::Wanted;
use dunlin_process::tracee::{Tracee, clocks};
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::{syscall_instruction, take_descriptor};
use dunlin_sys::namespace::in_namespace;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use dunlin_sys::{nr, vmcopy};
use rustix::mount::{FsOpenFlags, fsopen};
use rustix::thread::LinkNameSpaceType;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

/// The blank has no descriptor yet.
const NUMBER: i32 = 3;

pub(super) fn refused(pid: Pid, kind: &str) -> impl FnOnce(io::Error) -> RestoreError {
    move |error| {
        let (what, why) = (
            format!("the {kind} namespace of process {pid}"),
            format!("its entry on the destination cannot get it: {error}"),
        );
        let hint = "move it to a node that has none of its relatives, and allows its user such a namespace";
        RestoreError::Obstacles(vec![obstacle(pid, "permission", what, why, hint)])
    }
}

/// Makes the user, UTS, IPC and network namespaces of a process, unless an earlier one has them.
pub fn make_namespaces(plan: &Plan, common: &mut Common) -> Result<(), RestoreError> {
    let (pid, traits, made) = (plan.image.lineage.pid, &plan.image.traits, &mut common.namespaces);
    UserNamespace::make_all(&traits.users, made).map_err(refused(pid, "user"))?;
    for own in traits.namespaces.iter().filter(|it| it.kind != CarriedKind::Cgroup) {
        if !made.contains_key(&own.id) {
            made.insert(own.id, own.make(made).map_err(refused(pid, own.kind.name()))?);
        }
    }
    Ok(())
}

/// Makes the user namespace that is to own the PID namespace of a process.
pub fn make_pids_owner(lineage: &Lineage, common: &mut Common) -> Result<Option<File>, RestoreError> {
    UserNamespace::make_all(&lineage.pids_owner, &mut common.namespaces)
        .and_then(|()| {
            lineage
                .pids_owner
                .last()
                .and_then(|it| common.namespace(it.id))
                .map(File::try_clone)
                .transpose()
        })
        .map_err(refused(lineage.pid, "user"))
}

pub(super) fn limit_users(blanks: &[Blank], common: &Common) -> Result<(), RestoreError> {
    let all = blanks.iter().flat_map(|blank| {
        blank
            .image
            .traits
            .users
            .iter()
            .map(|it| (it.id, (blank.tracee.pid, it)))
    });
    BTreeMap::from_iter(all)
        .into_values()
        .try_for_each(|(pid, own)| own.limit(&common.namespaces).map_err(refused(pid, "user")))
}

/// Fills the IPC namespaces of a move, and then gives each member its adjustments.
pub(super) fn make_objects(blanks: &[Blank], essences: &[&Essence], common: &Common) -> Result<(), RestoreError> {
    for (blank, essence) in blanks.iter().zip(essences) {
        if let Some(made) = blank
            .image
            .traits
            .own(CarriedKind::Ipc)
            .and_then(|own| common.namespaces.get(&own))
        {
            objects::restore(made, &essence.objects).map_err(refused(blank.tracee.pid, "IPC"))?;
        }
    }
    let mut adjusted = blanks.iter().zip(essences).filter(|(_, it)| !it.adjustments.is_empty());
    adjusted.try_for_each(|(blank, it)| {
        let sets = Vec::from_iter(it.adjustments.iter().map(|set| set.0));
        blank
            .adjuster()
            .permitted(&sets, |list| list.write(&it.adjustments))
            .map_err(refused(blank.tracee.pid, "IPC"))
    })
}

pub(super) fn enter_all(tracee: &Tracee, traits: &Traits, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let pid = tracee.pid;
    // The child of a blank may have inherited the user namespace of its process. It can never leave another one.
    let own = traits.users.last().and_then(|users| kit.common.namespace(users.id));
    let is_inside = own.is_some_and(|own| is_in(tracee, "user", own).unwrap_or(false));
    if !is_inside {
        let nests = of(Pid(1), "user", kit);
        nests
            .and_then(|nests| join(tracee, "user", nests, kit))
            .map_err(refused(pid, "user"))?;
    }
    for kind in CarriedKind::ALL {
        enter(tracee, kind, traits, kit).map_err(refused(pid, kind.name()))?;
    }
    of(traits.for_children.init.unwrap_or(pid), "pid", kit)
        .and_then(|theirs| join(tracee, "pid_for_children", theirs, kit))
        .map_err(refused(pid, "PID"))?;
    match !is_inside && traits.clock_owners.iter().any(|it| traits.is_within(*it)) {
        true => Ok(()),
        false => unshare_clocks(tracee, traits).map_err(refused(pid, "time")),
    }
}

/// Makes the time namespace for the children of a process, if it has one.
pub(super) fn unshare_clocks(tracee: &Tracee, traits: &Traits) -> io::Result<()> {
    let Some(lead_ns) = traits.for_children.clocks_ns else {
        return Ok(());
    };
    unshare(tracee, LinkNameSpaceType::Time)?;
    clocks::advance(&ProcDir::process(tracee.host), lead_ns)
}

/// The first member of a cgroup namespace makes it. So its control group is the root.
fn enter(tracee: &Tracee, kind: CarriedKind, traits: &Traits, kit: &mut Kit<'_>) -> io::Result<()> {
    let wanted = match traits.own(kind).map(|id| (id, kit.common.namespace(id))) {
        None => of(Pid(1), kind.entry(), kit)?,
        Some((_, Some(made))) => made.try_clone()?,
        // It waits until the blank is in its owner.
        Some((_, None)) if traits.cgroup_owner().is_some() && !tracee.has_own_users() => return Ok(()),
        Some((id, None)) => {
            unshare(tracee, kind.flag())?;
            kit.common.namespaces.insert(id, of(tracee.pid, kind.entry(), kit)?);
            return Ok(());
        }
    };
    join(tracee, kind.entry(), wanted, kit)
}

pub(super) fn of(pid: Pid, entry: &str, kit: &Kit<'_>) -> io::Result<File> {
    File::open(ProcDir::process((kit.host_of)(pid).ok_or(io::ErrorKind::NotFound)?).path(&format!("ns/{entry}")))
}

pub(super) fn unshare(tracee: &Tracee, kind: LinkNameSpaceType) -> io::Result<()> {
    let mut script = Script::new(&tracee.foothold.arena);
    script.call("unshare", nr::UNSHARE, &[kind as u64]);
    script.run(&tracee.leader).map(drop).map_err(io::Error::other)
}

fn is_in(tracee: &Tracee, entry: &str, namespace: &File) -> io::Result<bool> {
    let present = fs::metadata(ProcDir::process(tracee.host).path(&format!("ns/{entry}")))?;
    Ok(namespace.metadata()?.ino() == present.ino())
}

fn join(tracee: &Tracee, entry: &str, wanted: File, kit: &Kit<'_>) -> io::Result<()> {
    if is_in(tracee, entry, &wanted)? {
        return Ok(());
    }
    kit.install(
        tracee,
        vec![Wanted {
            fd: Arc::new(wanted.into()),
            number: NUMBER,
            close_on_exec: true,
        }],
    )
    .map_err(io::Error::other)?;
    let mut script = Script::new(&tracee.foothold.arena);
    script.call("setns", nr::SETNS, &[NUMBER as u64, 0]);
    script.call("close", nr::CLOSE, &[NUMBER as u64]);
    script.run(&tracee.leader).map(drop).map_err(io::Error::other)
}

/// Begins the kernel's file systems of a process's mounts, by fsopen(2). They show the namespaces of the caller, so `thread`
/// must be in the right PID namespace. The result has one place for each file system of the table.
pub fn open_file_systems(
    thread: &Stopped,
    plan: &Plan,
    common: &Common,
    init: &ProcDir,
) -> io::Result<Vec<Option<OwnedFd>>> {
    let open = |name: &str| {
        let kind = match name {
            "proc" => return open_proc(thread),
            "sysfs" => CarriedKind::Network,
            _ => CarriedKind::Ipc,
        };
        let (nests, own) = (
            File::open(kind.path(init))?,
            plan.image.traits.own(kind).and_then(|id| common.namespace(id)),
        );
        in_namespace(own.unwrap_or(&nests).as_fd(), kind.flag(), || {
            Ok(fsopen(name, FsOpenFlags::FSOPEN_CLOEXEC)?)
        })
    };
    plan.mounts
        .iter()
        .flat_map(|it| it.kernel_kinds())
        .map(|kind| kind.map(open).transpose())
        .collect()
}

fn open_proc(thread: &Stopped) -> io::Result<OwnedFd> {
    let at = syscall_instruction(&ProcDir::process(thread.tid())).map_err(io::Error::other)?;
    let call = |number, argument| match thread.inject(at, number, [argument, 0, 0, 0, 0, 0])? {
        error @ ..0 => Err(io::Error::from_raw_os_error(-error as i32)),
        answer => Ok(answer),
    };
    let place = thread.registers()?.rsp - 1024;
    vmcopy::write(&vmcopy::open_mem_writable(thread.tid())?, place, b"proc\0")?;
    let number = call(nr::FSOPEN, place)?;
    let context = take_descriptor(thread.tid(), number as i32);
    call(nr::CLOSE, number as u64).and(context)
}
