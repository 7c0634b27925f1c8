//! Makes the listener that replaces one of a running process, because a socket keeps the inode to which it was bound.

use crate::descriptors::unix::name::SocketFile;
use crate::descriptors::unix::{in_place_of, make, settings};
use crate::files::{hidden_name, identify, proc_fd};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::filter::Filter;
use dunlin_sys::socket::unix_name::{bind_hidden, path_of};
use dunlin_sys::socket::{in_network, unix};
use rustix::fs::{self, AtFlags, OFlags, RenameFlags};
use rustix::net::{AddressFamily, SocketFlags, getsockname, listen, socket_with};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// A new listener that has taken the name of another. The old file has a hidden name, and gets its own back when this is dropped.
pub struct Rebound {
    /// It listens.
    pub socket: OwnedFd,
    /// How many callers may wait.
    pub backlog: u32,
    directory: OwnedFd,
    name: OsString,
    hidden: String,
    rights: Rights,
    gives_back: bool,
}

impl Rebound {
    /// `old` listens for the process `host`, which has these rights. `file` is its file, and has this name in the directory.
    pub fn new(
        (old, file): (BorrowedFd<'_>, &OwnedFd),
        (directory, name): (OwnedFd, &OsStr),
        (host, rights): (i32, Rights),
    ) -> io::Result<Rebound> {
        let (like, address) = (
            settings(old)?,
            path_of(getsockname(old)?).ok_or(io::ErrorKind::NotFound)?,
        );
        let relations = unix::relations(unix::diagnosis_beside(old)?.as_fd(), like.inode)?;
        let (stat, flags) = (fs::fstat(file)?, fs::fcntl_getfl(old)?);
        if relations.shutdown != 0 || flags.contains(OFlags::ASYNC) || !matches!(Filter::of(old), Ok(None)) {
            return Err(io::Error::other("it is shut down, sends signals or has a filter"));
        } else if stat.st_nlink != 1 {
            return Err(io::Error::other("its file has several names"));
        }
        let network = File::open(ProcDir::process(host).path("ns/net"))?;
        let make = || socket_with(AddressFamily::UNIX, like.socket_type(), SocketFlags::CLOEXEC, None);
        let socket = in_network(network.as_fd(), make)??;
        fs::fcntl_setfl(&socket, flags & OFlags::NONBLOCK)?;
        make::set(&socket, &like)?;
        let (wanted, hidden) = (SocketFile::of(file, Vec::new())?, hidden_name("listener", like.inode));
        bind_hidden(
            socket.as_fd(),
            &address,
            directory.as_fd(),
            &hidden,
            wanted.mode,
            &rights,
        )?;
        let mut this = Rebound {
            socket,
            backlog: relations.backlog,
            directory,
            name: name.into(),
            hidden,
            rights,
            gives_back: false,
        };
        wanted.give_away(&this.socket, &this.rights)?;
        in_place_of(like.peer_credentials).run(|| Ok(listen(&this.socket, this.backlog as i32)?))?;
        this.exchange()?;
        this.gives_back = true;
        let taken = fs::statat(&this.directory, &this.hidden, AtFlags::SYMLINK_NOFOLLOW)?;
        match identify(proc_fd(file)) == Some((taken.st_dev, taken.st_ino)) {
            true => Ok(this),
            false => Err(io::Error::other("its file has just been replaced")),
        }
    }

    /// The new listener keeps the name.
    pub fn keep(&mut self) {
        self.gives_back = false;
    }

    fn exchange(&self) -> io::Result<()> {
        let (within, how) = (&self.directory, RenameFlags::EXCHANGE);
        let exchange = || fs::renameat_with(within, &self.hidden, within, &self.name, how);
        Ok(self.rights.lend(exchange)??)
    }
}

impl Drop for Rebound {
    fn drop(&mut self) {
        let remove = |()| {
            Ok(self
                .rights
                .lend(|| fs::unlinkat(&self.directory, &self.hidden, AtFlags::empty()))??)
        };
        let returned = if self.gives_back { self.exchange() } else { Ok(()) };
        if let Err(error) = returned.and_then(remove) {
            tracing::warn!(%error, name = self.hidden, "a socket file keeps a hidden name");
        }
    }
}
