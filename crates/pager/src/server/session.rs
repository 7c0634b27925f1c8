//! Serves one page connection: a hello, then requests that are answered in order.
//!
//! The two kinds of connection use the CPU differently. A thread that serves faults gets a short slice, so that the
//! scheduler runs it soon after it wakes. A thread that serves the bulk gets a long slice and gives way to threads that
//! wake. It also never stays in the kernel for long, because the program itself, or a thread that answers a fault, may
//! need this CPU.

use super::replies::Replies;
use super::{ImageStore, ServeError, Source, comparison};
use dunlin_proto::pages::{HELLO_BYTES, Hello, Lane, MAX_SCAN_RANGES, REQUEST_BYTES, ReplyHeader, Request, Welcome};
use dunlin_transport::Channel;
use rustix::net::sockopt;
use std::io::{self, Read, Write};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The scheduler's slice for the threads of each kind of connection.
const FAULTS_SLICE: Duration = Duration::from_micros(100);
const BULK_SLICE: Duration = Duration::from_millis(20);
/// How many requests are read at once.
const REQUESTS: usize = 64;
/// How long a client may take to say hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn serve(store: &ImageStore, mut stream: Channel) -> Result<(), ServeError> {
    stream.socket().set_nodelay(true)?;
    without_pacing(stream.socket());
    stream.set_read_timeout(Some(HELLO_TIMEOUT))?;
    let mut hello = [0; HELLO_BYTES];
    stream.read_exact(&mut hello)?;
    let hello = Hello::decode(&hello).map_err(io::Error::from)?;
    stream.set_read_timeout(None)?;
    // Look here first. An image that is registered meanwhile would otherwise be in neither place.
    let is_coming = store.coming().contains(&hello.image);
    let Some(visit) = store.claim(hello.image, hello.client) else {
        if is_coming {
            return Err(ServeError::NotYet(hello.image));
        }
        stream.write_all(&Welcome::UnknownImage.encode())?;
        return Err(ServeError::UnknownImage(hello.image));
    };
    let image = &visit.image;
    let slice = match hello.lane {
        Lane::Faults => FAULTS_SLICE,
        Lane::Bulk => BULK_SLICE,
    };
    // This is an optimization. Where the kernel does not support it, faults wait a little longer.
    let _ = dunlin_sys::inspect::set_own_slice(slice);
    let mut requests = Requests::new(&stream);
    let mut replies = Replies::new(&stream, image, hello, &store.outlets)?;
    // This comes last, because a freeze may begin as soon as the client is connected.
    (&stream).write_all(&Welcome::Come.encode())?;
    let mut compared = None;
    while let Some(request) = requests.next()? {
        match request {
            Request::Compare { tag, start, have } => {
                let key = requests.data()?;
                let digests: io::Result<Vec<_>> = (0..have.count_ones()).map(|_| requests.data()).collect();
                let same = comparison::same(image, start, have, &key, &digests?)?;
                if same != 0 {
                    replies.precede(ReplyHeader::Same { tag, start, same })?;
                }
                compared = Some((start, same));
            }
            Request::Pages { tag, start, want } => {
                let same = compared.take().filter(|it| it.0 == start).map_or(0, |it| it.1);
                let present = image.present(start, want & !same)?;
                visit
                    .pages_sent
                    .fetch_add(u64::from(present.count_ones()), Ordering::Relaxed);
                replies.send(tag, start, present, requests.has_more())?;
            }
            Request::Scan { tag, start, pages } => {
                replies.flush()?;
                scan(image, &stream, tag, start, pages)?;
            }
            Request::Release { tag } => {
                replies.flush()?;
                // Release the claim before the answer, so that the client can rely on it.
                store.release(hello.image, hello.client);
                (&stream).write_all(&ReplyHeader::Released { tag }.encode())?;
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Selects a congestion control that does not pace. BBR, the default on some systems, sends each 64 KiB by a timer of
/// its own. On a link as fast as a cluster's, these interrupts take longer than the copying. Reno is always available.
fn without_pacing(stream: &std::net::TcpStream) {
    if sockopt::tcp_congestion(stream).is_ok_and(|name| name == "bbr") {
        // This is an optimization. Without it pages only arrive more slowly.
        let _ = sockopt::set_tcp_congestion(stream, "cubic").or_else(|_| sockopt::set_tcp_congestion(stream, "reno"));
    }
}

fn scan(image: &Source, mut stream: &Channel, tag: u32, start: u64, pages: u64) -> Result<(), ServeError> {
    let send = |ranges: &[(u64, u64)], scanned_to: u64, last: bool| {
        let header = ReplyHeader::Scan {
            tag,
            scanned_to,
            ranges: ranges.len() as u32,
            last,
        };
        let mut out = header.encode().to_vec();
        for (start, end) in ranges {
            out.extend(start.to_le_bytes());
            out.extend(end.to_le_bytes());
        }
        Ok(stream.write_all(&out)?)
    };
    image.scan(start, pages, send, MAX_SCAN_RANGES)
}

/// Reads the requests of one connection.
struct Requests<'a> {
    stream: &'a Channel,
    buffer: [u8; REQUEST_BYTES * REQUESTS],
    /// The part of the buffer that is read but not handed out.
    from: usize,
    to: usize,
}

impl<'a> Requests<'a> {
    fn new(stream: &'a Channel) -> Self {
        Requests {
            stream,
            buffer: [0; REQUEST_BYTES * REQUESTS],
            from: 0,
            to: 0,
        }
    }

    /// The next request. `None` if the client has ended the connection.
    fn next(&mut self) -> io::Result<Option<Request>> {
        Ok(self.bytes()?.as_ref().map(Request::decode).transpose()?)
    }

    /// The next part of the data that follows a request.
    fn data<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        self.bytes()?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn bytes<const N: usize>(&mut self) -> io::Result<Option<[u8; N]>> {
        while self.to - self.from < N {
            self.buffer.copy_within(self.from..self.to, 0);
            self.to -= self.from;
            self.from = 0;
            match self.fill()? {
                0 if self.to == 0 => return Ok(None),
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                more => self.to += more,
            }
        }
        let bytes = self.buffer[self.from..self.from + N].try_into().expect("so many bytes");
        self.from += N;
        Ok(Some(bytes))
    }

    /// Whether the next request has arrived already.
    fn has_more(&self) -> bool {
        self.to - self.from >= REQUEST_BYTES
    }

    fn fill(&mut self) -> io::Result<usize> {
        loop {
            match (&mut &*self.stream).read(&mut self.buffer[self.to..]) {
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                answer => return answer,
            }
        }
    }
}
