//! TLS in this process, for two threads at a time: one that reads, and one that writes.
//!
//! rustls keeps the state of both directions together, so a lock protects it. It is held while data is encrypted or
//! decrypted, and never while a thread waits for the socket.

use dunlin_sys::mutex::lock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, send, sendmsg};
use rustls::Connection;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::net::TcpStream;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

/// The state of one connection.
pub(crate) struct Session {
    tls: Mutex<Connection>,
    /// Held while a thread waits for `tls`. Otherwise a busy reader takes that lock again before a writer has woken up.
    queue: Mutex<()>,
    /// Held by the thread that writes, so that its data is not mixed with another's.
    writing: Mutex<()>,
}

/// A socket that is never waited for.
struct NonBlocking<'a>(&'a TcpStream);

impl Read for NonBlocking<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(recv(self.0, buffer, RecvFlags::DONTWAIT)?.0)
    }
}

impl Write for NonBlocking<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        Ok(send(self.0, buffer, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?)
    }

    /// Sends several records by one call.
    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        if let [buffer] = buffers {
            return self.write(buffer);
        }
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        Ok(sendmsg(self.0, buffers, &mut SendAncillaryBuffer::default(), flags)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits until the socket can be read or written. Fails with [`io::ErrorKind::TimedOut`] after the deadline.
pub(crate) fn wait(tcp: &TcpStream, what: PollFlags, deadline: Option<Instant>) -> io::Result<()> {
    loop {
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let left = left.map(|left| Timespec {
            tv_sec: left.as_secs() as i64,
            tv_nsec: i64::from(left.subsec_nanos()),
        });
        match poll(&mut [PollFd::new(tcp, what)], left.as_ref()) {
            Ok(0) => return Err(io::ErrorKind::TimedOut.into()),
            Ok(_) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// The length of what stands before each record: its kind, a version, and the length of the rest in two bytes.
const HEADER_BYTES: usize = 5;

/// Reads no further than the end of a record. So data that follows the handshake stays in the socket, for the kernel.
struct Records<'a> {
    tcp: &'a TcpStream,
    header: [u8; HEADER_BYTES],
    /// How much of the header has arrived, and how much of it was handed on.
    arrived: usize,
    handed_on: usize,
    body_left: usize,
}

impl Read for Records<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.arrived < HEADER_BYTES {
            match NonBlocking(self.tcp).read(&mut self.header[self.arrived..])? {
                0 => return Ok(0),
                read => self.arrived += read,
            }
            self.body_left = usize::from(u16::from_be_bytes([self.header[3], self.header[4]]));
        }
        if self.handed_on < HEADER_BYTES {
            let handed_on = (&self.header[self.handed_on..]).read(buffer)?;
            self.handed_on += handed_on;
            return Ok(handed_on);
        }
        let most = buffer.len().min(self.body_left);
        let read = NonBlocking(self.tcp).read(&mut buffer[..most])?;
        self.body_left -= read;
        if self.body_left == 0 {
            (self.arrived, self.handed_on) = (0, 0);
        }
        Ok(read)
    }
}

/// Exchanges the handshake of a new connection.
pub(crate) fn handshake(tcp: &TcpStream, tls: &mut Connection, deadline: Instant) -> io::Result<()> {
    let mut records = Records {
        tcp,
        header: [0; HEADER_BYTES],
        arrived: 0,
        handed_on: 0,
        body_left: 0,
    };
    loop {
        while tls.wants_write() {
            match tls.write_tls(&mut NonBlocking(tcp)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => wait(tcp, PollFlags::OUT, Some(deadline))?,
                written => drop(written?),
            }
        }
        if !tls.is_handshaking() {
            return Ok(());
        }
        match tls.read_tls(&mut records) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => {
                if let Err(error) = tls.process_new_packets() {
                    // Tell the other end why. If that fails, it sees the end of the connection.
                    let _ = tls.write_tls(&mut NonBlocking(tcp));
                    return Err(io::Error::new(io::ErrorKind::PermissionDenied, error));
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => wait(tcp, PollFlags::IN, Some(deadline))?,
            Err(error) => return Err(error),
        }
    }
}

/// Fills the buffers, one after the other, with what is decrypted.
fn read_decrypted(tls: &mut Connection, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
    let mut read = 0;
    for buffer in buffers {
        let mut at = 0;
        while at < buffer.len() {
            match tls.reader().read(&mut buffer[at..]) {
                // A later call meets the end, or the error, again.
                Ok(0) | Err(_) if read > 0 => return Ok(read),
                Ok(0) => return Ok(0),
                Ok(more) => (at, read) = (at + more, read + more),
                Err(error) => return Err(error),
            }
        }
    }
    Ok(read)
}

impl Session {
    pub(crate) fn new(tls: Connection) -> Session {
        Session {
            tls: Mutex::new(tls),
            queue: Mutex::default(),
            writing: Mutex::default(),
        }
    }

    fn tls(&self) -> MutexGuard<'_, Connection> {
        let _first = lock(&self.queue);
        lock(&self.tls)
    }

    /// Reads what has arrived. Fails with [`io::ErrorKind::WouldBlock`] if that is nothing. Returns 0 at the end that the
    /// other node has declared, and [`io::ErrorKind::UnexpectedEof`] if the connection ended without that.
    pub(crate) fn read(&self, tcp: &TcpStream, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        let mut tls = self.tls();
        loop {
            match read_decrypted(&mut tls, buffers) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }
            tls.read_tls(&mut NonBlocking(tcp))?;
            tls.process_new_packets()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
    }

    /// Whether [`Session::read`] has data that has left the socket already.
    pub(crate) fn has_buffered(&self) -> bool {
        let mut tls = self.tls();
        // No new data: this only tells what is there.
        tls.process_new_packets()
            .is_ok_and(|state| state.plaintext_bytes_to_read() > 0 || state.peer_has_closed())
    }

    /// Encrypts and sends. `wait` is called when the socket is full. If it fails before any data was taken, nothing was sent.
    /// Otherwise the rest is sent by the next call.
    pub(crate) fn write(&self, tcp: &TcpStream, data: &[u8], wait: impl Fn() -> io::Result<()>) -> io::Result<usize> {
        let _writing = lock(&self.writing);
        // What an earlier call has left comes first.
        self.send(tcp, &wait)?;
        let taken = self.tls().writer().write(data)?;
        match self.send(tcp, &wait) {
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock) => Ok(taken),
            sent => sent.map(|()| taken),
        }
    }

    /// Sends what is encrypted but not sent.
    pub(crate) fn flush(&self, tcp: &TcpStream, wait: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let _writing = lock(&self.writing);
        self.send(tcp, &wait)
    }

    /// Whether data is encrypted but not sent.
    pub(crate) fn wants_write(&self) -> bool {
        self.tls().wants_write()
    }

    fn send(&self, tcp: &TcpStream, wait: &impl Fn() -> io::Result<()>) -> io::Result<()> {
        loop {
            let mut tls = self.tls();
            if !tls.wants_write() {
                return Ok(());
            }
            let written = tls.write_tls(&mut NonBlocking(tcp));
            drop(tls);
            match written {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => wait()?,
                written => drop(written?),
            }
        }
    }

    /// Declares the end of what this node sends.
    pub(crate) fn close(&self, tcp: &TcpStream) {
        let mut tls = self.tls();
        tls.send_close_notify();
        // If the socket is full, the other end sees a broken connection, which is true.
        let _ = tls.write_tls(&mut NonBlocking(tcp));
    }
}

/// Whether the other end of a channel has answered that it does not trust this end's key. In TLS 1.3, a client learns that
/// from its first read.
pub fn is_key_refused(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    error.kind() == io::ErrorKind::InvalidData
        && matches!(
            cause,
            Some(rustls::Error::AlertReceived(rustls::AlertDescription::AccessDenied))
        )
}
