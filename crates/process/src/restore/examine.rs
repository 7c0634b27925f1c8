//! Finds out what would keep a plan from being restored on this node.

use crate::descriptors::DescriptionKind;
use crate::descriptors::file::{self, NamedKind};
use crate::files::{FileError, FileRef, NestFiles, Use};
use crate::image::Plan;
use crate::image::space::MappingKind;
use crate::memory::{hugepages, space};
use dunlin_proto::control::Obstacle;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::OFlags;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;

const O_ACCMODE: u32 = 0o3;

/// Returns the obstacles that the files and the kernel of this node show.
pub fn examine(plan: &Plan, files: &NestFiles<'_>) -> Vec<Obstacle> {
    let pid = plan.image.lineage.pid;
    let space = &plan.image.space;
    let mut obstacles = Vec::new();
    if let Some((size, wanted, free)) = hugepages::missing(&space.mappings) {
        obstacles.push(crate::obstacle::obstacle(
            pid,
            "memory",
            format_args!("huge pages of {} KiB", size >> 10),
            format!("the program has {wanted} of them, and the destination has {free} free"),
            "raise vm.nr_hugepages on the destination (sysctl)",
        ));
    }
    let rights = plan.image.traits.rights();
    let mut say = |file: &FileRef, looked: Result<OwnedFd, FileError>| {
        if let Err(error) = looked {
            let obstacle = file::missing(pid, file, &error);
            if !obstacles.contains(&obstacle) {
                obstacles.push(obstacle);
            }
        }
    };
    for directory in [&plan.image.traits.root, &plan.image.traits.cwd] {
        say(directory, files.enter(directory, &rights));
    }
    let mut look = |file: &FileRef, flags: OFlags, how: Use| say(file, files.open(file, flags, how, &rights));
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
            say(&file.file, file.open(OFlags::from_bits_retain(flags), &rights, files));
        }
    }
    obstacles.extend(
        plan.image
            .files
            .nameless
            .iter()
            .filter_map(|file| file.taken(pid, files)),
    );
    if vdso_here().is_some_and(|hash| hash != space.vdso_hash) {
        obstacles.push(crate::obstacle::obstacle(
            pid,
            "kernel",
            "the vDSO",
            "the destination's kernel has another one, and the program's code points into it",
            "run the same kernel build on both nodes",
        ));
    }
    obstacles
}

/// The hash of the vDSO, which is the same for every process of this machine. It is computed once, because finding the
/// vDSO takes time in proportion to this process's mappings.
fn vdso_here() -> Option<[u8; 32]> {
    static HASH: OnceLock<[u8; 32]> = OnceLock::new();
    let own = ProcDir::own();
    let look = || space::listing(&own).and_then(|all| space::vdso_hash(&own, &all)).ok();
    let known = HASH.get().copied().or_else(look)?;
    Some(*HASH.get_or_init(|| known))
}
