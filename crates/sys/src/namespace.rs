//! Creates and enters namespaces, and tells them apart. See namespaces(7).

pub mod pids;
pub mod users;

use crate::errand;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_create, fsmount, fsopen};
use rustix::thread::LinkNameSpaceType;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// Mounts a file system of this type without options, and attaches it to no mount namespace.
pub fn detached_mount(kind: &str) -> io::Result<OwnedFd> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    Ok(fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?)
}

/// Puts such a mount on a file of the calling thread's mount namespace.
pub fn attach_mount(tree: impl AsFd, place: impl AsFd) -> io::Result<()> {
    let how = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(rustix::mount::move_mount(tree, "", place, "", how)?)
}

/// Identifies a namespace while it exists, by device and inode of its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    device: u64,
    inode: u64,
}

impl From<rustix::fs::Stat> for Identity {
    fn from(file: rustix::fs::Stat) -> Identity {
        Identity {
            device: file.st_dev,
            inode: file.st_ino,
        }
    }
}

/// The network namespace of a socket. Needs CAP_NET_ADMIN in that namespace.
pub fn of_socket(socket: BorrowedFd<'_>) -> io::Result<Identity> {
    Ok(rustix::fs::fstat(open_of_socket(socket)?)?.into())
}

/// Opens that namespace.
pub fn open_of_socket(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    const SIOCGSKNS: libc::c_ulong = 0x894c;
    // SAFETY: the ioctl takes no argument and returns a new descriptor.
    let namespace = unsafe {
        let fd = crate::check(libc::ioctl(socket.as_raw_fd(), SIOCGSKNS).into())?;
        OwnedFd::from_raw_fd(fd as i32)
    };
    Ok(namespace)
}

/// The caller's number for the process that has this PID in a PID namespace. Fails with ENOTTY before Linux 6.11.
pub fn outer_pid(namespace: BorrowedFd<'_>, pid: i32) -> Result<i32, crate::Errno> {
    const NS_GET_TGID_FROM_PIDNS: libc::c_ulong = 0x8004_b707;
    // SAFETY: the argument is a number, and the ioctl touches no memory.
    let outer = unsafe { libc::ioctl(namespace.as_raw_fd(), NS_GET_TGID_FROM_PIDNS, libc::c_long::from(pid)) };
    crate::check(outer.into()).map(|outer| outer as i32)
}

/// Has the next task of a PID namespace get this PID there. Only a member can ask for that, so a child is made for a moment.
/// It takes a PID in each outer namespace too.
pub fn set_next_pid(namespace: BorrowedFd<'_>, pid: i32) -> io::Result<()> {
    let file = std::fs::File::options()
        .write(true)
        .open("/proc/sys/kernel/ns_last_pid")?;
    let last = pid.saturating_sub(1).to_string();
    in_namespace(namespace, LinkNameSpaceType::ProcessID, || {
        errand::in_own_process(&|| rustix::io::write(&file, last.as_bytes()).map(drop))
    })
}

/// The offsets of a time namespace, as in `/proc/PID/timens_offsets`. Only a process with one thread can enter it.
pub fn time_offsets(namespace: BorrowedFd<'_>) -> io::Result<String> {
    use rustix::fs::{Mode, OFlags, open};
    const LONGEST: usize = 256;
    let (reader, writer) =
        rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC | rustix::pipe::PipeFlags::NONBLOCK)?;
    errand::run_apart(&|| {
        rustix::thread::move_into_link_name_space(namespace, Some(LinkNameSpaceType::Time))?;
        let mut text = [0; LONGEST];
        let length = rustix::io::read(
            open(c"/proc/self/timens_offsets", OFlags::CLOEXEC, Mode::empty())?,
            &mut text,
        )?;
        rustix::io::write(&writer, &text[..length]).map(drop)
    })?;
    let mut text = [0; LONGEST];
    let length = rustix::io::read(reader, &mut text)?;
    Ok(String::from_utf8_lossy(&text[..length]).into())
}

/// Tells the two processes apart after [`fork`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fork {
    /// This is the old process. The child has this PID.
    Parent(i32),
    /// This is the new process.
    Child,
}

/// Moves the calling process into new mount, IPC, UTS and network namespaces, and its future children into a new time
/// namespace. So the clocks of the time namespace can still be set.
pub fn unshare_all_but_pid() -> io::Result<()> {
    unshare(libc::CLONE_NEWNS | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS | libc::CLONE_NEWNET | libc::CLONE_NEWTIME)
}

/// Has the future children of this process live in a new PID namespace. The first one is its PID 1.
pub fn unshare_pid() -> io::Result<()> {
    unshare(libc::CLONE_NEWPID)
}

/// Gives the calling thread a root and a working directory of its own. The other threads keep theirs.
pub fn unshare_directories() -> io::Result<()> {
    unshare(libc::CLONE_FS)
}

