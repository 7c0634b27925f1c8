//! One page connection at the client. It sends requests and receives replies, and never blocks.
//!
//! Replies come in the order of the requests. A reply that does not match its request ends the connection. A buffer
//! with page data is handed out whole, and is not reused while its pages may still be installed. On the bulk connection
//! a [`Reader`] reads the socket on a thread of its own.

use crate::bell::Bell;
use crate::pool::Pool;
use crate::reader::Reader;
use dunlin_cluster::page_map::{PAGE, Want};
use dunlin_proto::pages::{Malformed, PAGE_BYTES, REPLY_BYTES, ReplyHeader, Request};
use dunlin_transport::Channel;
use rustix::fd::{AsFd, BorrowedFd};
use std::collections::VecDeque;
use std::io::{self, IoSliceMut, Read};
use std::sync::Arc;

/// One complete reply.
pub(crate) enum Reply {
    /// The pages of `want` whose bits are set in `present` have content. `data` holds them one after another.
    /// So have those that the comparison has found the same.
    Pages {
        want: Want,
        present: u64,
        data: Vec<u8>,
        compared: Compared,
    },
    /// The ranges in `from..to` whose pages have content. The scan continues unless `last` is set.
    Scan {
        from: u64,
        to: u64,
        present: Vec<(u64, u64)>,
        last: bool,
    },
    /// The holder no longer keeps the image for this client.
    Released,
}

/// The pages of a request that the client has from earlier, and those of them that are the same in the image.
#[derive(Clone, Copy)]
pub(crate) struct Compared {
    pub(crate) have: u64,
    pub(crate) same: u64,
}

enum Asked {
    Pages { tag: u32, want: Want, compared: Compared },
    Scan { tag: u32, from: u64, end: u64 },
    Release { tag: u32 },
}

/// One connection to the holder of an image.
pub(crate) struct Lane {
    stream: Channel,
    out: VecDeque<u8>,
    /// Whether the stream has encrypted requests that the socket has not taken. Asking it would wait for the reader.
    is_unflushed: bool,
    asked: VecDeque<Asked>,
    next_tag: u32,
    header: [u8; REPLY_BYTES],
    payload: Vec<u8>,
    /// The number of bytes of header and payload that have arrived.
    filled: usize,
    reply: Option<ReplyHeader>,
    /// Bytes that were read beyond the last reply.
    surplus: VecDeque<u8>,
    /// Whether the stream may have decrypted more than was read. poll(2) does not tell that.
    may_have_more: bool,
    /// Reads the socket in place of this thread, if set.
    reader: Option<Reader>,
}

impl Lane {
    /// A connection whose socket a thread of its own reads. The thread rings `bell` for each reply. `stream` must be
    /// past its hello.
    pub(crate) fn with_reader(stream: Channel, bell: Arc<Bell>, pool: &mut Pool) -> io::Result<Lane> {
        let reader = Reader::start(stream.clone(), bell, pool)?;
        Ok(Lane {
            reader: Some(reader),
            ..Lane::new(stream, pool)
        })
    }

    /// A connection whose socket [`Lane::receive`] reads. `stream` must be past its hello.
    pub(crate) fn new(stream: Channel, pool: &mut Pool) -> Lane {
        Lane {
            stream,
            out: VecDeque::new(),
            is_unflushed: false,
            asked: VecDeque::new(),
            next_tag: 0,
            header: [0; REPLY_BYTES],
            payload: pool.take(),
            filled: 0,
            reply: None,
            surplus: VecDeque::new(),
            may_have_more: false,
            reader: None,
        }
    }

    /// `digests` is the data of a [`Request::Compare`] for the pages of `have`, if there are any.
    pub(crate) fn ask_pages(&mut self, want: Want, have: u64, digests: &[u8]) {
        let (tag, start, compared) = (self.tag(), want.source, Compared { have, same: 0 });
        self.asked.push_back(Asked::Pages { tag, want, compared });
        if have != 0 {
            self.send(Request::Compare { tag, start, have });
            self.out.extend(digests);
        }
        self.send(Request::Pages {
            tag,
            start,
            want: want.pages,
        });
    }

