//! The numbers of system calls on x86-64, for calls that dunlin makes in other processes or finds them in.

pub use libc::{
    SYS_accept as ACCEPT, SYS_accept4 as ACCEPT4, SYS_arch_prctl as ARCH_PRCTL, SYS_bind as BIND, SYS_brk as BRK,
    SYS_capset as CAPSET, SYS_chroot as CHROOT, SYS_clock_gettime as CLOCK_GETTIME,
    SYS_clock_nanosleep as CLOCK_NANOSLEEP, SYS_clone as CLONE, SYS_clone3 as CLONE3, SYS_close as CLOSE,
    SYS_close_range as CLOSE_RANGE, SYS_connect as CONNECT, SYS_copy_file_range as COPY_FILE_RANGE, SYS_creat as CREAT,
    SYS_dup3 as DUP3, SYS_epoll_ctl as EPOLL_CTL, SYS_epoll_pwait as EPOLL_PWAIT, SYS_epoll_pwait2 as EPOLL_PWAIT2,
    SYS_epoll_wait as EPOLL_WAIT, SYS_eventfd2 as EVENTFD2, SYS_execveat as EXECVEAT, SYS_exit as EXIT,
    SYS_exit_group as EXIT_GROUP, SYS_fchdir as FCHDIR, SYS_fcntl as FCNTL, SYS_flock as FLOCK, SYS_fsopen as FSOPEN,
    SYS_futex as FUTEX, SYS_futex_waitv as FUTEX_WAITV, SYS_get_mempolicy as GET_MEMPOLICY,
    SYS_getdents64 as GETDENTS64, SYS_getitimer as GETITIMER, SYS_getpid as GETPID,
    SYS_inotify_add_watch as INOTIFY_ADD_WATCH, SYS_inotify_init1 as INOTIFY_INIT1,
    SYS_inotify_rm_watch as INOTIFY_RM_WATCH, SYS_io_getevents as IO_GETEVENTS, SYS_io_setup as IO_SETUP,
    SYS_io_submit as IO_SUBMIT, SYS_ioctl as IOCTL, SYS_kcmp as KCMP, SYS_keyctl as KEYCTL, SYS_kill as KILL,
    SYS_landlock_create_ruleset as LANDLOCK_CREATE_RULESET, SYS_landlock_restrict_self as LANDLOCK_RESTRICT_SELF,
    SYS_link as LINK, SYS_listen as LISTEN, SYS_lseek as LSEEK, SYS_madvise as MADVISE, SYS_mbind as MBIND,
    SYS_membarrier as MEMBARRIER, SYS_memfd_create as MEMFD_CREATE, SYS_mlock2 as MLOCK2, SYS_mlockall as MLOCKALL,
    SYS_mmap as MMAP, SYS_modify_ldt as MODIFY_LDT, SYS_mprotect as MPROTECT, SYS_mq_timedreceive as MQ_TIMEDRECEIVE,
    SYS_mq_timedsend as MQ_TIMEDSEND, SYS_mremap as MREMAP, SYS_mseal as MSEAL, SYS_msgget as MSGGET,
    SYS_munlock as MUNLOCK, SYS_munmap as MUNMAP, SYS_nanosleep as NANOSLEEP, SYS_open as OPEN,
    SYS_open_by_handle_at as OPEN_BY_HANDLE_AT, SYS_openat as OPENAT, SYS_openat2 as OPENAT2, SYS_pause as PAUSE,
    SYS_personality as PERSONALITY, SYS_pidfd_open as PIDFD_OPEN, SYS_pipe2 as PIPE2, SYS_pkey_alloc as PKEY_ALLOC,
    SYS_pkey_free as PKEY_FREE, SYS_pkey_mprotect as PKEY_MPROTECT, SYS_poll as POLL, SYS_ppoll as PPOLL,
    SYS_prctl as PRCTL, SYS_pread64 as PREAD64, SYS_preadv as PREADV, SYS_preadv2 as PREADV2,
    SYS_prlimit64 as PRLIMIT64, SYS_process_madvise as PROCESS_MADVISE, SYS_process_vm_writev as PROCESS_VM_WRITEV,
    SYS_pselect6 as PSELECT6, SYS_ptrace as PTRACE, SYS_pwritev2 as PWRITEV2, SYS_read as READ, SYS_readv as READV,
    SYS_recvfrom as RECVFROM, SYS_recvmmsg as RECVMMSG, SYS_recvmsg as RECVMSG, SYS_restart_syscall as RESTART_SYSCALL,
    SYS_rseq as RSEQ, SYS_rt_sigaction as RT_SIGACTION, SYS_rt_sigqueueinfo as RT_SIGQUEUEINFO,
    SYS_rt_sigtimedwait as RT_SIGTIMEDWAIT, SYS_rt_tgsigqueueinfo as RT_TGSIGQUEUEINFO,
    SYS_sched_getaffinity as SCHED_GETAFFINITY, SYS_sched_setaffinity as SCHED_SETAFFINITY, SYS_seccomp as SECCOMP,
    SYS_select as SELECT, SYS_semget as SEMGET, SYS_semop as SEMOP, SYS_semtimedop as SEMTIMEDOP,
    SYS_sendfile as SENDFILE, SYS_sendmmsg as SENDMMSG, SYS_sendmsg as SENDMSG, SYS_sendto as SENDTO,
    SYS_set_mempolicy as SET_MEMPOLICY, SYS_set_robust_list as SET_ROBUST_LIST, SYS_set_tid_address as SET_TID_ADDRESS,
    SYS_setfsgid as SETFSGID, SYS_setfsuid as SETFSUID, SYS_setgroups as SETGROUPS, SYS_setitimer as SETITIMER,
    SYS_setns as SETNS, SYS_setpgid as SETPGID, SYS_setresgid as SETRESGID, SYS_setresuid as SETRESUID,
    SYS_setrlimit as SETRLIMIT, SYS_setsid as SETSID, SYS_setsockopt as SETSOCKOPT, SYS_shmat as SHMAT,
    SYS_shmctl as SHMCTL, SYS_shmdt as SHMDT, SYS_sigaltstack as SIGALTSTACK, SYS_socketpair as SOCKETPAIR,
    SYS_splice as SPLICE, SYS_syncfs as SYNCFS, SYS_tgkill as TGKILL, SYS_timer_create as TIMER_CREATE,
    SYS_timer_delete as TIMER_DELETE, SYS_timer_getoverrun as TIMER_GETOVERRUN, SYS_timer_gettime as TIMER_GETTIME,
    SYS_timer_settime as TIMER_SETTIME, SYS_tkill as TKILL, SYS_umask as UMASK, SYS_uname as UNAME,
    SYS_unshare as UNSHARE, SYS_userfaultfd as USERFAULTFD, SYS_wait4 as WAIT4, SYS_waitid as WAITID,
    SYS_write as WRITE, SYS_writev as WRITEV,
};

/// cachestat(2), which the `libc` crate does not have.
pub const CACHESTAT: i64 = 451;
/// futex_wait(2), which the `libc` crate does not have.
pub const FUTEX_WAIT: i64 = 455;

/// The flags of a call that waits at a named pipe, if it opens that. Those of openat2(2) are in no register.
///
/// /proc does not show whether a call is a 32-bit one. Its number then looks like fstat(2), lseek(2) or preadv(2), but
/// those begin with a descriptor, and the last two fail on a pipe.
pub fn open_flags(number: i64, arguments: [u64; 6]) -> Option<u32> {
    const OPEN_32: i64 = 5;
    const CREAT_32: i64 = 8;
    const OPENAT_32: i64 = 295;
    const ADDRESSES_32: std::ops::Range<u64> = 1 << 22..1 << 32;
    match number {
        OPEN_32 if !ADDRESSES_32.contains(&arguments[0]) => None,
        CREAT | CREAT_32 => Some((libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC) as u32),
        OPEN | OPEN_32 => Some(arguments[1] as u32),
        OPENAT | OPENAT_32 => Some(arguments[2] as u32),
        _ => None,
    }
}
