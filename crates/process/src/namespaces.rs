//! Finds the namespaces that a process has in place of the nest's. They are made again, if all their members move.

mod network;
pub mod objects;
mod pids;
mod users;

pub use pids::InnerPids;
pub use pids::lowered_limit;
pub use users::{UserNamespace, may_have};

use crate::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::namespace::in_namespace;
use dunlin_sys::namespace::users::{make_owned, owner_of};
use dunlin_sys::procfs::ProcDir;
use network::Loopback;
use rustix::thread::LinkNameSpaceType;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The entries of `/proc/PID/ns` and their names for users. Each move may give a process a new time namespace.
pub(crate) const ALL: [(&str, &str); 9] = [
    ("uts", "UTS"),
    ("ipc", "IPC"),
    ("cgroup", "cgroup"),
    ("net", "network"),
    ("user", "user"),
    ("mnt", "mount"),
    ("pid", "PID"),
    ("pid_for_children", "PID (for its children)"),
    ("time_for_children", "time (for its children)"),
];
/// Places in [`ALL`].
pub(crate) const USERS: usize = 4;
pub(crate) const MOUNTS: usize = 5;
pub(crate) const PIDS: usize = 6;
const HINT: &str = "run the program without these namespaces, or keep it on this node";

/// The namespaces that a destination has made, by their ids.
pub(crate) type Made = BTreeMap<u64, File>;

/// The namespaces that a process has for its children, and is not in.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForChildren {
    /// The PID 1 of their PID namespace.
    pub init: Option<Pid>,
    /// How far their clocks are ahead of its own, in nanoseconds.
    pub clocks_ns: Option<[i64; 2]>,
}

/// The kinds that a blank enters at first. They are the first of [`ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CarriedKind {
    /// The host name.
    Uts,
    /// System V objects and POSIX message queues.
    Ipc,
    /// The root of the control groups.
    Cgroup,
    /// Devices, addresses and ports.
    Network,
}

impl CarriedKind {
    /// Every kind.
    pub const ALL: [CarriedKind; 4] = [
        CarriedKind::Uts,
        CarriedKind::Ipc,
        CarriedKind::Cgroup,
        CarriedKind::Network,
    ];

    /// Its name in messages.
    pub fn name(self) -> &'static str {
        ALL[self as usize].1
    }

    /// Its name in /proc/PID/ns.
    pub fn entry(self) -> &'static str {
        ALL[self as usize].0
    }

    /// The file of this namespace of a process.
    pub fn path(self, dir: &ProcDir) -> PathBuf {
        dir.path(&format!("ns/{}", self.entry()))
    }

    /// Its number is the flag of unshare(2).
    pub fn flag(self) -> LinkNameSpaceType {
        match self {
            CarriedKind::Uts => LinkNameSpaceType::HostNameAndNISDomainName,
            CarriedKind::Ipc => LinkNameSpaceType::InterProcessCommunication,
            CarriedKind::Cgroup => LinkNameSpaceType::ControlGroup,
            CarriedKind::Network => LinkNameSpaceType::Network,
        }
    }

    /// The files that show its settings to a member.
    fn settings(self) -> impl Iterator<Item = PathBuf> {
        let names = match self {
            CarriedKind::Uts => "kernel/hostname kernel/domainname",
            CarriedKind::Ipc => {
                "kernel/shmmax kernel/shmall kernel/shmmni kernel/shm_rmid_forced kernel/msgmax kernel/msgmnb kernel/msgmni \
                 kernel/sem fs/mqueue/queues_max fs/mqueue/msg_max fs/mqueue/msgsize_max fs/mqueue/msg_default \
                 fs/mqueue/msgsize_default"
            }
            CarriedKind::Cgroup | CarriedKind::Network => "",
        };
        names.split_whitespace().map(|name| Path::new("/proc/sys").join(name))
    }
}

