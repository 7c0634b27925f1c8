//! Cuts the [forked memory](dunlin_process::memory::forked) in a blank down to what its process has of it.

use super::{MADV_DONTNEED, add_advice};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::memory::forked::{ForkedArea, Inherited, READ_WRITE};
use dunlin_process::memory::runs::{Run, are_sound, both, overlaps, without};
use dunlin_process::space::Mapping;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use dunlin_sys::{PAGE, nr};

/// The forked memory of a task that is to become a process.
#[derive(Debug, Clone, Copy, Default)]
pub struct Forked<'a> {
    /// What the task has mapped.
    pub areas: &'a [ForkedArea],
    /// The pages whose content is that of the process.
    pub inherited: &'a [Run],
}

/// Keeps the mappings with inherited pages. All other pages go, for they may be secrets of a relative.
pub fn inherit(
    pid: Pid,
    thread: &Stopped,
    foothold: &Foothold,
    all: &[Mapping],
    Forked { areas, inherited }: Forked<'_>,
) -> Result<Inherited, RestoreError> {
    const STEP: &str = "keeping its forked memory";
    if areas.is_empty() {
        return Ok(Inherited::default());
    }
    let run = |start: u64, end: u64| (start, (end - start) / PAGE);
    let mapped: Vec<Run> = areas.iter().map(|area| run(area.start, area.end)).collect();
    if !are_sound(&mapped) || !are_sound(inherited) {
        let why = "its forked memory is out of order";
        return Err(RestoreError::Unsound { pid, why });
    }
    let is_kept = |it: ForkedArea| {
        let area = areas.get(areas.partition_point(|area| area.end <= it.start));
        area.is_some_and(|area| area.has(it.start, it.end - it.start) && area.is_unreserved == it.is_unreserved)
            && overlaps(inherited, it.start, it.end)
    };
    let kept: Vec<&Mapping> = all.iter().filter(|m| ForkedArea::of(m).is_some_and(is_kept)).collect();
    let mappings: Vec<Run> = kept.iter().map(|m| run(m.start, m.end)).collect();
    let steps = [
        ("munmap", nr::MUNMAP, without(&mapped, &mappings), 0),
        ("madvise", nr::MADVISE, without(&mappings, inherited), MADV_DONTNEED),
        // This changes nothing, and fails if the task lacks the memory.
        ("mprotect", nr::MPROTECT, mappings.clone(), READ_WRITE),
    ];
    let with_room = |script| match Script::has_room(&script) {
        true => Ok(script),
        false => script
            .run(thread)
            .during(pid, STEP)
            .map(|_| Script::new(&foothold.arena)),
    };
    let mut script = Script::new(&foothold.arena);
    for (name, number, runs, how) in steps {
        for (start, pages) in runs {
            script = with_room(script)?;
            script.call(name, number, &[start, pages * PAGE, how]);
        }
    }
    for mapping in kept {
        script = with_room(script)?;
        add_advice(&mut script, mapping);
    }
    script.run(thread).during(pid, STEP)?;
    let pages = both(&mappings, inherited);
    Ok(Inherited { mappings, pages })
}
