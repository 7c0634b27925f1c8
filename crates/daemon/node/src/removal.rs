//! `dunlin node --end`: removes everything that a node's daemons have made on this machine.
//!
//! The order is: the daemon, the nest with all programs in it, the network devices, the control group, the files. The
//! configuration alone tells what to look for, so a removal that failed can be repeated.

use crate::daemon::applied;
use dunlin_images::store;
use dunlin_moves::machine;
use dunlin_nest::{cgroup, deputy, wire};
use dunlin_network::datapath;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::events;
use dunlin_peers::members::{KEY, MEMBERS, NEXT_KEY, PROMISES, REFUSED, UNSTORED, twins};
use dunlin_runs::logs;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stall::closer;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::io;
use std::io::ErrorKind::{DirectoryNotEmpty, NotFound, ResourceBusy, TimedOut};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long a daemon may take to end after SIGTERM, and the nest after its PID 1 was killed.
const END_WITHIN: Duration = Duration::from_secs(20);

/// The files that a node keeps in its state directory.
const FILES: [&str; 12] = [
    "before-reboot",
    "reboot-command",
    "control.sock",
    dunlin_files::shm::wire::SOCKET_NAME,
    dunlin_files::control::SOCKET_NAME,
    dunlin_files::control::LOG_NAME,
    "daemon.pid",
    "daemon.lock",
    "init.sock",
    "init.log",
    "ipc.sock",
    "names",
];

/// The files that a node keeps in its `disk_dir`.
const LASTING_FILES: [&str; 5] = [
    "last-pid",
    "nest",
    crate::drain::mark::FILE,
    events::FILES[0],
    events::FILES[1],
];

/// The files of `disk_dir` by which a node is a member of its cluster.
const CLUSTER_FILES: [&str; 6] = [KEY, NEXT_KEY, MEMBERS, PROMISES, REFUSED, datapath::outside::FILE];

/// Forgets the cluster that a node has left.
pub fn forget_cluster(config: &NodeConfig) -> Result<(), RemovalError> {
    remove_from_disk(config, &CLUSTER_FILES)
}

fn remove_from_disk(config: &NodeConfig, names: &[&str]) -> Result<(), RemovalError> {
    for name in names {
        let file = config.disk_dir.join(name);
        for path in twins::of(&file).into_iter().chain([file]) {
            remove_file(&path).map_err(failed(config, &format!("removing {name}")))?;
        }
    }
    // It fails if there are other files, or no such directory.
    let _ = std::fs::remove_dir(&config.disk_dir);
    Ok(())
}

fn failed(config: &NodeConfig, step: &str) -> impl FnOnce(io::Error) -> RemovalError + use<> {
    let what = format!("{step} of node {}", config.name);
    move |source| RemovalError { what, source }
}

/// The step that failed. The steps before it are done, and the later ones were not begun.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {source}; hint: give the command again when that is mended")]
pub struct RemovalError {
    what: String,
    source: io::Error,
}

/// Ends a node's daemon and its programs, and removes its nest, devices, control group and state.
pub fn remove(config: &NodeConfig) -> Result<(), RemovalError> {
    let state = &config.state_dir;
    let failed = |step: &str| failed(config, step);
    end_daemon(state).map_err(failed("ending the daemon"))?;
    end_listener(&state.join(deputy::messages::SOCKET_NAME)).map_err(failed("ending the deputy"))?;
    end_listener(&state.join(dunlin_files::control::SOCKET_NAME)).map_err(failed("ending the file service"))?;
    // Everything in the nest ends with its PID 1.
    end_listener(&state.join(wire::SOCKET_NAME)).map_err(failed("ending the nest"))?;
    await_services(state).map_err(failed("ending the shm service"))?;
    datapath::remove_devices(config).map_err(failed("removing the network devices"))?;
    remove_group(config).map_err(failed("removing the control group"))?;
    for name in FILES.into_iter().chain(applied::FILES).chain(machine::FILES) {
        remove_file(&state.join(name)).map_err(failed(&format!("removing {name}")))?;
    }
    if state.join(UNSTORED).exists() {
        std::fs::remove_dir_all(state.join(UNSTORED)).map_err(failed("removing what waited for the disk"))?;
    }
    logs::remove_all(&config.log_dir).map_err(failed("removing the logs"))?;
    dunlin_runs::catalog::remove_all(&config.disk_dir).map_err(failed("removing the records of runs"))?;
    store::remove_all(&config.disk_dir.join(store::STORE)).map_err(failed("removing the images"))?;
    dunlin_moves::remove_checkpoints(&config.disk_dir).map_err(failed("removing the checkpoints"))?;
    remove_from_disk(config, &LASTING_FILES)?;
    // The directory stays if it is a mount point or has files of the user's in it.
    match std::fs::remove_dir(state) {
        Err(e) if !matches!(e.kind(), NotFound | DirectoryNotEmpty | ResourceBusy) => {
            Err(failed("removing the state directory")(e))
        }
        _ => Ok(()),
    }
}

