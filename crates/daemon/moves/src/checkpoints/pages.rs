//! The memory of a program in its checkpoint.

use super::content::Earlier;
use super::storing::{Known, Storer};
use dunlin_archive::{Packs, ReadError, Sheet, Span};
use dunlin_pager::server::{Extent, ImageReader, StoredPages};
use dunlin_process::parallel;
use dunlin_proto::ids::{ImageId, Pid};
use memmap2::{Advice, MmapMut};
use serde::{Deserialize, Serialize};
use std::io;

/// The pages of one process, and of the shared memory that its image serves.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredImage {
    pub(crate) id: ImageId,
    pub(crate) pid: Pid,
    pub(crate) sheet: Sheet,
}

/// The memory that a process had in its freeze. The process may run again, because all pages are stored or copied.
pub(crate) enum TakenImage {
    Stored(StoredImage),
    Copied(CopiedImage),
}

/// The pages that a process has written since they were stored. Copying them takes a fraction of the time of storing them.
pub(crate) struct CopiedImage {
    id: ImageId,
    pid: Pid,
    /// All pages with content, and those that are as they were stored.
    spans: Vec<Span>,
    clean: Vec<Span>,
    /// The other pages, each span with its offset in `bytes`.
    copied: Vec<(Span, usize)>,
    bytes: MmapMut,
}

/// Takes the images of frozen processes. Their tracer must run errands meanwhile.
pub(crate) struct ImageTaker<'a> {
    pub(crate) storer: &'a Storer,
    pub(crate) earlier: &'a Earlier,
    /// How many bytes may still be copied. An image that needs more is stored at once.
    pub(crate) room: u64,
}

impl ImageTaker<'_> {
    /// The `clean` pages equal the earlier ones.
    pub(crate) fn take(
        &mut self,
        (id, pid): (ImageId, Pid),
        image: &ImageReader,
        clean: Vec<Span>,
    ) -> io::Result<TakenImage> {
        let spans = Span::cover(image.content().map_err(io::Error::other)?);
        let known = Known(self.earlier.memory.get(&pid), &clean);
        let read = |span: Span, into: &mut [u8]| {
            let outcome = image.read((span.start, span.pages.into()), into);
            outcome.map_err(io::Error::other)
        };
        let wanted = self.storer.wanted(&spans, known);
        let Some(mut bytes) = self.allocate(wanted.iter().map(|span| span.bytes()).sum()) else {
            let sheet = self.storer.sheet(&spans, known, read)?;
            return Ok(TakenImage::Stored(StoredImage { id, pid, sheet }));
        };
        let copied = copy(&wanted, &mut bytes, read)?;
        Ok(TakenImage::Copied(CopiedImage {
            id,
            pid,
            spans,
            clean,
            copied,
            bytes,
        }))
    }

    fn allocate(&mut self, length: usize) -> Option<MmapMut> {
        self.room = self.room.checked_sub(length as u64)?;
        let bytes = MmapMut::map_anon(length).ok()?;
        // With small pages, the faults take longer than the copy. It works without the advice, too.
        let _ = bytes.advise(Advice::HugePage);
        Some(bytes)
    }
}

/// Reads the spans one after the other into `bytes`, on all CPUs. Returns each with its offset.
fn copy(
    spans: &[Span],
    mut bytes: &mut [u8],
    read: impl Fn(Span, &mut [u8]) -> io::Result<()> + Sync,
) -> io::Result<Vec<(Span, usize)>> {
    let (mut placed, mut parts, mut offset) = (Vec::new(), Vec::new(), 0);
    for span in spans {
        let part = bytes.split_off_mut(..span.bytes());
        parts.push((*span, part.ok_or(io::ErrorKind::InvalidInput)?));
        placed.push((*span, offset));
        offset += span.bytes();
    }
    let fill = |some: &mut [(Span, &mut [u8])]| some.iter_mut().try_for_each(|(span, part)| read(*span, part));
    parallel::map_parts(&mut parts, fill)?;
    Ok(placed)
}

impl TakenImage {
    /// `earlier` must be that of its [`ImageTaker`].
    pub(crate) fn store(self, storer: &Storer, earlier: &Earlier) -> io::Result<StoredImage> {
        let image = match self {
            TakenImage::Stored(stored) => return Ok(stored),
            TakenImage::Copied(copied) => copied,
        };
        let (id, pid) = (image.id, image.pid);
        let known = Known(earlier.memory.get(&pid), &image.clean);
        let sheet = storer.sheet(&image.spans, known, |span, into| image.read(span, into))?;
        Ok(StoredImage { id, pid, sheet })
    }
}

impl CopiedImage {
    fn read(&self, wanted: Span, into: &mut [u8]) -> io::Result<()> {
        let place = self.copied.binary_search_by_key(&wanted.start, |(span, _)| span.start);
        let found = place.ok().map(|at| self.copied[at]).filter(|(span, _)| *span == wanted);
        let (_, offset) = found.ok_or_else(|| io::Error::other("a page was not copied in the freeze"))?;
        into.copy_from_slice(&self.bytes[offset..offset + wanted.bytes()]);
        Ok(())
    }
}

impl StoredImage {
    /// How much memory the pages need.
    pub(crate) fn bytes(&self) -> u64 {
        self.sheet.0.iter().map(|extent| extent.span().bytes() as u64).sum()
    }

    /// The pages as the pager reads them.
    pub(crate) fn into_pages(self, packs: Packs, on_error: impl Fn(&ReadError) + Send + Sync + 'static) -> StoredPages {
        let Sheet(stored) = self.sheet;
        let spans = stored.iter().map(|extent| extent.span());
        let extents = Vec::from_iter(spans.map(|Span { start, pages }| Extent {
            start,
            pages: pages.into(),
        }));
        let load = move |index: usize| Ok(stored[index].load(&packs).inspect_err(&on_error)?);
        StoredPages::new(extents, Box::new(load))
    }
}
