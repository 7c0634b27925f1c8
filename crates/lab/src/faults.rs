//! Faults on demand: nodes of a lab lose their power or their link, and get them back.
//!
//! A node without power loses what a machine loses: its processes, and what it kept in memory. With its own files, that
//! includes what it has not synced to its [disk]. A node whose link is cut runs on.

use crate::disk::{self, Disk};
use crate::error::LabError;
use crate::layout::Layout;
use crate::record::Record;
use crate::{cgroup, control, links, lock, up};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long killed processes may take to end, and a new daemon to answer.
const PATIENCE: Duration = Duration::from_secs(30);
/// The files of a node's state directory that a real machine has on its disk.
const ON_DISK: [&str; 3] = ["node.toml", "daemon.log", disk::LAYERS];

/// Cuts the link between a node and the others, as if its cable were pulled. The outside host still reaches the gateway.
pub fn cut(layout: &Layout, node: &str) -> Result<(), LabError> {
    known(layout, node)?;
    links::set_carrier(layout, node, false)
}

/// Restores the link. Returns when packets pass.
pub fn join(layout: &Layout, node: &str) -> Result<(), LabError> {
    known(layout, node)?;
    links::set_carrier(layout, node, true)
}

/// Switches a node off, as if it lost its power. Does nothing if it is off.
pub fn off(layout: &Layout, node: &str) -> Result<(), LabError> {
    let _held = lock::take(layout)?;
    let record = known(layout, node)?;
    // First the links: a machine without power sends nothing, not even a word about closed connections.
    links::set_carrier(layout, node, false)?;
    if let Some(gateway) = record.gateways().into_iter().find(|gateway| gateway.name == node) {
        links::set_outside(layout, &record, gateway, false)?;
    }
    let mount = cgroup::mount()?;
    let lab = layout.name.as_str();
    let deadline = Instant::now() + PATIENCE;
    let groups = [cgroup::of_nest(&mount, lab, node), cgroup::of_daemon(&mount, lab, node)];
    let disk = Disk::of(layout, node);
    if let Some(disk) = &disk {
        // The end of the nest would sync the disk, so that stops first. No process may act on its errors.
        groups.iter().try_for_each(|group| cgroup::freeze(group, true))?;
        disk.cut_power()?;
    }
    for group in &groups {
        cgroup::kill(group)?;
        cgroup::freeze(group, false)?;
    }
    for group in groups {
        if !cgroup::wait_empty(&group, deadline)? {
            let pids = cgroup::members(&group).iter().map(i32::to_string).collect::<Vec<_>>();
            return Err(LabError::Undead {
                lab: lab.into(),
                pids: pids.join(", "),
            });
        }
    }
    cgroup::remove(&cgroup::of_nest(&mount, lab, node))?;
    forget(&layout.node_dir(node))?;
    disk.map_or(Ok(()), |disk| disk.recover())
}

/// Reboots a node that is drained. Its disk gets all that was written first, as in a shutdown.
pub fn reboot(layout: &Layout, program: &Path, node: &str) -> Result<(), LabError> {
    if let Some(mounted) = Disk::of(layout, node).and_then(|disk| disk.mounted()) {
        rustix::fs::syncfs(mounted).map_err(|error| LabError::io("sync", layout.image(node))(error.into()))?;
    }
    off(layout, node)?;
    on(layout, program, node)
}

/// Switches a node on again. Returns when its daemon answers.
pub fn on(layout: &Layout, program: &Path, node: &str) -> Result<(), LabError> {
    let _held = lock::take(layout)?;
    let record = known(layout, node)?;
    links::set_carrier(layout, node, true)?;
    if let Some(gateway) = record.gateways().into_iter().find(|gateway| gateway.name == node) {
        links::set_outside(layout, &record, gateway, true)?;
    }
    let socket = layout.control_socket(node);
    let answers = || control::status(&socket, Duration::from_secs(2));
    if answers().is_ok() {
        return Ok(());
    }
    // That is so after an `off` that was interrupted.
    if let Some(disk) = Disk::of(layout, node).filter(|disk| disk.mounted().is_none()) {
        disk.recover()?;
    }
    // The daemon outlives this command, and init reaps it.
    let _daemon = up::start_again(layout, program, node, None)?;
    let deadline = Instant::now() + PATIENCE;
    while let Err(why) = answers() {
        if Instant::now() > deadline {
            return Err(LabError::Daemon { socket, why });
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Checks that the lab has this node.
fn known(layout: &Layout, node: &str) -> Result<Record, LabError> {
    let record = Record::read(layout)?;
    record.node(layout, node)?;
    Ok(record)
}

/// Removes what a node had in memory.
fn forget(dir: &Path) -> Result<(), LabError> {
    let entries = fs::read_dir(dir).map_err(LabError::io("read directory", dir))?;
    for entry in entries.flatten() {
        if ON_DISK.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let path = entry.path();
        let removed = match entry.file_type() {
            Ok(kind) if kind.is_dir() => fs::remove_dir_all(&path),
            _ => fs::remove_file(&path),
        };
        removed.map_err(LabError::io("remove", &path))?;
    }
    Ok(())
}
