//! The second PIDs of tasks in a PID namespace within the nest. Only the calls that such a task makes use them.

use crate::error::CaptureError;
use crate::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Inner PIDs, by those in the nest. It is empty for a process of the nest's own namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InnerPids(BTreeMap<Pid, Pid>);

impl InnerPids {
    /// Those of a process's threads and children, and of their groups and sessions.
    pub fn read(dir: &ProcDir, status: &Status) -> InnerPids {
        if status.inner_ids().is_none() {
            return InnerPids::default();
        }
        let threads = dir
            .threads()
            .unwrap_or_default()
            .into_iter()
            .filter(|tid| *tid != status.tgid);
        InnerPids::of(
            status,
            &Vec::from_iter(threads.chain(dir.children().unwrap_or_default())),
        )
    }

    /// The same, if the other threads and the children are known by their PIDs on this machine.
    pub fn of(status: &Status, others: &[i32]) -> InnerPids {
        if status.inner_ids().is_none() {
            return InnerPids::default();
        }
        let others = crate::parallel::map_small(others, |host| ProcDir::process(*host).status().ok())
            .into_iter()
            .flatten();
        let pairs = others
            .chain([status.clone()])
            .flat_map(|it| it.nest_ids().into_iter().zip(it.inner_ids().unwrap_or_default()));
        InnerPids(
            pairs
                .filter(|(_, inner)| *inner > 0)
                .map(|(pid, inner)| (Pid(pid), Pid(inner)))
                .collect(),
        )
    }

    /// Adds those of a child. A parent outside the child's namespace has no use for them.
    pub fn add_child(&mut self, child: &InnerPids) {
        if !self.is_empty() {
            self.0.extend(&child.0);
        }
    }

    /// Whether the process is in the nest's own namespace.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The inner PID of a task.
    pub fn get(&self, pid: Pid) -> Option<Pid> {
        self.0.get(&pid).copied()
    }

    /// Whether a task is PID 1 of its namespace.
    pub fn is_init(&self, pid: Pid) -> bool {
        self.get(pid) == Some(Pid(1))
    }

    /// The PID by which the process knows a task. `None` if it cannot see that.
    pub fn seen(&self, pid: Pid) -> Option<Pid> {
        self.get(pid).or(self.is_empty().then_some(pid))
    }

    /// The same for one of its threads or children.
    pub fn own(&self, pid: Pid) -> Pid {
        self.get(pid).unwrap_or(pid)
    }

    /// Adds those of another process.
    pub fn add(&mut self, more: &InnerPids) {
        self.0.extend(&more.0);
    }
}

/// Reports a `kernel.pid_max` below the machine's, if this thread is PID 1 of a namespace. /proc shows that only to members.
pub fn lowered_limit(thread: &Stopped, foothold: &Foothold) -> Result<Option<Obstacle>, CaptureError> {
    /// CLONE_VM, CLONE_FS and CLONE_FILES, so that nothing is copied.
    const FLAGS: u64 = 0x700;
    const EINVAL: i64 = 22;
    let status = ProcDir::process(thread.tid()).status()?;
    if !status.is_inner_init() {
        return Ok(None);
    }
    let machines: i32 = std::fs::read_to_string("/proc/sys/kernel/pid_max")?
        .trim()
        .parse()
        .map_err(std::io::Error::other)?;
    let mut script = Script::new(&foothold.arena);
    // The call fails in any case, because the nest has a PID 1.
    let wanted = script.bytes([machines - 1, 1].map(i32::to_le_bytes).as_flattened());
    let words = [FLAGS, 0, 0, 0, 0, 0, 0, 0, wanted.address, 2].map(u64::to_le_bytes);
    let arguments = script.bytes(words.as_flattened());
    let probe = script.attempt("clone3", nr::CLONE3, &[arguments.address, size_of_val(&words) as u64]);
    let pid = Pid(status.nest_pid());
    Ok((script.run(thread)?.of(probe) == -EINVAL).then(|| {
        obstacle(
            pid,
            "permission",
            format_args!("the PID namespace of process {pid}"),
            "no move keeps its kernel.pid_max",
            "start the program without that",
        )
    }))
}
