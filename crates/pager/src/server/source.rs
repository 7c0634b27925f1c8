//! Where the pages of an image are: in the memory of a process, or on a disk.

use super::ServeError;
use super::image::Image;
use super::stored::StoredPages;
use dunlin_proto::ids::ImageId;
use dunlin_sys::PAGE;
use std::sync::Arc;

/// The methods are those of [`Image`].
pub(super) enum Source {
    Memory(Box<Image>),
    Disk(ImageId, StoredPages),
}

impl Source {
    pub(super) fn memory(&self) -> Option<&Image> {
        match self {
            Source::Memory(image) => Some(image),
            Source::Disk(..) => None,
        }
    }

    pub(super) fn present(&self, start: u64, want: u64) -> Result<u64, ServeError> {
        match self {
            Source::Memory(image) => image.present(start, want),
            Source::Disk(_, pages) => Ok(pages.present(start) & want),
        }
    }

    pub(super) fn read(&self, start: u64, pages: u64, into: &mut [u8]) -> Result<(), ServeError> {
        match self {
            Source::Memory(image) => image.read(start, pages, into),
            Source::Disk(id, stored) => stored
                .read(start, pages, into)
                .map_err(|source| ServeError::Unreadable {
                    image: *id,
                    address: start,
                    source,
                }),
        }
    }

    pub(super) fn scan(
        &self,
        start: u64,
        pages: u64,
        mut part: impl FnMut(&[(u64, u64)], u64, bool) -> Result<(), ServeError>,
        part_ranges: usize,
    ) -> Result<(), ServeError> {
        let stored = match self {
            Source::Memory(image) => return image.scan(start, pages, part, part_ranges),
            Source::Disk(_, stored) => stored,
        };
        let end = start + pages * PAGE;
        let all = stored.content(start, end);
        let mut rest = &all[..];
        while let Some((ranges, later @ [(next, _), ..])) = rest.split_at_checked(part_ranges) {
            part(ranges, *next, false)?;
            rest = later;
        }
        part(rest, end, true)
    }
}

/// Reads an image of a frozen process, to store it.
pub struct ImageReader(pub(super) Arc<Source>);

impl ImageReader {
    /// The ranges that have content, as start and end.
    pub fn content(&self) -> Result<Vec<(u64, u64)>, ServeError> {
        let mut all = Vec::new();
        for (start, end) in self.0.memory().map(Image::ranges).unwrap_or_default() {
            let note = |ranges: &[(u64, u64)], _, _| {
                all.extend(ranges);
                Ok(())
            };
            self.0.scan(start, (end - start) / PAGE, note, usize::MAX)?;
        }
        Ok(all)
    }

    /// Fills `into` with some of the 64 pages from `start` on, one for each bit.
    pub fn read(&self, (start, pages): (u64, u64), into: &mut [u8]) -> Result<(), ServeError> {
        self.0.read(start, pages, into)
    }
}
