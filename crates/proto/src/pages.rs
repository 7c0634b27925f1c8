//! The protocol by which a node fetches pages from the node that holds an image, and the serialized form of a page map.
//!
//! Pages have connections of their own, without [`crate::frame`]. The client sends a [`Hello`] and receives a
//! [`Welcome`]. Then it sends 24-byte [`Request`]s, and the holder answers them in order with 24-byte [`ReplyHeader`]s
//! and their data. All numbers are little-endian.
//!
//! A client has two connections to an image, one for each [`Lane`], so that a page that the program waits for never
//! queues behind bulk data.
//!
//! No payload is longer than [`MAX_PAYLOAD_BYTES`], and a reply holds only pages that were requested.

#[cfg(test)]
mod tests;

use crate::ids::{ImageId, Slot};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The page size in bytes.
pub const PAGE_BYTES: usize = 4096;
/// The most pages in one request, which has one bit of a `u64` for each.
pub const MAX_RANGE_PAGES: u32 = 64;
/// The most ranges in one part of the answer to a scan.
pub const MAX_SCAN_RANGES: usize = 1024;
/// The most bytes that follow a [`ReplyHeader`].
pub const MAX_PAYLOAD_BYTES: usize = MAX_RANGE_PAGES as usize * PAGE_BYTES;
/// The first four bytes of every page connection. They tell it from other connections to the same port.
pub const MAGIC: [u8; 4] = *b"dlnP";
/// The version of this protocol. Raise it with every change that an older peer would misread.
pub const VERSION: u16 = 1;
/// The length of an encoded [`Hello`].
pub const HELLO_BYTES: usize = 32;
/// The length of an encoded [`Welcome`].
pub const WELCOME_BYTES: usize = 8;
/// The length of an encoded [`Request`].
pub const REQUEST_BYTES: usize = 24;
/// The length of an encoded [`ReplyHeader`].
pub const REPLY_BYTES: usize = 24;

/// Stands for the content of a page: its tag by AES-128-GCM as additional data, with a nonce of zeros.
pub type PageDigest = [u8; 16];
/// The key of digests. The client draws it at random.
pub type DigestKey = [u8; 16];

/// The received bytes do not follow the protocol. The message says what is wrong with them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("page traffic: {0}; hint: both nodes must run the same version of dunlin")]
pub struct Malformed(pub &'static str);

impl From<Malformed> for std::io::Error {
    fn from(why: Malformed) -> Self {
        std::io::Error::new(std::io::ErrorKind::InvalidData, why)
    }
}

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Pages that a program waits for, and their neighbours.
    Faults,
    /// All other pages, scans and releases.
    Bulk,
}

/// A user of an image. The client draws the number at random for each family of address spaces. The holder keeps the
/// image until every client that it has seen has released it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientId(pub u64);

/// The client's first message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    /// The image whose pages are needed.
    pub image: ImageId,
    /// The client that needs them.
    pub client: ClientId,
    /// The purpose of this connection.
    pub lane: Lane,
    /// Whether replies may be [compressed](ReplyHeader::Compressed).
    pub takes_lz4: bool,
}

impl Hello {
    /// The bytes to send.
    pub fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..6].copy_from_slice(&VERSION.to_le_bytes());
        bytes[6] = match self.lane {
            Lane::Faults => 0,
            Lane::Bulk => 1,
        };
        bytes[7] = self.takes_lz4.into();
        bytes[8..10].copy_from_slice(&self.image.holder.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.image.nonce.to_le_bytes());
        bytes[24..].copy_from_slice(&self.client.0.to_le_bytes());
        bytes
    }

    /// Parses received bytes. Fails if the magic, the version or the lane is unknown.
    pub fn decode(bytes: &[u8; HELLO_BYTES]) -> Result<Hello, Malformed> {
        if bytes[..4] != MAGIC {
            return Err(Malformed("a connection does not begin with the magic"));
        }
        if u16_at(bytes, 4) != VERSION {
            return Err(Malformed("a client speaks another version"));
        }
        let lane = match bytes[6] {
            0 => Lane::Faults,
            1 => Lane::Bulk,
            _ => return Err(Malformed("an unknown lane")),
        };
        let image = ImageId {
            holder: Slot(u16_at(bytes, 8)),
            nonce: u64_at(bytes, 16),
        };
        Ok(Hello {
            image,
            client: ClientId(u64_at(bytes, 24)),
            lane,
            takes_lz4: bytes[7] & 1 == 1,
        })
    }
}

/// The holder's answer to a [`Hello`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Welcome {
    /// The client may send requests.
    Come,
    /// This node has no such image.
    UnknownImage,
}

impl Welcome {
    /// The bytes to send.
    pub fn encode(self) -> [u8; WELCOME_BYTES] {
        let mut bytes = [0; WELCOME_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4] = match self {
            Welcome::Come => 0,
            Welcome::UnknownImage => 1,
        };
        bytes
    }

