//! Finds out whether a program could start, before `restart` or `run --replace` stops its predecessor.
//!
//! It refuses only what is sure to fail. What it cannot tell is left to the start.

use super::programs::Program;
use crate::launch::{Launch, decode};
use crate::launcher::start_failure;
use crate::node::Node;
use crate::supervisor::Supervisor;
use dunlin_cluster::services::{is_open, place};
use dunlin_cluster::sleep;
use dunlin_peers::failure::{failure, nest_failure, unreachable};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::files::FileRoot;
use dunlin_proto::containers::{Container, ContainerId};
use dunlin_proto::control::{Failure, FailureKind, Inspection, RunSpec};
use dunlin_proto::ids::Slot;
use dunlin_proto::register::Service;
use dunlin_runs::locator::Place;
use dunlin_sys::namespace::in_mounts;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use dunlin_sys::spawn::candidates;
use dunlin_sys::stall::{Subject, Task};
use rustix::fs::{Access, AtFlags, CWD, Mode, OFlags, ResolveFlags, accessat, openat2};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::{CString, OsStr};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A file server may not answer.
const LOOK_UP: Task = Task::within("find program", Duration::from_secs(3));
const CHECKED_WITHIN: Duration = Duration::from_secs(30);
/// What init searches if the environment has no PATH.
const DEFAULT_PATH: &[u8] = b"/usr/local/bin:/usr/bin:/bin";

/// Asks a node whether it could start this program with the file root of `files`.
#[derive(Debug, Serialize, Deserialize)]
struct CheckStart {
    launch: Launch,
    files: Slot,
}

request!(CheckStart, "check start", ());

pub(super) fn serve_peers(node: &Arc<Node>, handlers: &mut RequestHandlers) {
    handlers.add(node, |node, _, request: CheckStart| check_here(node, request));
}

/// Fails unless the node `place` could start this program with the file root of `files`.
pub fn check(node: &Node, launch: &Launch, (place, files): (Slot, Slot)) -> Result<(), Failure> {
    if let Some(Container::New { id, .. }) = launch.spec.container
        && launch.spec.disposable().is_none()
    {
        check_command(node, id)?;
    }
    let launch = launch.clone();
    let request = CheckStart { launch, files };
    let answer = node.tasks.peers.ask_within(place, &request, CHECKED_WITHIN);
    answer.map_err(|error| unreachable(&error))
}

/// Fails unless the warden of a service could start it again.
pub fn check_service(node: &Node, program: &Program, (name, service): (&str, &Service)) -> Result<(), Failure> {
    let peers = &node.tasks.peers;
    let table = peers.members.table();
    if !program.is_running && sleep::node_of_instance(&table.register, service.instance).is_some() {
        let problem = super::health::why_waiting(node, &table, name, service);
        return Err(failure(FailureKind::Other, problem.what, problem.hint.as_deref()));
    }
    if let Some((path, owner)) = Supervisor::awaited_volume(service, &table) {
        let owner = peers.name(owner);
        let message = format!("{name} needs the volume {path}, which {owner} has");
        return Err(failure(FailureKind::Other, message, Some(&format!("start {owner}"))));
    }
    node.policy.supervisor.check_answers(service)?;

    // It starts again where it ends.
    let present = match program
        .running()
        .map(|row| match row.is_asleep {
            true => Ok(Place::At(row.run.origin)),
            false => node.runs.locator.find(row.pid),
        })
        .transpose()?
    {
        Some(Place::Here(_)) => Some(node.slot()),
        Some(Place::At(slot)) => Some(slot),
        Some(Place::Ended { .. } | Place::Nowhere) | None => None,
    };
    let mut ended = service.clone();
    ended.node = present.filter(|slot| is_open(&table, *slot)).unwrap_or(service.node);
    let Some(first_choice) = place(&ended, &table) else {
        let files = peers.name(service.files);
        let (state, hint) = match table.is_living(service.files) {
            true => ("drained", format!("`dunlin drain {files} --undo` opens that node")),
            false => ("off", format!("start {files}")),
        };
        let message = format!("{name} can start only with the files of {files}, which is {state}");
        return Err(failure(FailureKind::Other, message, Some(&hint)));
    };

    // After a failed start, the nodes take turns.
    let launch = decode(&service.launch).map_err(|error| start_failure(&error))?;
    let others = table.nodes.iter().map(|member| member.slot);
    let mut others = others.filter(|slot| is_open(&table, *slot) && (service.is_portable || *slot == service.files));
    match check(node, &launch, first_choice) {
        Err(_) if others.any(|slot| check(node, &launch, (slot, slot)).is_ok()) => Ok(()),
        checked => checked,
    }
}