fn end_daemon(state: &Path) -> io::Result<()> {
    let text = match std::fs::read_to_string(state.join("daemon.pid")) {
        Err(e) if e.kind() == NotFound => return Ok(()),
        text => text?,
    };
    let mut words = text.split_ascii_whitespace();
    let (pid, start) = (words.next(), words.next());
    let Some(pid) = pid.and_then(|pid| Pid::from_raw(pid.parse().ok()?)) else {
        return Ok(());
    };
    // The PID may have been reused. The start time tells the processes apart.
    let is_meant = || {
        let stat = ProcDir::process(pid.as_raw_nonzero().get()).stat().ok();
        stat.map(|stat| stat.start_time.to_string()).as_deref() == start
    };
    let closer = closer_of(pid.as_raw_nonzero().get()).filter(|_| is_meant());
    end(pid, Signal::TERM, is_meant)?;
    closer.map_or(Ok(()), await_end)
}

/// A pidfd of the child that closes a daemon's descriptors after its end.
fn closer_of(daemon: i32) -> Option<OwnedFd> {
    let is_closer = |it: &i32| {
        ProcDir::process(*it)
            .stat()
            .is_ok_and(|it| it.comm == closer::NAME.to_bytes())
    };
    let children = ProcDir::process(daemon).children_of_thread(daemon).ok()?;
    pidfd_open(
        Pid::from_raw(children.into_iter().find(is_closer)?)?,
        PidfdFlags::empty(),
    )
    .ok()
}

/// Kills the process that listens at a socket.
fn end_listener(path: &Path) -> io::Result<()> {
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    let address = SocketAddrUnix::new(path)?;
    match rustix::net::connect(&socket, &address) {
        Err(Errno::NOENT | Errno::CONNREFUSED) => return Ok(()),
        connected => connected?,
    }
    // SO_PEERCRED names the process that listens, whatever any file says.
    end(sockopt::socket_peercred(&socket)?.pid, Signal::KILL, || true)
}

/// The services end with init, a moment after it.
fn await_services(state: &Path) -> io::Result<()> {
    let have_ended = || dunlin_files::process::have_ended(state);
    dunlin_peers::timers::wait_until(END_WITHIN, Duration::from_millis(10), have_ended)
        .then_some(())
        .ok_or_else(late)
}

fn late() -> io::Error {
    io::Error::new(TimedOut, format!("it has not ended within {} s", END_WITHIN.as_secs()))
}

/// Removes the nest's control group. Processes that have ended may still be leaving it.
fn remove_group(config: &NodeConfig) -> io::Result<()> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    if let Ok(group) = cgroup::path(&mounts, &config.cluster, &config.name) {
        let is_gone = || {
            cgroup::remove(&group);
            !group.exists()
        };
        if !dunlin_peers::timers::wait_until(END_WITHIN, Duration::from_millis(10), is_gone) {
            return Err(io::Error::other(format!("{} is in use", group.display())));
        }
    }
    Ok(())
}

/// Ends a process and waits for that, if it exists and `is_meant` when its pidfd is open.
fn end(pid: Pid, signal: Signal, is_meant: impl Fn() -> bool) -> io::Result<()> {
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Ok(()),
        Ok(_) if !is_meant() => return Ok(()),
        process => process?,
    };
    match pidfd_send_signal(&process, signal) {
        Err(Errno::SRCH) => return Ok(()),
        sent => sent?,
    }
    await_end(process)
}

fn await_end(process: OwnedFd) -> io::Result<()> {
    let has_ended = dunlin_sys::poll::until(process, PollFlags::IN, Instant::now() + END_WITHIN)?;
    has_ended.then_some(()).ok_or_else(late)
}

fn remove_file(path: &Path) -> io::Result<()> {
    let is_directory = std::fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir());
    let removed = match is_directory {
        true => std::fs::remove_dir_all(path),
        false => std::fs::remove_file(path),
    };
    match removed {
        Err(e) if e.kind() != NotFound => Err(e),
        _ => Ok(()),
    }
}
