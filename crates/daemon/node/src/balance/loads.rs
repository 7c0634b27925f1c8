//! The loads of this node and of all others, as `dunlin nodes` shows them.

use super::Balance;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_proto::control::NodeRow;
use dunlin_proto::ids::Slot;
use dunlin_proto::load::{CpuLoad, NodeLoad};
use dunlin_tasks::processes::capacity::{self, Memory};
use dunlin_tasks::processes::programs;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;

/// Asks a node for its load.
#[derive(Debug, Serialize, Deserialize)]
struct GetLoad;

request!(GetLoad, "load", NodeRow);

impl Balance {
    pub(super) fn serve_loads(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |balance, _, GetLoad| balance.row().map_err(nest_failure));
    }

    /// The load of this node.
    pub fn row(&self) -> io::Result<NodeRow> {
        let (cpu, processes) = self.cpu()?;
        let memory = Memory::of(&self.tasks.config)?;
        Ok(NodeRow {
            name: self.tasks.config.name.clone(),
            cpus: capacity::cpus(&self.tasks.config),
            cpu,
            memory_bytes: memory.total,
            available_bytes: memory.available,
            processes,
            is_drained: self.tasks.intake.is_closed(),
            drain: None,
            counts: self.tasks.events.counts(),
        })
    }

    /// The load of the CPUs for the programs of this node, and the number of these programs.
    pub(super) fn cpu(&self) -> io::Result<(CpuLoad, u32)> {
        let programs = programs(&self.proc, &self.tasks.hidden)?;
        let loads = self.tasks.meter.measure(&self.proc, &programs)?;
        let load = match self.tasks.config.limits.cpu_percent {
            Some(_) => loads.nest(),
            None => loads.machine,
        };
        Ok((load, programs.len() as u32))
    }

    /// The loads of those of `nodes` that take programs in and `suit`, and the names of those that did not answer. Slow nodes
    /// are waited for only if no quick one suits.
    pub fn open_rows(&self, nodes: &[Slot], suits: impl Fn(&NodeRow) -> bool) -> (Vec<NodeRow>, Vec<String>) {
        let peers = &self.tasks.peers;
        let mut rows = Vec::new();
        let mut silent = Vec::new();
        let mut slow = Vec::new();
        for (node, answer) in peers.ask_each(nodes, &GetLoad, LOOK_WITHIN) {
            match answer {
                Ok(row) => rows.push(row),
                Err(error) if error.is_slow() => slow.push(node),
                Err(_) => silent.push(node),
            }
        }
        let is_open = |row: &NodeRow| !row.is_drained && suits(row);
        if !rows.iter().any(is_open) {
            for (node, answer) in peers.ask_all(&std::mem::take(&mut slow), &GetLoad, LOOK_WITHIN) {
                match answer {
                    Ok(row) => rows.push(row),
                    Err(_) => silent.push(node),
                }
            }
        }
        rows.retain(is_open);
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        let names = silent.into_iter().chain(slow).map(|node| peers.name(node));
        (rows, names.collect())
    }

    /// The loads of all nodes, ordered by name, and the names of the nodes that did not answer.
    pub fn rows(&self) -> io::Result<(Vec<NodeRow>, Vec<String>)> {
        let (mut rows, mut silent) = self.tasks.peers.survey(&GetLoad);
        silent.extend(self.tasks.peers.away());
        rows.push(self.row()?);
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        Ok((rows, silent))
    }
}

/// A load in the form in which nodes decide by it.
pub fn decisive(row: &NodeRow) -> NodeLoad {
    NodeLoad {
        capacity: row.cpus,
        wanted: row.cpu.wanted,
        memory_bytes: row.memory_bytes,
        used_bytes: row.memory_bytes.saturating_sub(row.available_bytes),
    }
}
