//! Remembers what this node has decided, and the numbers behind it, for `dunlin why`.

use super::{Balance, unix_ms};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::Pid;
use dunlin_proto::load::Verdict;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// How many verdicts are remembered.
const MOST: usize = 1000;
/// How many the answer about a node has.
const OF_A_NODE: usize = 20;
/// Among how many of the last verdicts about a process a new one may be a repetition. Several nodes are asked in turn.
const AMONG: usize = 4;

/// Thousandths as a percentage.
pub(super) fn percent(thousandths: u32) -> String {
    format!("{} %", thousandths.div_ceil(10))
}

/// Asks a node for its verdicts about a process.
#[derive(Debug, Serialize, Deserialize)]
struct GetVerdicts {
    pid: Pid,
}

request!(GetVerdicts, "verdicts", Vec<Verdict>);

/// The latest verdicts of this node, oldest first.
pub(super) struct Verdicts {
    node: String,
    latest: Mutex<VecDeque<Verdict>>,
}

impl Verdicts {
    pub(super) fn new(node: String) -> Verdicts {
        Verdicts {
            node,
            latest: Mutex::default(),
        }
    }

    /// Adds a verdict: what was decided, and the numbers or the reason. If one of the last verdicts about this process
    /// decided the same, that one is repeated, with the new numbers.
    pub(super) fn add(&self, pid: Option<Pid>, what: &str, why: &str) {
        let text = format!("{what}: {why}");
        let at_ms = unix_ms();
        let mut latest = lock(&self.latest);
        let is_same = |verdict: &&mut Verdict| {
            verdict
                .text
                .strip_prefix(what)
                .is_some_and(|rest| rest.starts_with(':'))
        };
        let mut last = latest.iter_mut().rev().filter(|verdict| verdict.pid == pid).take(AMONG);
        if let Some(same) = last.find(is_same) {
            (same.at_ms, same.times, same.text) = (at_ms, same.times.saturating_add(1), text);
            return;
        }
        if latest.len() == MOST {
            latest.pop_front();
        }
        latest.push_back(Verdict {
            at_ms,
            times: 1,
            node: self.node.clone(),
            pid,
            text,
        });
    }

    fn about(&self, pid: Pid) -> Vec<Verdict> {
        let latest = lock(&self.latest);
        latest
            .iter()
            .filter(|verdict| verdict.pid == Some(pid))
            .cloned()
            .collect()
    }
}

impl Balance {
    pub(super) fn serve_verdicts(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |balance, _, GetVerdicts { pid }| Ok(balance.verdicts.about(pid)));
    }

    /// The verdicts of all nodes about a process, oldest first.
    pub fn verdicts_about(&self, pid: Pid) -> Vec<Verdict> {
        let (others, _) = self.tasks.peers.survey(&GetVerdicts { pid });
        let mut all: Vec<Verdict> = others.into_iter().flatten().chain(self.verdicts.about(pid)).collect();
        all.sort_by_key(|verdict| verdict.at_ms);
        all
    }

    /// The latest verdicts of this node, oldest first.
    pub fn verdicts_here(&self) -> Vec<Verdict> {
        let latest = lock(&self.verdicts.latest);
        latest
            .iter()
            .skip(latest.len().saturating_sub(OF_A_NODE))
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_verdict_is_counted() {
        let verdicts = Verdicts::new("n1".into());
        for (pid, text) in [(129, "stays"), (193, "stays"), (129, "stays"), (129, "moved")] {
            verdicts.add(Some(Pid(pid)), text, "2 % here");
        }
        let about: Vec<_> = verdicts
            .about(Pid(129))
            .into_iter()
            .map(|v| (v.times, v.text))
            .collect();
        assert_eq!(
            about,
            [(2, "stays: 2 % here".to_owned()), (1, "moved: 2 % here".to_owned())]
        );
    }

    #[test]
    fn old_verdicts_are_forgotten() {
        let verdicts = Verdicts::new("n1".into());
        (0..MOST as i32 + 5).for_each(|pid| verdicts.add(Some(Pid(pid)), "", ""));
        assert_eq!(lock(&verdicts.latest).len(), MOST);
        assert!(verdicts.about(Pid(4)).is_empty());
    }
}
