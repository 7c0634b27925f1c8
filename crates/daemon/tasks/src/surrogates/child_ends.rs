//! Keeps the reports of ended children until their parents on other nodes have been told.
//!
//! The parent's surrogate has reaped such a child, so only the report has its exit status. Init keeps a copy for the next
//! daemon.

use dunlin_nest::{Nest, NestEvent, Record, Shelf};
use dunlin_peers::failure::log;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::siginfo::{self, SigInfo};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;

#[derive(Debug, Serialize, Deserialize)]
struct ChildEndRecord {
    parent: Pid,
    /// The `siginfo_t` of waitid(2).
    siginfo: Vec<u8>,
}

impl Record for ChildEndRecord {
    const KIND: &'static str = "child-end";
    const VERSION: u16 = 1;
}

/// The children that have ended here, and whose parents do not know it yet.
pub struct ChildEnds {
    shelf: Shelf<ChildEndRecord>,
    /// The parent of each.
    untold: Mutex<BTreeMap<Pid, Pid>>,
}

impl ChildEnds {
    pub(crate) fn new(nest: &Nest) -> ChildEnds {
        ChildEnds {
            shelf: nest.shelf(),
            untold: Mutex::default(),
        }
    }

    /// The reports that an earlier daemon has not passed on.
    pub fn restore(&self) -> io::Result<Vec<NestEvent>> {
        let report = |ChildEndRecord { parent, siginfo }| {
            let siginfo: SigInfo = siginfo.try_into().ok()?;
            lock(&self.untold).insert(Pid(siginfo::pid(&siginfo)), parent);
            Some(NestEvent::SurrogateChild { parent, siginfo })
        };
        let records = self.shelf.all()?.into_iter().map(|entry| entry.record);
        Ok(records.filter_map(report).collect())
    }

    /// Stores the SIGCHLD that a parent must get.
    pub fn keep(&self, parent: Pid, info: &SigInfo) {
        let (child, siginfo) = (Pid(siginfo::pid(info)), info.to_vec());
        let mut untold = lock(&self.untold);
        untold.insert(child, parent);
        let kept = self.shelf.keep_soon(child, &ChildEndRecord { parent, siginfo }, &[]);
        log("keeping the end of a child", kept);
    }

    /// Notes that the parent was told.
    pub fn forget(&self, child: Pid) {
        let mut untold = lock(&self.untold);
        if untold.remove(&child).is_some() {
            log("dropping the end of a child", self.shelf.forget_soon(child));
        }
    }

    /// Whether the end of this child waits.
    pub fn has(&self, child: Pid) -> bool {
        lock(&self.untold).contains_key(&child)
    }

    /// The children whose ends wait for this parent.
    pub fn of(&self, parent: Pid) -> Vec<Pid> {
        lock(&self.untold)
            .iter()
            .filter(|it| *it.1 == parent)
            .map(|it| *it.0)
            .collect()
    }
}
