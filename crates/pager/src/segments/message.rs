//! The messages about segments between daemons.

use dunlin_cluster::segment::{Body, PageMsg, WordWatch};
use dunlin_proto::frame;
use dunlin_proto::ids::SegmentId;
use dunlin_sys::PAGE_BYTES;
use dunlin_sys::segment::Page;
use serde::{Deserialize, Serialize};
use std::io;

/// The longest message: a page, and what is said about it.
const MAX_BYTES: usize = PAGE_BYTES + 1024;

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
        /// What is said about a page.
        message: PageMsg,
        /// The content of the page, if the message has one. Empty for a page of zeros.
        content: Option<Content>,
    },
    /// Threads sleep until a word changes whose page is elsewhere. The node that has the page watches the word.
    Watch(WordWatch),
    /// The word at this offset has another value than its sleepers expect.
    Changed(u64),
}

/// The content of a page, in as many bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content(#[serde(with = "dunlin_proto::bytes")] pub Vec<u8>);

impl SegmentMsg {
    pub(super) fn page(segment: SegmentId, message: PageMsg, content: Option<Box<Page>>) -> SegmentMsg {
        let content = content.map(|page| match *page == [0; PAGE_BYTES] {
            true => Content(Vec::new()),
            false => Content(<[u8]>::into_vec(page)),
        });
        let body = SegmentBody::Page { message, content };
        SegmentMsg { segment, body }
    }

    pub(super) fn is_confirmation(&self) -> bool {
        matches!(self.body, SegmentBody::Page { message, .. } if matches!(message.body, Body::Received | Body::Arrived))
    }

    /// Takes the first message off `bytes`, if it is complete.
    pub(super) fn take(bytes: &mut &[u8]) -> io::Result<Option<SegmentMsg>> {
        frame::take(bytes, MAX_BYTES)
    }
}

/// Checks the page that came with a message. Fails if a peer has sent another length, or no page where one is due.
pub(super) fn content_of<'a>(message: &PageMsg, content: Option<&'a [u8]>) -> io::Result<Option<&'a Page>> {
    let has_content = matches!(message.body, Body::Page { has_content: true, .. });
    match content {
        Some([]) => Ok(Some(&[0; PAGE_BYTES])),
        Some(bytes) => match <&Page>::try_from(bytes) {
            Ok(page) => Ok(Some(page)),
            Err(_) => Err(invalid("a page of another size")),
        },
        None if has_content => Err(invalid("a page without its content")),
        None => Ok(None),
    }
}

pub(super) fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_owned())
}
