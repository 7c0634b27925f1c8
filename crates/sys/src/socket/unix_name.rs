//! The names of unix sockets in the file system. See unix(7).
//!
//! The kernel keeps the name as the program has passed it to bind(2), and getsockname(2) returns it. On another node, the path
//! may be taken: on a shared file system, by the socket that is about to be replaced. So [`bind_hidden`] binds the name inside
//! a new directory, which counts as the root directory meanwhile, and then moves the socket file to where it is wanted.

use crate::check;
use crate::namespace::detached_mount;
use crate::namespace::unshare_directories;
use crate::rights::Rights;
use rustix::fs::{AtFlags, Mode, OFlags, chmod, mkdirat, openat, renameat, unlinkat};
use rustix::net::{SocketAddrAny, SocketAddrUnix, bind};
use rustix::process::{chdir, chroot};
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

/// Opens the socket file of a bound socket, as O_PATH does. Errors: `NotFound` if its name is no path. Needs CAP_NET_ADMIN.
pub fn file_of(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    const SIOCUNIXFILE: libc::c_ulong = 0x89e0;
    // SAFETY: the request has no argument, and returns a descriptor that nobody else has.
    let fd = check(i64::from(unsafe { libc::ioctl(socket.as_raw_fd(), SIOCUNIXFILE) }))?;
    // SAFETY: as above.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// Binds a socket to `name`, which is a path. The socket file is made in `directory` under the name `hidden`, with these
/// rights and this mode.
pub fn bind_hidden(
    socket: BorrowedFd<'_>,
    name: &[u8],
    directory: BorrowedFd<'_>,
    hidden: &str,
    mode: u32,
    rights: &Rights,
) -> io::Result<()> {
    let name = Path::new(OsStr::from_bytes(name));
    let root = PathBuf::from(format!("{hidden}.d"));
    let bind_there = || -> io::Result<()> {
        let mut made = vec![root.clone()];
        let bound = bind_in(socket, name, directory, &mut made, rights);
        let path = made.last().map(|last| last.join(name.file_name().unwrap_or_default()));
        let moved = bound.and_then(|()| {
            let path = path.as_deref().unwrap_or(name);
            Ok(rights.lend(|| renameat(directory, path, directory, hidden))??)
        });
        // What cannot be removed is an empty directory.
        for path in made.iter().rev() {
            let _ = rights.lend(|| unlinkat(directory, path, AtFlags::REMOVEDIR));
        }
        moved
    };
    in_own_thread(bind_there)?;
    // Another user may have put a link under the hidden name by now.
    let file = file_of(socket)?;
    let link = format!("/proc/self/fd/{}", file.as_raw_fd());
    Ok(rights.lend(|| chmod(link, Mode::from_raw_mode(mode)))??)
}

/// The name of the socket file in the directory that [`bind_without_file`] returns.
pub const APART: &str = ".dunlin-socket";

/// Binds a socket to `name`, which is a path, without a socket file there. Nobody can connect to it by this name. Returns
/// a directory through which any user can, by the name [`APART`].
pub fn bind_without_file(socket: BorrowedFd<'_>, name: &[u8]) -> io::Result<OwnedFd> {
    let name = Path::new(OsStr::from_bytes(name));
    in_own_thread(|| {
        // The file is in a file system that is mounted nowhere.
        let root = detached_mount("tmpfs")?;
        bind_below(&root, socket, name)?;
        rustix::fs::rename(name, APART)?;
        chmod(APART, Mode::from_raw_mode(0o666))?;
        Ok(std::fs::File::open("/")?.into())
    })
}

/// Makes `root` the root directory of the calling thread, and binds a socket to a path whose directories are missing there.
pub fn bind_below(root: &OwnedFd, socket: BorrowedFd<'_>, name: &Path) -> io::Result<()> {
    unshare_directories()?;
    rustix::process::fchdir(root)?;
    chroot(".")?;
    chdir("/")?;
    std::fs::create_dir_all(name.parent().unwrap_or(Path::new("")))?;
    Ok(bind(socket, &SocketAddrUnix::new(name)?)?)
}

/// The name in the address of a socket. An abstract one begins with a zero byte.
pub fn name_of(address: SocketAddrAny) -> Option<Vec<u8>> {
    let address = Some(address).filter(|it| it.addr_len() as usize > size_of::<libc::sa_family_t>())?;
    let address = SocketAddrUnix::try_from(address).ok()?;
    address
        .abstract_name()
        .map(|name| [&[0], name].concat())
        .or(address.path_bytes().map(<[u8]>::to_vec))
}

/// The same, unless it is abstract.
pub fn path_of(address: SocketAddrAny) -> Option<Vec<u8>> {
    name_of(address).filter(|name| !name.starts_with(&[0]))
}

/// Runs a function in a thread that may end with another root directory.
pub fn in_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    crate::threads::scoped("bind", work)
}

