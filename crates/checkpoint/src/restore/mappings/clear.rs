//! Empties the address space of a blank, and moves the kernel's own mappings to where the process had them.

use super::origin;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::Plan;
use dunlin_process::memory::forked::Inherited;
use dunlin_process::obstacle::mapping as obstacle_of;
use dunlin_process::space::{KernelMapping, Mapping, MappingKind};
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::nr;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;

const MREMAP_TO: u64 = 3;

/// Removes all mappings of a blank but the loop, the inherited ones and the kernel's. The kernel's are moved to where
/// the process had them, unless a bridge comes there.
pub fn clear(
    pid: Pid,
    host: i32,
    thread: &Stopped,
    foothold: Foothold,
    plan: &Plan,
    inherited: &Inherited,
) -> Result<Foothold, RestoreError> {
    let space = &plan.image.space;
    let text = ProcDir::process(host)
        .bytes("maps")
        .during(pid, "reading the blank's mappings")?;
    let old = maps::parse(&text).during(pid, "reading the blank's mappings")?;
    let hole = foothold.range();
    let kernel: Vec<(KernelMapping, &maps::Mapping)> = old
        .iter()
        .filter_map(|m| kernel_kind(&m.name).map(|kind| (kind, m)))
        .collect();
    let mut script = Script::new(&foothold.arena);
    for m in &old {
        let ours = m.start >= hole.0 && m.end <= hole.1 || inherited.overlaps(m.start, m.end);
        if !ours && kernel_kind(&m.name).is_none() && m.name != b"[vsyscall]" {
            script.call("munmap", nr::MUNMAP, &[m.start, m.length()]);
        }
    }
    // Move them aside first, because old and new places may overlap. The gap around the loop is three times its size.
    let (aside, _) = origin::aside(&foothold);
    let first = kernel.first().map_or(0, |(_, m)| m.start);
    // With a bridge they stay there. They keep their distances, because the code finds its data by them.
    let block = match origin::foreign(pid, &plan.origin)? {
        Some(_) => Some(aside),
        None => plan.origin.vdso.as_ref().map(|known| known.start),
    };
    let mut places = Vec::new();
    for (kind, m) in &kernel {
        let wanted = space.mappings.iter().find(|w| w.kind == MappingKind::Kernel(*kind));
        let place = match (block, wanted) {
            (Some(block), _) => block + (m.start - first),
            (None, Some(wanted)) if wanted.end - wanted.start == m.length() => wanted.start,
            (None, Some(wanted)) => return Err(other_kernel(pid, wanted)),
            // The process had unmapped it.
            (None, None) if *kind != KernelMapping::Vdso => {
                script.call("munmap", nr::MUNMAP, &[m.start, m.length()]);
                continue;
            }
            (None, None) => continue,
        };
        let between = aside + (m.start - first);
        script.call(
            "mremap",
            nr::MREMAP,
            &[m.start, m.length(), m.length(), MREMAP_TO, between],
        );
        places.push((*m, between, place));
    }
    for wanted in space.mappings.iter().filter(|_| block.is_none()) {
        if let MappingKind::Kernel(kind) = wanted.kind
            && !kernel.iter().any(|(k, _)| *k == kind)
        {
            return Err(other_kernel(pid, wanted));
        }
    }
    for (m, between, place) in places.iter().filter(|(_, between, place)| between != place) {
        script.call(
            "mremap",
            nr::MREMAP,
            &[*between, m.length(), m.length(), MREMAP_TO, *place],
        );
    }
    script.run(thread).during(pid, "clearing the blank")?;
    let Foothold { arena, syscall_at } = foothold;
    let code = places.iter().find(|(m, ..)| m.name == b"[vdso]");
    let syscall_at = code.map_or(syscall_at, |(m, _, place)| syscall_at - m.start + place);
    Ok(Foothold { arena, syscall_at })
}

fn kernel_kind(name: &[u8]) -> Option<KernelMapping> {
    match name {
        b"[vdso]" => Some(KernelMapping::Vdso),
        b"[vvar]" => Some(KernelMapping::Vvar),
        b"[vvar_vclock]" => Some(KernelMapping::VvarClock),
        _ => None,
    }
}

fn other_kernel(pid: Pid, wanted: &Mapping) -> RestoreError {
    RestoreError::Obstacles(vec![obstacle_of(
        pid,
        (wanted.start, wanted.end),
        b"[vdso]",
        "the destination's kernel has another vDSO",
        "install this version of dunlin on the source",
    )])
}