    /// Parses received bytes.
    pub fn decode(bytes: &[u8; WELCOME_BYTES]) -> Result<Welcome, Malformed> {
        match (bytes[..4] == MAGIC, bytes[4]) {
            (true, 0) => Ok(Welcome::Come),
            (true, 1) => Ok(Welcome::UnknownImage),
            _ => Err(Malformed("the answer to a hello is none")),
        }
    }
}

/// A client's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Asks for pages of the image. One reply answers it.
    Pages {
        /// Chosen by the client; the reply repeats it.
        tag: u32,
        /// The address of the first page.
        start: u64,
        /// Bit i stands for the page i pages after `start`.
        want: u64,
    },
    /// Names the pages of the next request that the client has from earlier. A [`DigestKey`] follows, and a [`PageDigest`] for
    /// each page. Only for a holder that has offered shared memory ahead: older ones do not know it.
    Compare {
        /// That of the next request.
        tag: u32,
        /// That of the next request.
        start: u64,
        /// Bit i stands for the page i pages after `start`.
        have: u64,
    },
    /// Asks which pages of a range the image has. One or more replies answer it; the last one says so.
    Scan {
        /// Chosen by the client; the replies repeat it.
        tag: u32,
        /// The first address.
        start: u64,
        /// The length of the range in pages.
        pages: u64,
    },
    /// The client needs the image no longer. The holder replies and closes the connection.
    Release {
        /// Chosen by the client; the reply repeats it.
        tag: u32,
    },
}

impl Request {
    /// The bytes to send.
    pub fn encode(&self) -> [u8; REQUEST_BYTES] {
        let (op, tag, start, last) = match *self {
            Request::Pages { tag, start, want } => (1, tag, start, want),
            Request::Scan { tag, start, pages } => (2, tag, start, pages),
            Request::Release { tag } => (3, tag, 0, 0),
            Request::Compare { tag, start, have } => (4, tag, start, have),
        };
        header(op, tag, start, last)
    }

    /// Parses received bytes. Fails if the range is empty, is not page-aligned or exceeds the address space.
    pub fn decode(bytes: &[u8; REQUEST_BYTES]) -> Result<Request, Malformed> {
        let (tag, start, last) = (u32_at(bytes, 4), u64_at(bytes, 8), u64_at(bytes, 16));
        let pages = match bytes[0] {
            1 | 4 if last == 0 => return Err(Malformed("a request for no page")),
            1 | 4 => 64 - u64::from(last.leading_zeros()),
            2 => last,
            3 => return Ok(Request::Release { tag }),
            _ => return Err(Malformed("an unknown request")),
        };
        in_address_space(start, pages)?;
        Ok(match bytes[0] {
            1 => Request::Pages { tag, start, want: last },
            4 => Request::Compare { tag, start, have: last },
            _ => Request::Scan { tag, start, pages },
        })
    }
}

/// The header of a holder's reply. [`ReplyHeader::payload_bytes`] bytes of data follow it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyHeader {
    /// The requested pages that the image has, one after another. The image lacks the others: they read as zeros.
    Pages {
        /// The tag of the request.
        tag: u32,
        /// The start address of the request.
        start: u64,
        /// Bit i is set if the data contains the page i pages after `start`.
        present: u64,
    },
    /// Like [`ReplyHeader::Pages`], as one block of LZ4.
    Compressed {
        /// The tag of the request.
        tag: u32,
        /// The start address of the request.
        start: u64,
        /// The pages that the block contains.
        present: u64,
        /// The length of the block. It is less than that of the pages.
        bytes: u32,
    },
    /// Answers [`Request::Compare`], unless all pages differ. The next reply leaves these pages out.
    Same {
        /// The tag of the request.
        tag: u32,
        /// The start address of the request.
        start: u64,
        /// The pages that have the client's digests.
        same: u64,
    },
    /// A part of a scan's result. The data are pairs of `u64` in ascending order: the first address of a range and the
    /// address after its last.
    Scan {
        /// The tag of the request.
        tag: u32,
        /// The end of this part: the scan has covered all addresses up to here.
        scanned_to: u64,
        /// The number of pairs that follow.
        ranges: u32,
        /// Whether this is the last part.
        last: bool,
    },
    /// The client is no longer registered with the image.
    Released {
        /// The tag of the request.
        tag: u32,
    },
}

impl ReplyHeader {
    /// The header that the reply would have without compression.
    pub fn plain(self) -> ReplyHeader {
        match self {
            ReplyHeader::Compressed {
                tag, start, present, ..
            } => ReplyHeader::Pages { tag, start, present },
            ReplyHeader::Pages { .. }
            | ReplyHeader::Same { .. }
            | ReplyHeader::Scan { .. }
            | ReplyHeader::Released { .. } => self,
        }
    }

