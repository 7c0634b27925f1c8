//! Identifies processes by PID and start time, because a PID alone may have been given to another process.

use crate::error::LabError;
use dunlin_sys::procfs::stat::Stat;
use dunlin_sys::procfs::{self, ProcDir};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// One process for its whole life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Valid in the caller's PID namespace.
    pub pid: i32,
    /// The start time in clock ticks since boot, which is field 22 of `/proc/PID/stat`.
    pub start_ticks: u64,
}

impl Identity {
    /// The process that has this PID now. `None` if there is none or it is a zombie.
    pub fn of(pid: i32) -> Option<Identity> {
        let stat = ProcDir::process(pid).stat().ok()?;
        let start_ticks = stat.start_time;
        (!matches!(stat.state, 'Z' | 'X')).then_some(Identity { pid, start_ticks })
    }

    fn stat(self) -> Option<Stat> {
        let stat = ProcDir::process(self.pid).stat().ok();
        stat.filter(|stat| stat.start_time == self.start_ticks)
    }

    /// Whether the process is alive. A zombie is not.
    pub fn is_alive(self) -> bool {
        Identity::of(self.pid) == Some(self)
    }

    /// Whether the process has begun to exit. It closes its connections after that, and before it is a zombie.
    pub fn is_ending(self) -> bool {
        self.stat().is_none_or(|stat| stat.is_exiting())
    }

    /// Waits until the process and all its threads have ended. Its first thread can be a zombie before that.
    pub fn until_ended(self) {
        let Some(pid) = Pid::from_raw(self.pid) else { return };
        // The descriptor pins the process that has the PID now. Check after that whether it is the right one.
        let Ok(pinned) = pidfd_open(pid, PidfdFlags::empty()) else {
            return;
        };
        if self.stat().is_some() {
            while poll(&mut [PollFd::new(&pinned, PollFlags::IN)], None) == Err(Errno::INTR) {}
        }
    }

    /// Sends SIGKILL to this process, and never to another that has its PID now.
    pub fn kill(self) {
        let Some(pid) = Pid::from_raw(self.pid) else { return };
        // The descriptor pins the process that has the PID now. Check after that whether it is the right one.
        let Ok(pinned) = pidfd_open(pid, PidfdFlags::empty()) else {
            return;
        };
        if self.is_alive() {
            // This fails with ESRCH if the process has ended by itself.
            let _ = pidfd_send_signal(&pinned, Signal::KILL);
        }
    }
}

/// The device and inode of a namespace file, which identify the namespace.
pub fn namespace_id(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|m| (m.dev(), m.ino()))
}

/// All processes in these network namespaces, except the caller.
pub fn in_network_namespaces(namespaces: &[(u64, u64)]) -> Result<Vec<Identity>, LabError> {
    if namespaces.is_empty() {
        return Ok(Vec::new());
    }
    let pids = procfs::pids().map_err(LabError::io("read", "/proc"))?;
    Ok(pids
        .filter(|pid| *pid != std::process::id() as i32)
        .filter_map(|pid| {
            let process = Identity::of(pid)?;
            let namespace = namespace_id(Path::new(&format!("/proc/{pid}/ns/net")))?;
            namespaces.contains(&namespace).then_some(process)
        })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn another_process_of_the_same_pid_is_left_alone() {
        let mut child = Command::new("sleep").arg("100").spawn().unwrap();
        let real = Identity::of(child.id() as i32).unwrap();
        let older = Identity {
            start_ticks: real.start_ticks - 1,
            ..real
        };
        older.kill();
        assert!(!older.is_alive());
        assert!(real.is_alive() && !real.is_ending());
        real.kill();
        real.until_ended();
        assert!(real.is_ending());
        child.wait().unwrap();
        assert!(!real.is_alive());
    }

    #[test]
    fn a_process_is_found_by_its_network_namespace() {
        let mut command = Command::new("unshare");
        command.args(["-n", "sh", "-c", "echo; exec sleep 100"]);
        let mut child = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
        let mut line = [0];
        std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut line).unwrap();
        let namespace = namespace_id(Path::new(&format!("/proc/{}/ns/net", child.id()))).unwrap();
        let found = in_network_namespaces(&[namespace]).unwrap();
        assert_eq!(found.iter().map(|p| p.pid).collect::<Vec<_>>(), [child.id() as i32]);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(in_network_namespaces(&[namespace]).unwrap(), []);
    }
}