    pub(crate) fn ask_scan(&mut self, start: u64, pages: u64) {
        let tag = self.tag();
        self.asked.push_back(Asked::Scan {
            tag,
            from: start,
            end: start + pages * PAGE,
        });
        self.send(Request::Scan { tag, start, pages });
    }

    pub(crate) fn ask_release(&mut self) {
        let tag = self.tag();
        self.asked.push_back(Asked::Release { tag });
        self.send(Request::Release { tag });
    }

    fn tag(&mut self) -> u32 {
        self.next_tag = self.next_tag.wrapping_add(1);
        self.next_tag
    }

    fn send(&mut self, request: Request) {
        self.out.extend(request.encode());
    }

    /// The number of requests without a complete answer.
    pub(crate) fn outstanding(&self) -> usize {
        self.asked.len()
    }

    /// Whether a request for this page is unanswered.
    pub(crate) fn has_asked_for(&self, source: u64) -> bool {
        self.asked.iter().any(|asked| match asked {
            Asked::Pages { want, .. } => {
                let page = source.wrapping_sub(want.source) / PAGE;
                page < 64 && want.pages >> page & 1 == 1
            }
            Asked::Scan { .. } | Asked::Release { .. } => false,
        })
    }

    /// Gives up the connection and returns its unanswered requests for pages.
    pub(crate) fn unanswered(self, pool: &mut Pool) -> Vec<Want> {
        pool.give(self.payload);
        let wants = self.asked.into_iter().filter_map(|asked| match asked {
            Asked::Pages { want, .. } => Some(want),
            Asked::Scan { .. } | Asked::Release { .. } => None,
        });
        wants.collect()
    }