/// A namespace that moves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnNamespace {
    /// What it isolates.
    pub kind: CarriedKind,
    /// Identifies it within the move.
    pub id: u64,
    /// The content of each of its kind's settings.
    settings: Vec<Vec<u8>>,
    /// The id of the user namespace that owns it.
    pub(crate) owner: u64,
    network: Option<Loopback>,
}

impl OwnNamespace {
    /// The settings of a network that is among `unchanged` are not read again.
    pub(crate) fn read(kind: CarriedKind, file: &File, unchanged: &[OwnNamespace]) -> io::Result<OwnNamespace> {
        let id = file.metadata()?.ino();
        let settings = in_namespace(file.as_fd(), kind.flag(), || kind.settings().map(fs::read).collect())?;
        Ok(OwnNamespace {
            kind,
            id,
            settings,
            owner: owner_of(file)?.metadata()?.ino(),
            network: if kind == CarriedKind::Network {
                Loopback::read(
                    file,
                    unchanged
                        .iter()
                        .find(|it| it.id == id)
                        .and_then(|it| it.network.as_ref()),
                )?
            } else {
                None
            },
        })
    }

    /// Whether it is a network with more than a loopback device.
    pub(crate) fn is_connected(&self) -> bool {
        self.kind == CarriedKind::Network && self.network.is_none()
    }

    /// The address of a container's private network.
    pub fn private_address(&self) -> Option<std::net::Ipv4Addr> {
        self.network.as_ref()?.address
    }

    /// Its owner must have been made, unless that is the machine's.
    pub fn make(&self, made: &Made) -> io::Result<File> {
        let file = make_owned(made.get(&self.owner), self.kind.flag(), self.kind.entry())?;
        self.network.iter().try_for_each(|it| it.fill(&file))?;
        self.fill(&file).map(|()| file)
    }

    /// Gives a new namespace these settings.
    fn fill(&self, file: &File) -> io::Result<()> {
        let write = |(path, wanted): (PathBuf, &Vec<u8>)| {
            if fs::read(&path)? != *wanted {
                fs::write(&path, wanted)?;
            }
            match fs::read(&path)? == *wanted {
                true => Ok(()),
                false => Err(io::Error::other(format!("{} does not take its value", path.display()))),
            }
        };
        in_namespace(file.as_fd(), self.kind.flag(), || {
            self.kind.settings().zip(&self.settings).try_for_each(write)
        })
    }
}

/// The namespaces of a task, in the order of [`ALL`].
pub fn of(dir: &ProcDir) -> io::Result<Vec<PathBuf>> {
    ALL.iter().map(|(entry, _)| dir.link(&format!("ns/{entry}"))).collect()
}

/// Whether a task has entered a user namespace.
pub fn has_own_users(dir: &ProcDir) -> bool {
    dir.link("ns/user").ok() != ProcDir::own().link("ns/user").ok()
}

/// Reports the namespaces of a thread that its process lacks.
pub fn of_thread(pid: Pid, what: impl Display, dir: &ProcDir, process: &[PathBuf]) -> io::Result<Option<Obstacle>> {
    let mut own = Vec::new();
    for ((entry, name), usual) in ALL.iter().zip(process) {
        own.extend((dir.link(&format!("ns/{entry}"))? != *usual).then_some(*name));
    }
    let why = || format!("it is in namespaces of its own: {}", own.join(", "));
    Ok((!own.is_empty()).then(|| obstacle(pid, "permission", what, why(), HINT)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_namespaces_of_a_thread_are_named() {
        let own = ProcDir::own();
        let mut usual = of(&own).unwrap();
        assert_eq!(of_thread(Pid(2), "thread 3", &own, &usual).unwrap(), None);
        (usual[CarriedKind::Uts as usize], usual[MOUNTS]) = ("uts:[1]".into(), "mnt:[1]".into());
        assert!(
            of_thread(Pid(2), "thread 3", &own, &usual)
                .unwrap()
                .unwrap()
                .why
                .ends_with(": UTS, mount")
        );
    }
}