fn check_here(node: &Node, CheckStart { launch, files }: CheckStart) -> Result<(), Failure> {
    let volume_user = launch.volume_user();
    let Launch { starter, spec, .. } = launch;
    node.policy.launcher.check_open()?;
    let is_afar = files != node.slot() && spec.container.is_none();
    let view = || {
        node.storage
            .roots
            .open_anew(Some(files))?
            .namespace()
            .try_clone_to_owned()
    };
    let view = is_afar.then(view).transpose().map_err(nest_failure)?;
    let mounts = view.as_ref().map(AsFd::as_fd);
    node.storage.volumes.check_start(&spec.volumes, volume_user, mounts)?;
    if spec.container.is_some() {
        return Ok(());
    }

    let own = || File::open(ProcDir::process(node.tasks.nest.init_pid()).path("ns/mnt")).map(OwnedFd::from);
    let mounts = view.map_or_else(own, Ok).map_err(nest_failure)?;
    let subject = Subject::OfUser(starter.uid, dunlin_sys::random());
    let rights = Rights {
        user: starter.uid,
        group: starter.gid,
        groups: starter.groups,
        capabilities: if starter.uid == 0 { u64::MAX } else { 0 },
    };
    let name = node.tasks.config.name.clone();
    let look = move || in_mounts(mounts.as_fd(), || Ok(rights.lend(|| check_files(&spec, &name))?));
    let looked = LOOK_UP.run(subject, look).map_err(|error| nest_failure(error.into()))?;
    looked.map_err(nest_failure)?
}

/// Looks for the directory and the program as the start would, with the mounts and the rights of the calling thread.
fn check_files(spec: &RunSpec, node: &str) -> Result<(), Failure> {
    let fault = |path: &Path| {
        let error = accessat(CWD, path, Access::EXEC_OK, AtFlags::EACCESS).err();
        error.filter(|error| [Errno::NOENT, Errno::NOTDIR, Errno::ACCESS, Errno::LOOP].contains(error))
    };
    let cwd = Path::new(OsStr::from_bytes(&spec.cwd));
    if let Some(error) = fault(&cwd.join(".")) {
        let message = format!("the directory {} on {node}: {error}", cwd.display());
        let hint = "the user must be able to enter it on that node; --cwd names another directory";
        return Err(failure(FailureKind::Other, message, Some(hint)));
    }
    let program = spec.argv.first().map_or(&[][..], Vec::as_slice);
    let search = spec.env.iter().find_map(|entry| entry.strip_prefix(b"PATH="));
    let mut is_denied = false;
    for path in paths_of(program, search.unwrap_or(DEFAULT_PATH), cwd) {
        match fault(&path) {
            None if !path.is_dir() => return Ok(()),
            None | Some(Errno::ACCESS) => is_denied = true,
            Some(_) => {}
        }
    }
    let program = String::from_utf8_lossy(program);
    Err(match is_denied {
        true => failure(
            FailureKind::NotExecutable,
            format!("{program}: permission denied"),
            None,
        ),
        false => failure(
            FailureKind::NotFound,
            format!("{program}: not found"),
            Some(&format!("is it installed on {node}?")),
        ),
    })
}

fn paths_of(program: &[u8], search: &[u8], cwd: &Path) -> Vec<PathBuf> {
    let program = CString::new(program).unwrap_or_default();
    let all = candidates(&program, search).into_iter();
    all.map(|path| cwd.join(OsStr::from_bytes(path.as_bytes()))).collect()
}

/// Fails if neither the files nor the mounts of a container can have its program.
fn check_command(node: &Node, id: ContainerId) -> Result<(), Failure> {
    let mut found = Inspection::default();
    node.policy.containers.read(id)?.describe(&mut found);
    let program = found.argv.into_iter().flatten().next().unwrap_or_default();
    let mut variables = found.env.iter().flatten();
    let Some(search) = variables.find_map(|entry| entry.strip_prefix("PATH=")) else {
        return Ok(());
    };
    let cwd = Path::new("/").join(found.cwd.unwrap_or_default());
    let paths = paths_of(program.as_bytes(), search.as_bytes(), &cwd);
    let is_mounted = |path: &PathBuf| found.volumes.iter().any(|volume| path.starts_with(&volume.point));
    if paths.iter().any(is_mounted) {
        return Ok(());
    }

    let nest = ProcDir::process(node.tasks.nest.init_pid()).path("root");
    let root = dunlin_images::bundle::directory(&nest, id).join("rootfs");
    let is_missing = move || {
        let root = File::open(root).ok()?;
        let lacks = |path: &Path, flags: OFlags| {
            let flags = flags | OFlags::PATH | OFlags::CLOEXEC;
            openat2(&root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT).err() == Some(Errno::NOENT)
        };
        // A link that leads nowhere may lead into a mount.
        let dangles = |path: &Path| lacks(path, OFlags::empty()) && !lacks(path, OFlags::NOFOLLOW);
        let is_absent = |path: &PathBuf| lacks(path, OFlags::empty()) && !path.ancestors().any(dangles);
        Some(paths.iter().all(is_absent))
    };
    match LOOK_UP.run(Subject::Object(id.0), is_missing) {
        Ok(Some(true)) => Err(failure(
            FailureKind::NotFound,
            format!("{program}: not found"),
            Some("does the image have it?"),
        )),
        Ok(Some(false) | None) | Err(_) => Ok(()),
    }
}
