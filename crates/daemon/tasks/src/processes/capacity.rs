//! What the programs of this node can use: the CPUs and the memory of the machine, or less if the configuration limits
//! them.

use dunlin_nest::cgroup;
use dunlin_peers::config::NodeConfig;
use std::io;

/// Memory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    /// All of it.
    pub total: u64,
    /// What programs can still get without swapping.
    pub available: u64,
}

impl Memory {
    /// The memory for the programs of this node.
    pub fn of(config: &NodeConfig) -> io::Result<Memory> {
        let (total, available) = dunlin_sys::procfs::machine::memory()?;
        match config.limits.memory_bytes {
            Some(limit) if limit < total => {
                let used = cgroup::memory_used(&config.cluster, &config.name)?;
                Ok(Memory {
                    total: limit,
                    available: limit.saturating_sub(used).min(available),
                })
            }
            Some(_) | None => Ok(Memory { total, available }),
        }
    }
}

/// The CPUs for the programs of this node, in thousandths.
pub fn cpus(config: &NodeConfig) -> u32 {
    let machine = std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u32) * 1000;
    let limit = config.limits.cpu_percent.map(|percent| percent.saturating_mul(10));
    limit.map_or(machine, |limit| limit.clamp(1, machine))
}
