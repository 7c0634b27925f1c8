//! The names of unix sockets, by which other programs connect to them.
//!
//! A name in the file system is a socket file. The destination makes it under a hidden name, because on a shared file system
//! the old socket still needs the path. It is renamed after the commit, see [`Renaming`].
//!
//! The file of a listener in the file root stays as it is, with the listener itself. See docs/design/unix-names.md.

use crate::descriptors::nameless::beside;
use crate::descriptors::network::is_in_own_network;
use crate::descriptors::{Kit, Look, Refusal, privileged};
use crate::error::{During, RestoreError};
use crate::files::{DELETED, FileId, Name, NestFiles, Renaming, hidden_name, identify, is_silly, name_of, proc_fd};
use crate::obstacle::{obstacle, passing};
use crate::relaying::{Inode, Original, Role};
use crate::tracee::Tracee;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use dunlin_sys::socket::unix::Relations;
use dunlin_sys::socket::unix_name::{APART, bind_hidden, bind_without_file, file_of, name_of as name_in};
use rustix::fs::{AtFlags, Mode, XattrFlags, getxattr, setxattr, unlinkat};
use rustix::io::Errno;
use rustix::net::sockopt::socket_type;
use rustix::net::{SocketAddrUnix, SocketType, getsockname};
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, OwnedFd};
use std::{fmt, io};

/// The length of an address without a name: just the family.
pub(super) const NAMELESS: u32 = 2;
const ACL: &str = "system.posix_acl_access";
/// The kernel's XATTR_SIZE_MAX.
const MAX_ACL_BYTES: usize = 64 << 10;

/// The name of a unix socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnixName {
    /// The name as the program has passed it to bind(2). An abstract name begins with a zero byte.
    pub address: Vec<u8>,
    /// The socket file. An abstract or deleted name has none. The name of a connected socket is that of the socket that has accepted
    /// it, which has the file.
    pub file: Option<SocketFile>,
    /// The listener that has this name on the node of the file root.
    #[serde(default)]
    pub original: Option<Original>,
    /// In place of `file`: its number in the file root, if that listener stays. An abstract name has 0.
    #[serde(default)]
    pub served: Option<u64>,
}

impl UnixName {
    pub(super) fn without_file(address: Vec<u8>) -> UnixName {
        UnixName {
            address,
            file: None,
            original: None,
            served: None,
        }
    }

    /// The listener that stays, and the number of its file.
    pub(super) fn kept(&self) -> Option<(Original, u64)> {
        self.original.zip(self.served)
    }

    /// The listener that a program gets back on this node. No second socket could have an abstract name.
    pub(super) fn kept_on(&self, node: Slot) -> Option<Original> {
        self.original
            .filter(|it| it.origin == node && (self.served.is_some() || self.is_abstract()))
    }

    /// Finds out who has named its file. In the freeze, the answer for the same file of the plan holds.
    pub(super) fn find_namer(&mut self, files: &NestFiles<'_>, planned: Option<&UnixName>) {
        let Some(file) = &mut self.file else { return };
        let planned = planned.and_then(|name| name.file.as_ref());
        file.is_named_by_root = match planned.filter(|planned| (&planned.path, planned.id) == (&file.path, file.id)) {
            Some(planned) => planned.is_named_by_root,
            None => privileged::is_named_by_root(files, &file.path, (file.id.0, file.id.1)),
        };
    }

    /// Whether it is an abstract name, see unix(7).
    pub(super) fn is_abstract(&self) -> bool {
        self.address.first() == Some(&0)
    }
}

impl fmt::Display for UnixName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.address).replace('\0', "@"))
    }
}

/// A socket file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketFile {
    /// The path from the nest's root directory.
    pub path: Vec<u8>,
    /// The device and inode at the source.
    pub id: FileId,
    /// The permissions.
    pub mode: u32,
    /// The user and group that own it.
    #[serde(default)]
    pub owner: Option<(u32, u32)>,
    /// The access ACL, as the kernel stores it. Empty if it has none.
    #[serde(default)]
    pub acl: Vec<u8>,
    /// Whether only root can have given it this path. The destination may then make it as root.
    #[serde(default)]
    pub is_named_by_root: bool,
}

