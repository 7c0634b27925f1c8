//! The messages about segments between daemons.

use dunlin_cluster::segment::{Body, LONGEST_RUN, PageMsg, PageRun, WordWatch};
use dunlin_proto::frame;
use dunlin_proto::ids::SegmentId;
use dunlin_sys::PAGE_BYTES;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::io;
use std::ops::Range;

const RUN_BYTES: usize = LONGEST_RUN as usize * PAGE_BYTES;
/// The longest message: a run of pages, and what is said about it.
pub(super) const MAX_BYTES: usize = RUN_BYTES + 1024;
static ZEROS: [u8; RUN_BYTES] = [0; RUN_BYTES];

/// One message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentMsg {
    /// The segment.
    pub segment: SegmentId,
    /// What is said.
    pub body: SegmentBody,
}

/// The content of a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SegmentBody {
    /// A message of the state machines.
    Page {
        /// What is said about a run of pages.
        message: PageMsg,
        /// Their content, if the message has one. Empty if all are pages of zeros.
        content: Option<Content>,
    },
    /// Threads sleep until a word changes whose page is elsewhere. The node that has the page watches the word.
    Watch(WordWatch),
    /// The word at this offset has another value than its sleepers expect.
    Changed(u64),
}

/// The content of pages, in as many bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content(#[serde(with = "dunlin_proto::bytes")] pub Vec<u8>);

impl SegmentMsg {
    pub(super) fn new(segment: SegmentId, body: SegmentBody) -> SegmentMsg {
        SegmentMsg { segment, body }
    }

    pub(super) fn page(segment: SegmentId, message: PageMsg, content: Option<Vec<u8>>) -> SegmentMsg {
        let content = content.map(|bytes| Content(if is_zero(&bytes) { Vec::new() } else { bytes }));
        SegmentMsg::new(segment, SegmentBody::Page { message, content })
    }

    /// What to send for this message. Pages of zeros go apart from the others.
    pub(super) fn parts(&self) -> Vec<Cow<'_, SegmentMsg>> {
        let SegmentBody::Page {
            message: message @ PageMsg { more: 1.., .. },
            content,
        } = &self.body
        else {
            return vec![Cow::Borrowed(self)];
        };
        let content = content.as_ref().map(|content| Payload::of(message.run(), content));
        let is_zero = |page| {
            content
                .as_ref()
                .map(|content| is_zero(content.part(PageRun::one(page))))
        };
        let pages: Vec<_> = message.run().pages().map(|page| (page, is_zero(page))).collect();
        let part = |alike: &[(u64, _)]| match PageRun::from(alike[0].0..alike[0].0 + alike.len() as u64) {
            run if run == message.run() => Cow::Borrowed(self),
            run => {
                let content = content.as_ref().map(|content| content.part(run).to_vec());
                Cow::Owned(SegmentMsg::page(self.segment, message.about(run), content))
            }
        };
        pages.chunk_by(|one, next| one.1 == next.1).map(part).collect()
    }

    /// How many pages it is about.
    pub(super) fn pages(&self) -> u64 {
        match &self.body {
            SegmentBody::Page { message, .. } => message.run().count(),
            SegmentBody::Watch(_) | SegmentBody::Changed(_) => 1,
        }
    }

    pub(super) fn is_confirmation(&self) -> bool {
        matches!(self.body, SegmentBody::Page { message, .. } if matches!(message.body, Body::Received | Body::Arrived))
    }

    /// Takes the first message off `bytes`, if it is complete.
    pub(super) fn take(bytes: &mut &[u8]) -> io::Result<Option<SegmentMsg>> {
        frame::take(bytes, MAX_BYTES)
    }
}

/// The pages in a message.
pub(super) struct Payload<'a> {
    run: PageRun,
    bytes: Cow<'a, [u8]>,
}

impl<'a> Payload<'a> {
    fn of(run: PageRun, Content(bytes): &'a Content) -> Payload<'a> {
        let bytes = if bytes.is_empty() {
            &ZEROS[place(run, run)]
        } else {
            bytes
        };
        Payload {
            run,
            bytes: bytes.into(),
        }
    }

    /// Checks a message of a peer about a segment with this many pages, and the content that came with it.
    pub(super) fn check(
        message: &PageMsg,
        content: Option<&'a Content>,
        pages: u64,
    ) -> io::Result<Option<Payload<'a>>> {
        if !message.fits(pages) {
            return Err(invalid("too many pages, or pages outside of their segment"));
        }
        let (run, has_content) = (
            message.run(),
            matches!(message.body, Body::Page { has_content: true, .. }),
        );
        match content.map(|content| Payload::of(run, content)) {
            Some(payload) if payload.bytes.len() != place(run, run).end => Err(invalid("pages of another size")),
            None if has_content => Err(invalid("pages without their content")),
            payload => Ok(payload),
        }
    }

    pub(super) fn has(&self, part: PageRun) -> bool {
        self.run.start <= part.start && part.end <= self.run.end
    }

    /// The content of pages that it [has](Payload::has).
    pub(super) fn part(&self, part: PageRun) -> &[u8] {
        &self.bytes[place(self.run, part)]
    }

    pub(super) fn copy(&self) -> Payload<'static> {
        let (run, bytes) = (self.run, self.bytes.to_vec().into());
        Payload { run, bytes }
    }
}

/// Where a part of a run lies in the run's content.
pub(super) fn place(run: PageRun, part: PageRun) -> Range<usize> {
    (part.start - run.start) as usize * PAGE_BYTES..(part.end - run.start) as usize * PAGE_BYTES
}

/// Whether the content of a run is all zeros.
pub(super) fn is_zero(content: &[u8]) -> bool {
    ZEROS.starts_with(content)
}

pub(super) fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_cluster::segment::Access;
    use dunlin_proto::ids::Slot;

    fn about(page: u64, more: u16) -> PageMsg {
        let (turn, access, has_content) = (1, Access::Read, true);
        let body = Body::Page { access, has_content };
        PageMsg { page, more, turn, body }
    }

    fn message(first: u64, fills: &[u8]) -> SegmentMsg {
        let content = fills.iter().flat_map(|byte| [*byte; PAGE_BYTES]).collect();
        let (manager, nonce) = (Slot(1), 1);
        SegmentMsg::page(
            SegmentId { manager, nonce },
            about(first, fills.len() as u16 - 1),
            Some(content),
        )
    }

    #[test]
    fn zeros_travel_apart() {
        let parts = [message(5, &[1, 2]), message(7, &[0, 0]), message(9, &[3])];
        assert!(message(5, &[1, 2, 0, 0, 3]).parts() == parts.each_ref().map(Cow::Borrowed));
    }

    #[test]
    fn a_run_must_fit_its_segment_and_its_content() {
        let fits = |page, more, bytes| Payload::check(&about(page, more), Some(&Content(vec![1; bytes])), 100).is_ok();
        assert!(fits(98, 1, 0) && fits(98, 1, 2 * PAGE_BYTES));
        assert!(
            !fits(98, 1, PAGE_BYTES) && !fits(99, 1, 0) && !fits(u64::MAX, 0, 0) && !fits(0, LONGEST_RUN as u16, 0)
        );
        assert!(Payload::check(&about(0, 0), None, 100).is_err());
    }
}