    /// Writes as many requests as the socket accepts.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        while self.wants_to_write() {
            let written = self.stream.write_now(self.out.as_slices().0);
            self.is_unflushed = self.stream.wants_write();
            match written {
                Ok(0) if !self.out.is_empty() => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => drop(self.out.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(crate) fn wants_to_write(&self) -> bool {
        !self.out.is_empty() || self.is_unflushed
    }

    /// Whether [`Lane::receive`] may find a reply without waiting for the socket.
    pub(crate) fn has_surplus(&self) -> bool {
        self.may_have_more || !self.surplus.is_empty() || self.reader.as_ref().is_some_and(Reader::is_ready)
    }

    /// The next reply, if it has arrived completely.
    pub(crate) fn receive(&mut self, pool: &mut Pool) -> io::Result<Option<Reply>> {
        self.may_have_more = false;
        while let Some(header) = self.next_header(pool)? {
            match (header, self.asked.front_mut()) {
                (ReplyHeader::Same { same, .. }, Some(Asked::Pages { compared, .. })) => compared.same = same,
                _ => {
                    self.may_have_more = self.reader.is_none() && self.asked.len() > 1;
                    return Ok(Some(self.finish(header, pool)));
                }
            }
        }
        Ok(None)
    }

    /// The next header, if its data has arrived in `payload`.
    fn next_header(&mut self, pool: &mut Pool) -> io::Result<Option<ReplyHeader>> {
        if let Some(reader) = &mut self.reader {
            let Some((header, payload)) = reader.take(pool)? else {
                return Ok(None);
            };
            pool.give(std::mem::replace(&mut self.payload, payload));
            self.header = header;
            return self.expect().map(Some);
        }
        loop {
            if self.filled >= REPLY_BYTES && self.reply.is_none() {
                self.reply = Some(self.expect()?);
            }
            if let Some(header) = self.reply {
                let total = REPLY_BYTES + header.payload_bytes();
                if self.filled >= total {
                    // These bytes belong to the next replies. They came before those that are in `surplus` already.
                    let beyond = self.payload[total - REPLY_BYTES..self.filled - REPLY_BYTES].to_vec();
                    let mut beyond = VecDeque::from(beyond);
                    beyond.append(&mut self.surplus);
                    self.surplus = beyond;
                    (self.filled, self.reply) = (0, None);
                    return Ok(Some(header));
                }
            }
            // Read header and data in one call. If every page has content, the read ends exactly where the reply ends.
            let expected = REPLY_BYTES
                + self
                    .reply
                    .map_or_else(|| self.asked.front().map_or(0, expected_bytes), |h| h.payload_bytes());
            let read = if self.surplus.is_empty() {
                let in_header = self.filled.min(REPLY_BYTES);
                let in_payload = self.filled - in_header;
                let mut parts = [
                    IoSliceMut::new(&mut self.header[in_header..]),
                    IoSliceMut::new(&mut self.payload[in_payload..expected - REPLY_BYTES]),
                ];
                match self.stream.read_now(&mut parts) {
                    Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                    Ok(read) => read,
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                    Err(e) => return Err(e),
                }
            } else {
                self.take_surplus(expected)
            };
            self.filled += read;
        }
    }

    fn take_surplus(&mut self, expected: usize) -> usize {
        let mut read = 0;
        if self.filled < REPLY_BYTES {
            read += self.surplus.read(&mut self.header[self.filled..]).unwrap_or(0);
        }
        let at = self.filled + read;
        if at >= REPLY_BYTES && at < expected {
            while let Ok(more @ 1..) = self
                .surplus
                .read(&mut self.payload[self.filled + read - REPLY_BYTES..expected - REPLY_BYTES])
            {
                read += more;
            }
        }
        read
    }

    /// Decodes the header and checks that it answers the oldest request.
    fn expect(&self) -> io::Result<ReplyHeader> {
        let header = ReplyHeader::decode(&self.header)?;
        let answers = match (self.asked.front(), header) {
            (Some(Asked::Pages { tag, want, compared }), ReplyHeader::Same { tag: t, start, same }) => {
                *tag == t && start == want.source && compared.same == 0 && same != 0 && same & !compared.have == 0
            }
            (Some(Asked::Pages { tag, want, compared }), ReplyHeader::Pages { tag: t, start, present }) => {
                *tag == t && start == want.source && present & (!want.pages | compared.same) == 0
            }
            (Some(Asked::Scan { tag, from, end }), ReplyHeader::Scan { tag: t, scanned_to, .. }) => {
                *tag == t && (*from..=*end).contains(&scanned_to)
            }
            (Some(Asked::Release { tag }), ReplyHeader::Released { tag: t }) => *tag == t,
            _ => false,
        };
        if answers {
            Ok(header)
        } else {
            Err(Malformed("an answer to what was not asked").into())
        }
    }

    fn finish(&mut self, header: ReplyHeader, pool: &mut Pool) -> Reply {
        match (header, self.asked.pop_front()) {
            (ReplyHeader::Pages { present, .. }, Some(Asked::Pages { want, compared, .. })) => {
                let data = std::mem::replace(&mut self.payload, pool.take());
                Reply::Pages {
                    want,
                    present,
                    data,
                    compared,
                }
            }
            (
                ReplyHeader::Scan {
                    tag,
                    scanned_to,
                    ranges,
                    last,
                },
                Some(Asked::Scan { from, end, .. }),
            ) => {
                let word = |at: usize| u64::from_le_bytes(self.payload[at..at + 8].try_into().expect("eight bytes"));
                let mut present: Vec<(u64, u64)> =
                    (0..ranges as usize).map(|i| (word(16 * i), word(16 * i + 8))).collect();
                present.retain(|(start, end)| start < end);
                present.sort_unstable();
                if !last {
                    self.asked.push_front(Asked::Scan {
                        tag,
                        from: scanned_to,
                        end,
                    });
                }
                Reply::Scan {
                    from,
                    to: scanned_to,
                    present,
                    last,
                }
            }
            // `expect` has checked that reply and request match.
            _ => Reply::Released,
        }
    }
}

impl AsFd for Lane {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

fn expected_bytes(asked: &Asked) -> usize {
    match asked {
        Asked::Pages { want, .. } => want.pages.count_ones() as usize * PAGE_BYTES,
        Asked::Scan { .. } | Asked::Release { .. } => 0,
    }
}
