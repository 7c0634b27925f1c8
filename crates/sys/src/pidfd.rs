//! Sends signals with their payload through a pidfd, and reads how a process ended.
//!
//! Where the kernel refuses a payload from another process, it is changed to one that the kernel accepts, with
//! the same sender and value. If that is refused, too, the signal is sent without a payload.

use crate::siginfo::{self, SIGINFO_BYTES};
use rustix::process::{DumpableBehavior, Pid, PidfdFlags, pidfd_open, set_dumpable_behavior};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

const PIDFD_INFO_EXIT: u64 = 1 << 3;
/// `struct pidfd_info` as of Linux 6.15 (PIDFD_INFO_SIZE_VER1).
#[repr(C)]
#[derive(Default)]
struct PidfdInfo {
    mask: u64,
    cgroupid: u64,
    pid: u32,
    tgid: u32,
    ppid: u32,
    ids: [u32; 8],
    exit_code: i32,
}

/// `_IOWR(PIDFS_IOCTL_MAGIC, 11, struct pidfd_info)`
const PIDFD_GET_INFO: libc::c_ulong =
    (3 << 30) | ((std::mem::size_of::<PidfdInfo>() as libc::c_ulong) << 16) | (0xff << 8) | 11;

/// Sends `signal`, with the payload `info` if there is one.
///
/// pidfd_send_signal(2) lets only the process itself send a payload that claims to come from kill(2) or from the kernel
/// (`si_code >= 0`, or `SI_TKILL`). Such a payload is sent as `SI_QUEUE` from the same sender instead. If the kernel
/// refuses even that, the signal is sent without a payload.
pub fn send(pidfd: impl AsFd, signal: i32, info: Option<&[u8; SIGINFO_BYTES]>) -> io::Result<()> {
    let Some(info) = info else {
        return send_raw(&pidfd, signal, std::ptr::null());
    };
    let mut info = *info;
    info[0..4].copy_from_slice(&signal.to_ne_bytes());
    let code = siginfo::code(&info);
    if code >= 0 || code == libc::SI_TKILL {
        info[8..12].copy_from_slice(&libc::SI_QUEUE.to_ne_bytes());
        // SI_USER and SI_TKILL have PID and UID in the same place as SI_QUEUE, and no value. Other codes have neither
        // there.
        if code == libc::SI_USER || code == libc::SI_TKILL {
            info[24..].fill(0);
        } else {
            info[12..].fill(0);
        }
    }
    match send_raw(&pidfd, signal, info.as_ptr()) {
        Err(e) if matches!(e.raw_os_error(), Some(libc::EPERM | libc::EINVAL)) => {
            send_raw(&pidfd, signal, std::ptr::null())
        }
        sent => sent,
    }
}

fn send_raw(pidfd: &impl AsFd, signal: i32, info: *const u8) -> io::Result<()> {
    // SAFETY: the kernel reads SIGINFO_BYTES bytes from `info`, which is null or points to an array of that size.
    let r = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_fd().as_raw_fd(), signal, info, 0) };
    if r == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// The wait status of a process that was reaped. `None` if it was not reaped yet, or before Linux 6.15, which does not
/// report it.
pub fn exit_status(pidfd: impl AsFd) -> io::Result<Option<i32>> {
    let mut info = PidfdInfo {
        mask: PIDFD_INFO_EXIT,
        ..PidfdInfo::default()
    };
    // SAFETY: the request carries the size of the structure, which the kernel fills at most.
    let r = unsafe { libc::ioctl(pidfd.as_fd().as_raw_fd(), PIDFD_GET_INFO, &mut info) };
    if r == 0 {
        return Ok((info.mask & PIDFD_INFO_EXIT != 0).then_some(info.exit_code));
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        // ESRCH: nobody has reaped the process in a way that keeps the status. ENOTTY and EINVAL: an older kernel.
        Some(libc::ESRCH | libc::ENOTTY | libc::EINVAL) => Ok(None),
        _ => Err(error),
    }
}

