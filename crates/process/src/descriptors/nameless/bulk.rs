//! Sends the content of large files behind their plan, in parts. So no frame limits their size, and the destination has
//! each byte only once.

use super::NamelessFile;
use super::make::restore_attributes;
use crate::descriptors::Common;
use crate::files::FileId;
use crate::memory::contents::{self, Extent};
use serde::{Deserialize, Serialize};
use std::io;

/// The most bytes of a part. A file with less content stays in its plan.
const PART_BYTES: usize = 1 << 20;

/// Some content of a file.
#[derive(Debug, Serialize, Deserialize)]
pub struct FilePart {
    file: FileId,
    extent: Extent,
}

/// The content that was taken out of a plan.
#[derive(Default)]
pub struct Bulk(Vec<(FileId, Vec<Extent>)>);

impl Bulk {
    /// Takes the content of the large files. The plan then describes them as holes.
    pub fn take(files: &mut [NamelessFile]) -> Bulk {
        let all = files
            .iter_mut()
            .filter_map(|file| Some((file.id, file.contents.as_mut()?)));
        let large = all.filter(|(_, extents)| contents::bytes_of(extents) > PART_BYTES as u64);
        Bulk(large.map(|(id, extents)| (id, std::mem::take(extents))).collect())
    }

    /// Undoes [`Bulk::take`], for the comparison in the freeze.
    pub fn put_back(self, files: &mut [NamelessFile]) {
        for (id, extents) in self.0 {
            if let Some(file) = files.iter_mut().find(|file| file.id == id) {
                file.contents = Some(extents);
            }
        }
    }

    /// The number of parts.
    pub fn count(&self) -> u64 {
        self.chunks().count() as u64
    }

    /// The parts. Each is copied when it is needed.
    pub fn parts(&self) -> impl Iterator<Item = FilePart> {
        self.chunks().map(|(file, offset, bytes)| FilePart {
            file,
            extent: Extent {
                offset,
                bytes: bytes.to_vec(),
            },
        })
    }

    fn chunks(&self) -> impl Iterator<Item = (FileId, u64, &[u8])> {
        let extents = self
            .0
            .iter()
            .flat_map(|(id, extents)| extents.iter().map(|extent| (*id, extent)));
        extents.flat_map(|(id, extent)| {
            let offsets = (extent.offset..).step_by(PART_BYTES);
            offsets
                .zip(extent.bytes.chunks(PART_BYTES))
                .map(move |(offset, bytes)| (id, offset, bytes))
        })
    }
}

impl FilePart {
    /// Writes this to its file, which was made for the process with these `files`.
    pub fn write(&self, files: &[NamelessFile], common: &Common) -> io::Result<()> {
        let end = self.extent.offset.saturating_add(self.extent.bytes.len() as u64);
        let planned = files.iter().find(|file| file.id == self.file && end <= file.length);
        let (planned, made) = planned
            .zip(common.nameless.0.get(&self.file))
            .ok_or(io::ErrorKind::InvalidData)?;
        contents::add(&made.file, &self.extent)?;
        // A write changes the times, and removes file capabilities.
        restore_attributes(&made.file, planned)
    }
}
