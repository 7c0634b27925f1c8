//! Reads and writes frames on streams whose other end is not trusted. Each frame has a size limit and a deadline.
//!
//! The deadline holds for the whole frame, so the other end cannot prolong it by sending or taking a few bytes at a time.

use dunlin_proto::frame;
use dunlin_transport::Channel;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// How much is written at a time.
const PIECE_BYTES: usize = 32 << 10;

/// A socket with timeouts for reads and writes (`SO_RCVTIMEO` and `SO_SNDTIMEO`, see socket(7)).
pub trait Timeouts {
    /// Sets how long one read may take. `None` removes the limit.
    fn set_read_timeout(&self, within: Option<Duration>) -> io::Result<()>;
    /// Sets how long one write may take. `None` removes the limit.
    fn set_write_timeout(&self, within: Option<Duration>) -> io::Result<()>;
}

impl Timeouts for Channel {
    fn set_read_timeout(&self, within: Option<Duration>) -> io::Result<()> {
        Channel::set_read_timeout(self, within)
    }

    fn set_write_timeout(&self, within: Option<Duration>) -> io::Result<()> {
        Channel::set_write_timeout(self, within)
    }
}

impl Timeouts for UnixStream {
    fn set_read_timeout(&self, within: Option<Duration>) -> io::Result<()> {
        UnixStream::set_read_timeout(self, within)
    }

    fn set_write_timeout(&self, within: Option<Duration>) -> io::Result<()> {
        UnixStream::set_write_timeout(self, within)
    }
}

/// A stream that can be used until a deadline. After it, reads and writes fail with [`io::ErrorKind::TimedOut`].
///
/// After an error the position in the stream is unknown, so the caller must close the connection.
pub struct DeadlineStream<'a, S> {
    stream: &'a S,
    deadline: Instant,
}

impl<'a, S: Timeouts> DeadlineStream<'a, S> {
    /// Wraps a stream. Each frame that is read or written removes the stream's own timeout.
    pub fn new(stream: &'a S, deadline: Instant) -> DeadlineStream<'a, S> {
        DeadlineStream { stream, deadline }
    }

    /// Reads one frame. A frame of more than `limit` bytes is an error, and its body is not read.
    pub fn read_frame<T: DeserializeOwned>(&mut self, limit: usize) -> io::Result<T>
    where
        &'a S: Read,
    {
        let length = frame::read_length(self, limit)?;
        self.read_rest(length)
    }

    /// Reads the body of a frame whose length was already read.
    pub fn read_rest<T: DeserializeOwned>(&mut self, length: usize) -> io::Result<T>
    where
        &'a S: Read,
    {
        let read = frame::read_rest(self, length);
        self.stream.set_read_timeout(None)?;
        read
    }

    /// Writes one frame.
    pub fn write_frame<T: Serialize>(&mut self, message: &T) -> io::Result<()>
    where
        &'a S: Write,
    {
        let written = frame::write(self, message);
        self.stream.set_write_timeout(None)?;
        written
    }

    /// The time that is left until the deadline.
    fn left(&self) -> io::Result<Duration> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(late()) } else { Ok(left) }
    }
}

impl<'a, S: Timeouts> Read for DeadlineStream<'a, S>
where
    &'a S: Read,
{
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(Some(self.left()?))?;
        let mut stream = self.stream;
        stream.read(into).map_err(timed_out)
    }
}

impl<'a, S: Timeouts> Write for DeadlineStream<'a, S>
where
    &'a S: Write,
{
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(Some(self.left()?))?;
        let mut stream = self.stream;
        // The timeout of a Unix socket is counted anew for each packet into which the kernel splits a long write.
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        stream.write(piece).map_err(timed_out)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A socket reports the end of its timeout as `EAGAIN`.
fn timed_out(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => late(),
        _ => error,
    }
}

fn late() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the other end was too slow")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_sender_cannot_prolong_the_deadline_by_dripping_bytes() {
        let (near, mut far) = UnixStream::pair().unwrap();
        let drip = std::thread::spawn(move || {
            far.write_all(&100u32.to_le_bytes()).unwrap();
            while far.write_all(&[0]).is_ok() {
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let deadline = Instant::now() + Duration::from_millis(50);
        let read = DeadlineStream::new(&near, deadline).read_frame::<Vec<u8>>(1000);
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(near);
        drip.join().unwrap();
    }

    #[test]
    fn a_receiver_cannot_prolong_the_deadline_by_taking_few_bytes() {
        let (near, mut far) = UnixStream::pair().unwrap();
        let sip = std::thread::spawn(move || {
            while far.read(&mut [0; 4096]).is_ok_and(|read| read > 0) {
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let deadline = Instant::now() + Duration::from_millis(50);
        let written = DeadlineStream::new(&near, deadline).write_frame(&vec![0u8; 2 << 20]);
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(near);
        sip.join().unwrap();
    }

    #[test]
    fn a_frame_beyond_the_limit_is_not_read() {
        let (near, mut far) = UnixStream::pair().unwrap();
        far.write_all(&frame::encode(&vec![0u8; 2000]).unwrap()).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        let read = DeadlineStream::new(&near, deadline).read_frame::<Vec<u8>>(1000);
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
