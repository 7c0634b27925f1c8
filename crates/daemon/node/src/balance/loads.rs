//! The loads of this node and of all others, as `dunlin nodes` shows them.

use super::Balance;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::NodeRow;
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

    /// The loads of the other living nodes, and the names of those that did not answer.
    pub fn other_rows(&self) -> (Vec<NodeRow>, Vec<String>) {
        self.tasks.peers.survey(&GetLoad)
    }

    /// The loads of all nodes, ordered by name, and the names of the nodes that did not answer.
    pub fn rows(&self) -> io::Result<(Vec<NodeRow>, Vec<String>)> {
        let (mut rows, mut silent) = self.other_rows();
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
