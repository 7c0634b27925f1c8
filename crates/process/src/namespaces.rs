//! Finds the namespaces that a process has in place of the nest's. Some kinds are made again, if all their members move.

mod pids;

pub use pids::InnerPids;

use crate::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::namespace::in_namespace;
use dunlin_sys::procfs::ProcDir;
use rustix::thread::LinkNameSpaceType;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The entries of `/proc/PID/ns` and their names for users. Each move may give a process a new time namespace.
pub(crate) const ALL: [(&str, &str); 8] = [
    ("uts", "UTS"),
    ("ipc", "IPC"),
    ("cgroup", "cgroup"),
    ("user", "user"),
    ("mnt", "mount"),
    ("net", "network"),
    ("pid", "PID"),
    ("pid_for_children", "PID (for its children)"),
];
/// The place of the mount namespace in [`ALL`].
pub(crate) const MOUNTS: usize = 4;
/// The place of the first PID namespace.
pub(crate) const PIDS: usize = 6;
const HINT: &str = "run the program without these namespaces, or keep it on this node";

/// The kinds that move. They are the first of [`ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CarriedKind {
    Uts,
    Ipc,
    Cgroup,
}

impl CarriedKind {
    pub const ALL: [CarriedKind; 3] = [CarriedKind::Uts, CarriedKind::Ipc, CarriedKind::Cgroup];

    pub fn name(self) -> &'static str {
        ALL[self as usize].1
    }

    pub fn path(self, dir: &ProcDir) -> PathBuf {
        dir.path(&format!("ns/{}", ALL[self as usize].0))
    }

    /// Its number is the flag of unshare(2).
    pub fn flag(self) -> LinkNameSpaceType {
        match self {
            CarriedKind::Uts => LinkNameSpaceType::HostNameAndNISDomainName,
            CarriedKind::Ipc => LinkNameSpaceType::InterProcessCommunication,
            CarriedKind::Cgroup => LinkNameSpaceType::ControlGroup,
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
            CarriedKind::Cgroup => "",
        };
        names.split_whitespace().map(|name| Path::new("/proc/sys").join(name))
    }
}

/// A namespace that moves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnNamespace {
    pub(crate) kind: CarriedKind,
    /// Identifies it within the move.
    pub(crate) id: u64,
    /// The content of each of its kind's settings.
    settings: Vec<Vec<u8>>,
}

impl OwnNamespace {
    pub(crate) fn read(kind: CarriedKind, file: &File) -> io::Result<OwnNamespace> {
        let settings = in_namespace(file.as_fd(), kind.flag(), || kind.settings().map(fs::read).collect())?;
        Ok(OwnNamespace {
            kind,
            id: file.metadata()?.ino(),
            settings,
        })
    }

    /// Gives a new namespace these settings.
    pub(crate) fn fill(&self, file: &File) -> io::Result<()> {
        let write = |(path, wanted): (PathBuf, &Vec<u8>)| {
            fs::write(&path, wanted)?;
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
pub(crate) fn of(dir: &ProcDir) -> io::Result<Vec<PathBuf>> {
    ALL.iter().map(|(entry, _)| dir.link(&format!("ns/{entry}"))).collect()
}

/// Reports the namespaces of a process that cannot move.
pub(crate) fn of_process(pid: Pid, dir: &ProcDir, nest: &[PathBuf]) -> io::Result<Option<Obstacle>> {
    let mut usual = nest.to_vec();
    usual[PIDS..].fill(dir.link("ns/pid")?);
    refuse(pid, format_args!("process {pid}"), dir, &usual, CarriedKind::ALL.len())
}

/// Reports the namespaces of a thread that its process lacks.
pub(crate) fn of_thread(
    pid: Pid,
    what: impl Display,
    dir: &ProcDir,
    process: &[PathBuf],
) -> io::Result<Option<Obstacle>> {
    refuse(pid, what, dir, process, 0)
}

fn refuse(pid: Pid, what: impl Display, dir: &ProcDir, usual: &[PathBuf], from: usize) -> io::Result<Option<Obstacle>> {
    let mut own = Vec::new();
    for ((entry, name), usual) in ALL.iter().zip(usual).skip(from) {
        own.extend((dir.link(&format!("ns/{entry}"))? != *usual).then_some(*name));
    }
    if dir.link("ns/time")? != dir.link("ns/time_for_children")? {
        own.push("time (for its children)");
    }
    let why = || format!("it is in namespaces of its own: {}", own.join(", "));
    Ok((!own.is_empty()).then(|| obstacle(pid, "permission", what, why(), HINT)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_may_have_namespaces_that_a_thread_may_not() {
        let own = ProcDir::own();
        let mut usual = of(&own).unwrap();
        usual[CarriedKind::Uts as usize] = "uts:[1]".into();
        assert_eq!(of_process(Pid(2), &own, &usual).unwrap(), None);
        usual[MOUNTS] = "mnt:[1]".into();
        assert!(
            of_process(Pid(2), &own, &usual)
                .unwrap()
                .unwrap()
                .why
                .ends_with("of its own: mount")
        );
        assert!(
            of_thread(Pid(2), "thread 3", &own, &usual)
                .unwrap()
                .unwrap()
                .why
                .ends_with(": UTS, mount")
        );
    }
}
