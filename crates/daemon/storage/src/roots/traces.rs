//! Takes to init's record what programs on other nodes have changed in the files of this node.

use super::FileRoots;
use dunlin_files::control::{Fulfilled, Order};
use dunlin_files::link::Link;
use dunlin_sys::mutex::lock;
use std::io;

impl FileRoots {
    /// Afterwards, the record has all such changes from before this call.
    pub fn pass_traces(&self) -> io::Result<()> {
        // Another thread may have taken traces that init does not have yet.
        let _turn = lock(&self.service.passing);
        if !self.has_service() {
            return Ok(());
        }
        match Link::connect(&self.config.state_dir)?.ask(&Order::TakeTraces, None)? {
            (Fulfilled::Traces(all), _) if all.is_empty() => Ok(()),
            (Fulfilled::Traces(all), _) => self.nest.add_remote_traces(all),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}
