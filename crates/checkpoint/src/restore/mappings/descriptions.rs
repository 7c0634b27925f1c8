//! Makes a mapping again through the descriptor by which the program had made it. See [`MappedDescription`].
//!
//! A process that returns gets that description only in the freeze.

use super::{add_mapping, free_numbers};
use crate::restore::Blank;
use dunlin_process::descriptors::nameless::Origin;
use dunlin_process::descriptors::{DescriptionKind, Files, Kit};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::MappedDescription;
use dunlin_process::space::{Mapping, MappingKind, Space};
use dunlin_process::tracee::install::Wanted;
use dunlin_process::{locks, obstacle};
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::nr;
use dunlin_sys::script::Script;
use rustix::fs::SealFlags;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const STEP: &str = "mapping files through their descriptors";

/// `all` are the blanks of the move. The pages of the essence must be written afterwards.
pub fn rejoin(blank: &Blank, wanted: &[MappedDescription], all: &[Blank], kit: &Kit<'_>) -> Result<(), RestoreError> {
    let (tracee, space) = (&blank.tracee, &blank.image.space);
    let (mut due, mut borrowed) = (Vec::new(), BTreeMap::new());
    for it in wanted {
        let (pid, mut number) = it.descriptor;
        let holder = all.iter().find(|it| it.tracee.pid == pid);
        let Some((mapping, holder)) = space.mapping_at(it.start).zip(holder) else {
            continue;
        };
        // Its written pages would be copied in the freeze, and forked processes would share them no more.
        if !it.is_locked && blank.file_pages.range(mapping.start..mapping.end).next().is_some() {
            continue;
        }
        if !fits(mapping, space, holder.files(), number) {
            if it.is_locked {
                let why = "it keeps a lock of its file, and cannot be made again through the locked descriptor";
                let refused = obstacle::mapping(tracee.pid, (mapping.start, mapping.end), b"", why, "unlock the file");
                return Err(RestoreError::Obstacles(vec![refused]));
            }
            continue;
        }
        if pid != tracee.pid {
            number = match borrowed.entry(it.descriptor) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(place) => *place.insert(borrow(blank, holder, number, kit)?),
            };
        }
        due.push((mapping, number));
    }
    remake(blank, &due, borrowed.values().min().copied())?;
    match borrowed.is_empty() {
        true => Ok(()),
        // The close has released its record locks of those files.
        false => locks::take_unshared(tracee, blank.files()),
    }
}

/// Makes each mapping again through the descriptor with that number. Then closes all descriptors from `first_lent` on.
pub(super) fn remake(blank: &Blank, due: &[(&Mapping, i32)], first_lent: Option<i32>) -> Result<(), RestoreError> {
    let tracee = &blank.tracee;
    let mut script = Script::new(&tracee.foothold.arena);
    for &(mapping, number) in due {
        if !script.has_room() {
            tracee.run(tracee.host, script, STEP)?;
            script = Script::new(&tracee.foothold.arena);
        }
        script.call("munmap", nr::MUNMAP, &[mapping.start, mapping.end - mapping.start]);
        add_mapping(&mut script, mapping, |_| number);
    }
    if let Some(first) = first_lent {
        script.call("close_range", nr::CLOSE_RANGE, &[first as u64, u64::from(u32::MAX), 0]);
    }
    if !due.is_empty() {
        tracee.run(tracee.host, script, STEP)?;
    }
    let copied = due.iter().filter(|it| it.0.kind.is_copied());
    for (address, bytes) in copied.flat_map(|(it, _)| blank.file_pages.range(it.start..it.end)) {
        let written = blank.memory.write_all_at(bytes, *address);
        written.during(tracee.pid, "writing pages of file mappings")?;
    }
    Ok(())
}

/// Gives a blank the descriptor of another.
fn borrow(blank: &Blank, holder: &Blank, number: i32, kit: &Kit<'_>) -> Result<i32, RestoreError> {
    let copy = take_descriptor(holder.tracee.host, number).during(blank.tracee.pid, STEP)?;
    lend(blank, Arc::new(copy), kit)
}

/// Gives a blank a descriptor above its own. Returns the number.
pub(super) fn lend(blank: &Blank, fd: Arc<OwnedFd>, kit: &Kit<'_>) -> Result<i32, RestoreError> {
    let pid = blank.tracee.pid;
    let wanted = Wanted {
        fd,
        number: free_numbers(blank.tracee.host).during(pid, STEP)?,
        close_on_exec: true,
    };
    let number = wanted.number;
    kit.install(&blank.tracee, vec![wanted]).map(|()| number)
}

/// Whether a descriptor shows the pages that the mapping has now.
fn fits(mapping: &Mapping, space: &Space, files: &Files, number: i32) -> bool {
    let file = mapping.kind.file().map(|it| &space.files[it as usize]);
    match (files.at(number).map(|it| &it.kind), file) {
        // A description with a shared offset can be in a view, while its file is mapped from a shared file system.
        (Some(DescriptionKind::Served(_)), Some(file)) => file.numbered().is_some() || file.carried.is_some(),
        (Some(DescriptionKind::Named(_)), Some(file)) => file.carried.is_none(),
        (Some(DescriptionKind::Nameless(_)), Some(file)) => file.carried.is_some(),
        (Some(DescriptionKind::Nameless(id)), None) => {
            let forbidden = (SealFlags::WRITE | SealFlags::FUTURE_WRITE).bits();
            let mut origins = files.nameless.iter().filter(|it| it.id == id.0).map(|it| &it.origin);
            matches!(mapping.kind, MappingKind::CarriedFile { .. })
                && !origins.any(|it| matches!(it, Origin::Memory { seals, .. } if seals & forbidden != 0))
        }
        _ => false,
    }
}
