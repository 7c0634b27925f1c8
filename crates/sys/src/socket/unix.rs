//! Sockets of the unix family: reading what waits in them, and who is connected to whom (sock_diag(7)).
//!
//! Reading removes nothing from a queue. Descriptors in flight are copied. Queue, peek offset and SO_PASSCRED stay as
//! they were. One exception: an empty datagram behind the first can be seen only once, because the kernel marks it.

pub mod borrowed;
mod control;
mod diag;
pub mod hidden;
pub mod slots;
#[cfg(test)]
mod tests;

pub use diag::{Relations, called_listeners, datagram_sockets, diagnosis, diagnosis_beside, relations};

use super::{get_word, set_word};
use crate::{Errno, check};
use control::{CONTROL_BYTES, Control};
use std::io;
use std::mem::size_of;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

/// `SOCK_SEQPACKET`, for [`What::kind`](super::What::kind).
pub const SEQUENCED: i32 = libc::SOCK_SEQPACKET;
/// `AF_UNIX`, for [`What::family`](super::What::family).
pub const FAMILY: i32 = libc::AF_UNIX;
const SOL: i32 = libc::SOL_SOCKET;
const SO_PEEK_OFF: i32 = 42;
/// The longest queue that is accepted. By default, no ordinary user can have so large a buffer.
const MAX_BYTES: usize = 64 << 20;
const MAX_MESSAGES: usize = 1 << 16;

/// The sender of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Credentials {
    /// The sender's PID in the reader's PID namespace. 0 if it has none there, or if the sender gave none.
    pub pid: i32,
    /// The sender's user ID.
    pub uid: u32,
    /// The sender's group ID.
    pub gid: u32,
}

/// A message in the queue of a socket, or a part of a stream.
#[derive(Debug)]
pub struct Waiting {
    /// The payload.
    pub bytes: Vec<u8>,
    /// Copies of the descriptors that were sent with it.
    pub descriptors: Vec<OwnedFd>,
    /// The sender, if the kernel recorded it.
    pub credentials: Option<Credentials>,
    /// The sender's address, as bytes of `sun_path`; empty for a socket without one.
    pub from: Vec<u8>,
}

/// Reads what waits in a socket, oldest first. Nobody else may read from it meanwhile.
///
/// In a stream, a part with descriptors has just the bytes that were sent with them.
pub fn queue(socket: BorrowedFd<'_>, is_stream: bool) -> io::Result<Vec<Waiting>> {
    borrowed::give_back(socket)?;
    if super::readiness(socket)? & libc::POLLIN == 0 {
        return Ok(Vec::new());
    }
    borrowed::note(socket)?;
    set_word(socket, SOL, libc::SO_PASSCRED, 1)?;
    let read = read_all(socket, is_stream);
    borrowed::give_back(socket)?;
    read
}

fn read_all(socket: BorrowedFd<'_>, is_stream: bool) -> io::Result<Vec<Waiting>> {
    let mut all = Vec::new();
    let mut offset = 0usize;
    let mut buffer = vec![0u8; 64 << 10];
    if !is_stream {
        // Only a peek without an offset shows an empty message again. The scan skips it afterwards.
        set_word(socket, SOL, SO_PEEK_OFF, -1i32 as u32)?;
        match peek_one(socket, &mut [])? {
            None => return Ok(all),
            Some((0, empty)) => all.push(empty),
            Some(_) => {}
        }
    }
    loop {
        set_word(socket, SOL, SO_PEEK_OFF, offset as u32)?;
        let Some((length, mut waiting)) = peek_one(socket, &mut buffer)? else {
            return Ok(all);
        };
        if length > buffer.len() {
            // The message is larger than the buffer: read it again. The descriptors come again, too.
            buffer.resize(length.min(MAX_BYTES), 0);
            continue;
        }
        if is_stream && length == 0 {
            // The other end has closed its side, or is gone.
            return Ok(all);
        }
        if is_stream && !waiting.descriptors.is_empty() {
            set_word(socket, SOL, SO_PEEK_OFF, offset as u32)?;
            match last_boundary(socket, &mut buffer[..length])? {
                0 if length == buffer.len() => {
                    buffer.resize(2 * length, 0);
                    continue;
                }
                0 => {}
                start => {
                    waiting.bytes.truncate(start);
                    waiting.descriptors.clear();
                }
            }
        }
        offset += waiting.bytes.len();
        all.push(waiting);
        if offset > MAX_BYTES || all.len() > MAX_MESSAGES {
            return Err(io::Error::other(
                "more waits in a unix socket than any buffer should hold",
            ));
        }
    }
}

/// Copies the bytes of a stream, up to the end of the first that were sent with descriptors. The number tells where those
/// begin. `None` if nothing waits.
pub fn peek_stream(socket: BorrowedFd<'_>) -> io::Result<Option<(usize, Waiting)>> {
    // A peek that fills its buffer also brings the descriptors of later bytes.
    let mut buffer = vec![0; MAX_BYTES.min(rustix::io::ioctl_fionread(socket)? as usize + 1)];
    let Some((length @ 1.., mut waiting)) = peek_one(socket, &mut buffer)? else {
        return Ok(None);
    };
    if waiting.descriptors.is_empty() {
        return Ok(Some((length, waiting)));
    }
    let start = last_boundary(socket, &mut buffer[..length])?;
    if length == buffer.len() {
        waiting.bytes.truncate(start);
        waiting.descriptors.clear();
    }
    Ok(Some((start, waiting)))
}

