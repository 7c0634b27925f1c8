//! The control groups of a lab, by which all its processes can be killed.
//!
//! The lab's group is `<cgroup2>/dunlin/<lab>`. Below it, `NODE` holds a node's nest and `NODE.daemon` its daemon.
//! Every process of a lab starts in one of these groups. So a write to `cgroup.kill` of the lab's group reaches them
//! all, even while they fork. See cgroups(7).
//!
//! The limits of `lab up --cpus --memory` are set by the nests themselves. Where the kernel has old hierarchies for
//! them, the nests have groups there, too.

use crate::error::LabError;
use dunlin_sys::cgroup::{Hierarchy, mount_point};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The directory where the cgroup2 file system is mounted.
pub fn mount() -> Result<PathBuf, LabError> {
    let path = "/proc/self/mountinfo";
    let text = fs::read_to_string(path).map_err(LabError::io("read", path))?;
    mount_point(&text).map(PathBuf::from).ok_or(LabError::NoCgroup2)
}

/// The group that contains all groups of a lab.
pub fn of_lab(mount: &Path, lab: &str) -> PathBuf {
    mount.join("dunlin").join(lab)
}

/// The groups that limit the nests of a lab in old hierarchies.
pub fn limits_of_lab(lab: &str) -> Vec<PathBuf> {
    let mountinfo = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let old =
        ["cpu", "memory", "pids"]
            .into_iter()
            .filter_map(|controller| match Hierarchy::of(&mountinfo, controller) {
                Some(Hierarchy::Old(mount)) => Some(of_lab(&mount, lab)),
                Some(Hierarchy::Unified(_)) | None => None,
            });
    old.filter(|group| group.exists()).collect()
}

/// The group of a node's nest.
pub fn of_nest(mount: &Path, lab: &str, node: &str) -> PathBuf {
    of_lab(mount, lab).join(node)
}

/// The group of a node's daemon.
pub fn of_daemon(mount: &Path, lab: &str, node: &str) -> PathBuf {
    of_lab(mount, lab).join(format!("{node}.daemon"))
}

/// Creates a group and the groups above it.
pub fn make(group: &Path) -> Result<(), LabError> {
    // The `down` of another lab may remove the empty group above while we create ours in it. Then try again.
    let mut chances = 100;
    loop {
        match fs::create_dir_all(group) {
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::AlreadyExists) && chances > 0 => {
                chances -= 1;
            }
            made => return made.map_err(LabError::io("make control group", group)),
        }
    }
}

/// Moves the calling process into `group`. Its future children start there too.
pub fn join(group: &Path) -> Result<(), LabError> {
    let procs = group.join("cgroup.procs");
    fs::write(&procs, "0").map_err(LabError::io("join control group", &procs))
}

/// Kills every process in a group and below it. Does nothing if the group does not exist.
pub fn kill(group: &Path) -> Result<(), LabError> {
    set(&group.join("cgroup.kill"), "1")
}

/// Keeps those processes from returning to user space, or lets them again.
pub fn freeze(group: &Path, is_frozen: bool) -> Result<(), LabError> {
    set(&group.join("cgroup.freeze"), if is_frozen { "1" } else { "0" })
}

fn set(file: &Path, value: &str) -> Result<(), LabError> {
    match fs::write(file, value) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other.map_err(LabError::io("write", file)),
    }
}

/// Waits until no process is left in a group or below it. Returns false if one is left at the deadline.
pub fn wait_empty(group: &Path, deadline: Instant) -> Result<bool, LabError> {
    let path = group.join("cgroup.events");
    loop {
        // Open the file again each time, because only a read re-arms the poll.
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(true),
            Err(e) => return Err(LabError::io("open", &path)(e)),
        };
        match io::read_to_string(&file) {
            Ok(text) if text.lines().any(|l| l == "populated 0") => return Ok(true),
            Ok(_) => {}
            Err(e) if e.raw_os_error() == Some(rustix::io::Errno::NODEV.raw_os_error()) => return Ok(true),
            Err(e) => return Err(LabError::io("read", &path)(e)),
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(false);
        }
        // Wait half a second at most, so that a missed event costs no more than that.
        let timeout = Timespec::try_from(left.min(Duration::from_millis(500))).ok();
        let _ = poll(&mut [PollFd::new(&file, PollFlags::PRI)], timeout.as_ref());
    }
}

/// The PIDs of the processes in a group and below it.
pub fn members(group: &Path) -> Vec<i32> {
    let own = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    let mut pids: Vec<i32> = own.lines().filter_map(|l| l.parse().ok()).collect();
    for below in groups_below(group) {
        pids.extend(members(&below));
    }
    pids
}

/// Removes a group and the groups below it, which must have no processes. Also removes `dunlin` above them if no other
/// lab uses it.
pub fn remove(group: &Path) -> Result<(), LabError> {
    remove_tree(group)?;
    if let Some(above) = group.parent() {
        // This fails while other labs exist, as it should.
        let _ = fs::remove_dir(above);
    }
    Ok(())
}

fn remove_tree(group: &Path) -> Result<(), LabError> {
    for below in groups_below(group) {
        remove_tree(&below)?;
    }
    let deadline = Instant::now() + Duration::from_secs(5);
    loop {
        match fs::remove_dir(group) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            // The kernel reports "not populated" a moment before the last task has left the group.
            Err(e) if e.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(2));
            }
            other => return other.map_err(LabError::io("remove control group", group)),
        }
    }
}

fn groups_below(group: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    entries
        .filter(|e| e.file_type().is_ok_and(|t| t.is_dir()))
        .map(|e| e.path())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn a_group_dies_whole_and_goes() {
        let group = of_lab(&mount().unwrap(), &format!("cgroup-test-{}", std::process::id()));
        make(&group.join("n1")).unwrap();
        // The process joins the group before it forks, as a daemon does.
        let script = format!(
            "echo 0 > {}/n1/cgroup.procs; echo; sleep 100 & sleep 100",
            group.display()
        );
        let mut command = Command::new("sh");
        let mut child = command.args(["-c", &script]).stdout(Stdio::piped()).spawn().unwrap();
        io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        assert!(!wait_empty(&group, Instant::now()).unwrap());
        assert!(members(&group).contains(&(child.id() as i32)));
        kill(&group).unwrap();
        child.wait().unwrap();
        assert!(wait_empty(&group, Instant::now() + Duration::from_secs(10)).unwrap());
        remove(&group).unwrap();
        assert!(!group.exists());
        kill(&group).unwrap();
        remove(&group).unwrap();
    }
}
