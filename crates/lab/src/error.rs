//! The errors of a lab, as texts for the user.

use std::io;
use std::path::{Path, PathBuf};

/// Why a lab could not be created, queried or removed.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The name cannot be part of a path, a namespace's name or a host name.
    #[error("lab name {name:?} is not usable\nhint: use 1 to 40 lower-case letters, digits and inner hyphens")]
    Name {
        /// The name as the user gave it.
        name: String,
    },
    /// The options contradict each other, or one is out of range.
    #[error("{0}")]
    Options(String),
    /// Something of a lab with this name exists already.
    #[error(
        "lab {name} exists already ({found})\nhint: `dunlin lab down --name {name}` takes it down, or choose another --name"
    )]
    Exists {
        /// The name of the lab.
        name: String,
        /// What exists of it.
        found: String,
    },
    /// There is no lab with this name.
    #[error("there is no lab {name}\nhint: `dunlin lab up --name {name}` makes one")]
    NoLab {
        /// The name that was asked for.
        name: String,
    },
    /// The lab has no node with this name.
    #[error("lab {lab} has no node {node}\nhint: its nodes are {nodes}")]
    NoNode {
        /// The name of the lab.
        lab: String,
        /// The name as the user gave it.
        node: String,
        /// The names of the lab's nodes.
        nodes: String,
    },
    /// Only root can create namespaces and links.
    #[error("a lab needs root: it makes network namespaces and links\nhint: run it with sudo")]
    NotRoot,
    /// The cgroup2 file system is not mounted.
    #[error("no cgroup2 file system is mounted\nhint: mount -t cgroup2 none /sys/fs/cgroup/unified")]
    NoCgroup2,
    /// A command failed. It may have done a part of its work.
    #[error("`{command}` failed: {why}")]
    Tool {
        /// The command line.
        command: String,
        /// What the command wrote to its standard error.
        why: String,
    },
    /// `ip` is not installed.
    #[error("the `ip` command is missing\nhint: install iproute2")]
    NoIp,
    /// A node got no disk.
    #[error("node {node} has no disk: {why}\nhint: a disk needs mke2fs (e2fsprogs), loop devices and ext4")]
    NoDisk {
        /// The name of the node.
        node: String,
        /// The step that failed.
        why: Box<LabError>,
    },
    /// A system call failed on a path.
    #[error("{what} {path}: {source}")]
    Io {
        /// What was attempted, as a verb.
        what: &'static str,
        /// The file or directory concerned.
        path: PathBuf,
        /// The error of the system call.
        source: io::Error,
    },
    /// A node did not become ready, and the lab has been removed again.
    #[error("node {node} of lab {lab} {why}; the lab has been taken down again\nits daemon's last words:\n{log}")]
    NotReady {
        /// The name of the lab.
        lab: String,
        /// The name of the node.
        node: String,
        /// What the node did instead.
        why: String,
        /// The end of its daemon's log.
        log: String,
    },
    /// Processes of the lab survive SIGKILL. The lab's network and directories remain.
    #[error("processes of lab {lab} do not die: {pids}\nhint: look at /proc/PID/stack, then `dunlin lab down` again")]
    Undead {
        /// The name of the lab.
        lab: String,
        /// The PIDs of the processes.
        pids: String,
    },
    /// A daemon gave no answer, or one that does not fit the request.
    #[error("daemon at {socket}: {why}")]
    Daemon {
        /// The path of its control socket.
        socket: PathBuf,
        /// What happened instead.
        why: String,
    },
}

impl LabError {
    /// Returns a function for `map_err`, which adds the path to an I/O error.
    pub fn io(what: &'static str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> LabError {
        let path = path.as_ref().to_owned();
        move |source| LabError::Io { what, path, source }
    }
}
