//! The form in which the credentials, limits and directories of a process travel.

use crate::files::FileRef;
use crate::namespaces::{CarriedKind, ForChildren, OwnNamespace, UserNamespace};
use dunlin_sys::rights::Rights;
use serde::{Deserialize, Serialize};

/// The credentials, limits and other attributes of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traits {
    /// The working directory.
    pub cwd: FileRef,
    /// The root directory, see chroot(2).
    pub root: FileRef,
    /// The file mode creation mask, see umask(2).
    pub umask: u32,
    /// The execution domain, see personality(2).
    pub personality: u32,
    /// The real, effective, saved and file-system user ids.
    pub uids: [u32; 4],
    /// The real, effective, saved and file-system group ids.
    pub gids: [u32; 4],
    /// The supplementary group ids.
    pub groups: Vec<u32>,
    /// The inheritable, permitted, effective, bounding and ambient sets. See capabilities(7).
    pub capabilities: [u64; 5],
    /// The result of PR_GET_SECUREBITS.
    pub securebits: u32,
    /// The result of PR_GET_NO_NEW_PRIVS.
    pub no_new_privs: bool,
    /// The result of PR_GET_DUMPABLE.
    pub dumpable: u32,
    /// The result of PR_GET_CHILD_SUBREAPER.
    pub subreaper: bool,
    /// The result of PR_GET_THP_DISABLE.
    pub thp_disable: bool,
    /// The soft and hard resource limits, in the order of their numbers. See getrlimit(2).
    pub limits: Vec<(u64, u64)>,
    /// The value of `/proc/PID/oom_score_adj`.
    pub oom_score_adj: i32,
    /// The memory that a core dump contains, as `/proc/PID/coredump_filter`.
    pub core_filter: u32,
    /// The nice value of the session's autogroup, as in `/proc/PID/autogroup`. `None` if the kernel has no autogroups.
    /// See sched(7).
    pub autogroup_nice: Option<i32>,
    /// The user who has logged in, as in `/proc/PID/loginuid`. `None` if the kernel has no audit.
    #[serde(default)]
    pub login_uid: Option<u32>,
    /// The kernel's answers for [`settings::PROCESS`](crate::settings::PROCESS), in the same order.
    pub settings: Vec<i64>,
    /// The keys of pkey_alloc(2), as bits.
    #[serde(default)]
    pub protection_keys: u16,
    /// The namespaces that it has in place of the nest's.
    #[serde(default)]
    pub namespaces: Vec<OwnNamespace>,
    /// Its user namespace comes last, after the ancestors of that. Its capabilities count only there.
    #[serde(default)]
    pub users: Vec<UserNamespace>,
    /// What it has unshared for its children.
    #[serde(default)]
    pub for_children: ForChildren,
    /// The ids of the owners of its time namespace, and of that for its children. They count only if they are among `users`.
    #[serde(default)]
    pub clock_owners: [u64; 2],
    /// See [`crate::labels::container_profile`].
    #[serde(default)]
    pub profile: Option<String>,
}

/// What a thread has in place of the rights of its process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadRights {
    /// The real, effective, saved and file system user.
    pub uids: [u32; 4],
    /// The same four groups.
    pub gids: [u32; 4],
    /// The supplementary groups.
    pub groups: Vec<u32>,
    /// The five sets of capabilities.
    pub capabilities: [u64; 5],
    /// Whether PR_SET_NO_NEW_PRIVS is set.
    pub no_new_privs: bool,
    /// All its filters. Those of the process come first.
    pub seccomp: Vec<Vec<u8>>,
}

impl Traits {
    /// The user's rights, with which the process opens files.
    pub fn rights(&self) -> Rights {
        Rights {
            user: self.uids[3],
            group: self.gids[3],
            groups: self.groups.clone(),
            capabilities: if self.users.is_empty() { self.capabilities[2] } else { 0 },
        }
    }

    /// The id of its network namespace, unless that is the nest's.
    pub fn own_network(&self) -> Option<u64> {
        self.own(CarriedKind::Network)
    }

    /// The address of its container's private network.
    pub fn private_address(&self) -> Option<std::net::Ipv4Addr> {
        self.namespaces.iter().find_map(OwnNamespace::private_address)
    }

    /// The id of its namespace of this kind, unless that is the nest's.
    pub fn own(&self, kind: CarriedKind) -> Option<u64> {
        Some(self.namespaces.iter().find(|it| it.kind == kind)?.id)
    }

    /// Whether this is the id of its user namespace, or of an ancestor.
    pub fn is_within(&self, users: u64) -> bool {
        self.users.iter().any(|it| it.id == users)
    }

    /// The id of the owner of its cgroup namespace, if that is among `users`.
    pub fn cgroup_owner(&self) -> Option<u64> {
        Some(self.namespaces.iter().find(|it| it.kind == CarriedKind::Cgroup)?.owner).filter(|it| self.is_within(*it))
    }

    /// Whether its surrogate would have a namespace that it cannot leave.
    pub fn is_enclosed(&self) -> bool {
        !self.users.is_empty() || self.for_children != ForChildren::default()
    }
}
