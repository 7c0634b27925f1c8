//! The thread that waits for a request. The kernel names only its file-system user and group, so /proc tells the rest.

use crate::daemon::Daemon;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Ids;
use dunlin_sys::rights::Rights;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// How long the daemon waits for a server. It may hold a frozen program meanwhile.
pub(super) const DAEMON_PATIENCE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    /// Its TID on this machine. 0 if the kernel asks for itself.
    pub thread: u32,
    pub user: u32,
    group: u32,
}

impl Caller {
    /// For a request on which nobody waits.
    pub const NOBODY: Caller = Caller {
        thread: 0,
        user: u32::MAX,
        group: u32::MAX,
    };

    pub fn of(request: &fuser::Request) -> Caller {
        Caller {
            thread: request.pid(),
            user: request.uid().unwrap_or(u32::MAX),
            group: request.gid().unwrap_or(u32::MAX),
        }
    }

    pub fn dir(self) -> ProcDir {
        ProcDir::process(self.thread as i32)
    }

    /// The rights without supplementary groups and capabilities.
    pub fn least_rights(self) -> Rights {
        Rights {
            user: self.user,
            group: self.group,
            groups: Vec::new(),
            capabilities: 0,
        }
    }

    /// Capabilities count only in the machine's own user namespace.
    pub fn rights(self) -> Rights {
        let Ok(status) = self.dir().status() else {
            return self.least_rights();
        };
        let is_capable = status.capabilities[2] != 0 && self.has_own_users() == Some(false);
        Rights {
            groups: status.groups,
            capabilities: if is_capable { status.capabilities[2] } else { 0 },
            ..self.least_rights()
        }
    }

    /// Its capabilities in another user namespace. Its TID may be another user's by now.
    pub fn inner_capabilities(self) -> u64 {
        let rights = self.dir().status().map(|it| it.rights(Ids::FileSystem, true));
        rights
            .ok()
            .filter(|it| it.user == self.user && self.has_own_users() == Some(true))
            .map_or(0, |it| it.capabilities)
    }

    fn has_own_users(self) -> Option<bool> {
        static MACHINES: OnceLock<Option<std::path::PathBuf>> = OnceLock::new();
        Some(
            *MACHINES.get_or_init(|| ProcDir::own().link("ns/user").ok()).as_ref()?
                != self.dir().link("ns/user").ok()?,
        )
    }

    /// The inode number of its mount namespace.
    pub fn mount_namespace(self) -> Option<u64> {
        Some(rustix::fs::stat(self.dir().path("ns/mnt")).ok()?.st_ino)
    }

    /// Its PID on this machine.
    pub fn process(self) -> i32 {
        self.dir().status().map_or(0, |status| status.tgid)
    }

    /// The PID of its process in the nest.
    pub fn nest_pid(self) -> Option<i32> {
        ProcDir::process(self.process()).status().ok()?.ns_pids.get(1).copied()
    }

    /// Whether it is in an fcntl(2) for a lock of an open file description. FUSE does not tell those from record locks.
    /// `None` if the thread is gone.
    pub fn locks_description(self) -> Option<bool> {
        /// F_OFD_GETLK, F_OFD_SETLK and F_OFD_SETLKW.
        const OF_DESCRIPTION: std::ops::RangeInclusive<u32> = 36..=38;
        let (_, [_, command, ..]) = dunlin_files::local::awaited_call(self.thread as i32)?;
        Some(OF_DESCRIPTION.contains(&(command as u32)))
    }

    /// Nobody waits for a read ahead, so its caller may have ended.
    pub fn is_gone(self) -> bool {
        self.dir().is_exiting()
    }

    /// Whether it is being killed, or is the daemon and has waited long enough. The kernel ends neither wait by itself.
    pub fn cannot_wait(self, since: Instant, daemon: &Daemon) -> bool {
        self.is_killed()
            || since.elapsed() > DAEMON_PATIENCE && self.dir().status().is_ok_and(|it| it.tgid == daemon.pid())
    }

    pub fn is_killed(self) -> bool {
        const SIGKILL: u64 = 1 << 8;
        let Ok(status) = self.dir().status() else { return false };
        (status.pending | status.process_pending) & SIGKILL != 0 || self.dir().is_exiting()
    }
}
