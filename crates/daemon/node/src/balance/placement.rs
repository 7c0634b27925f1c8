//! Chooses the node on which a new program starts.
//!
//! A good start is worth more than all later moves: a program that is started on the least loaded node need not move at
//! all (docs/design/balancer.md).

use super::Balance;
use super::loads::decisive;
use dunlin_peers::failure::{failure, invalid, named_node, nest_failure};
use dunlin_proto::control::{Failure, FailureKind, Placement, RunSpec};
use dunlin_proto::ids::Slot;
use dunlin_proto::load::Balancing;
use std::collections::BTreeSet;

impl Balance {
    /// The node on which this program starts.
    ///
    /// # Errors
    ///
    /// If none of the nodes that the user has named can take it.
    pub fn place(&self, spec: &RunSpec) -> Result<Slot, Failure> {
        let here = Slot(self.tasks.config.slot);
        let named: &[String] = match &spec.placement {
            Placement::Here | Placement::NeedsStopSignal => return Ok(here),
            Placement::Automatic if self.mode() != Balancing::On => return Ok(here),
            // Its results would be on a node that its user has not chosen.
            Placement::Automatic if !spec.takes_files && !self.roots.shares_all() => return Ok(here),
            Placement::Automatic => &[],
            Placement::Best(nodes)
                if nodes.is_empty() && spec.labels.apart.is_none() && self.tasks.peers.slot_of("best").is_some() =>
            {
                return invalid(
                    "`best` is the name of a node, and also means the least loaded of all nodes",
                    "--on best,best means that node; for the least loaded, list the nodes",
                );
            }
            Placement::Best(nodes) => nodes,
        };
        for name in named {
            named_node(&self.tasks.peers, name)?;
        }
        let taken = match &spec.labels.apart {
            Some(group) => self.locator.nodes_of_group(group).map_err(nest_failure)?,
            None => BTreeSet::new(),
        };
        let mut nodes = self.tasks.peers.others();
        nodes.push(here);
        nodes.retain(|node| named.is_empty() || named.contains(&self.tasks.peers.name(*node)));
        let (rows, mut silent) = self.open_rows(&nodes, |row| !taken.contains(&row.name));
        silent.extend(self.tasks.peers.away());
        let best = rows.iter().min_by_key(|row| {
            let load = decisive(row);
            // Among nodes where nobody waits, the one with the most free CPUs. Another program wants one of them.
            let after = load.with(1000, 0);
            (
                after.pressure().max(load.fullness()),
                row.name != self.tasks.config.name,
            )
        });
        best.and_then(|row| self.tasks.peers.slot_of(&row.name)).ok_or_else(|| {
            let silent = match &silent[..] {
                [] => String::new(),
                silent => format!("; no answer from {}", silent.join(", ")),
            };
            failure(
                FailureKind::Unreachable,
                format!("no node can take the program{silent}"),
                Some("`dunlin nodes` shows which are drained; --apart excludes those that have one of the group"),
            )
        })
    }
}
