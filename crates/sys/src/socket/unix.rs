//! Sockets of the unix family: reading what waits in them, and who is connected to whom (sock_diag(7)).
//!
//! Reading removes nothing from a queue. Descriptors in flight are copied. Queue, peek offset and SO_PASSCRED stay as
//! they were. One exception: an empty datagram can be seen only once, because the kernel marks it.

mod control;
pub mod slots;
#[cfg(test)]
mod tests;

use super::{get_word, set_word};
use crate::{Errno, check};
use control::{CONTROL_BYTES, Control};
use std::io;
use std::mem::size_of;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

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
    let before = get_word(socket, SOL, SO_PEEK_OFF)?;
    let passes = get_word(socket, SOL, libc::SO_PASSCRED)?;
    set_word(socket, SOL, libc::SO_PASSCRED, 1)?;
    let read = read_all(socket, is_stream);
    set_word(socket, SOL, libc::SO_PASSCRED, passes)?;
    set_word(socket, SOL, SO_PEEK_OFF, before)?;
    read
}

fn read_all(socket: BorrowedFd<'_>, is_stream: bool) -> io::Result<Vec<Waiting>> {
    let mut all = Vec::new();
    let mut offset = 0usize;
    let mut buffer = vec![0u8; 64 << 10];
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
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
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

/// What unix_diag reports about a socket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Relations {
    /// SOCK_STREAM, SOCK_DGRAM or SOCK_SEQPACKET.
    pub kind: u8,
    /// The state, with TCP's numbers: 1 established, 7 closed, 10 listening.
    pub state: u8,
    /// The inode of the other end. 0 if that is closed; `None` if the socket was never connected.
    pub peer: Option<u64>,
    /// The directions that are shut down: 1 receiving, 2 sending.
    pub shutdown: u8,
    /// For a listening socket: the inodes of the connected sockets that were not accepted yet.
    pub waiting: Vec<u64>,
    /// For a listening socket: how many connections may wait.
    pub backlog: u32,
    /// For a connected stream socket: how many bytes wait in it.
    pub unread: u32,
    /// How many bytes of kernel memory the messages take that this socket sent and nobody has received.
    pub charged: u32,
    /// The user who owns it.
    pub owner: u32,
}

impl Relations {
    /// Whether the socket listens.
    pub fn is_listening(&self) -> bool {
        self.state == 10
    }
}

/// A netlink socket for [`relations`]. It sees the unix sockets of the calling thread's network namespace.
pub fn diagnosis() -> io::Result<OwnedFd> {
    const NETLINK_SOCK_DIAG: i32 = 4;
    let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC;
    // SAFETY: socket takes numbers only and returns a descriptor that nobody else has.
    let fd = check(i64::from(unsafe {
        libc::socket(libc::AF_NETLINK, kind, NETLINK_SOCK_DIAG)
    }))?;
    // SAFETY: as above.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// The same for the network namespace of a socket.
pub fn diagnosis_beside(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    crate::namespace::in_network(crate::namespace::open_of_socket(socket)?.as_fd(), diagnosis)
}

/// Reads the relations of the socket with this inode. Errors: ENOENT if the network namespace has no such socket.
pub fn relations(diagnosis: BorrowedFd<'_>, inode: u64) -> io::Result<Relations> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    /// UDIAG_SHOW_PEER | ICONS | RQLEN | MEMINFO | UID.
    const SHOW: u32 = 0x4 | 0x8 | 0x10 | 0x20 | 0x40;
    if inode == 0 {
        return Err(io::ErrorKind::NotFound.into());
    }
    let mut request = [0u8; 40];
    request[0..4].copy_from_slice(&40u32.to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&(libc::NLM_F_REQUEST as u16).to_ne_bytes());
    // struct unix_diag_req: family, protocol, padding, states, inode, what to show, and a cookie that matches every
    // socket.
    request[16] = libc::AF_UNIX as u8;
    request[20..24].copy_from_slice(&u32::MAX.to_ne_bytes());
    request[24..28].copy_from_slice(&(inode as u32).to_ne_bytes());
    request[28..32].copy_from_slice(&SHOW.to_ne_bytes());
    request[32..40].fill(0xff);
    super::send(diagnosis, &request, 0)?;
    let mut answer = vec![0u8; 32 << 10];
    let length = super::receive(diagnosis, &mut answer, 0)?;
    parse_relations(&answer[..length])
}

fn parse_relations(answer: &[u8]) -> io::Result<Relations> {
    const NLMSG_ERROR: u16 = 2;
    const HEADER: usize = 16;
    /// struct unix_diag_msg: family, type, state, padding, inode, cookie.
    const FIXED: usize = 16;
    let bad = || io::Error::new(io::ErrorKind::InvalidData, "an answer of unix_diag that makes no sense");
    let word = |at: usize| {
        let bytes = answer.get(at..at + 4).ok_or_else(bad)?;
        Ok::<u32, io::Error>(u32::from_ne_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    };
    let half = |at: usize| Ok::<u16, io::Error>((word(at & !3)? >> (8 * (at & 3))) as u16);
    if half(4)? == NLMSG_ERROR {
        return Err(io::Error::from_raw_os_error(-(word(HEADER)? as i32)));
    }
    let end = (word(0)? as usize).min(answer.len());
    let mut relations = Relations {
        kind: *answer.get(HEADER + 1).ok_or_else(bad)?,
        state: *answer.get(HEADER + 2).ok_or_else(bad)?,
        ..Relations::default()
    };
    let mut at = HEADER + FIXED;
    while at + 4 <= end {
        let (length, kind) = (usize::from(half(at)?), half(at + 2)?);
        if length < 4 || at + length > end {
            return Err(bad());
        }
        match kind {
            // UNIX_DIAG_PEER
            2 => relations.peer = Some(u64::from(word(at + 4)?)),
            // UNIX_DIAG_ICONS
            3 => {
                for i in (4..length).step_by(4) {
                    relations.waiting.push(u64::from(word(at + i)?));
                }
            }
            // UNIX_DIAG_RQLEN. For a listening socket: how many connections wait, and how many may.
            4 => (relations.unread, relations.backlog) = (word(at + 4)?, word(at + 8)?),
            // UNIX_DIAG_MEMINFO. The third number is SK_MEMINFO_WMEM_ALLOC.
            5 => relations.charged = word(at + 12)?,
            // UNIX_DIAG_SHUTDOWN
            6 => relations.shutdown = answer[at + 4],
            // UNIX_DIAG_UID
            7 => relations.owner = word(at + 4)?,
            _ => {}
        }
        at += length.next_multiple_of(4);
    }
    Ok(relations)
}
