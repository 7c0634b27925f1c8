//! Cuts the [forked memory](dunlin_process::memory::forked) in a blank down to what its process has of it.

use super::{MADV_DONTNEED, add_advice};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::memory::edits::PageStore;
use dunlin_process::memory::forked::{ForkedArea, ForkedFiles, Inherited};
use dunlin_process::memory::runs::{Run, are_sound, both, joined, overlaps, without};
use dunlin_process::space::{Mapping, Space};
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
    /// The mappings of files that the task has besides.
    pub files: Option<&'a ForkedFiles>,
    /// Whether a fork has made the task.
    pub is_copy: bool,
}

/// Keeps the mappings with inherited pages. All other pages go, for they may be secrets of a relative. The caller must
/// overwrite those of `file_pages` that differ.
pub fn inherit(
    pid: Pid,
    thread: &Stopped,
    foothold: &Foothold,
    (space, file_pages): (&Space, &PageStore),
    Forked {
        areas,
        inherited,
        files,
        is_copy,
    }: Forked<'_>,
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
    let runs = |all: &[&Mapping]| Vec::from_iter(all.iter().map(|m| run(m.start, m.end)));
    let anonymous = Vec::from_iter(space.mappings.iter().filter(|m| ForkedArea::of(m).is_some_and(is_kept)));
    let of_files = Vec::from_iter(
        space
            .mappings
            .iter()
            .filter(|m| files.is_some_and(|it| it.has(m, space))),
    );
    let held = runs(&Vec::from_iter(files.iter().flat_map(|it| &it.space.mappings)));
    let written = files.iter().flat_map(|it| it.pages.keys().copied());
    let foreign = joined(written.filter(|address| !file_pages.contains_key(address)));
    let (mut mappings, file_mappings) = (runs(&anonymous), runs(&of_files));
    let steps = [
        ("munmap", nr::MUNMAP, without(&mapped, &mappings), 0),
        ("munmap", nr::MUNMAP, without(&held, &file_mappings), 0),
        ("madvise", nr::MADVISE, without(&mappings, inherited), MADV_DONTNEED),
        ("madvise", nr::MADVISE, both(&foreign, &file_mappings), MADV_DONTNEED),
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
    for mapping in anonymous.into_iter().chain(of_files) {
        script = with_room(script)?;
        // This also fails if the task lacks the memory.
        let arguments = [
            mapping.start,
            mapping.end - mapping.start,
            u64::from(mapping.protection),
        ];
        script.call("mprotect", nr::MPROTECT, &arguments);
        add_advice(&mut script, mapping);
    }
    script.run(thread).during(pid, STEP)?;
    let pages = both(&mappings, inherited);
    mappings.extend(file_mappings);
    mappings.sort_unstable();
    Ok(Inherited {
        mappings,
        pages,
        is_copy,
    })
}
