//! Lists the ids that are in use in the nest, from its /proc. A process that starts or ends meanwhile may be missing or
//! included.

use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::{self, ProcDir};
use std::collections::BTreeSet;

/// Every PID, TID, process group and session of the caller's PID namespace.
pub fn ids_in_use() -> BTreeSet<Pid> {
    let mut ids = BTreeSet::new();
    for pid in procfs::pids().into_iter().flatten() {
        ids.insert(Pid(pid));
        let process = ProcDir::process(pid);
        // Threads share their process's group and session.
        if let Ok(stat) = process.stat() {
            ids.extend([Pid(stat.pgrp), Pid(stat.session)]);
        }
        if let Ok(threads) = process.threads() {
            ids.extend(threads.into_iter().map(Pid));
        }
    }
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ids_of_this_process_are_in_use() {
        let ids = ids_in_use();
        let tid = rustix::thread::gettid().as_raw_nonzero().get();
        let pid = rustix::process::getpid().as_raw_nonzero().get();
        let group = rustix::process::getpgrp().as_raw_nonzero().get();
        assert!([tid, pid, group].iter().all(|id| ids.contains(&Pid(*id))));
    }
}
