//! Sends the messages again that waited in a unix socket.

use crate::descriptors::Kit;
use crate::descriptors::unix::{SO_PASSCRED, UnixMessage};
use dunlin_proto::ids::Pid;
use dunlin_sys::socket::tcp;
use dunlin_sys::socket::unix::{self, Credentials};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

const SO_SNDBUFFORCE: i32 = 32;
/// The buffer size while a queue is filled again. The messages may need more memory than they did before.
const REFILL_BYTES: u32 = 256 << 20;

/// The PID on this machine of each process that arrives.
pub(super) type Hosts = BTreeMap<Pid, i32>;

/// `far` sends the messages to `near`, whose address is `to` if the two are not connected. A connection that is not accepted
/// has no `near`.
pub(super) fn send_all(
    queue: &[UnixMessage],
    near: Option<&OwnedFd>,
    (far, to): (&OwnedFd, Option<&[u8]>),
    is_stream: bool,
    hosts: &Hosts,
    kit: &Kit<'_>,
) -> io::Result<()> {
    // If an end asks for credentials, the kernel would add ours to messages that had none. So turn that off for now.
    let ends = Vec::from_iter(near.into_iter().chain([far]));
    let passes = Vec::from_iter(ends.iter().map(|fd| unix::option(fd.as_fd(), SO_PASSCRED)));
    let buffers = tcp::buffers(far.as_fd())?;
    let pass = |fd: &OwnedFd, value: u32| unix::set_option(fd.as_fd(), SO_PASSCRED, value);
    ends.iter().try_for_each(|fd| pass(fd, 0))?;
    unix::set_option(far.as_fd(), SO_SNDBUFFORCE, REFILL_BYTES)?;
    for message in queue {
        let fds = message
            .descriptors
            .iter()
            .map(|key| kit.common.descriptions.get(key).map(AsFd::as_fd));
        let fds: Option<Vec<_>> = fds.collect();
        let fds = fds.ok_or_else(|| io::Error::other("a descriptor in flight that is not there"))?;
        let credentials = message.credentials.map(|(pid, uid, gid)| {
            let host = hosts.get(&pid).copied();
            // If the sender does not move, its user is still known. Its PID is replaced by ours, which is no process of
            // the nest.
            let pid = host.unwrap_or(std::process::id() as i32);
            Credentials { pid, uid, gid }
        });
        let mut sent = match message.is_urgent {
            true => unix::send_urgent(far.as_fd(), &message.bytes, &fds, credentials)?,
            false => unix::send_to(far.as_fd(), to, &message.bytes, &fds, credentials)?,
        };
        while is_stream && sent < message.bytes.len() {
            sent += unix::send(far.as_fd(), &message.bytes[sent..], &[], credentials)?;
        }
    }
    tcp::set_buffers(far.as_fd(), buffers)?;
    for (fd, passes) in ends.into_iter().zip(passes) {
        pass(fd, passes?)?;
    }
    Ok(())
}
