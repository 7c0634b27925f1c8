//! What commands tell of a process.

use super::{Lent, Limits, RunRow, SegmentRow};
use crate::ids::Pid;
use crate::load::CpuLoad;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A process of the cluster, as `ps` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessRow {
    /// The PID on all nodes.
    pub pid: Pid,
    /// The parent's PID.
    pub ppid: Pid,
    /// The name of the home node.
    pub home: String,
    /// The name of the node where it runs.
    pub node: String,
    /// The kernel's state letter (`R`, `S`, `D`, `T`, `Z`…), or `F` while the process is frozen: by a move, or because its
    /// node does not hear from the others, which may have called it dead. `H` is a run that sleeps on a disk.
    pub state: char,
    /// The number of threads.
    pub threads: u32,
    /// The load of its threads. `None` if it was not measured.
    #[serde(default)]
    pub cpu: Option<CpuLoad>,
    /// The resident memory on its node, in bytes.
    pub rss_bytes: u64,
    /// How many pages of 4 KiB are still on other nodes, by the name of the node.
    pub pages_elsewhere: BTreeMap<String, u64>,
    /// What it has lent by `--borrow`. Those pages count as elsewhere, too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lent: Option<Lent>,
    /// Its ports that another node has given to a program while this one was cut off, each with the name of that node. Nobody
    /// reaches the process there.
    #[serde(default)]
    pub lost_ports: BTreeMap<String, String>,
    /// The shared memory that it has in common with processes of other nodes.
    #[serde(default)]
    pub segments: Vec<SegmentRow>,
    /// The other nodes whose objects it uses, by name. Each has words that scripts can rely on: `pipes`, `sockets`,
    /// `streams`, `queues`, `system-v`, `connections`.
    #[serde(default)]
    pub depends_on: BTreeMap<String, BTreeSet<String>>,
    /// Whether its executable or one of its libraries has been replaced since its start. That is told only with the load.
    #[serde(default)]
    pub has_replaced_code: bool,
    /// The limits of its run. They are told only with the load.
    #[serde(default)]
    pub limits: Limits,
    /// The number of committed moves.
    pub moves: u32,
    /// The name of the real user, or the number if the node knows no name.
    pub user: String,
    /// The real user ID.
    #[serde(default)]
    pub uid: Option<u32>,
    /// The saved user ID.
    #[serde(default)]
    pub saved_uid: Option<u32>,
    /// The command line, with spaces between the arguments.
    pub command: String,
    /// The name that its user has given it.
    #[serde(default)]
    pub name: Option<String>,
}

impl ProcessRow {
    /// The [state](ProcessRow::state) of a run that sleeps.
    pub const ASLEEP: char = 'H';

    /// The one row of such a run, which sleeps at its home.
    pub fn asleep(run: RunRow, node: &str) -> ProcessRow {
        ProcessRow {
            pid: run.pid,
            ppid: Pid(1),
            home: node.into(),
            node: node.into(),
            state: ProcessRow::ASLEEP,
            threads: 0,
            cpu: None,
            rss_bytes: 0,
            pages_elsewhere: BTreeMap::new(),
            lent: None,
            lost_ports: BTreeMap::new(),
            segments: Vec::new(),
            depends_on: BTreeMap::new(),
            has_replaced_code: false,
            limits: Limits::default(),
            moves: 0,
            user: run.user,
            uid: Some(run.uid),
            saved_uid: Some(run.uid),
            command: run.command,
            name: run.labels.name,
        }
    }
}