impl SocketFile {
    pub(super) fn of(file: &OwnedFd, path: Vec<u8>) -> io::Result<SocketFile> {
        let (stat, mut acl) = (rustix::fs::fstat(file)?, vec![0; MAX_ACL_BYTES]);
        let length = match getxattr(proc_fd(file), ACL, &mut acl[..]) {
            Err(Errno::NODATA | Errno::OPNOTSUPP) => 0,
            length => length?,
        };
        Ok(SocketFile {
            path,
            id: FileId(stat.st_dev, stat.st_ino),
            mode: stat.st_mode & 0o7777,
            owner: Some((stat.st_uid, stat.st_gid)),
            acl: acl[..length].to_vec(),
            is_named_by_root: false,
        })
    }

    /// Fails if the process could not give the hidden file its name after the commit.
    fn check_renaming(&self, directory: &OwnedFd, rights: &Rights) -> io::Result<()> {
        const CAP_FOWNER: u64 = 1 << 3;
        let stat = rustix::fs::fstat(directory)?;
        let is_sticky = Mode::from_raw_mode(stat.st_mode).contains(Mode::SVTX);
        let is_foreign = self.owner.is_some_and(|(user, _)| user != rights.user) && stat.st_uid != rights.user;
        match is_sticky && is_foreign && rights.capabilities & CAP_FOWNER == 0 {
            true => Err(io::Error::other(
                "its file belongs to another user, in a directory with the sticky bit",
            )),
            false => Ok(()),
        }
    }

    /// Gives the file of a new socket the ACL and the owner. The file is reached through the socket, so the user cannot
    /// put another one in its place.
    pub(super) fn give_away(&self, socket: &OwnedFd, rights: &Rights) -> io::Result<()> {
        let file = file_of(socket.as_fd())?;
        if !self.acl.is_empty() {
            rights.lend(|| setxattr(proc_fd(&file), ACL, &self.acl, XattrFlags::empty()))??;
        }
        let stat = rustix::fs::fstat(&file)?;
        if let Some((user, group)) = self.owner.filter(|owner| *owner != (stat.st_uid, stat.st_gid)) {
            let give = || std::os::unix::fs::chown(proc_fd(&file), Some(user), Some(group));
            // The user comes first, because a file server may take root for nobody.
            rights.lend(give)?.or_else(|_| give())?;
        }
        Ok(())
    }
}

/// Where the daemon reaches a new named socket. Its file may have a hidden name or none, and the daemon must not follow a path
/// that the program has chosen.
pub(super) enum PresentAddress {
    /// With the leading zero byte.
    Abstract(Vec<u8>),
    /// Opened with O_PATH.
    File(OwnedFd),
}

impl PresentAddress {
    pub(super) fn of(socket: &OwnedFd) -> io::Result<PresentAddress> {
        match name_in(getsockname(socket)?) {
            Some(name) if name.starts_with(&[0]) => Ok(PresentAddress::Abstract(name)),
            Some(_) => file_of(socket.as_fd()).map(PresentAddress::File),
            None => Err(io::Error::other("the socket has no name")),
        }
    }

    /// The bytes of `sun_path`. A path works only while this value exists.
    pub(super) fn name(&self) -> Vec<u8> {
        match self {
            PresentAddress::Abstract(name) => name.clone(),
            PresentAddress::File(file) => proc_fd(file).into_os_string().into_encoded_bytes(),
        }
    }

    pub(super) fn connect(&self, socket: &OwnedFd) -> io::Result<()> {
        let address = match self {
            PresentAddress::Abstract(name) => SocketAddrUnix::new_abstract_name(&name[1..])?,
            PresentAddress::File(file) => SocketAddrUnix::new(proc_fd(file))?,
        };
        Ok(rustix::net::connect(socket, &address)?)
    }
}

/// Gives a socket a name, but no file by which a program could find it.
pub(super) fn bind_unreachable(socket: &OwnedFd, name: &[u8]) -> io::Result<()> {
    match name {
        [0, name @ ..] => Ok(rustix::net::bind(socket, &SocketAddrUnix::new_abstract_name(name)?)?),
        path => bind_without_file(socket.as_fd(), path).map(drop),
    }
}

