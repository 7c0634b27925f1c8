//! The mark of a drained node. It is a file in `disk_dir`, so it outlives a reboot.

use crate::config::NodeConfig;
use crate::members;
use serde::{Deserialize, Serialize};
use std::io;

/// The name of the file.
pub const FILE: &str = "drained";

#[derive(Debug, Serialize, Deserialize)]
struct Drained {
    is_drained: bool,
}

/// Whether this node is drained.
pub(super) fn read(config: &NodeConfig) -> io::Result<bool> {
    let stored = members::read_optional::<Drained>(&config.disk_dir.join(FILE))?;
    Ok(stored.is_some_and(|mark| mark.is_drained))
}

pub(super) fn write(config: &NodeConfig, is_drained: bool) -> io::Result<()> {
    members::write(&config.disk_dir.join(FILE), &Drained { is_drained })
}