/// A pidfd of a process of this PID namespace that has ended with this wait status, and is reaped. It dumps no core.
pub fn of_reaped(namespace: BorrowedFd<'_>, status: i32) -> io::Result<OwnedFd> {
    let signal = libc::WIFSIGNALED(status).then(|| libc::WTERMSIG(status));
    let end = || {
        if let Some(signal) = signal {
            set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
            // A `kernel_sigaction` of zeros is SIG_DFL.
            let default_action = [0u64; 4];
            let no_signals = 0u64;
            // SAFETY: the kernel reads the action and the mask, which outlive the calls. The child has handlers of its own.
            unsafe {
                libc::syscall(libc::SYS_rt_sigaction, signal, &default_action, 0usize, 8usize);
                libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &no_signals, 0usize, 8usize);
                libc::syscall(libc::SYS_kill, libc::syscall(libc::SYS_getpid), signal);
            }
        }
        // SAFETY: it ends only the child, and runs no handlers.
        unsafe { libc::_exit(libc::WEXITSTATUS(status)) }
    };
    // The default action of these is to stop a process, which its parent would wait for.
    if signal.is_some_and(|signal| (libc::SIGSTOP..=libc::SIGTTOU).contains(&signal)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    crate::threads::scoped("reaped", || {
        move_into_link_name_space(namespace, Some(LinkNameSpaceType::ProcessID))?;
        let zombie = crate::errand::run_to_end(&end, signal.is_none())?;
        let pid = Pid::from_raw(zombie.0).ok_or(io::ErrorKind::InvalidData)?;
        Ok(pidfd_open(pid, PidfdFlags::empty())?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn pidfd(pid: u32) -> std::os::fd::OwnedFd {
        let pid = rustix::process::Pid::from_raw(pid as i32).unwrap();
        rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()).unwrap()
    }

    #[test]
    fn the_exit_status_can_be_read_after_reaping() {
        let mut child = Command::new("sh").args(["-c", "exit 7"]).spawn().unwrap();
        let fd = pidfd(child.id());
        child.wait().unwrap();
        assert_eq!(exit_status(&fd).unwrap(), Some(7 << 8));
    }

    #[test]
    fn a_pidfd_is_made_for_an_exit_code_and_for_a_signal() {
        let namespace = std::fs::File::open("/proc/self/ns/pid").unwrap();
        for status in [0, 7 << 8, libc::SIGTERM, libc::SIGSEGV, libc::SIGKILL] {
            let fd = of_reaped(namespace.as_fd(), status).unwrap();
            assert_eq!(exit_status(&fd).unwrap(), Some(status));
            assert_eq!(send(&fd, 0, None).unwrap_err().raw_os_error(), Some(libc::ESRCH));
        }
    }

    #[test]
    fn a_running_process_has_no_status_and_gets_a_signal_whose_code_is_refused() {
        let mut child = Command::new("sleep").arg("100").spawn().unwrap();
        let fd = pidfd(child.id());
        assert_eq!(exit_status(&fd).unwrap(), None);
        let mut info = [0u8; SIGINFO_BYTES];
        info[8..12].copy_from_slice(&libc::SI_USER.to_ne_bytes());
        send(&fd, libc::SIGUSR1, Some(&info)).unwrap();
        assert_eq!(
            std::os::unix::process::ExitStatusExt::signal(&child.wait().unwrap()),
            Some(libc::SIGUSR1)
        );
        assert_eq!(send(&fd, 0, None).unwrap_err().raw_os_error(), Some(libc::ESRCH));
    }

    #[test]
    fn a_signal_keeps_its_sender() {
        let script = "import signal,sys\n\
            signal.pthread_sigmask(signal.SIG_BLOCK,[signal.SIGRTMIN])\n\
            print('up',flush=True)\n\
            i=signal.sigwaitinfo([signal.SIGRTMIN])\n\
            print(i.si_code,i.si_pid,i.si_uid,flush=True)";
        for (code, expected) in [
            (libc::SI_USER, "-1 1234 77"),
            (libc::SI_QUEUE, "-1 1234 77"),
            (libc::SI_MESGQ, "-3 1234 77"),
        ] {
            let mut child = Command::new("python3")
                .args(["-c", script])
                .stdout(std::process::Stdio::piped())
                .spawn()
                .unwrap();
            let mut lines = std::io::BufRead::lines(std::io::BufReader::new(child.stdout.take().unwrap()));
            assert_eq!(lines.next().unwrap().unwrap(), "up");
            let mut info = [0u8; SIGINFO_BYTES];
            info[8..12].copy_from_slice(&code.to_ne_bytes());
            info[16..20].copy_from_slice(&1234i32.to_ne_bytes());
            info[20..24].copy_from_slice(&77u32.to_ne_bytes());
            send(pidfd(child.id()), libc::SIGRTMIN(), Some(&info)).unwrap();
            assert_eq!(lines.next().unwrap().unwrap(), expected);
            child.wait().unwrap();
        }
    }
}
