//! The steps that build a nest. Each has a name, which the daemon reports if the step fails.
//!
//! The steps before the fork run in the builder process, which then ends. The later ones run in PID 1 of the nest. On
//! the machine itself, only the node's cgroup and its state directory change.

mod own_files;

use crate::cgroup;
use crate::wire::{Blueprint, SOCKET_NAME};
use dunlin_sys::namespace;
use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::Resource;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Where a nest has the files of `/proc/sysvipc`. They list the objects of one node.
pub const LOCAL_LISTS: &str = "/proc/sysvipc/local";

/// The upper directories of the overlays that a nest with files of its own has, by their mount points.
pub type Layers = BTreeMap<PathBuf, File>;

/// A step that failed.
#[derive(Debug)]
pub struct StepError {
    /// What was being done.
    pub step: String,
    /// The error as text.
    pub why: String,
}

/// Adds the name of the step to an error.
pub fn step<T>(name: &str, result: Result<T, impl ToString>) -> Result<T, StepError> {
    result.map_err(|why| StepError {
        step: name.to_owned(),
        why: why.to_string(),
    })
}

/// Binds `init.sock`. This comes before the namespaces change, because the path is meant as the daemon sees it.
pub fn bind_socket(blueprint: &Blueprint) -> Result<OwnedFd, StepError> {
    let path = Path::new(OsStr::from_bytes(&blueprint.state_dir)).join(SOCKET_NAME);
    let bind = || -> io::Result<OwnedFd> {
        match std::fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        let umask = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o177));
        let bound = rustix::net::bind(&socket, &SocketAddrUnix::new(&path)?);
        rustix::process::umask(umask);
        bound?;
        Ok(socket)
    };
    step(&format!("binding {}", path.display()), bind())
}

/// Moves this process into the node's cgroup, and creates the cgroup if it is missing.
pub fn join_cgroup(blueprint: &Blueprint) -> Result<(), StepError> {
    let mountinfo = step("reading mountinfo", std::fs::read_to_string("/proc/self/mountinfo"))?;
    let path = step(
        "finding the cgroup",
        cgroup::path_for_new(&mountinfo, &blueprint.cluster, &blueprint.node),
    )?;
    let join = || {
        std::fs::create_dir_all(&path)?;
        std::fs::write(cgroup::plain(&path).join("cgroup.procs"), "0")
    };
    step(&format!("entering cgroup {}", path.display()), join())?;
    let limited = cgroup::limit(&mountinfo, &path, blueprint.limits);
    step("limiting the nest", limited)
}

/// Leaves all namespaces of the machine. The PID and time namespaces hold for children only, so PID 1 is forked
/// afterwards.
pub fn leave_namespaces(blueprint: &Blueprint) -> Result<(), StepError> {
    step("unsharing namespaces", namespace::unshare_all_but_pid())?;
    let seconds = blueprint.clock_offset_seconds;
    if seconds != 0 {
        let offsets = format!("monotonic {seconds} 0\nboottime {seconds} 0\n");
        let written = std::fs::write("/proc/self/timens_offsets", offsets);
        step(&format!("setting the clocks off by {seconds} s"), written)?;
    }
    step("unsharing the PID namespace", namespace::unshare_pid())
}

/// Sets up session, mounts, loopback device and hostname. PID 1 calls it before it serves.
pub fn furnish(blueprint: &Blueprint) -> Result<Layers, StepError> {
    step("making a session", rustix::process::setsid())?;
    step("entering /", std::env::set_current_dir("/"))?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    // What the machine mounts or unmounts later reaches the nest, and nothing goes the other way (MS_SLAVE).
    let downstream = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    let parted = rustix::mount::mount_change("/", downstream);
    step("keeping the nest's mounts from the machine", parted)?;
    let mut layers = Layers::new();
    if let Some(shared) = &blueprint.own_files {
        let path = |bytes: &Vec<u8>| PathBuf::from(OsStr::from_bytes(bytes));
        let (state_dir, shared) = (path(&blueprint.state_dir), Vec::from_iter(shared.iter().map(path)));
        layers = own_files::enter(&state_dir, &shared)?;
    }
    let nodev = MountFlags::NOSUID | MountFlags::NODEV;
    let noexec = nodev | MountFlags::NOEXEC;
    mount("proc", "/proc", noexec, "")?;
    move_ipc_lists(noexec)?;
    mount("tmpfs", "/dev/shm", nodev, "mode=1777")?;
    if blueprint.has_shm_service {
        let marked = rustix::fs::setxattr("/dev/shm", crate::shm::IS_STORE, &[], rustix::fs::XattrFlags::empty());
        step("marking /dev/shm", marked)?;
    }
    let ptys = "newinstance,ptmxmode=0666,mode=0620,gid=5";
    mount("devpts", "/dev/pts", MountFlags::NOSUID | MountFlags::NOEXEC, ptys)?;
    // If /dev/ptmx is a link to pts/ptmx, it already leads to the new devpts.
    let ptmx = step("looking at /dev/ptmx", std::fs::symlink_metadata("/dev/ptmx"))?;
    if !ptmx.file_type().is_symlink() {
        let bound = rustix::mount::mount_bind("/dev/pts/ptmx", "/dev/ptmx");
        step("binding /dev/ptmx", bound)?;
    }
    // This mount only shows the queues; mq_open(3) works without it. We do not create a missing directory, because /dev
    // is the machine's.
    if Path::new("/dev/mqueue").is_dir() {
        mount("mqueue", "/dev/mqueue", noexec, "")?;
    }
    step("bringing lo up", namespace::loopback_up())?;
    let hostname = rustix::system::sethostname(blueprint.cluster.as_bytes());
    step("setting the hostname", hostname)?;
    // Each surrogate's report takes a place in the queue of a datagram socket, and a surrogate waits when the queue is
    // full. The default is 10 places.
    let _ = std::fs::write("/proc/sys/net/unix/max_dgram_qlen", "1024");
    // A multipath socket cannot move, and a nest has only one path. Programs fall back to TCP, as on a kernel that lacks
    // this file.
    let _ = std::fs::write("/proc/sys/net/mptcp/enabled", "0");
    Ok(layers)
}

