//! What a child does between clone and exec.
//!
//! It makes raw system calls only: no allocation, no lock, and nothing of libc that knows threads, because the parent's
//! other threads do not exist in it. Calls that init need not see carry the cookie of the nest's filter.

use super::{Bounds, Child, Program, Step};
use std::ffi::c_char;
use std::os::fd::AsRawFd;

/// clone3 with an exit signal only, and with the cookie in an argument that the kernel ignores. glibc has no way to
/// pass it.
///
/// # Safety
/// Returns twice, the second time in a process with one thread: see fork(2) about what may be called there.
#[inline(never)]
pub(super) unsafe fn clone3(exit_signal: u64, cookie: u64) -> i64 {
    // struct clone_args, first version: flags, pidfd, child_tid, parent_tid, exit_signal, stack, stack_size, tls.
    let args: [u64; 8] = [0, 0, 0, 0, exit_signal, 0, 0, 0];
    let mut result: i64 = libc::SYS_clone3;
    // SAFETY: clone3 reads the structure; without CLONE_VM it writes nothing in this process.
    unsafe {
        std::arch::asm!(
            "syscall",
            inlateout("rax") result,
            in("rdi") &args,
            in("rsi") size_of_val(&args),
            in("rdx") 0u64,
            in("r10") 0u64,
            in("r8") 0u64,
            in("r9") cookie,
            lateout("rcx") _,
            lateout("r11") _,
        );
    }
    result
}

/// Turns the child into the program. Returns only if a step failed, with its error number.
///
/// # Safety
/// Only in a freshly cloned child. `argv` and `env` end in null and point to live strings.
pub(super) unsafe fn become_program(
    child: &Child<'_>,
    argv: &[*const c_char],
    env: &[*const c_char],
    oom: Option<&([u8; 12], usize)>,
    cookie: u64,
) -> (Step, i32) {
    // SAFETY: raw system calls on memory of our own. The setters of credentials are called by number because libc's
    // would signal threads that this process does not have.
    unsafe {
        let errno = || *libc::__errno_location();
        for group in child.control_groups {
            if libc::write(group.as_raw_fd(), c"0".as_ptr().cast(), 1) < 0 {
                return (Step::Bounds, errno());
            }
        }
        if child.session && libc::setsid() < 0 {
            return (Step::Session, errno());
        }
        if let Some(group) = child.group
            && libc::setpgid(0, group) < 0
        {
            return (Step::Session, errno());
        }
        if let Some(stdio) = &child.stdio {
            for (to, from) in stdio.iter().enumerate() {
                if libc::dup2(from.as_raw_fd(), to as i32) < 0 {
                    return (Step::Stdio, errno());
                }
            }
        }
        if child.controlling_tty && libc::ioctl(0, libc::TIOCSCTTY, 0) < 0 {
            return (Step::Terminal, errno());
        }
        if let Some((text, length)) = oom {
            let fd = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
            if fd >= 0 {
                libc::write(fd, text.as_ptr().cast(), *length);
                libc::close(fd);
            }
        }
        if let Some(mounts) = child.mounts
            && libc::setns(mounts.as_raw_fd(), libc::CLONE_NEWNS) < 0
        {
            return (Step::Directory, errno());
        }
        // While the child still has its parent's rights: the limits may be higher than its owner could set.
        if let Some(errno) = bind(&child.bounds, cookie) {
            return (Step::Bounds, errno);
        }
        if let Some(umask) = child.umask {
            libc::umask(umask);
        }
        if let Some(owner) = &child.owner {
            let (g, u) = (owner.gid, owner.uid);
            if libc::syscall(libc::SYS_setgroups, owner.groups.len(), owner.groups.as_ptr()) < 0
                || libc::syscall(libc::SYS_setresgid, g, g, g) < 0
                || libc::syscall(libc::SYS_setresuid, u, u, u) < 0
            {
                return (Step::Owner, errno());
            }
            // A session keyring of its own, as after a login: init's would be shared by all users. A kernel without
            // keyrings fails here, which is fine.
            const KEYCTL_JOIN_SESSION_KEYRING: usize = 1;
            libc::syscall(libc::SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, 0usize);
        }
        // With the owner's rights: root may not enter a user's directory on NFS.
        if let Some(cwd) = child.cwd
            && libc::chdir(cwd.as_ptr()) < 0
        {
            return (Step::Directory, errno());
        }
        // Mark the descriptors instead of closing them: the report and the program's file are needed until the exec.
        let first = if child.stdio.is_some() { 3u32 } else { 0 };
        libc::syscall(libc::SYS_close_range, first, u32::MAX, libc::CLOSE_RANGE_CLOEXEC);
        // The kernel's struct sigaction: handler, flags, restorer, mask. All zeros are the default action.
        let default = [0u64; 4];
        for signal in 1..=64 {
            libc::syscall(libc::SYS_rt_sigaction, signal, default.as_ptr(), 0usize, 8usize);
        }
        let mask: u64 = if child.signals_blocked { u64::MAX } else { 0 };
        libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &mask, 0usize, 8usize);
        match child.program {
            Program::File(file) => {
                libc::syscall(
                    libc::SYS_execveat,
                    file.as_raw_fd(),
                    c"".as_ptr(),
                    argv.as_ptr(),
                    env.as_ptr(),
                    libc::AT_EMPTY_PATH,
                );
                (Step::Exec, errno())
            }
            Program::Paths(paths) => {
                // Like execvp(3): report EACCES only if no later path can be executed.
                let mut error = libc::ENOENT;
                for path in paths {
                    libc::execve(path.as_ptr(), argv.as_ptr(), env.as_ptr());
                    match errno() {
                        libc::ENOENT | libc::ENOTDIR => {}
                        libc::EACCES => error = libc::EACCES,
                        other => return (Step::Exec, other),
                    }
                }
                (Step::Exec, error)
            }
        }
    }
}