/// Where the last message begins that a peek into `buffer` touches. The last byte goes to a bad address, and the kernel
/// then counts only the messages that it has copied whole.
fn last_boundary(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
    let mut parts = [
        (buffer.as_mut_ptr().cast(), buffer.len().saturating_sub(1)),
        (std::ptr::null_mut(), 1),
    ]
    .map(|(iov_base, iov_len)| libc::iovec { iov_base, iov_len });
    // SAFETY: all-zero is a valid msghdr.
    let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
    (header.msg_iov, header.msg_iovlen) = (parts.as_mut_ptr(), parts.len());
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
    // SAFETY: the first part lies in `buffer`, and nothing is mapped at the second.
    match check(unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut header, flags) as i64 }) {
        Err(Errno(libc::EFAULT)) => Ok(0),
        copied => Ok(copied? as usize),
    }
}

/// Reads once at the peek offset. Returns the message's length, and as much of it as fits the buffer.
fn peek_one(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<Option<(usize, Waiting)>> {
    // SAFETY: all-zero is valid for these.
    let (mut from, mut header): (libc::sockaddr_un, libc::msghdr) = unsafe { std::mem::zeroed() };
    let mut control = [0; CONTROL_BYTES];
    let mut part = libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    };
    header.msg_name = (&raw mut from).cast();
    header.msg_namelen = size_of::<libc::sockaddr_un>() as libc::socklen_t;
    header.msg_iov = &raw mut part;
    header.msg_iovlen = 1;
    header.msg_control = control.as_mut_ptr().cast();
    header.msg_controllen = size_of_val(&control);
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC | libc::MSG_TRUNC;
    // SAFETY: everything that the header points at outlives the call and is as long as it says.
    let got = match check(unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut header, flags) as i64 }) {
        Ok(got) => got as usize,
        // A socket that is not connected fails with EINVAL (stream) or ENOTCONN (packets).
        Err(Errno(libc::EAGAIN | libc::EINVAL | libc::ENOTCONN)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    // Every message brings credentials, even if nobody recorded them. The end of a connection does not.
    if got == 0 && header.msg_controllen == 0 {
        return Ok(None);
    }
    let control = Control::parse(&control[..header.msg_controllen]);
    let waiting = Waiting {
        bytes: buffer[..got.min(buffer.len())].to_vec(),
        credentials: control.credentials,
        // SAFETY: the call has just made them.
        descriptors: unsafe { control.into_descriptors() },
        from: name_of(&from, header.msg_namelen),
    };
    if header.msg_flags & libc::MSG_CTRUNC != 0 {
        return Err(io::Error::other(
            "descriptors in flight could not all be received (RLIMIT_NOFILE of the daemon)",
        ));
    }
    Ok(Some((got, waiting)))
}

fn name_of(address: &libc::sockaddr_un, length: libc::socklen_t) -> Vec<u8> {
    let path = std::mem::offset_of!(libc::sockaddr_un, sun_path);
    let length = (length as usize).saturating_sub(path).min(address.sun_path.len());
    address.sun_path[..length].iter().map(|b| *b as u8).collect()
}

/// Sends a message with descriptors and returns how many bytes were sent. `credentials` may be those of any living
/// process, if the caller has CAP_SYS_ADMIN and CAP_SETUID.
pub fn send(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
    credentials: Option<Credentials>,
) -> io::Result<usize> {
    send_to(socket, None, bytes, descriptors, credentials)
}

/// Like [`send`]. `to` is the receiver's address, as bytes of `sun_path`, for a socket that is not connected.
pub fn send_to(
    socket: BorrowedFd<'_>,
    to: Option<&[u8]>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
    credentials: Option<Credentials>,
) -> io::Result<usize> {
    send_with(socket, to, bytes, descriptors, credentials, 0)
}

/// Like [`send`]. The last byte is urgent (MSG_OOB).
pub fn send_urgent(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
    credentials: Option<Credentials>,
) -> io::Result<usize> {
    send_with(socket, None, bytes, descriptors, credentials, libc::MSG_OOB)
}

fn send_with(
    socket: BorrowedFd<'_>,
    to: Option<&[u8]>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
    credentials: Option<Credentials>,
    flags: i32,
) -> io::Result<usize> {
    let address = to.map(|name| [&(FAMILY as u16).to_ne_bytes(), name].concat());
    let mut control = control::encode(descriptors, credentials);
    let mut part = libc::iovec {
        iov_base: bytes.as_ptr().cast_mut().cast(),
        iov_len: bytes.len(),
    };
    // SAFETY: all-zero is a valid msghdr.
    let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
    header.msg_iov = &raw mut part;
    header.msg_iovlen = 1;
    if let Some(address) = &address {
        header.msg_name = address.as_ptr().cast_mut().cast();
        header.msg_namelen = address.len() as libc::socklen_t;
    }
    (header.msg_control, header.msg_controllen) = (control.as_mut_ptr().cast(), control.len());
    let flags = flags | libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the header points to buffers that outlive the call, with their true lengths.
    let sent = check(unsafe { libc::sendmsg(socket.as_raw_fd(), &raw const header, flags) as i64 })?;
    Ok(sent as usize)
}

/// Reads an option of the level SOL_SOCKET whose value is a number.
pub fn option(socket: BorrowedFd<'_>, name: i32) -> io::Result<u32> {
    Ok(get_word(socket, SOL, name)?)
}

/// Sets an option of the level SOL_SOCKET whose value is a number.
pub fn set_option(socket: BorrowedFd<'_>, name: i32, value: u32) -> io::Result<()> {
    Ok(set_word(socket, SOL, name, value)?)
}

/// Whether the fdinfo of a socket shows that descriptors wait in it (SCM_RIGHTS).
pub fn has_descriptors(fdinfo: &str) -> bool {
    let mut counts = fdinfo.lines().filter_map(|line| line.strip_prefix("scm_fds:"));
    counts.any(|count| count.trim() != "0")
}
