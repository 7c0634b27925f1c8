//! Safe functions over the kernel's interfaces: ptrace, system call scripts, /proc, userfaultfd, seccomp, namespaces,
//! sockets, BPF.
//!
//! All unsafe code and all raw system calls of dunlin are here. The crate knows no node, no move and no cluster. Every
//! descriptor is an `OwnedFd`. Every answer of the kernel is parsed, never asserted.

pub mod addfd;
pub mod allocator;
mod arena;
pub mod batch;
pub mod blocked_readers;
pub mod bpf;
pub mod cached_path;
pub mod cgroup;
pub mod confinement;
pub mod continuation;
pub mod cookie;
pub mod cpu;
pub mod critical;
pub mod description_locks;
pub mod disk;
pub mod epoll;
mod errand;
pub mod fanotify;
pub mod fdcalls;
pub mod fdpass;
pub mod foothold;
pub mod foreground;
pub mod fuse;
pub mod fuse_connection;
pub mod handle;
pub mod holders;
pub mod inspect;
pub mod interruption;
pub mod ipc;
pub mod leases;
pub mod lending;
pub mod links;
pub mod localhost;
pub mod mutex;
pub mod namespace;
pub mod netlink;
pub mod nr;
pub mod nudge;
pub mod open_files;
pub mod pagemap;
pub mod parted_offset;
pub mod peergroups;
pub mod pidfd;
pub mod pipe_size;
pub mod poll;
pub mod probe;
pub mod procfs;
pub mod pthread;
pub mod ptrace;
pub mod puppet;
pub mod refuge;
pub mod restart;
pub mod rights;
pub mod script;
pub mod seccomp;
pub mod segment;
pub mod shared;
pub mod siginfo;
pub mod sigwait;
pub mod sockdiag;
pub mod socket;
pub mod spawn;
pub mod stall;
pub mod stat_shim;
pub mod steer;
pub mod surrogate;
pub mod sysv;
pub mod tap;
pub mod tape;
pub mod termination;
pub mod threads;
pub mod tty;
pub mod uffd;
pub mod verdict;
pub mod vmcopy;
pub mod wireguard;
pub mod write_watch;

/// The size of a page in bytes.
pub const PAGE_BYTES: usize = 4096;
/// The same as a `u64`, for address arithmetic.
pub const PAGE: u64 = PAGE_BYTES as u64;

/// A kernel error number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Errno(pub i32);

impl std::fmt::Display for Errno {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::io::Error::from_raw_os_error(self.0).fmt(f)
    }
}

impl std::error::Error for Errno {}

impl From<Errno> for std::io::Error {
    fn from(errno: Errno) -> Self {
        std::io::Error::from_raw_os_error(errno.0)
    }
}

/// A random number that nobody can guess.
pub fn random() -> u64 {
    let mut bytes = [0u8; 8];
    // This fails only if the kernel has no random numbers yet, early in the boot.
    while rustix::io::retry_on_intr(|| rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty()))
        .is_err()
    {
        std::thread::yield_now();
    }
    u64::from_ne_bytes(bytes)
}

/// Turns the return value of a libc function into a result. The error is the calling thread's errno.
pub(crate) fn check(answer: i64) -> Result<i64, Errno> {
    if answer == -1 {
        Err(Errno(std::io::Error::last_os_error().raw_os_error().unwrap_or(0)))
    } else {
        Ok(answer)
    }
}