/// Sets limits and scheduling of the calling process. Returns the error number if it would get less than it should.
///
/// # Safety
/// Makes raw system calls only, so that a freshly cloned child may call it.
unsafe fn bind(bounds: &Bounds<'_>, cookie: u64) -> Option<i32> {
    // SAFETY: raw system calls that read memory of the caller's, which outlives them.
    unsafe {
        let errno = || *libc::__errno_location();
        for (number, soft, hard) in bounds.limits {
            let set =
                |it: [u64; 2]| libc::syscall(libc::SYS_prlimit64, 0, *number, it.as_ptr(), 0usize, 0, cookie) == 0;
            // The limits of a service may be from a machine that allows more than this one.
            let set_closest = || {
                let mut own = [0u64; 2];
                libc::syscall(libc::SYS_prlimit64, 0, *number, 0usize, own.as_mut_ptr(), 0, cookie) == 0
                    && set([*soft, *hard].map(|it| it.min(own[1])))
            };
            if !(set([*soft, *hard]) || errno() == libc::EPERM && set_closest()) {
                return Some(errno());
            }
        }
        if !bounds.affinity.is_empty() {
            let (length, mask) = (size_of_val(bounds.affinity), bounds.affinity.as_ptr());
            if libc::syscall(libc::SYS_sched_setaffinity, 0, length, mask, 0, 0, cookie) < 0 {
                return Some(errno());
            }
        }
        if let Some(priority) = bounds.io_priority {
            const IOPRIO_WHO_PROCESS: i32 = 1;
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, priority, 0, 0, cookie);
        }
        if let Some([policy, flags, nice, priority]) = bounds.schedule {
            let mut attr: libc::sched_attr = std::mem::zeroed();
            attr.size = size_of::<libc::sched_attr>() as u32;
            attr.sched_policy = policy as u32;
            attr.sched_flags = flags as u64;
            attr.sched_nice = nice as i32;
            attr.sched_priority = priority as u32;
            // A control group may have no time for real-time programs. A real-time program then runs as an ordinary
            // one. Only a failure to set the ordinary policy counts.
            let set = libc::syscall(libc::SYS_sched_setattr, 0, &raw const attr, 0, 0, 0, cookie);
            if set < 0 && policy == i64::from(libc::SCHED_OTHER) {
                return Some(errno());
            }
        }
    }
    None
}
