//! Who is connected to whom among unix sockets. See sock_diag(7).

use crate::netlink;
use netlink_packet_core::{DecodeError, NLM_F_DUMP, Parseable, parse_u8, parse_u32};
use netlink_packet_sock_diag::unix::{ShowFlags, StateFlags, UnixRequest, UnixResponseBuffer, UnixResponseHeader};
use netlink_packet_sock_diag::{
    SOCK_DGRAM, SockDiagMessage, UNIX_DIAG_ICONS, UNIX_DIAG_MEMINFO, UNIX_DIAG_NAME, UNIX_DIAG_PEER, UNIX_DIAG_RQLEN,
    UNIX_DIAG_SHUTDOWN,
};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// UNIX_DIAG_UID and UDIAG_SHOW_UID of linux/unix_diag.h, which no crate has.
const UNIX_DIAG_UID: u16 = 7;
const SHOW_UID: ShowFlags = ShowFlags::from_bits_retain(0x40);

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
    /// For a connected stream socket: how many bytes wait in it. For a listening one: how many connections.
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
    netlink::open(Some(rustix::net::netlink::SOCK_DIAG))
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
    let mut found = None;
    netlink::ask(diagnosis, request(inode as u32, ShowFlags::ICONS), 0, |body| {
        found = Some(parse(body)?);
        Ok(())
    })?;
    found.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The datagram sockets of a network namespace.
pub fn datagram_sockets(diagnosis: OwnedFd) -> io::Result<Vec<Relations>> {
    let mut found = Vec::new();
    // Without the waiting callers, because a long queue would not fit a message of a list.
    netlink::ask(diagnosis.as_fd(), request(0, ShowFlags::empty()), NLM_F_DUMP, |body| {
        found.extend(Some(parse(body)?).filter(|socket| socket.kind == SOCK_DGRAM));
        Ok(())
    })?;
    Ok(found)
}

/// The inodes of the listeners of a network namespace in which connections wait.
pub fn called_listeners(diagnosis: BorrowedFd<'_>) -> io::Result<Vec<u64>> {
    let mut found = Vec::new();
    let request = request_in(StateFlags::LISTEN, 0, ShowFlags::empty());
    netlink::ask(diagnosis, request, NLM_F_DUMP, |body| {
        let listener = parse(body)?;
        found.extend((listener.unread > 0).then_some(listener.inode));
        Ok(())
    })?;
    Ok(found)
}

fn request(inode: u32, more: ShowFlags) -> SockDiagMessage {
    request_in(StateFlags::from_bits_retain(u32::MAX), inode, more)
}

fn request_in(state_flags: StateFlags, inode: u32, more: ShowFlags) -> SockDiagMessage {
    SockDiagMessage::UnixRequest(UnixRequest {
        state_flags,
        inode,
        show_flags: ShowFlags::NAME | ShowFlags::PEER | ShowFlags::RQLEN | ShowFlags::MEMINFO | SHOW_UID | more,
        cookie: netlink::ANY_COOKIE,
    })
}

/// Reads one `unix_diag_msg` with its attributes. `UnixResponse` lacks the owner and SK_MEMINFO_WMEM_ALLOC.
fn parse(body: &[u8]) -> Result<Relations, DecodeError> {
    let header = UnixResponseHeader::parse(body)?;
    let mut relations = Relations {
        kind: header.kind,
        state: header.state,
        inode: header.inode.into(),
        ..Relations::default()
    };
    for attribute in netlink::attributes(body, size_of::<UnixResponseBuffer>()) {
        let attribute = attribute?;
        let value = attribute.value();
        let word = |index: usize| parse_u32(value.chunks(4).nth(index).unwrap_or_default());
        match attribute.kind() {
            UNIX_DIAG_NAME => relations.is_named = true,
            UNIX_DIAG_PEER => relations.peer = Some(word(0)?.into()),
            UNIX_DIAG_ICONS => {
                let inodes = value.chunks(4).map(|inode| parse_u32(inode).map(u64::from));
                relations.waiting = inodes.collect::<Result<_, _>>()?;
            }
            // For a listening socket: how many connections wait, and how many may.
            UNIX_DIAG_RQLEN => {
                relations.unread = word(0)?;
                relations.backlog = word(1)?;
            }
            UNIX_DIAG_MEMINFO => relations.charged = word(libc::SK_MEMINFO_WMEM_ALLOC as usize)?,
            UNIX_DIAG_SHUTDOWN => relations.shutdown = parse_u8(value)?,
            UNIX_DIAG_UID => relations.owner = word(0)?,
            _ => {}
        }
    }
    Ok(relations)
}