    /// The number of bytes that follow the header.
    pub fn payload_bytes(&self) -> usize {
        match self {
            ReplyHeader::Pages { present, .. } => present.count_ones() as usize * PAGE_BYTES,
            ReplyHeader::Compressed { bytes, .. } => *bytes as usize,
            ReplyHeader::Scan { ranges, .. } => *ranges as usize * 16,
            ReplyHeader::Same { .. } | ReplyHeader::Released { .. } => 0,
        }
    }

    /// The bytes to send.
    pub fn encode(&self) -> [u8; REPLY_BYTES] {
        match *self {
            ReplyHeader::Pages { tag, start, present } => header(1, tag, start, present),
            ReplyHeader::Compressed {
                tag,
                start,
                present,
                bytes,
            } => {
                let mut encoded = header(4, tag, start, present);
                encoded[1..4].copy_from_slice(&bytes.to_le_bytes()[..3]);
                encoded
            }
            ReplyHeader::Scan {
                tag,
                scanned_to,
                ranges,
                last,
            } => header(2, tag, scanned_to, u64::from(ranges) | u64::from(last) << 32),
            ReplyHeader::Released { tag } => header(3, tag, 0, 0),
            ReplyHeader::Same { tag, start, same } => header(5, tag, start, same),
        }
    }

    /// Parses received bytes. Fails if a part of a scan has more than [`MAX_SCAN_RANGES`] ranges.
    pub fn decode(bytes: &[u8; REPLY_BYTES]) -> Result<ReplyHeader, Malformed> {
        let (tag, start, last) = (u32_at(bytes, 4), u64_at(bytes, 8), u64_at(bytes, 16));
        match bytes[0] {
            1 => Ok(ReplyHeader::Pages {
                tag,
                start,
                present: last,
            }),
            2 if last & 0xffff_ffff > MAX_SCAN_RANGES as u64 || last >> 33 != 0 => {
                Err(Malformed("a part of a scan is too long"))
            }
            2 => Ok(ReplyHeader::Scan {
                tag,
                scanned_to: start,
                ranges: last as u32,
                last: last >> 32 == 1,
            }),
            3 => Ok(ReplyHeader::Released { tag }),
            4 => match (last, u32_at(bytes, 0) >> 8) {
                (present, bytes) if bytes < present.count_ones() * PAGE_BYTES as u32 => Ok(ReplyHeader::Compressed {
                    tag,
                    start,
                    present,
                    bytes,
                }),
                _ => Err(Malformed("compressed pages are longer than plain ones")),
            },
            5 => Ok(ReplyHeader::Same { tag, start, same: last }),
            _ => Err(Malformed("an unknown reply")),
        }
    }
}

/// A serialized page map. It travels with a process that moves again while some of its pages are still elsewhere.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MapImage {
    /// The registered regions in ascending order.
    pub regions: Vec<RegionImage>,
}

/// One region of a page map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionImage {
    /// The first address.
    pub start: u64,
    /// The length in pages.
    pub pages: u64,
    /// The pages that are elsewhere, by image. A page is in at most one layer.
    pub layers: Vec<LayerImage>,
}

/// The pages of one region that one image holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerImage {
    /// The image that holds them.
    pub image: ImageId,
    /// The address in the image that corresponds to the region's first page.
    pub source: u64,
    /// The region's pages that are in the image.
    pub away: AwayImage,
}

/// A set of pages of a region, in the shortest of three forms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AwayImage {
    /// Every page of the region.
    All,
    /// Pairs of first page and number of pages, in ascending order.
    Runs(Vec<(u64, u64)>),
    /// One bit for each page, the lowest bit first.
    Bits(Vec<u8>),
    /// None: the region shows shared memory, and [`LayerImage::source`] is the shared address of its first page. A daemon
    /// that does not know this refuses the map, and does not take the region for private memory.
    Shown,
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {:016x}", self.0)
    }
}

fn header(op: u8, tag: u32, middle: u64, last: u64) -> [u8; 24] {
    let mut bytes = [0; 24];
    bytes[0] = op;
    bytes[4..8].copy_from_slice(&tag.to_le_bytes());
    bytes[8..16].copy_from_slice(&middle.to_le_bytes());
    bytes[16..].copy_from_slice(&last.to_le_bytes());
    bytes
}

fn in_address_space(start: u64, pages: u64) -> Result<(), Malformed> {
    const LIMIT: u64 = 1 << 57;
    if !start.is_multiple_of(PAGE_BYTES as u64) {
        return Err(Malformed("an address inside a page"));
    }
    match pages
        .checked_mul(PAGE_BYTES as u64)
        .and_then(|len| len.checked_add(start))
    {
        Some(end) if end <= LIMIT => Ok(()),
        _ => Err(Malformed("a range beyond the address space")),
    }
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("two bytes"))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