/// Moves the files of `/proc/sysvipc` to [`LOCAL_LISTS`]. The daemon puts lists of all nodes in their place.
fn move_ipc_lists(flags: MountFlags) -> Result<(), StepError> {
    if !Path::new("/proc/sysvipc").is_dir() {
        return Ok(());
    }
    mount("ramfs", "/proc/sysvipc", flags, "mode=555")?;
    // A user namespace may mount proc only if it has a mount of proc with nothing mounted inside. So this one stays,
    // although no path leads to it in the end.
    let whole = format!("{LOCAL_LISTS}/proc");
    step(&format!("making {whole}"), std::fs::create_dir_all(&whole))?;
    mount("proc", &whole, flags, "")?;
    let bound = rustix::mount::mount_bind(format!("{whole}/sysvipc"), LOCAL_LISTS);
    step(&format!("binding {LOCAL_LISTS}"), bound)
}

fn mount(kind: &str, target: &str, flags: MountFlags, data: &str) -> Result<(), StepError> {
    let data = std::ffi::CString::new(data).expect("no NUL in literals");
    let mounted = rustix::mount::mount(kind, target, kind, flags, data.as_c_str());
    step(&format!("mounting {kind} on {target}"), mounted)
}

/// Raises the nest's `pid_max` to the highest value and returns it. The kernel gives out only PIDs below it. Before
/// Linux 6.14, `pid_max` belongs to the whole machine, so it is only read.
pub fn pid_max(release: &str) -> Result<i32, StepError> {
    const FILE: &str = "/proc/sys/kernel/pid_max";
    const HIGHEST: &str = "4194304";
    if is_at_least(release, (6, 14)) {
        let _ = std::fs::write(FILE, HIGHEST);
    }
    let text = step("reading pid_max", std::fs::read_to_string(FILE))?;
    step("reading pid_max", text.trim().parse::<i32>())
}

fn is_at_least(release: &str, wanted: (u32, u32)) -> bool {
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map_while(|n| n.parse::<u32>().ok());
    match (numbers.next(), numbers.next()) {
        (Some(major), Some(minor)) => (major, minor) >= wanted,
        _ => false,
    }
}

/// Protects init from the OOM killer and raises its limit of open files, because it holds descriptors for the whole
/// nest. Returns the old `oom_score_adj` and `RLIMIT_NOFILE` (soft, hard), which children get back.
pub fn privileges() -> (i32, (u64, u64)) {
    const OOM: &str = "/proc/self/oom_score_adj";
    let score = std::fs::read_to_string(OOM).ok().and_then(|t| t.trim().parse().ok());
    // Some containers do not permit it. Init is then as likely to be killed as any other process.
    let _ = std::fs::write(OOM, "-900");
    let limit = rustix::process::getrlimit(Resource::Nofile);
    let (soft, hard) = (limit.current.unwrap_or(u64::MAX), limit.maximum.unwrap_or(u64::MAX));
    dunlin_sys::open_files::raise_limit();
    (score.unwrap_or(0), (soft, hard))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_as_numbers() {
        assert!(is_at_least("6.18.44-fc", (6, 14)) && is_at_least("7.0.0", (6, 14)));
        assert!(!is_at_least("6.9.1", (6, 14)) && !is_at_least("odd", (6, 14)));
    }
}
