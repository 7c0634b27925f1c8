//! Datagram sockets that are connected to syslog or the journal. Such a connection has no state, so the process gets one to
//! the logger of its destination.

use super::name::NAMELESS;
use crate::descriptors::Refusal;
use crate::files::{NestFiles, proc_fd};
use crate::obstacle::obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::rights::Rights;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::net::sockopt::socket_type;
use rustix::net::{SocketAddrUnix, SocketType, connect, getpeername, getsockname};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixDatagram;

/// A service of each machine that takes messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SystemLogger {
    /// That of syslog(3).
    Syslog,
    /// The journal, with its own protocol.
    Journal,
}

impl SystemLogger {
    fn paths(self) -> &'static [&'static str] {
        match self {
            SystemLogger::Syslog => &["/run/systemd/journal/dev-log", "/dev/log"],
            SystemLogger::Journal => &["/run/systemd/journal/socket"],
        }
    }

    /// The logger to which a socket is connected. The socket must have no name, so that it gets no answers.
    pub(super) fn of(fd: BorrowedFd<'_>) -> Option<SystemLogger> {
        let peer = getpeername(fd).ok()?.filter(|peer| peer.addr_len() > NAMELESS)?;
        let peer = SocketAddrUnix::try_from(peer).ok()?;
        let is_peer = |logger: &SystemLogger| {
            logger
                .paths()
                .iter()
                .any(|path| peer.path_bytes() == Some(path.as_bytes()))
        };
        let logger = [SystemLogger::Syslog, SystemLogger::Journal]
            .into_iter()
            .find(is_peer)?;
        (socket_type(fd).ok()? == SocketType::DGRAM && getsockname(fd).ok()?.addr_len() <= NAMELESS).then_some(logger)
    }

    /// Connects a socket with the user's rights. Without one, it only checks that this is possible.
    pub fn connect(
        self,
        fd: Option<BorrowedFd<'_>>,
        pid: Pid,
        rights: &Rights,
        files: &NestFiles<'_>,
    ) -> Result<(), Refusal> {
        let call = |path: &str| -> io::Result<()> {
            let file = openat2(
                files.root(),
                path,
                OFlags::PATH | OFlags::CLOEXEC,
                Mode::empty(),
                ResolveFlags::IN_ROOT,
            )?;
            match fd {
                Some(fd) => Ok(connect(fd, &SocketAddrUnix::new(proc_fd(&file))?)?),
                None => UnixDatagram::unbound()?.connect(proc_fd(&file)),
            }
        };
        if self
            .paths()
            .iter()
            .any(|path| matches!(rights.lend(|| call(path)), Ok(Ok(()))))
        {
            return Ok(());
        }
        let why = "the process logs there, and no logger of the destination takes its messages";
        let hint = "start systemd-journald or a syslog daemon on the destination";
        Err(Box::new(obstacle(pid, "socket", self.paths().join(" or "), why, hint)))
    }
}
