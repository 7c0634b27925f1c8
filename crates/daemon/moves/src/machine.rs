//! This node's machine: what the nest's programs see of its CPU, and what other nodes learn of it before a move.

use dunlin_nest::Nest;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::request;
use dunlin_process::machine::hiding::{Hidden, cpuinfo_without};
use dunlin_process::machine::{self, Machine};
use dunlin_process::tracee::clocks;
use dunlin_sys::namespace;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};

const CPUINFO: &str = "/proc/cpuinfo";
/// The file in the state directory that tells since when which features are hidden. A reboot removes it with the nest.
const HIDDEN: &str = "hidden-cpu-features";
/// The nest's /proc/cpuinfo, in the state directory.
const SHOWN: &str = "cpuinfo";
/// The files that this module keeps in the state directory.
pub const FILES: [&str; 2] = [HIDDEN, SHOWN];
/// The unit of start times: the kernel's USER_HZ.
const TICK_NS: i64 = 10_000_000;

/// Asks a possible destination for its machine.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetMachine;

request!(GetMachine, "machine", Machine);

/// The features that this node hides from new programs.
pub fn hidden_features(config: &NodeConfig) -> Hidden {
    let mut hidden = Hidden::new(&config.cpu.hide, machine::features());
    if !config.cpu.hide.is_empty() {
        hidden.since_ticks = hidden_since(config, &hidden).unwrap_or(u64::MAX);
    }
    hidden
}

fn hidden_since(config: &NodeConfig, hidden: &Hidden) -> Option<u64> {
    let text = fs::read_to_string(config.state_dir.join(HIDDEN)).ok()?;
    let (ticks, names) = text.split_once(' ')?;
    ticks.parse().ok().filter(|_| names == hidden.names().join(","))
}

/// Gives the nest a /proc/cpuinfo without the flags that are hidden. Call this at the start of a daemon.
pub fn furnish(config: &NodeConfig, nest: &Nest) -> io::Result<()> {
    let hidden = hidden_features(config);
    let mut flags = hidden.names();
    if hidden_since(config, &hidden).is_none() {
        let [_, boottime_ns] = clocks::now();
        let text = format!("{} {}", boottime_ns / TICK_NS, flags.join(","));
        fs::write(config.state_dir.join(HIDDEN), text)?;
    }
    flags.extend((!config.cpu.constant_tsc).then_some("constant_tsc"));
    let whole = fs::read_to_string(CPUINFO)?;
    let shown = cpuinfo_without(&whole, &flags);
    // The file stays the same one, because programs may have it open.
    let mut how = File::options();
    let file = how
        .write(true)
        .create(true)
        .truncate(false)
        .open(config.state_dir.join(SHOWN))?;
    file.write_all_at(shown.as_bytes(), 0)?;
    file.set_len(shown.len() as u64)?;
    file.set_permissions(fs::Permissions::from_mode(0o444))?;
    let ours = file.metadata()?;
    let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let tree = open_tree(&file, "", how)?;
    let mounts = File::open(format!("/proc/{}/ns/mnt", nest.init_pid()))?;
    namespace::in_mounts(mounts.as_fd(), || {
        let there = fs::metadata(CPUINFO)?;
        let is_mounted = (there.dev(), there.ino()) == (ours.dev(), ours.ino());
        match (is_mounted, shown != whole) {
            (false, true) => move_mount(&tree, "", CWD, CPUINFO, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?,
            (true, false) => unmount(CPUINFO, UnmountFlags::DETACH)?,
            (false, false) | (true, true) => {}
        }
        Ok(())
    })
}