/// Gives the calling thread a descriptor table of its own, with only the standard streams. It must be a new thread, and
/// must not exchange descriptors with the others.
pub fn leave_descriptors() -> io::Result<()> {
    // SAFETY: no memory is involved, and the table of the other threads keeps all its descriptors.
    match unsafe { libc::syscall(libc::SYS_close_range, 3u32, u32::MAX, libc::CLOSE_RANGE_UNSHARE) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Moves the calling thread into a copy of its mount namespace.
pub fn unshare_mounts() -> io::Result<()> {
    unshare(libc::CLONE_NEWNS)
}

/// The kernel reads a long. glibc's wrapper takes an int, and passes on whatever the upper half of its register has.
fn unshare(flags: i32) -> io::Result<()> {
    // SAFETY: changes namespaces of this process; no memory is involved (CLONE_FILES, the flag that would matter to
    // descriptors, is not among the flags).
    match unsafe { libc::syscall(libc::SYS_unshare, flags as usize) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Forks. Panics if the process has more than one thread.
pub fn fork() -> io::Result<Fork> {
    let threads = std::fs::read_dir("/proc/self/task")?.count();
    assert_eq!(threads, 1, "fork() in a process with several threads");
    // SAFETY: with one thread the child is a faithful copy: no lock is held by anyone who is not there.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(Fork::Child),
        pid => Ok(Fork::Parent(pid)),
    }
}

/// Makes an empty network namespace. It exists as long as the descriptor, a process or a socket refers to it.
pub fn new_network() -> io::Result<OwnedFd> {
    new_namespace(libc::CLONE_NEWNET, "net")
}

/// Makes an empty IPC namespace.
pub fn new_ipc() -> io::Result<OwnedFd> {
    new_namespace(libc::CLONE_NEWIPC, "ipc")
}

fn new_namespace(flag: i32, name: &'static str) -> io::Result<OwnedFd> {
    // A thread of its own enters the new namespace and ends, so the caller stays where it is.
    crate::threads::scoped("new namespace", move || {
        unshare(flag)?;
        std::fs::File::open(format!("/proc/thread-self/ns/{name}")).map(OwnedFd::from)
    })
}

/// The cookie of the calling thread's network namespace, by which BPF programs identify it.
pub fn network_cookie() -> io::Result<u64> {
    let socket = rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::DGRAM, None)?;
    let (mut cookie, mut length) = (0u64, size_of::<u64>() as libc::socklen_t);
    let (level, option) = (libc::SOL_SOCKET, libc::SO_NETNS_COOKIE);
    let into = (&raw mut cookie).cast();
    // SAFETY: the kernel writes at most `length` bytes to `cookie`, which has as many.
    match unsafe { libc::getsockopt(socket.as_raw_fd(), level, option, into, &raw mut length) } {
        0 => Ok(cookie),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Runs `act` in a network namespace, on a thread of its own.
pub fn in_network<T: Send>(namespace: BorrowedFd<'_>, act: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    in_namespace(namespace, LinkNameSpaceType::Network, act)
}

/// Runs `act` in a mount namespace, on a thread of its own. The thread's root and working directory are the root of
/// that namespace.
pub fn in_mounts<T: Send>(namespace: BorrowedFd<'_>, act: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    in_namespace(namespace, LinkNameSpaceType::Mount, act)
}

/// Like [`in_mounts`], in a new copy of the namespace, which it also returns. No mount there reaches the original.
pub fn in_copy_of_mounts<T: Send>(
    namespace: BorrowedFd<'_>,
    act: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<(OwnedFd, T)> {
    use rustix::fs::{Mode, OFlags, openat};
    use rustix::mount::{MountPropagationFlags, mount_change};
    // The /proc of a nest does not show the caller.
    let proc = std::fs::File::open("/proc")?;
    in_mounts(namespace, || {
        unshare_mounts()?;
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
        Ok((
            openat(&proc, "thread-self/ns/mnt", OFlags::CLOEXEC, Mode::empty())?,
            act()?,
        ))
    })
}

/// Runs `act` in an IPC namespace, on a thread of its own.
pub fn in_ipc<T: Send>(namespace: BorrowedFd<'_>, act: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    in_namespace(namespace, LinkNameSpaceType::InterProcessCommunication, act)
}

/// The same for any kind.
pub fn in_namespace<T: Send>(
    namespace: BorrowedFd<'_>,
    kind: LinkNameSpaceType,
    act: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    crate::threads::scoped("in namespace", move || {
        if kind == LinkNameSpaceType::Mount {
            // Without this, the root and working directory of the other threads would change, too.
            unshare_directories()?;
        }
        rustix::thread::move_into_link_name_space(namespace, Some(kind))?;
        act()
    })
}

/// Brings up the loopback device of the calling thread's network namespace.
pub fn loopback_up() -> io::Result<()> {
    let socket = rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::DGRAM, None)?;
    // SAFETY: all-zero is a valid ifreq; the name fits with its terminator, and the ioctls read and write the flags of
    // this structure alone.
    unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        request.ifr_name[0] = b'l' as libc::c_char;
        request.ifr_name[1] = b'o' as libc::c_char;
        if libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFFLAGS, &mut request) < 0 {
            return Err(io::Error::last_os_error());
        }
        request.ifr_ifru.ifru_flags |= libc::IFF_UP as libc::c_short;
        if libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &request) < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}