/// Whether a socket of the nest's network has a file that other nodes find in a view.
pub(super) fn is_in_file_root(look: &Look<'_>) -> io::Result<bool> {
    let Ok(file) = file_of(look.handle()?) else {
        return Ok(false);
    };
    Ok(!is_in_own_network(look)?
        && rustix::fs::fstat(&file)?.st_nlink > 0
        && look.around.files.number_in_root(&file, &path_to(&file)?)?.is_some())
}

/// Reads the name of a socket. `None` if it has none.
pub(super) fn read(look: &Look<'_>, relations: &Relations) -> io::Result<Result<Option<UnixName>, Refusal>> {
    let fd = look.handle()?;
    let address = getsockname(fd)?;
    if address.addr_len() <= NAMELESS {
        return Ok(Ok(None));
    }
    let address = SocketAddrUnix::try_from(address)?;
    let (files, original) = (&look.around.files, look.around.relays().listener_of(Inode::of(fd)?));
    let is_server = relations.is_listening() && relations.shutdown == 0 && !look.is_in_flight();
    let staying = |address, served| {
        Ok(Ok(Some(UnixName {
            original: Some(original.map_or_else(|| look.as_original(Role::Acceptor), Ok)?),
            served,
            ..UnixName::without_file(address)
        })))
    };
    if let Some(name) = address.abstract_name() {
        let (address, origin) = (
            [&[0], name].concat(),
            original.map_or(look.around.relays().here(), |it| it.origin),
        );
        return match is_server && files.follows() == Some(origin) && !is_in_own_network(look)? {
            true => staying(address, Some(0)),
            false => Ok(Ok(Some(UnixName {
                original,
                ..UnixName::without_file(address)
            }))),
        };
    }
    let Some(address) = address.path_bytes() else {
        return Ok(Ok(None));
    };
    // A datagram socket keeps its file when it connects, and its peer may send there.
    if relations.peer.is_some() && socket_type(fd)? != SocketType::DGRAM {
        let address = address.to_vec();
        return Ok(Ok(Some(UnixName::without_file(address))));
    }
    let mut file = file_of(fd)?;
    let is_at_root = files.view().is_none() && rustix::fs::fstat(&file)?.st_nlink > 0;
    if is_server
        && (is_at_root || original.is_some())
        && let served @ Some(_) = files.number_in_root(&file, &path_to(&file)?)?
    {
        return staying(address.to_vec(), served);
    }
    // An acceptor was bound by a path that only the daemon could use.
    if let (Some(root), Some((device, number))) = (files.file_root(), identify(proc_fd(&file)))
        && root.shows(device)
    {
        file = root.find(number, &path_to(&file)?)?;
    }
    let path = path_to(&file)?;
    let stat = rustix::fs::fstat(&file)?;
    if stat.st_nlink == 0 || is_silly(&path, stat.st_ino) {
        return Ok(Ok(Some(UnixName::without_file(address.to_vec()))));
    }
    // A server may bind a temporary name, link(2) the real one, and remove the first.
    let path = match path.ends_with(DELETED).then(|| name_of(files, &proc_fd(&file), &path)) {
        None => path,
        Some(name) => match name? {
            Name::Is(path) => path,
            Name::Was(_) => return look.not_now("its name has just been deleted"),
            Name::Unknown => {
                return look.refuse(
                    "it was given another name since it was bound, which was not found",
                    "give it a name in the directory where it was bound, or close it",
                );
            }
        },
    };
    Ok(Ok(Some(UnixName {
        address: address.to_vec(),
        file: Some(SocketFile::of(&file, path)?),
        original,
        served: None,
    })))
}

fn path_to(file: &OwnedFd) -> io::Result<Vec<u8>> {
    Ok(std::fs::read_link(proc_fd(file))?.into_os_string().into_encoded_bytes())
}

/// The program may just have closed its listener, or the daemon of the file root may be starting.
pub(super) fn not_kept(pid: Pid, name: &UnixName, error: &io::Error) -> RestoreError {
    let why = format!("its callers cannot be relayed: {error}");
    RestoreError::Obstacles(vec![passing(obstacle(
        pid,
        "socket",
        name,
        why,
        "try again, or add --leave-files",
    ))])
}