/// Makes the directories of a name below the one in `made`, adds them to it, and binds the name there.
fn bind_in(
    socket: BorrowedFd<'_>,
    name: &Path,
    directory: BorrowedFd<'_>,
    made: &mut Vec<PathBuf>,
    rights: &Rights,
) -> io::Result<()> {
    const CAP_SYS_CHROOT: u64 = 1 << 18;
    unshare_directories()?;
    let make = |path: &PathBuf| -> io::Result<()> { Ok(rights.lend(|| mkdirat(directory, path, Mode::RWXU))??) };
    make(&made[0])?;
    for part in name.parent().into_iter().flat_map(Path::components) {
        match part {
            Component::Normal(part) => {
                let next = made[made.len() - 1].join(part);
                make(&next)?;
                made.push(next);
            }
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "its path has a `..` in it"));
            }
        }
    }
    // Root itself may not get there: a file server may take it for nobody.
    let with_chroot = Rights {
        capabilities: rights.capabilities | CAP_SYS_CHROOT,
        ..rights.clone()
    };
    with_chroot.lend(|| {
        let how = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::process::fchdir(openat(directory, &made[0], how, Mode::empty())?)?;
        chroot(".")?;
        chdir("/")
    })??;
    let address = SocketAddrUnix::new(name)?;
    Ok(rights.lend(|| bind(socket, &address))??)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::net::{AddressFamily, SocketType, getsockname, listen, socket};
    use std::os::fd::AsFd;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_socket_has_its_name_wherever_its_file_is() {
        let place = std::env::temp_dir().join(format!("unix-name-{}", std::process::id()));
        std::fs::create_dir(&place).unwrap();
        let directory = std::fs::File::open(&place).unwrap();
        let root = Rights {
            user: 0,
            group: 0,
            groups: Vec::new(),
            capabilities: u64::MAX,
        };
        for name in ["/run/some/where/socket", "relative/socket", "socket"] {
            let fd = socket(AddressFamily::UNIX, SocketType::STREAM, None).unwrap();
            bind_hidden(fd.as_fd(), name.as_bytes(), directory.as_fd(), "hidden", 0o640, &root).unwrap();
            listen(&fd, 1).unwrap();
            let bound = SocketAddrUnix::try_from(getsockname(&fd).unwrap()).unwrap();
            assert_eq!(bound.path_bytes(), Some(name.as_bytes()));
            let file = format!("/proc/self/fd/{}", file_of(fd.as_fd()).unwrap().as_raw_fd());
            assert_eq!(
                std::fs::metadata(place.join("hidden")).unwrap().permissions().mode() & 0o777,
                0o640
            );
            assert!(!Path::new(&file).exists() || std::fs::read_link(&file).is_ok());
            std::os::unix::net::UnixStream::connect(place.join("hidden")).unwrap();
            std::fs::remove_file(place.join("hidden")).unwrap();
        }
        // Nothing else is left.
        std::fs::remove_dir(&place).unwrap();
    }

    #[test]
    fn a_connected_socket_has_a_name_without_a_file() {
        for name in ["/run/some/where/socket", "../socket", "socket"] {
            let (near, far) = std::os::unix::net::UnixStream::pair().unwrap();
            bind_without_file(near.as_fd(), name.as_bytes()).unwrap();
            let names = [near.local_addr().unwrap(), far.peer_addr().unwrap()];
            assert!(names.iter().all(|seen| seen.as_pathname() == Some(Path::new(name))));
            assert!(!Path::new(name).exists());
        }
    }
}
