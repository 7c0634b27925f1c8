//! Has the permits of mapped files follow the processes of a move. One node at a time maps a file of a file root for writing.

use super::held::Holding;
use crate::descriptors::DescriptionKind;
use crate::files::{FileRef, FileRoot};
use crate::obstacle::{obstacle, passing};
use crate::space::MappingKind;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{Pid, Slot};
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::io;

/// A file that the processes have mapped for writing, or could map so.
struct Mappable<'a> {
    pid: Pid,
    file: &'a FileRef,
    /// Those with O_RDWR that no other process has.
    descriptions: Vec<u64>,
    is_mapped: bool,
}

/// For blanks that have their descriptors and mappings. `from` is the source of the move.
pub fn take_permits<'a>(root: &dyn FileRoot, from: Slot, all: &[Holding<'a>]) -> Result<(), Box<Obstacle>> {
    let mut files = BTreeMap::new();
    let mut note = |pid, file: &'a FileRef, description: Option<u64>, is_mapped| {
        let Some(number) = file.served else { return };
        let descriptions = Vec::new();
        let known = files.entry(number).or_insert(Mappable {
            pid,
            file,
            descriptions,
            is_mapped,
        });
        known.descriptions.extend(description);
        known.is_mapped |= is_mapped;
    };
    for process in all {
        for description in &process.files.descriptions {
            if let DescriptionKind::Served(served) = &description.kind
                && OFlags::from_bits_retain(description.flags).contains(OFlags::RDWR)
                && served.shared_at.is_none_or(|node| root.node() == Some(node))
            {
                note(
                    process.pid,
                    &served.file,
                    served.opening.filter(|_| served.shared_at.is_none()),
                    false,
                );
            }
        }
        for mapping in &process.space.mappings {
            if let MappingKind::SharedFile {
                file, writable: true, ..
            } = mapping.kind
                && let Some(file) = process.space.files.get(file as usize)
            {
                note(process.pid, file, None, true);
            }
        }
    }
    for (number, it) in files {
        root.take_permit(from, number, it.descriptions, it.is_mapped).map_err(|error| {
            let (why, hint) = match error.kind() {
                io::ErrorKind::ResourceBusy => (
                    "the process could map it for writing, and another node has it mapped so".into(),
                    "try again when either program has closed the file, or choose a node that does not have the file",
                ),
                _ => (format!("its node does not let the destination map it: {error}"), "try again"),
            };
            passing(obstacle(it.pid, "file", it.file.as_path().display(), why, hint))
        })?;
    }
    Ok(())
}
