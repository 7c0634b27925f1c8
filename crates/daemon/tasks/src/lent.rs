//! Tells which pages the processes of this node have lent to others.

use crate::Tasks;
use dunlin_pager::spaces::SpaceHandle;
use dunlin_proto::control::{Lent, ProcessRow};
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeMap;

/// Fills in [`ProcessRow::lent`] for processes of this node, which are sorted by PID.
pub fn fill_in(tasks: &Tasks, rows: &mut [ProcessRow]) {
    for space in tasks.pager.spaces() {
        let loans = space.loans();
        let pid = space.pid().filter(|_| !loans.is_empty()).and_then(nest_pid);
        let Some(at) = pid.and_then(|pid| rows.binary_search_by_key(&pid, |row| row.pid).ok()) else {
            continue;
        };
        let mut lent = Lent {
            faults: space.progress().pages_faulted,
            ..Lent::default()
        };
        for (loan, pages) in loans {
            lent.pages += pages;
            for name in loan
                .holders()
                .filter(|it| !tasks.peers.is_dead(*it))
                .map(|it| tasks.peers.name(it))
            {
                *rows[at].pages_elsewhere.entry(name.clone()).or_default() += pages;
                *lent.holders.entry(name).or_default() += pages;
            }
        }
        rows[at].lent = Some(lent);
    }
}

/// The bytes that each process has lent because this node lacks them, and not because of its own limit.
pub fn lacking(tasks: &Tasks) -> BTreeMap<Pid, u64> {
    let of = |space: SpaceHandle| {
        let pages: u64 = space.loans().values().sum();
        let host = space.pid().filter(|_| pages > 0)?;
        let has_no_limit = tasks.nest.grouping_of(host).ok()?.quota?.limits.memory_bytes.is_none();
        Some((nest_pid(host).filter(|_| has_no_limit)?, pages * dunlin_sys::PAGE))
    };
    tasks.pager.spaces().into_iter().filter_map(of).collect()
}

/// The PID in the nest of the process with this PID on the machine.
pub fn nest_pid(host: i32) -> Option<Pid> {
    Some(Pid(ProcDir::process(host).status().ok()?.nest_pid()))
}
