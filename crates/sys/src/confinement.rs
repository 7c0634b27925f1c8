//! Leaves a file server only the capabilities and the system calls of its job. See docs/reference/security.md.
//!
//! Any other call fails with ENOSYS. So a C library that tries a newer call falls back, as it does on an older kernel.
//! `strace -f -Z -p PID` shows such calls. The lists have the older and the newer variants of each call.

use crate::fuse_connection::{BACKING_CLOSE, BACKING_OPEN};
use libc::*;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch,
};
use std::collections::BTreeMap;
use std::io;

/// The job of a confined process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// It gets its connections from the daemon, and can make none.
    FileService,
    /// It connects to the daemon, by a unix socket.
    ShmService,
    /// It gets its connections and its files from the daemon, and can open nothing.
    MirrorServer,
}

const CAPABILITIES: &[CapabilitySet] = &[
    // To take the IDs of a caller.
    CapabilitySet::SETUID,
    CapabilitySet::SETGID,
    // What a caller may have over files. A thread cannot act with a capability that it lacks.
    CapabilitySet::CHOWN,
    CapabilitySet::DAC_OVERRIDE,
    CapabilitySet::DAC_READ_SEARCH,
    CapabilitySet::FOWNER,
    CapabilitySet::FSETID,
    CapabilitySet::LEASE,
    CapabilitySet::LINUX_IMMUTABLE,
    CapabilitySet::MAC_ADMIN,
    CapabilitySet::MAC_OVERRIDE,
    CapabilitySet::MKNOD,
    CapabilitySet::SETFCAP,
    CapabilitySet::SYS_RESOURCE,
    // For fanotify(7), `map_files` in /proc, passthrough of FUSE, and the attributes `trusted.*`.
    CapabilitySet::SYS_ADMIN,
    // For the system calls, descriptors and buffers of callers.
    CapabilitySet::SYS_PTRACE,
];

/// What the C library and Rust's library need for memory, threads, signals and time. A filter cannot read the flags of
/// clone3(2), so threads are made by clone(2).
#[rustfmt::skip]
const RUNTIME: &[i64] = &[
    SYS_brk, SYS_madvise, SYS_mremap, SYS_munmap, SYS_membarrier,
    SYS_exit, SYS_exit_group, SYS_futex, SYS_rseq, SYS_set_robust_list, SYS_sched_getaffinity, SYS_sched_yield,
    SYS_restart_syscall, SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn, SYS_sigaltstack,
    SYS_clock_getres, SYS_clock_gettime, SYS_clock_nanosleep, SYS_gettimeofday, SYS_nanosleep, SYS_time,
    SYS_getcpu, SYS_getcwd, SYS_getpid, SYS_getrandom, SYS_getrlimit, SYS_gettid, SYS_sysinfo, SYS_uname,
];

#[rustfmt::skip]
const DESCRIPTORS: &[i64] = &[
    SYS_close, SYS_close_range, SYS_dup, SYS_dup2, SYS_dup3, SYS_fcntl, SYS_eventfd2, SYS_memfd_create, SYS_pipe2,
    SYS_read, SYS_readv, SYS_write, SYS_writev, SYS_poll, SYS_ppoll,
    SYS_getsockopt, SYS_setsockopt, SYS_recvfrom, SYS_recvmsg, SYS_sendmsg, SYS_sendto, SYS_shutdown,
];

#[rustfmt::skip]
const FILES: &[i64] = &[
    SYS_open, SYS_openat, SYS_openat2, SYS_name_to_handle_at, SYS_getdents64, SYS_readlink, SYS_readlinkat,
    SYS_access, SYS_faccessat, SYS_faccessat2,
    SYS_stat, SYS_fstat, SYS_lstat, SYS_newfstatat, SYS_statx, SYS_statfs, SYS_fstatfs,
    SYS_link, SYS_linkat, SYS_mkdir, SYS_mkdirat, SYS_mknod, SYS_mknodat, SYS_symlink, SYS_symlinkat,
    SYS_rename, SYS_renameat, SYS_renameat2, SYS_rmdir, SYS_unlink, SYS_unlinkat,
    SYS_chmod, SYS_fchmod, SYS_fchmodat, SYS_fchmodat2, SYS_chown, SYS_fchown, SYS_lchown, SYS_fchownat, SYS_utimensat,
    SYS_getxattr, SYS_fgetxattr, SYS_lgetxattr, SYS_listxattr, SYS_flistxattr, SYS_llistxattr,
    SYS_setxattr, SYS_fsetxattr, SYS_lsetxattr, SYS_removexattr, SYS_fremovexattr, SYS_lremovexattr,
    SYS_lseek, SYS_pread64, SYS_preadv, SYS_preadv2, SYS_pwrite64, SYS_pwritev, SYS_pwritev2, SYS_copy_file_range,
    SYS_truncate, SYS_ftruncate, SYS_fallocate, SYS_fadvise64, SYS_flock,
    SYS_fsync, SYS_fdatasync, SYS_sync_file_range, SYS_syncfs,
];

/// To act with the rights of a caller, and to reach its buffers.
#[rustfmt::skip]
const CALLERS: &[i64] = &[
    SYS_capget, SYS_getuid, SYS_geteuid, SYS_getgid, SYS_getegid, SYS_getgroups,
    SYS_capset, SYS_setfsuid, SYS_setfsgid, SYS_setgroups, SYS_umask,
    SYS_process_vm_readv, SYS_process_vm_writev,
];

