//! Gives this node a new key every month, without a restart.
//!
//! The members first learn the new key, beside the old one. Only when all of them know it does the node use it, and only then
//! is the old one removed. So whoever stole a key can use it for a month at most, and a node that was away is never locked
//! out. Each step can be repeated: after a crash, the table and the files tell which one is next.

use super::{Consensus, LOOK_WITHIN};
use crate::failure::{failure, nest_failure, passing};
use crate::members::{KEY, NEXT_KEY, identity};
use crate::{RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::members::{ClusterNode, NodeKey};
use dunlin_sys::mutex::lock;
use dunlin_transport::Identity;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long a key is used.
const KEY_LASTS: Duration = Duration::from_secs(30 * 24 * 3600);

/// Tells a voter which keys the calling node has.
#[derive(Debug, Serialize, Deserialize)]
struct KeyUpdate {
    key: NodeKey,
    next_key: Option<NodeKey>,
}

request!(KeyUpdate, "keys", ());

/// Asks a node for the number of its table.
#[derive(Debug, Serialize, Deserialize)]
struct GetNumber;

request!(GetNumber, "number of members", u64);

pub(super) fn serve(consensus: &Arc<Consensus>, handlers: &mut RequestHandlers) {
    handlers.add(consensus, |consensus, _, GetNumber| {
        Ok(consensus.peers.members.table().number)
    });
    handlers.add(consensus, |consensus, from, KeyUpdate { key, next_key }| {
        let change = |nodes: &mut Vec<ClusterNode>, _: u64| {
            let is_own = |node: &&mut ClusterNode| node.slot == from;
            let node = nodes.iter_mut().find(is_own);
            let node = node.filter(|node| node.key == key || node.next_key == Some(key));
            let node = node.ok_or_else(|| failure(FailureKind::Invalid, "this key is not known here", None))?;
            (node.key, node.next_key) = (key, next_key);
            Ok(())
        };
        consensus.change(change).map(drop)
    });
}

impl Consensus {
    /// Renews the key if it is old, or if that was begun.
    pub(super) fn renew_if_due(&self) -> Result<(), Failure> {
        // A renewal that is under way has "begun", too. A second one must not follow it.
        let _renewing = lock(&self.renewing);
        let key = self.config.disk_dir.join(KEY);
        let made = std::fs::metadata(key)
            .and_then(|meta| meta.modified())
            .map_err(nest_failure)?;
        let own = self.peers.members.node(self.peers.own());
        let has_begun = own.is_some_and(|own| own.next_key.is_some());
        // A clock that was set back makes a key seem new.
        match has_begun || made.elapsed().is_ok_and(|age| age > KEY_LASTS) {
            true => self.replace_key(),
            false => Ok(()),
        }
    }

    /// Gives this node a new key. If not all members answer, the old one stays in use, and the rest follows when they do.
    pub fn renew(&self) -> Result<(), Failure> {
        let _renewing = lock(&self.renewing);
        self.replace_key()
    }

    /// The caller holds `renewing`.
    fn replace_key(&self) -> Result<(), Failure> {
        let (current, next) = (self.config.disk_dir.join(KEY), self.config.disk_dir.join(NEXT_KEY));
        let own = self.peers.members.node(self.peers.own());
        let own = own.ok_or_else(|| failure(FailureKind::Invalid, "this node was removed from the cluster", None))?;
        let used = Identity::load(&current).map_err(nest_failure)?.public();
        if own.next_key != Some(used) {
            let new = identity(&next).map_err(nest_failure)?;
            self.ask_voter(&KeyUpdate {
                key: used,
                next_key: Some(new.public()),
            })?;
            self.await_members()?;
            std::fs::rename(&next, &current).map_err(nest_failure)?;
            self.peers.use_identity(&new);
        }
        let key = Identity::load(&current).map_err(nest_failure)?.public();
        self.ask_voter(&KeyUpdate { key, next_key: None })?;
        tracing::info!(%key, "this node has a new key");
        Ok(())
    }

    /// Fails unless every member knows the new key.
    fn await_members(&self) -> Result<(), Failure> {
        // The voter has told this node, too, before it answered.
        let number = self.peers.members.table().number;
        let answers = self
            .peers
            .ask_each(&self.peers.members.others(), &GetNumber, LOOK_WITHIN);
        let unaware = answers
            .into_iter()
            .filter(|(_, known)| !matches!(known, Ok(known) if *known >= number));
        let unaware: Vec<String> = unaware.map(|(slot, _)| self.peers.name(slot)).collect();
        if unaware.is_empty() {
            return Ok(());
        }
        let message = format!("the new key is not used yet: {} do not know it", unaware.join(", "));
        let hint = "it will be as soon as they answer";
        Err(passing(FailureKind::Unreachable, message, hint))
    }
}
