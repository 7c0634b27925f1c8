//! Looks up tasks of the nest in the machine's `/proc`.

use dunlin_proto::ids::Pid;
use dunlin_sys::bpf::fields::is_alone_in_session;
use dunlin_sys::namespace;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{Dir, Mode, OFlags, openat};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsFd;

/// A task of the nest, with the PIDs that the nest uses.
pub struct Task {
    /// The parent process.
    pub parent: Pid,
    /// The PID of that on this machine.
    pub parent_host: i32,
    /// The process group.
    pub group: Pid,
    /// The session.
    pub session: Pid,
    /// Its PID in a namespace within the nest.
    pub inner: Option<Pid>,
    /// Whether it is a zombie.
    pub ended: bool,
}

/// Looks up a task by its PID on this machine. `None` if it has ended.
pub fn task(host: i32) -> Option<Task> {
    let status = ProcDir::process(host).status().ok()?;
    let parent = ProcDir::process(status.ppid).status().ok()?;
    let [_, group, session] = status.nest_ids().map(Pid);
    Some(Task {
        parent: Pid(parent.nest_pid()),
        parent_host: status.ppid,
        group,
        session,
        inner: status.inner_ids().map(|[pid, ..]| Pid(pid)),
        ended: status.state == 'Z',
    })
}

/// The children of a process, each by its PID in the nest and on this machine.
pub fn children_of(host: i32) -> Vec<(Pid, i32)> {
    with_nest_pids(ProcDir::process(host).children().unwrap_or_default().into_iter())
}

/// The members of the session that a process leads whose parents have ended. All PIDs are as in [`children_of`].
pub fn orphans_of(leader: i32, init: i32) -> Vec<(Pid, i32)> {
    with_nest_pids(orphans(&[leader].into(), init).into_iter())
}

/// The children of init in the sessions that these processes lead, but for those themselves. All are PIDs on this machine.
pub fn orphans(leaders: &BTreeSet<i32>, init: i32) -> Vec<i32> {
    let session = |host| dunlin_sys::inspect::session(host).ok();
    // Each run is a child of init, so the search grows with the node.
    let may_have_some = |leader: &i32| session(*leader) == Some(*leader) && !is_alone_in_session(*leader);
    if !leaders.iter().any(may_have_some) {
        return Vec::new();
    }
    let mut all = ProcDir::process(init).children().unwrap_or_default();
    all.retain(|child| !leaders.contains(child) && session(*child).is_some_and(|leader| leaders.contains(&leader)));
    all
}

fn with_nest_pids(all: impl Iterator<Item = i32>) -> Vec<(Pid, i32)> {
    // `ns_pids` has the PID on this machine, then the one in the nest, then those in any inner namespaces.
    let in_nest = |child: i32| ProcDir::process(child).status().ok()?.ns_pids.get(1).copied();
    all.filter_map(|child| Some((Pid(in_nest(child)?), child))).collect()
}

/// All descendants of a process, each by its PID in the nest and on this machine. Parents come before their children.
pub fn descendants_of(host: i32) -> Vec<(Pid, i32)> {
    let mut found = children_of(host);
    let mut next = 0;
    while next < found.len() {
        let children = children_of(found[next].1);
        found.extend(children);
        next += 1;
    }
    found
}

/// All processes of the nest with this root directory and this init, in no order: their PIDs on the machine and in the nest.
/// Init is left out. Where the kernel translates PIDs, this opens no file of a process.
pub fn all(root: impl AsFd, init: i32) -> Vec<(i32, Pid)> {
    let walked = || descendants_of(init).into_iter().map(|(pid, host)| (host, pid));
    translated(root, init).unwrap_or_else(|| walked().collect())
}

fn translated(root: impl AsFd, init: i32) -> Option<Vec<(i32, Pid)>> {
    let namespace = File::open(ProcDir::process(init).path("ns/pid")).ok()?;
    let listing = openat(root, "proc", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).and_then(Dir::new);
    let mut all = Vec::new();
    for entry in listing.ok()? {
        let Ok(pid @ 2..) = entry.ok()?.file_name().to_string_lossy().parse() else {
            continue;
        };
        match namespace::outer_pid(namespace.as_fd(), pid) {
            Err(error) if error.0 == Errno::SRCH.raw_os_error() => {}
            host => all.push((host.ok()?, Pid(pid))),
        }
    }
    Some(all)
}

/// Whether a process has ended or is ending, see [`ProcDir::is_ending`].
pub fn has_ended(host: i32) -> bool {
    ProcDir::process(host).is_ending()
}

/// Whether at most a zombie is left of a process, so that its files are closed. The first thread is a zombie as soon as it
/// alone has ended.
pub fn is_zombie(host: i32) -> bool {
    let process = ProcDir::process(host);
    let has_exited = process.status().map_or(true, |status| status.state == 'Z');
    has_exited && process.threads().unwrap_or_default().len() <= 1
}

/// Whether a process is in the foreground group of its controlling terminal.
pub fn is_in_foreground(host: i32) -> bool {
    ProcDir::process(host).stat().is_ok_and(|it| it.tpgid == it.pgrp)
}

/// Whether a process is PID 1 of a namespace within the nest.
pub fn is_inner_init(host: i32) -> bool {
    ProcDir::process(host).status().is_ok_and(|it| it.is_inner_init())
}

/// The ancestor that is PID 1 of a process's namespace within the nest, by its PID in the nest.
pub fn inner_init_of(host: i32) -> Option<Pid> {
    let line = std::iter::successors(task(host), |it| task(it.parent_host));
    line.take_while(|it| it.inner.is_some())
        .find(|it| is_inner_init(it.parent_host))
        .map(|it| it.parent)
}