#[rustfmt::skip]
const FILE_SERVICE: &[i64] = &[
    SYS_accept4, SYS_getpeername, SYS_getsockname,
    SYS_epoll_create1, SYS_epoll_ctl, SYS_epoll_wait, SYS_epoll_pwait, SYS_epoll_pwait2,
    SYS_fanotify_init, SYS_fanotify_mark, SYS_inotify_init1, SYS_inotify_add_watch, SYS_inotify_rm_watch,
    crate::nr::CACHESTAT, SYS_kcmp, SYS_pidfd_open, SYS_pidfd_getfd,
];

const SHM_SERVICE: &[i64] = &[SYS_alarm, SYS_connect, SYS_open_by_handle_at];

#[rustfmt::skip]
const MIRROR_SERVER: &[i64] = &[
    SYS_accept4, SYS_getpeername, SYS_getsockname,
    SYS_fstat, SYS_statx, SYS_lseek, SYS_pread64, SYS_pwrite64, SYS_fallocate, SYS_ftruncate, SYS_fsync, SYS_fdatasync,
];

const PR_GET_AUXV: i32 = 0x4155_5856;
/// The commands of bpf(2) for programs that are loaded: to run one, to attach one to a tracepoint, and to read and empty maps.
const LOADED_BPF: [i32; 7] = [10, 17, 1, 3, 4, 15, 21];
const NS_GET_TGID_FROM_PIDNS: Ioctl = 0x8004_b707;
const NAMESPACES: i32 =
    CLONE_NEWCGROUP | CLONE_NEWIPC | CLONE_NEWNET | CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWUSER | CLONE_NEWUTS;
const ALL_BITS: i32 = -1;

/// Confines the calling thread for good, and the threads that it starts later.
pub fn confine(profile: Profile) -> io::Result<()> {
    let mut sets = capabilities(None)?;
    let kept = match profile {
        Profile::FileService | Profile::ShmService => CapabilitySet::from_iter(CAPABILITIES.iter().copied()),
        // Its memory is locked.
        Profile::MirrorServer => CapabilitySet::IPC_LOCK,
    };
    sets.effective &= kept;
    sets.permitted &= kept;
    sets.inheritable = CapabilitySet::empty();
    set_capabilities(None, sets)?;
    // This sets no_new_privs too, so the bounding set does not matter.
    seccompiler::apply_filter(&filter(profile).map_err(io::Error::other)?).map_err(io::Error::other)
}

fn filter(profile: Profile) -> Result<BpfProgram, BackendError> {
    let mut rules = BTreeMap::<i64, Vec<SeccompRule>>::new();
    // Allows a call if these bits of an argument have one of these values.
    let mut allow_if = |call: i64, argument: u8, bits: i32, values: &[i32]| -> Result<(), BackendError> {
        for value in values {
            let test = SeccompCmpOp::MaskedEq(u64::from(bits as u32));
            let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, test, u64::from(*value as u32))?;
            rules.entry(call).or_default().push(SeccompRule::new(vec![condition])?);
        }
        Ok(())
    };
    allow_if(SYS_mmap, 2, PROT_EXEC, &[0])?;
    allow_if(SYS_mprotect, 2, PROT_EXEC, &[0])?;
    allow_if(SYS_clone, 0, CLONE_THREAD | NAMESPACES, &[CLONE_THREAD])?;
    allow_if(SYS_unshare, 0, ALL_BITS, &[CLONE_FS])?;
    allow_if(SYS_tgkill, 0, ALL_BITS, &[std::process::id() as i32])?;
    allow_if(SYS_prlimit64, 0, ALL_BITS, &[0])?;
    allow_if(SYS_prctl, 0, ALL_BITS, &[PR_SET_NAME, PR_GET_NAME, PR_GET_AUXV])?;
    allow_if(SYS_socketpair, 0, ALL_BITS, &[AF_UNIX])?;
    allow_if(SYS_ioctl, 1, ALL_BITS, &[FIONBIO as i32, FIONREAD as i32])?;
    let own = match profile {
        Profile::FileService => {
            let requests = [TIOCOUTQ, FS_IOC_GETFLAGS, FS_IOC_SETFLAGS, NS_GET_TGID_FROM_PIDNS];
            allow_if(SYS_ioctl, 1, ALL_BITS, &requests.map(|it| it as i32))?;
            // For the programs that `holders::prepare` has loaded before, and for the record of a volume's writes.
            allow_if(SYS_bpf, 0, ALL_BITS, &LOADED_BPF)?;
            [FILES, CALLERS, FILE_SERVICE].concat()
        }
        Profile::ShmService => {
            let requests = [BACKING_OPEN, BACKING_CLOSE];
            allow_if(SYS_ioctl, 1, ALL_BITS, &requests.map(|it| it as i32))?;
            allow_if(SYS_socket, 0, ALL_BITS, &[AF_UNIX])?;
            [FILES, CALLERS, SHM_SERVICE].concat()
        }
        Profile::MirrorServer => MIRROR_SERVER.to_vec(),
    };
    // The kernel answers for these from a bitmap, without running the filter.
    let always = [RUNTIME, DESCRIPTORS, &own].concat();
    rules.extend(always.into_iter().map(|call| (call, Vec::new())));
    let refusal = SeccompAction::Errno(ENOSYS as u32);
    SeccompFilter::new(rules, refusal, SeccompAction::Allow, TargetArch::x86_64)?.try_into()
}
