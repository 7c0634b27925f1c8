//! The mark of a drained node. It is a file in `disk_dir`, so it outlives a reboot.

use crate::config::NodeConfig;
use crate::members;
use dunlin_nest::{Nest, Record};
use serde::{Deserialize, Serialize};
use std::io;

/// The name of the file.
pub const FILE: &str = "drained";

/// Release 0.1.0 has kept this with init.
#[derive(Debug, Serialize, Deserialize)]
struct Drained {
    is_drained: bool,
}

impl Record for Drained {
    const KIND: &'static str = "drained";
    const VERSION: u16 = 1;
}

/// Whether this node is drained.
pub(super) fn read(config: &NodeConfig, nest: &Nest) -> io::Result<bool> {
    let shelf = nest.shelf::<Drained>();
    for entry in shelf.all()? {
        write(config, entry.record.is_drained)?;
        shelf.forget(entry.key)?;
    }
    let stored = members::read_optional::<Drained>(&config.disk_dir.join(FILE))?;
    Ok(stored.is_some_and(|mark| mark.is_drained))
}

pub(super) fn write(config: &NodeConfig, is_drained: bool) -> io::Result<()> {
    members::write(&config.disk_dir.join(FILE), &Drained { is_drained })
}
