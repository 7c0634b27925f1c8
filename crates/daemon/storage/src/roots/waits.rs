//! Tells the source of a move how long its processes have waited here for the files of other nodes.

use super::FileRoots;
use dunlin_files::control::{Fulfilled, Order};
use dunlin_files::link::Link;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::Pid;
use dunlin_proto::relocation::MAX_MEMBERS;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Instant;

/// The reply has the microseconds for each process, if they are known.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetFileWaits {
    /// The processes.
    pub pids: Vec<Pid>,
    /// How long they have been running on the called node.
    pub within_us: u64,
}

request!(GetFileWaits, "file waits", Vec<Option<u64>>);

pub(super) fn serve(roots: &Arc<FileRoots>, handlers: &mut RequestHandlers) {
    handlers.add(roots, |roots, _, GetFileWaits { pids, within_us }| {
        let (asked, pids) = (Instant::now(), pids.into_iter().take(MAX_MEMBERS));
        if roots.served_devices().is_empty() {
            return Ok(pids.map(|_| Some(0)).collect());
        }
        let link = Link::connect(&roots.config.state_dir).ok();
        let of = |pid| {
            let host = roots.nest.host_pid(pid).ok()??;
            let order = Order::Waits(host, within_us.saturating_add(asked.elapsed().as_micros() as u64));
            let (Fulfilled::Number(waited), _) = link.as_ref()?.ask(&order, None).ok()? else {
                return None;
            };
            Some(waited)
        };
        Ok(pids.map(of).collect())
    });
}
