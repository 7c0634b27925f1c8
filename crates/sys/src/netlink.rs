//! Asks the kernel over netlink(7). The crates `netlink-packet-*` know the form of the messages.

use netlink_packet_core::{
    DecodeError, ErrorBuffer, NLM_F_ACK, NLM_F_DUMP, NLM_F_MULTIPART, NLM_F_REQUEST, NLMSG_ALIGNTO, NLMSG_DONE,
    NLMSG_ERROR, NetlinkBuffer, NetlinkHeader, NetlinkMessage, NetlinkPayload, NetlinkSerializable, NlaBuffer,
    NlasIterator,
};
use rustix::buffer::spare_capacity;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{self, AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The cookie that matches every socket in sock_diag(7) (INET_DIAG_NOCOOKIE).
pub(crate) const ANY_COOKIE: [u8; 8] = [0xff; 8];
/// The kernel puts at most so much of a list into one datagram.
const DATAGRAM_BYTES: usize = 32 << 10;

/// A request for which the crates have no type.
pub(crate) struct Untyped<'a> {
    pub kind: u16,
    pub body: &'a [u8],
}

impl NetlinkSerializable for Untyped<'_> {
    fn message_type(&self) -> u16 {
        self.kind
    }

    fn buffer_len(&self) -> usize {
        self.body.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer.copy_from_slice(self.body);
    }
}

/// A socket that answers for the calling thread's network namespace. `None` is the protocol of rtnetlink(7).
pub(crate) fn open(protocol: Option<Protocol>) -> io::Result<OwnedFd> {
    let socket = net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol);
    Ok(socket?)
}

/// Sends a request, and shows the body of each message of the answer. It has many with NLM_F_DUMP, and otherwise one.
pub(crate) fn ask(
    socket: BorrowedFd<'_>,
    request: impl NetlinkSerializable,
    flags: u16,
    mut show: impl FnMut(&[u8]) -> Result<(), DecodeError>,
) -> io::Result<()> {
    send(socket, request, flags)?;
    let mut datagram = Vec::with_capacity(DATAGRAM_BYTES);
    // The rest of a list is read after an error too. Otherwise it would pass for the answer to the next request.
    let mut shown = Ok(());
    loop {
        datagram.clear();
        retry_on_intr(|| net::recv(socket, spare_capacity(&mut datagram), RecvFlags::empty()))?;
        let is_last = read(&datagram, |body| {
            if shown.is_ok() {
                shown = show(body);
            }
        })?;
        if is_last {
            return shown.map_err(invalid);
        }
    }
}

/// Sends a request that changes something, and waits for its result.
pub(crate) fn order(socket: BorrowedFd<'_>, request: impl NetlinkSerializable, flags: u16) -> io::Result<()> {
    ask(socket, request, flags | NLM_F_ACK, |_| Ok(()))
}

/// The attributes that follow the first `fixed_bytes` of a message's body. Nothing is copied, and no value is decoded.
pub(crate) fn attributes(
    body: &[u8],
    fixed_bytes: usize,
) -> impl Iterator<Item = Result<NlaBuffer<&[u8]>, DecodeError>> {
    NlasIterator::new(body.get(fixed_bytes..).unwrap_or_default())
}

/// The size of one of the kernel's lists in the calling thread's network namespace, up to about 32 KiB. The request is of
/// type `kind`, and has `fixed_bytes` zeros. 0 if the kernel lacks the protocol.
pub fn list_bytes(protocol: Option<Protocol>, kind: u16, fixed_bytes: usize) -> io::Result<usize> {
    let socket = match open(protocol) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PROTONOSUPPORT) => return Ok(0),
        socket => socket?,
    };
    let body = &vec![0; fixed_bytes];
    send(socket.as_fd(), Untyped { kind, body }, NLM_F_DUMP)?;
    let mut datagram = vec![0; DATAGRAM_BYTES];
    let mut sum = 0;
    // The kernel makes each part of a list within the call that has asked for the last.
    while sum < DATAGRAM_BYTES
        && let Ok((_, length)) = net::recv(&socket, &mut datagram[..], RecvFlags::DONTWAIT)
    {
        sum += length;
    }
    Ok(sum)
}

fn send(socket: BorrowedFd<'_>, request: impl NetlinkSerializable, flags: u16) -> io::Result<()> {
    let mut message = NetlinkMessage::new(NetlinkHeader::default(), NetlinkPayload::InnerMessage(request));
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    retry_on_intr(|| net::send(socket, &bytes, SendFlags::empty()))?;
    Ok(())
}

/// Shows the messages of one datagram. Returns whether the answer ends with it.
fn read(mut datagram: &[u8], mut show: impl FnMut(&[u8])) -> io::Result<bool> {
    while !datagram.is_empty() {
        let message = NetlinkBuffer::new_checked(datagram).map_err(invalid)?;
        match message.message_type() {
            NLMSG_DONE => return Ok(true),
            NLMSG_ERROR => {
                let code = ErrorBuffer::new_checked(message.payload()).map_err(invalid)?.code();
                return code.map_or(Ok(true), |code| Err(io::Error::from_raw_os_error(-code.get())));
            }
            _ => show(message.payload()),
        }
        if message.flags() & NLM_F_MULTIPART == 0 {
            return Ok(true);
        }
        let length = (message.length() as usize).next_multiple_of(NLMSG_ALIGNTO.into());
        datagram = datagram.get(length..).unwrap_or_default();
    }
    Ok(false)
}

fn invalid(error: DecodeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_with_a_wrong_length_is_an_error() {
        for length in [3, 100] {
            let mut datagram = [0; 32];
            NetlinkBuffer::new(&mut datagram).set_length(length);
            let error = read(&datagram, |_| panic!("it was shown")).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }

    #[test]
    fn a_list_that_cannot_be_decoded_does_not_answer_the_next_request() {
        let socket = open(None).unwrap();
        let body = &[0; size_of::<libc::ifinfomsg>()];
        let request = |kind| Untyped { kind, body };
        let refuse = |_: &[u8]| Err("not understood".into());
        let listed = ask(socket.as_fd(), request(libc::RTM_GETLINK), NLM_F_DUMP, refuse);
        assert_eq!(listed.unwrap_err().kind(), io::ErrorKind::InvalidData);
        // The request names no device.
        let found = ask(socket.as_fd(), request(libc::RTM_GETLINK), 0, |_| Ok(()));
        assert_eq!(found.unwrap_err().raw_os_error(), Some(libc::EINVAL));
    }
}