/// Gives a new socket its name.
pub(super) fn give(
    tracee: &Tracee,
    rights: &Rights,
    socket: &OwnedFd,
    inode: u64,
    name: &UnixName,
    kit: &mut Kit<'_>,
) -> Result<(), RestoreError> {
    let refused = |error: io::Error| {
        let why = format!("the destination cannot give the socket its name: {error}");
        let hint = "the directory must exist there, and no other program may listen at this name";
        RestoreError::Obstacles(vec![obstacle(tracee.pid, "socket", name, why, hint)])
    };
    if let Some((original, number)) = name.kept() {
        let made = kit
            .relays
            .accept_for(&original, socket.as_fd(), (number, &name.address));
        return made.map_err(|error| not_kept(tracee.pid, name, &error));
    }
    let Some(file) = &name.file else {
        if !name.is_abstract() {
            let directory = bind_without_file(socket.as_fd(), &name.address).map_err(refused)?;
            return unlinkat(directory, APART, AtFlags::empty()).map_err(|error| refused(error.into()));
        }
        return kit
            .relays
            .bind_abstract(socket.as_fd(), &name.address[1..])
            .map_err(refused);
    };
    let listed = ProcDir::process(tracee.host)
        .bytes("net/unix")
        .during(tracee.pid, "listing unix sockets")?;
    let own = name
        .original
        .filter(|it| it.origin == kit.relays.here())
        .map(|it| it.inode.number);
    if listed
        .split(|byte| *byte == b'\n')
        .any(|line| is_taken(line, &file.path, own))
    {
        return Err(refused(io::ErrorKind::AddrInUse.into()));
    }
    // The socket may have been made before, from the plan.
    if let Some(old) = kit.common.renamings.remove(&inode) {
        let removed = kit.files.remove_hidden(&old);
        removed.during(tracee.pid, "removing a socket file")?;
    }
    let rights = &*privileged::rights_to_make(&kit.files, &file.path, file.is_named_by_root, rights);
    let bound = || -> io::Result<Renaming> {
        let (directory, _) = kit.files.place_for(&file.path, rights)?;
        file.check_renaming(&directory, rights)?;
        let hidden = hidden_name(&kit.common.tag, file.id.1);
        bind_hidden(
            socket.as_fd(),
            &name.address,
            directory.as_fd(),
            &hidden,
            file.mode,
            rights,
        )?;
        Ok(Renaming {
            from: beside(&file.path, &hidden),
            to: file.path.clone(),
            rights: rights.clone(),
            replaces: true,
        })
    };
    let renaming = bound().map_err(refused)?;
    kit.common.renamings.insert(inode, renaming);
    file.give_away(socket, rights).map_err(|error| {
        let why = format!("the destination cannot give its file the owner and the ACL that it has: {error}");
        let hint = "the file system there must allow that, as NFS with root_squash does not";
        RestoreError::Obstacles(vec![obstacle(tracee.pid, "socket", name, why, hint)])
    })
}

/// Whether a line of `/proc/net/unix` shows a socket to which one can connect at this path. A connected socket only shows the name
/// of the one that has accepted it. The socket with the inode `own` does not count.
fn is_taken(line: &[u8], path: &[u8], own: Option<u64>) -> bool {
    const STATE: usize = 5;
    const CONNECTED: &[u8] = b"03";
    let mut fields = line.split(|byte| *byte == b' ').filter(|field| !field.is_empty());
    line.ends_with(&[b" ", path].concat())
        && fields.nth(STATE) != Some(CONNECTED)
        && own.is_none_or(|own| fields.next() != Some(own.to_string().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connected_socket_does_not_take_its_name() {
        let line =
            |state| format!("0000000000000000: 00000003 00000000 00000000 0001 {state} 27142 /run/a server/socket");
        assert!(is_taken(line("01").as_bytes(), b"/run/a server/socket", None));
        assert!(!is_taken(line("01").as_bytes(), b"/run/a server/socket", Some(27142)));
        assert!(!is_taken(line("03").as_bytes(), b"/run/a server/socket", None));
        assert!(!is_taken(line("01").as_bytes(), b"/run/another/socket", None));
    }
}
