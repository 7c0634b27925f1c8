//! Reads and makes user namespaces, and makes the namespaces that they own. See user_namespaces(7).
//!
//! No thread can enter one, so a child does each step. `None` stands for the caller's own user namespace.

use crate::check;
use crate::errand::{self, Calls, Zombie};
use crate::procfs::ProcDir;
use rustix::fs::{Mode, OFlags, open, openat};
use rustix::io::Errno;
use rustix::process::{DumpableBehavior, Gid, PidfdFlags, Uid, getpid, pidfd_open, set_dumpable_behavior};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space, set_thread_res_gid, set_thread_res_uid};
use std::cell::OnceCell;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd};
use std::os::unix::net::UnixStream;

/// How long a child may take.
const STEP_SECONDS: i64 = 10;

/// The user namespace that owns a namespace. For a user namespace, that is its parent.
pub fn owner_of(namespace: &File) -> io::Result<File> {
    const NS_GET_USERNS: libc::c_ulong = 0xb701;
    // SAFETY: the ioctl takes no argument and returns a new descriptor.
    unsafe {
        Ok(File::from_raw_fd(
            check(libc::ioctl(namespace.as_raw_fd(), NS_GET_USERNS).into())? as i32,
        ))
    }
}

/// The user who has made a user namespace.
pub fn creator_of(users: &File) -> io::Result<u32> {
    const NS_GET_OWNER_UID: libc::c_ulong = 0xb704;
    let mut user = 0u32;
    // SAFETY: the ioctl writes one uid_t.
    check(unsafe { libc::ioctl(users.as_raw_fd(), NS_GET_OWNER_UID, &raw mut user) }.into())?;
    Ok(user)
}

fn enter(users: Option<&File>) -> Result<(), Errno> {
    users.map_or(Ok(()), |users| {
        // Its creator could otherwise stop or trace the child, which has the caller's memory.
        errand::shield(STEP_SECONDS)?;
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        move_into_link_name_space(users.as_fd(), Some(LinkNameSpaceType::User))
    })
}

fn within(users: Option<&File>, calls: Calls<'_>) -> io::Result<Zombie> {
    errand::run(&|| enter(users).and_then(|()| calls()))
}

/// Calls `look` with the directory of a member, and with these files as a member opens them.
pub fn visit<T>(
    users: &File,
    paths: &[CString],
    look: impl FnOnce(&ProcDir, Vec<File>) -> io::Result<T>,
) -> io::Result<T> {
    let files = Vec::from_iter(paths.iter().map(|_| OnceCell::new()));
    let member = within(Some(users), &|| {
        paths.iter().zip(&files).try_for_each(|(path, place)| {
            open(&**path, OFlags::CLOEXEC, Mode::empty()).map(|it| drop(place.set(File::from(it))))
        })
    })?;
    look(
        &ProcDir::process(member.0),
        files.into_iter().filter_map(OnceCell::into_inner).collect(),
    )
}

/// Writes a file with all capabilities of a user namespace.
pub fn write(users: Option<&File>, path: &std::path::Path, text: &str) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_encoded_bytes())?;
    within(users, &|| {
        rustix::io::write(
            open(&*path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?,
            text.as_bytes(),
        )
        .map(drop)
    })
    .map(drop)
}

/// Makes a user namespace without maps, as this user and group of its parent.
pub fn make(parent: Option<&File>, (user, group): (u32, u32)) -> io::Result<File> {
    unshared(LinkNameSpaceType::User, "user", &|| {
        errand::shield(STEP_SECONDS)?;
        enter(parent)?;
        set_thread_res_gid(None, Gid::from_raw_unchecked(group), None)?;
        set_thread_res_uid(None, Uid::from_raw_unchecked(user), None)
    })
}

/// Makes a namespace of another kind. `entry` is its name in `/proc/PID/ns`.
pub fn make_owned(owner: Option<&File>, kind: LinkNameSpaceType, entry: &str) -> io::Result<File> {
    unshared(kind, entry, &|| enter(owner))
}

/// Makes a PID namespace that has no task yet. The child for that takes a PID in `parent`. Fails with ENOTTY before Linux 6.11.
///
/// `born` is called before any user can stop that child.
pub fn make_pids(owner: &File, parent: BorrowedFd<'_>, born: impl FnOnce()) -> io::Result<File> {
    let (mut ours, theirs) = UnixStream::pair()?;
    std::thread::scope(|scope| {
        let maker = std::thread::Builder::new().spawn_scoped(scope, move || make_pids_after(&theirs, owner, parent))?;
        let _ = ours.read_exact(&mut [0]);
        born();
        drop(ours);
        maker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// The child sends a byte, and waits for the end of `line`.
fn make_pids_after(line: &UnixStream, owner: &File, parent: BorrowedFd<'_>) -> io::Result<File> {
    const PIDFD_GET_PID_FOR_CHILDREN_NAMESPACE: libc::c_ulong = 0xff06;
    let kind = LinkNameSpaceType::ProcessID;
    super::in_namespace(parent, kind, || {
        let made = OnceCell::new();
        errand::in_own_process(&|| {
            rustix::io::write(line, &[0]).and_then(|_| rustix::io::read(line, &mut [0]))?;
            enter(Some(owner)).and_then(|()| unshare(kind))?;
            // /proc shows such a namespace only on far newer kernels.
            let own = pidfd_open(getpid(), PidfdFlags::empty())?;
            // SAFETY: the ioctl takes no argument and returns a new descriptor.
            let file = unsafe {
                check(libc::ioctl(own.as_raw_fd(), PIDFD_GET_PID_FOR_CHILDREN_NAMESPACE, 0usize).into())
                    .map(|it| File::from_raw_fd(it as i32))
            };
            file.map(|it| drop(made.set(it)))
                .map_err(|error| Errno::from_raw_os_error(error.0))
        })?;
        made.into_inner().ok_or(io::ErrorKind::NotFound.into())
    })
}

/// Copies a mount namespace. The kernel locks the mounts of the copy, so the new owner can neither remove nor widen them.
pub fn give_mounts(owner: &File, mounts: BorrowedFd<'_>) -> io::Result<File> {
    let kind = LinkNameSpaceType::Mount;
    unshared(kind, "mnt", &|| {
        move_into_link_name_space(mounts, Some(kind)).and_then(|()| enter(Some(owner)))
    })
}

fn unshared(kind: LinkNameSpaceType, entry: &str, before: Calls<'_>) -> io::Result<File> {
    let (proc, path, made) = (
        File::open("/proc")?,
        CString::new(format!("self/ns/{entry}"))?,
        OnceCell::new(),
    );
    errand::in_own_process(&|| {
        before()?;
        unshare(kind)?;
        openat(&proc, &*path, OFlags::CLOEXEC, Mode::empty()).map(|it| drop(made.set(File::from(it))))
    })?;
    made.into_inner().ok_or(io::ErrorKind::NotFound.into())
}

fn unshare(kind: LinkNameSpaceType) -> Result<(), Errno> {
    super::unshare(kind as i32).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::INVAL))
}
