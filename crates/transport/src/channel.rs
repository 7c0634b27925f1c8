//! A connection to another node, used like a [`TcpStream`].

use crate::session::{Session, wait};
use dunlin_sys::socket::offload;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvFlags, SendFlags, recv, recvmsg, send};
use std::fmt;
use std::io::{self, IoSliceMut, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The alert by which an end declares that it sends no more (`close_notify`, RFC 8446).
const CLOSE_NOTIFY: [u8; 2] = [1, 0];

/// A connection to another node. Clones are the same connection, so one thread can read while another writes.
///
/// When the last clone is dropped, the other end reads the end of the data. If this process dies before that, it gets
/// [`io::ErrorKind::UnexpectedEof`].
#[derive(Clone)]
pub struct Channel(Arc<Inner>);

struct Inner {
    tcp: TcpStream,
    cipher: Cipher,
    /// In nanoseconds; 0 is without end. The kernel keeps them where it encrypts.
    read_timeout: AtomicU64,
    write_timeout: AtomicU64,
}

/// Encrypts and decrypts the data.
enum Cipher {
    /// Nobody. Only for tests and benches, and within one process.
    Nobody,
    Kernel,
    Here(Box<Session>),
}

impl Channel {
    fn new(tcp: TcpStream, cipher: Cipher) -> Channel {
        Channel(Arc::new(Inner {
            tcp,
            cipher,
            read_timeout: AtomicU64::new(0),
            write_timeout: AtomicU64::new(0),
        }))
    }

    /// A connection without encryption, for tests and benches.
    pub fn unencrypted(tcp: TcpStream) -> Channel {
        Channel::new(tcp, Cipher::Nobody)
    }

    pub(crate) fn in_kernel(tcp: TcpStream) -> Channel {
        Channel::new(tcp, Cipher::Kernel)
    }

    pub(crate) fn in_process(tcp: TcpStream, session: Session) -> Channel {
        Channel::new(tcp, Cipher::Here(Box::new(session)))
    }

    /// The socket, for its options and addresses. Its data is encrypted, unless [`Channel::is_transparent`].
    pub fn socket(&self) -> &TcpStream {
        &self.0.tcp
    }

    /// Whether data can be written to the socket itself and be read from it, for example by splice(2).
    pub fn is_transparent(&self) -> bool {
        !matches!(self.0.cipher, Cipher::Here(_))
    }

    /// Sets how long a read may wait. It then fails with [`io::ErrorKind::TimedOut`] or [`io::ErrorKind::WouldBlock`].
    pub fn set_read_timeout(&self, within: Option<Duration>) -> io::Result<()> {
        self.0.read_timeout.store(nanoseconds(within), Ordering::Relaxed);
        match self.is_transparent() {
            true => self.0.tcp.set_read_timeout(within),
            false => Ok(()),
        }
    }

    /// Sets how long a write may wait. After a write that has failed by this, the connection cannot be used.
    pub fn set_write_timeout(&self, within: Option<Duration>) -> io::Result<()> {
        self.0.write_timeout.store(nanoseconds(within), Ordering::Relaxed);
        match self.is_transparent() {
            true => self.0.tcp.set_write_timeout(within),
            false => Ok(()),
        }
    }

    /// Whether there is anything to read, even the end, without waiting.
    pub fn is_readable(&self) -> bool {
        if let Cipher::Here(session) = &self.0.cipher
            && session.has_buffered()
        {
            return true;
        }
        let mut byte = [0u8; 1];
        let peeked = recv(&self.0.tcp, &mut byte, RecvFlags::PEEK | RecvFlags::DONTWAIT);
        !matches!(peeked, Err(Errno::AGAIN | Errno::INTR))
    }

    /// Reads without waiting. Fails with [`io::ErrorKind::WouldBlock`] if nothing has arrived. Only after that tells poll(2)
    /// when there is more: data may have left the socket already.
    pub fn read_now(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        match &self.0.cipher {
            Cipher::Here(session) => session.read(&self.0.tcp, buffers),
            Cipher::Nobody | Cipher::Kernel => {
                let mut no_control = RecvAncillaryBuffer::default();
                let received = recvmsg(&self.0.tcp, buffers, &mut no_control, RecvFlags::DONTWAIT);
                self.0.received(received.map(|message| message.bytes))
            }
        }
    }

    /// Writes without waiting. Fails with [`io::ErrorKind::WouldBlock`] if there is no room. What was taken may still be
    /// [on its way](Channel::wants_write) to the socket; the next call sends it, also one without data.
    pub fn write_now(&self, data: &[u8]) -> io::Result<usize> {
        match &self.0.cipher {
            Cipher::Here(session) => session.write(&self.0.tcp, data, || Err(io::ErrorKind::WouldBlock.into())),
            Cipher::Nobody | Cipher::Kernel => Ok(send(&self.0.tcp, data, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?),
        }
    }

    /// Whether data that [`Channel::write_now`] has taken waits for room in the socket.
    pub fn wants_write(&self) -> bool {
        matches!(&self.0.cipher, Cipher::Here(session) if session.wants_write())
    }

    /// Fills the buffer, with as few system calls as possible.
    pub fn fill(&self, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            let read = match &self.0.cipher {
                Cipher::Here(_) => (&*self).read(buffer),
                Cipher::Nobody | Cipher::Kernel => self
                    .0
                    .received(recv(&self.0.tcp, &mut *buffer, RecvFlags::WAITALL).map(|(read, _)| read)),
            };
            match read {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => buffer = &mut buffer[read..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes all data. With `more`, other data follows at once, and the kernel may wait for it to fill a packet.
    pub fn write_with(&self, mut data: &[u8], more: bool) -> io::Result<()> {
        if !self.is_transparent() {
            return (&*self).write_all(data);
        }
        let mut flags = SendFlags::NOSIGNAL;
        flags.set(SendFlags::MORE, more);
        while !data.is_empty() {
            match send(&self.0.tcp, data, flags) {
                Ok(sent) => data = &data[sent..],
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    /// Ends one or both directions, for all clones. See shutdown(2).
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        if matches!(how, Shutdown::Write | Shutdown::Both) {
            self.0.declare_end();
        }
        self.0.tcp.shutdown(how)
    }
}

fn nanoseconds(within: Option<Duration>) -> u64 {
    within.map_or(0, |within| within.as_nanos().clamp(1, u128::from(u64::MAX)) as u64)
}

impl Inner {
    fn declare_end(&self) {
        match &self.cipher {
            Cipher::Nobody => {}
            // If this fails, the other end sees a broken connection, which is true.
            Cipher::Kernel => drop(offload::send_record(self.tcp.as_fd(), offload::ALERT, &CLOSE_NOTIFY)),
            Cipher::Here(session) => session.close(&self.tcp),
        }
    }

    /// Waits for the socket as a call that has `timeout` nanoseconds.
    fn wait(&self, what: PollFlags, timeout: &AtomicU64) -> io::Result<()> {
        let timeout = timeout.load(Ordering::Relaxed);
        let deadline = (timeout > 0).then(|| Instant::now() + Duration::from_nanos(timeout));
        wait(&self.tcp, what, deadline)
    }

    /// Explains the result of a read from the socket, where nobody or the kernel decrypts.
    fn received(&self, read: Result<usize, Errno>) -> io::Result<usize> {
        match (read, &self.cipher) {
            // There is a record that is no data.
            (Err(Errno::IO), Cipher::Kernel) => match offload::take_record(self.tcp.as_fd())? {
                offload::ALERT => Ok(0),
                kind => Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("a TLS record of kind {kind}"),
                )),
            },
            // The other end has not declared this end.
            (Ok(0), Cipher::Kernel) => Err(io::ErrorKind::UnexpectedEof.into()),
            (read, _) => Ok(read?),
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.declare_end();
    }
}

impl Read for &Channel {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let inner = &*self.0;
        if buffer.is_empty() {
            return Ok(0);
        }
        let Cipher::Here(session) = &inner.cipher else {
            return inner.received(recv(&inner.tcp, buffer, RecvFlags::empty()).map(|(read, _)| read));
        };
        loop {
            match session.read(&inner.tcp, &mut [IoSliceMut::new(buffer)]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    inner.wait(PollFlags::IN, &inner.read_timeout)?;
                }
                read => return read,
            }
        }
    }
}

impl Write for &Channel {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let inner = &*self.0;
        match &inner.cipher {
            Cipher::Nobody | Cipher::Kernel => (&inner.tcp).write(data),
            Cipher::Here(session) => {
                session.write(&inner.tcp, data, || inner.wait(PollFlags::OUT, &inner.write_timeout))
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        let inner = &*self.0;
        match &inner.cipher {
            Cipher::Nobody | Cipher::Kernel => Ok(()),
            Cipher::Here(session) => session.flush(&inner.tcp, || inner.wait(PollFlags::OUT, &inner.write_timeout)),
        }
    }
}

impl Read for Channel {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }
}

impl Write for Channel {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        (&*self).write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        (&*self).flush()
    }
}

/// The socket, to wait for it by poll(2).
impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.tcp.as_fd()
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Channel").field(&self.0.tcp).finish()
    }
}
