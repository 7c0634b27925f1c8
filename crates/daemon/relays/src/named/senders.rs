//! A server answers a datagram at the name of its sender. So the socket that sends for a moved client takes that client's name.

use crate::{CHECK_EVERY, RETRY_AFTER, Relays};
use dunlin_peers::timers;
use dunlin_process::files::{identify, proc_fd};
use dunlin_proto::ids::Slot;
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::unix_name::{bind_hidden, file_of, name_of};
use rustix::fs::{self, AtFlags, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::net::{SocketAddrUnix, bind, connect, getsockname};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SenderName {
    /// Without the zero byte at its start.
    Abstract(Vec<u8>),
    /// An address, and the number of its file.
    Path(Vec<u8>, u64),
}

impl SenderName {
    /// `None` unless the socket has a name that the node of this file root can give.
    pub fn of(relays: &Relays, socket: &OwnedFd, root: Slot) -> Option<SenderName> {
        let name = name_of(getsockname(socket).ok()?)?;
        if let Some(rest) = name.strip_prefix(&[0]) {
            return Some(SenderName::Abstract(rest.to_vec()));
        }
        let (device, file) = identify(proc_fd(&file_of(socket.as_fd()).ok()?))?;
        relays
            .roots
            .devices()
            .contains(&(device, root))
            .then_some(SenderName::Path(name, file))
    }

    /// Binds a socket of that node.
    pub fn give(&self, relays: &Relays, socket: &OwnedFd, rights: &Rights) -> io::Result<()> {
        match self {
            SenderName::Path(address, file) => replace(relays, socket, address, &relays.roots.own_file(*file)?, rights),
            SenderName::Abstract(name) => {
                let address = SocketAddrUnix::new_abstract_name(name)?;
                // The relay of the last socket with this name may not have noticed its close yet.
                Ok(timers::retry(
                    2 * CHECK_EVERY,
                    RETRY_AFTER,
                    || bind(socket, &address),
                    |it| *it == Err(Errno::ADDRINUSE),
                )?)
            }
        }
    }
}

/// Connects the far end of a proxy to the client's socket.
pub(crate) fn answer_by(far: &OwnedFd, client: OwnedFd) -> io::Result<()> {
    Ok(match file_of(client.as_fd()) {
        Ok(file) => connect(far, &SocketAddrUnix::new(proc_fd(&file))?),
        Err(_) => connect(far, &getsockname(client)?),
    }?)
}

/// No socket can be bound to a file that exists. So a new one with the same permissions takes its place.
fn replace(relays: &Relays, socket: &OwnedFd, address: &[u8], file: &OwnedFd, rights: &Rights) -> io::Result<()> {
    let (path, old) = (std::fs::read_link(proc_fd(file))?, fs::fstat(file)?);
    let (above, name) = path.parent().zip(path.file_name()).ok_or(Errno::ADDRNOTAVAIL)?;
    let directory = rights.lend(|| {
        let (how, resolve) = (
            OFlags::PATH | OFlags::CLOEXEC,
            ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
        );
        let directory = fs::openat2(relays.nest.root(), above, how, Mode::empty(), resolve).ok()?;
        let found = fs::statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
        ((found.st_dev, found.st_ino) == (old.st_dev, old.st_ino)).then_some(directory)
    })?;
    let (directory, hidden) = (
        directory.ok_or(Errno::ADDRNOTAVAIL)?,
        format!(".dunlin-socket-{:x}", dunlin_sys::random()),
    );
    bind_hidden(
        socket.as_fd(),
        address,
        directory.as_fd(),
        &hidden,
        old.st_mode & 0o777,
        rights,
    )?;
    let new = file_of(socket.as_fd())?;
    Ok(rights.lend(|| {
        let (user, group) = (fs::Uid::from_raw(old.st_uid), fs::Gid::from_raw(old.st_gid));
        let published = fs::chown(proc_fd(&new), Some(user), Some(group))
            .and_then(|()| fs::renameat(&directory, &hidden, &directory, name));
        published.inspect_err(|_| _ = fs::unlinkat(&directory, &hidden, AtFlags::empty()))
    })??)
}
