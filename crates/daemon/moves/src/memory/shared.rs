//! Large shared memory of moving processes.
//!
//! Its pages have *shared addresses*, see [`SHARED`](dunlin_cluster::page_map::SHARED). The source of a move gives them
//! out, and serves each memory with the image of one process that has it mapped.

use dunlin_pager::server::SharedMemory;
use serde::{Deserialize, Serialize};
use std::io;

/// Shared memory that a process of a move has mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedPlace {
    /// The memory's inode at the source.
    pub(crate) memory: u64,
    /// The shared address of its first page.
    pub(crate) at: u64,
    /// Its length in pages.
    pub(crate) pages: u64,
    /// Whether the image of this process serves it.
    pub(crate) is_served: bool,
}

/// Opens the memory that the image of a process serves. `host` is the PID on this machine of a process that has the same
/// address space.
pub(crate) fn open_served(host: i32, places: &[SharedPlace]) -> io::Result<Vec<SharedMemory>> {
    let served = places.iter().filter(|place| place.is_served);
    let open = |place: &SharedPlace| {
        Ok(SharedMemory {
            at: place.at,
            pages: place.pages,
            file: dunlin_process::memory::shared::open(host, place.memory)?,
        })
    };
    served.map(open).collect()
}
