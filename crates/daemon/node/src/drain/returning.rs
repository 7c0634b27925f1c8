//! Has the programs that a drain has sent away return to this node, so that a reboot leaves them spread as they were.

use super::Drain;
use super::programs::Scope;
use crate::balance::first_of;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::Failure;
use dunlin_proto::ids::{Pid, Slot};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long the moves of one node may take, with their volumes.
const RETURNED_WITHIN: Duration = Duration::from_secs(24 * 3600);

/// Has a node send the groups of these processes to the caller, as a drain would. The reply has a sentence on each that stays.
#[derive(Debug, Serialize, Deserialize)]
struct SendBack(Vec<Pid>);

request!(SendBack, "send-back", Vec<String>);

impl Drain {
    pub(super) fn serve_returns(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, SendBack(pids)| this.send_back(&pids, from));
    }

    /// Returns a sentence on each program that stays where it is.
    pub fn call_back(&self, pids: &[Pid]) -> Vec<String> {
        let peers = &self.tasks.peers;
        let ask = |node: Slot| {
            let answer = peers.ask_within(node, &SendBack(pids.to_vec()), RETURNED_WITHIN);
            answer.unwrap_or_else(|error| vec![format!("the programs on {} stay there: {error}", peers.name(node))])
        };
        peers
            .others()
            .into_iter()
            .filter(|node| !node.is_witness())
            .flat_map(ask)
            .collect()
    }

    fn send_back(&self, pids: &[Pid], to: Slot) -> Result<Vec<String>, Failure> {
        let scope = Scope::default();
        let there = self.tasks.peers.name(to);
        let mut staying = Vec::new();
        for group in self.groups()? {
            if !group.members.iter().any(|(pid, _)| pids.contains(pid)) {
                continue;
            }
            match self
                .balance
                .move_process(group.root(), true, &there, scope.terms, scope.asker())
            {
                Ok(_) => self.amend_files(&group.services, &there),
                Err(obstacles) => {
                    let here = &self.tasks.config.name;
                    staying.push(format!(
                        "process {} stays on {here}: {}",
                        group.root(),
                        first_of(&obstacles)
                    ));
                }
            }
        }
        Ok(staying)
    }
}
