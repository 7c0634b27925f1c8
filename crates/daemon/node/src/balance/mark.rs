//! The mark of a drained node. It is a file in `disk_dir`, so it outlives a reboot.
//!
//! A failing disk is a reason for a drain. The mark then waits in `state_dir` until the disk takes it.

use dunlin_peers::config::NodeConfig;
use dunlin_peers::members::{self, UNSTORED, twins};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Mutex;

/// The name of the file.
pub const FILE: &str = "drained";

/// Keeps [`settle`] from storing an older mark over a newer one.
static CHANGING: Mutex<()> = Mutex::new(());

#[derive(Debug, Serialize, Deserialize)]
struct Drained {
    is_drained: bool,
}

/// Whether this node is drained.
pub(super) fn read(config: &NodeConfig) -> io::Result<bool> {
    let stored = match members::read_optional::<Drained>(&unstored(config))? {
        None => members::read_optional(&config.disk_dir.join(FILE))?,
        newer => newer,
    };
    Ok(stored.is_some_and(|mark| mark.is_drained))
}

pub(super) fn write(config: &NodeConfig, is_drained: bool) -> io::Result<()> {
    let (_changing, mark) = (lock(&CHANGING), Drained { is_drained });
    store(config, &mark).or_else(|error| {
        tracing::warn!(%error, is_drained, "a reboot forgets whether this node is drained, until its disk takes the mark");
        members::write_unstored(&unstored(config), &mark)
    })
}

/// Stores a mark that waits, and reserves the room for the next one.
pub fn settle(config: &NodeConfig) -> io::Result<()> {
    let (_changing, file) = (lock(&CHANGING), config.disk_dir.join(FILE));
    if let Some(mark) = members::read_optional(&unstored(config))? {
        store(config, &mark)?;
    }
    match twins::of(&file)[0].metadata() {
        Ok(twin) if twin.blocks() > 0 => Ok(()),
        _ => twins::reserve(&file, 0),
    }
}

fn store(config: &NodeConfig, mark: &Drained) -> io::Result<()> {
    members::write(&config.disk_dir.join(FILE), mark)?;
    match std::fs::remove_file(unstored(config)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn unstored(config: &NodeConfig) -> PathBuf {
    config.state_dir.join(UNSTORED).join(FILE)
}
