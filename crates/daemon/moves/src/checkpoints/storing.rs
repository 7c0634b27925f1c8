//! Writes memory and files to the pack of a new checkpoint, but for what an earlier one has.

use super::activities::Activity;
use dunlin_archive::{Block, Extent, Scribe, Sheet, Span, StreamWriter};
use dunlin_process::parallel::map_small;
use std::io::{self, Write};
use std::sync::Arc;

pub(crate) struct Storer {
    pub(crate) scribe: Scribe,
    pub(crate) activity: Arc<Activity>,
}

/// An earlier sheet, and the ascending spans of the pages that are known to equal its own.
#[derive(Clone, Copy)]
pub(crate) struct Known<'a>(pub(crate) Option<&'a Sheet>, pub(crate) &'a [Span]);

impl<'a> Known<'a> {
    fn at(self, start: u64) -> (Option<&'a Extent>, u16) {
        let Known(earlier, clean) = self;
        let place = clean.binary_search_by_key(&start, |span| span.start);
        let clean_pages = place.map_or(0, |at| clean[at].pages);
        (earlier.and_then(|sheet| sheet.at(start)), clean_pages)
    }
}

impl Storer {
    /// Those pages of the spans that [`Storer::extents`] reads.
    pub(crate) fn wanted(&self, spans: &[Span], known: Known<'_>) -> Vec<Span> {
        let all = spans.iter().map(|span| self.scribe.wanted(*span, known.at(span.start)));
        all.filter(|span| span.pages != 0).collect()
    }

    /// Stores these ascending spans on all CPUs.
    pub(crate) fn extents(
        &self,
        spans: &[Span],
        known: Known<'_>,
        read: impl Fn(Span, &mut [u8]) -> io::Result<()> + Sync,
    ) -> Vec<io::Result<Extent>> {
        map_small(spans, |span| {
            self.scribe.store(*span, known.at(span.start), |wanted, into| {
                self.activity.add(into.len() as u64);
                read(wanted, into)
            })
        })
    }

    /// Like [`Storer::extents`], but fails unless all spans are stored.
    pub(crate) fn sheet(
        &self,
        spans: &[Span],
        known: Known<'_>,
        read: impl Fn(Span, &mut [u8]) -> io::Result<()> + Sync,
    ) -> io::Result<Sheet> {
        let extents = self.extents(spans, known, read);
        extents.into_iter().collect::<io::Result<_>>().map(Sheet)
    }

    /// Adds bytes of any length.
    pub(crate) fn stream(&self, bytes: &[u8]) -> io::Result<Vec<Block>> {
        let mut stream = StreamWriter::new(&self.scribe.writer);
        stream.write_all(bytes)?;
        stream.finish()
    }
}

/// Fills `into` with the pages of a span. `read` gets each run of them, with its start.
pub(crate) fn read_runs(
    span: Span,
    mut into: &mut [u8],
    read: impl Fn(u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<()> {
    span.runs().try_for_each(|(start, length)| {
        let part = into.split_off_mut(..length).ok_or(io::ErrorKind::InvalidInput)?;
        read(start, part)
    })
}
