//! Captures small anonymous shared memory, and System V shared memory. One process of a move brings the content for all.

use dunlin_process::descriptors::met::Met;
use dunlin_process::hint::Hint;
use dunlin_process::image::{SegmentContents, SharedBytes};
use dunlin_process::memory::contents::{self, Contents, Extent};
use dunlin_process::memory::shared::Memory;
use dunlin_process::memory::{shared, system_v};
use dunlin_process::obstacle;
use dunlin_process::space::{MappingKind, Space};
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::shared::NAME;
use std::fs::File;
use std::io;

/// Reports shared memory that is to travel with the process, although a process that stays or another node uses it, too.
pub fn look(pid: Pid, space: &Space, around: &Surroundings<'_>, obstacles: &mut Vec<Obstacle>) {
    for mapping in &space.mappings {
        let (memory, other, name) = match (mapping.kind, mapping.kind.shared_memory()) {
            (MappingKind::SystemV(segment), _) => {
                let other = around.maps_outside(shared::SYSTEM_V, segment.id as u64);
                (Memory::SystemV(segment.id), other, &b"System V shared memory"[..])
            }
            (_, Some(inode)) => (
                Memory::Anonymous(inode),
                around.maps_outside(shared::ANONYMOUS, inode),
                NAME,
            ),
            (_, None) => continue,
        };
        let other = match other {
            Ok(other) => other,
            Err(unread) => return obstacles.push(unread.obstacle(pid)),
        };
        let why = match other {
            Some(other) => format!("process {other}, which stays here, shares this memory"),
            None if around.segment(memory).is_some() => "another node has just begun to use this memory".into(),
            None => continue,
        };
        let hint = Hint::OrTree("try again", "move the whole tree (--tree)");
        obstacles.push(around.unless_new_child(
            Obstacle {
                is_passing: around.may_split() || other.is_none(),
                ..obstacle::mapping(pid, (mapping.start, mapping.end), name, why, hint)
            },
            None,
        ));
    }
}

/// Reads the content of all small anonymous shared memory that no other process of the move has returned yet. The processes
/// must be frozen.
pub fn read(dir: &ProcDir, space: &Space, met: &mut Met) -> io::Result<Vec<SharedBytes>> {
    let mut all = Vec::new();
    for mapping in &space.mappings {
        if let MappingKind::SharedMemory { memory, length, .. } = mapping.kind
            && met.is_first(memory)
        {
            let extents = contents::read(open(dir, mapping.start, mapping.end)?, length)?.ok_or(TOO_LARGE)?;
            let part = |Extent { offset, bytes }| SharedBytes { memory, offset, bytes };
            all.extend(extents.into_iter().map(part));
        }
    }
    Ok(all)
}

/// Reads the content of all System V shared memory that no other process of the move has returned yet. Of what is in `planned`,
/// the earlier result, only the changes are returned.
pub fn read_segments(
    dir: &ProcDir,
    space: &Space,
    planned: &[SegmentContents],
    met: &mut Met,
) -> io::Result<Vec<SegmentContents>> {
    let mut all = Vec::new();
    for (start, end, segment) in system_v::attached(&space.mappings) {
        let memory = system_v::memory_of(segment);
        if !met.is_first(memory) {
            continue;
        }
        let file = open(dir, start, end)?;
        let planned = planned.iter().find(|planned| planned.memory == memory);
        let contents = match planned.map(|planned| &planned.contents) {
            Some(Contents::Whole(before)) => match contents::compare(&file, segment.bytes, before)?.ok_or(TOO_LARGE)? {
                changes if changes.is_empty() => continue,
                changes => Contents::Changed(changes),
            },
            _ => Contents::Whole(contents::read(&file, segment.bytes)?.ok_or(TOO_LARGE)?),
        };
        all.push(SegmentContents { memory, contents });
    }
    Ok(all)
}

const TOO_LARGE: io::ErrorKind = io::ErrorKind::FileTooLarge;

/// Opens the memory behind a mapping.
fn open(dir: &ProcDir, start: u64, end: u64) -> io::Result<File> {
    File::open(dir.path(&format!("map_files/{start:x}-{end:x}")))
}
