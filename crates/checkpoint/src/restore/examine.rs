//! Finds out what would keep a plan from being restored on this node.

use super::anew;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::descriptors::file::{self, NamedKind};
use dunlin_process::files::{FileError, FileRef, NestFiles, Use};
use dunlin_process::image::Plan;
use dunlin_process::labels;
use dunlin_process::machine::vdso;
use dunlin_process::memory::hugepages;
use dunlin_process::space::MappingKind;
use dunlin_process::tracee::clocks;
use dunlin_proto::control::Obstacle;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

const O_ACCMODE: u32 = 0o3;

/// Returns the obstacles that the files and the kernel of this node show. `readable` collects the mapped files that were
/// opened, with the rights for that, so that the processes of a move look for each only once.
pub fn examine(plan: &Plan, files: &NestFiles<'_>, readable: &mut BTreeMap<FileRef, Rights>) -> Vec<Obstacle> {
    let pid = plan.image.lineage.pid;
    let space = &plan.image.space;
    let mut obstacles = Vec::new();
    if let Some((size, wanted, free)) = hugepages::missing(&space.mappings) {
        obstacles.push(dunlin_process::obstacle::obstacle(
            pid,
            "memory",
            format_args!("huge pages of {} KiB", size >> 10),
            format!("the program has {wanted} of them, and the destination has {free} free"),
            "raise vm.nr_hugepages on the destination (sysctl)",
        ));
    }
    let traits = &plan.image.traits;
    let rights = traits.rights();
    // The files of the file root are there if its node answers, and those of a volume come with it.
    let mut say = |file: &FileRef, open: &dyn Fn() -> Result<OwnedFd, FileError>| {
        if file.served.is_none()
            && !file.is_copied()
            && file.carried.is_none()
            && let Err(error) = open()
        {
            let obstacle = file::missing(pid, file, &error);
            if !obstacles.contains(&obstacle) {
                obstacles.push(obstacle);
            }
            return false;
        }
        true
    };
    for directory in [&plan.image.traits.root, &plan.image.traits.cwd] {
        say(directory, &|| files.enter(directory, &rights));
    }
    let mut look = |file: &FileRef, flags: OFlags, how: Use| {
        let is_known = how == Use::Content && readable.get(file) == Some(&rights);
        if !is_known && say(file, &|| files.open(file, flags, how, &rights)) {
            readable.insert(file.clone(), rights.clone());
        }
    };
    look(&space.exe, OFlags::RDONLY, Use::Content);
    for mapping in &space.mappings {
        match mapping.kind {
            MappingKind::PrivateFile { file, .. }
            | MappingKind::SharedFile {
                file, writable: false, ..
            } => {
                if let Some(file) = space.files.get(file as usize) {
                    look(file, OFlags::RDONLY, Use::Content);
                }
            }
            MappingKind::SharedFile {
                file, writable: true, ..
            } => {
                if let Some(file) = space.files.get(file as usize) {
                    look(file, OFlags::RDWR, Use::Identity);
                }
            }
            MappingKind::Anonymous
            | MappingKind::Droppable
            | MappingKind::SharedMemory { .. }
            | MappingKind::LargeSharedMemory { .. }
            | MappingKind::Segment { .. }
            | MappingKind::CarriedFile { .. }
            | MappingKind::SystemV(_)
            | MappingKind::AioRing
            | MappingKind::HugePages { .. }
            | MappingKind::Kernel(_) => {}
        }
    }
    for description in &plan.image.files.descriptions {
        let DescriptionKind::Named(file) = &description.kind else {
            continue;
        };
        // A file in /proc exists as soon as its process does.
        if !description.kind.needs_all_processes() {
            let flags = match file.kind {
                NamedKind::Path => description.flags,
                _ => description.flags & O_ACCMODE,
            };
            say(&file.file, &|| {
                file.open(OFlags::from_bits_retain(flags), &rights, files)
            });
        }
    }
    for description in &plan.image.files.descriptions {
        if let DescriptionKind::Served(served) = &description.kind
            && let Err(error) = served.root(files)
        {
            obstacles.push(file::missing(pid, &served.file, &FileError::Unserved(error)));
        }
        if let DescriptionKind::Unix(socket) = &description.kind
            && let Some(Err(refusal)) = socket.logger.map(|logger| logger.connect(None, pid, &rights, files))
        {
            obstacles.push(*refusal);
        }
    }
    // A program may watch thousands of files, so only one is named.
    let mut watches = plan.image.files.file_watches().filter(|watch| !watch.file.is_copied());
    obstacles.extend(watches.find_map(|watch| Some(*watch.find(pid, &rights, files).err()?)));
    obstacles.extend(
        plan.image
            .files
            .nameless
            .iter()
            .filter_map(|file| file.taken(pid, files)),
    );
    // The source sends its vDSO unless this node had the same one when it was asked.
    if plan.origin.vdso.is_none() && vdso::here().is_ok_and(|here| here.hash() != space.vdso_hash) {
        obstacles.push(dunlin_process::obstacle::obstacle(
            pid,
            "kernel",
            "the vDSO",
            "the destination's kernel has another one, and the program's code points into it",
            "try again",
        ));
    }
    obstacles
}

/// Returns the obstacles that show in the surrogate of a process, which is to become the process again. `host` is its
/// PID on this machine.
pub fn examine_surrogate(plan: &Plan, host: i32) -> Vec<Obstacle> {
    let (pid, dir) = (plan.image.lineage.pid, ProcDir::process(host));
    // If the surrogate has just ended, the move finds that out.
    let mut obstacles = Vec::from_iter(labels::of(&dir).ok().and_then(|has| other_labels(plan, &has)));
    if !plan.image.lineage.needs_new_task && dir.status().is_ok_and(|status| !anew::may_set_clocks(&status)) {
        // The plan is older than this moment, so the clocks are at least so far behind.
        let now = clocks::clocks(clocks::clock_offsets(&dir));
        obstacles.extend(anew::clocks_behind(
            pid,
            [0, 1].map(|i| plan.clocks_ns[i].saturating_sub(now[i])),
        ));
    }
    obstacles
}

/// Reports that the task for a process has other security labels than the process.
pub(super) fn other_labels(plan: &Plan, has: &[String]) -> Option<Obstacle> {
    let pid = plan.image.lineage.pid;
    labels::changed(pid, format_args!("process {pid}"), plan.labels.as_ref()?, has)
}
