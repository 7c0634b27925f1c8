//! Who is connected to whom among unix sockets. See sock_diag(7).

use crate::{check, socket};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd};

const ANSWER_BYTES: usize = 32 << 10;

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
    /// Its inode.
    pub inode: u64,
    /// Whether it has a name.
    pub is_named: bool,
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
    if inode == 0 {
        return Err(io::ErrorKind::NotFound.into());
    }
    ask(diagnosis, inode, 0)?;
    let mut answer = vec![0u8; ANSWER_BYTES];
    let length = socket::receive(diagnosis, &mut answer, 0)?;
    parse_relations(&answer[..length])
}

/// The datagram sockets of a network namespace.
pub fn datagram_sockets(diagnosis: OwnedFd) -> io::Result<Vec<Relations>> {
    ask(diagnosis.as_fd(), 0, libc::NLM_F_DUMP)?;
    let (mut answer, mut found) = (vec![0u8; ANSWER_BYTES], Vec::new());
    loop {
        let length = socket::receive(diagnosis.as_fd(), &mut answer, 0)?;
        let mut rest = &answer[..length];
        while let [a, b, c, d, low, high, ..] = *rest {
            if i32::from(u16::from_ne_bytes([low, high])) == libc::NLMSG_DONE {
                return Ok(found);
            }
            found.extend(Some(parse_relations(rest)?).filter(|it| i32::from(it.kind) == libc::SOCK_DGRAM));
            rest = rest
                .get((u32::from_ne_bytes([a, b, c, d]) as usize).next_multiple_of(4)..)
                .unwrap_or_default();
        }
    }
}

fn ask(diagnosis: BorrowedFd<'_>, inode: u64, flags: i32) -> io::Result<()> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    /// UDIAG_SHOW_NAME | PEER | RQLEN | MEMINFO | UID.
    const SHOW: u32 = 0x1 | 0x4 | 0x10 | 0x20 | 0x40;
    /// UDIAG_SHOW_ICONS. A long queue would not fit a message of a dump.
    const CALLERS: u32 = 0x8;
    let show = if inode == 0 { SHOW } else { SHOW | CALLERS };
    let mut request = [0u8; 40];
    request[0..4].copy_from_slice(&40u32.to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes());
    // struct unix_diag_req: family, protocol, padding, states, inode, what to show, and a cookie that matches every
    // socket.
    request[16] = libc::AF_UNIX as u8;
    request[20..24].copy_from_slice(&u32::MAX.to_ne_bytes());
    request[24..28].copy_from_slice(&(inode as u32).to_ne_bytes());
    request[28..32].copy_from_slice(&show.to_ne_bytes());
    request[32..40].fill(0xff);
    socket::send(diagnosis, &request, 0)?;
    Ok(())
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
        inode: word(HEADER + 4)?.into(),
        ..Relations::default()
    };
    let mut at = HEADER + FIXED;
    while at + 4 <= end {
        let (length, kind) = (usize::from(half(at)?), half(at + 2)?);
        if length < 4 || at + length > end {
            return Err(bad());
        }
        match kind {
            // UNIX_DIAG_NAME
            0 => relations.is_named = true,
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
