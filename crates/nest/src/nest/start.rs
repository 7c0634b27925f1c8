//! Connects a daemon to its nest. If no init listens on `init.sock`, it is started first.
//!
//! A running nest is never replaced. If it has another slot or modulus than the configuration, or an unknown version,
//! the daemon reports an error.

use super::backlog::Backlog;
use super::connection::Connection;
use super::{Inner, Nest, NestError, NestEvent};
use crate::cgroup;
use crate::wire::{self, Answer, Blueprint, Built, Request};
use dunlin_sys::fdpass;
use dunlin_sys::seccomp::Listener;
use dunlin_sys::spawn::with_stdio_alone;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};

/// The log of init in the state directory.
pub(super) const LOG_NAME: &str = "init.log";

/// See [`Nest::open`].
pub fn open(blueprint: &Blueprint, exe: &Path) -> Result<(Nest, Receiver<NestEvent>), NestError> {
    let state_dir = Path::new(OsStr::from_bytes(&blueprint.state_dir));
    let path = state_dir.join(wire::SOCKET_NAME);
    let talk = |source| NestError::Talk {
        socket: path.clone(),
        source,
    };
    let socket = match connect(&path) {
        Ok(socket) => socket,
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            build(blueprint, state_dir, exe)?;
            connect(&path).map_err(talk)?
        }
        Err(e) => return Err(talk(e)),
    };
    let init_pid = sockopt::socket_peercred(&socket)
        .map_err(|e| talk(e.into()))?
        .pid
        .as_raw_nonzero()
        .get();
    let (connection, events) = Connection::new(socket).map_err(talk)?;
    let hello = Request::Hello { version: wire::VERSION };
    let mut reply = connection.ask(hello, &[]).map_err(talk)?;
    let Answer::Welcome { version, modulus, slot } = reply.answer else {
        return Err(talk(super::failure::unexpected(reply.answer)));
    };
    let foreign = |what: String| NestError::Foreign { what, init_pid };
    if version < wire::OLDEST_VERSION {
        return Err(NestError::TooOld { version, init_pid });
    }
    if version > wire::VERSION {
        let (oldest, newest) = (wire::OLDEST_VERSION, wire::VERSION);
        return Err(foreign(format!("protocol version {version}, not {oldest} to {newest}")));
    }
    if (modulus, slot) != (blueprint.modulus, blueprint.slot) {
        return Err(foreign(format!("slot {slot} of modulus {modulus}")));
    }
    let (Some(program), Some(listener)) = (reply.fds.pop(), reply.fds.pop()) else {
        return Err(talk(io::ErrorKind::InvalidData.into()));
    };
    let root = rustix::fs::open(
        format!("/proc/{init_pid}/root"),
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
    );
    let pid = rustix::process::Pid::from_raw(init_pid).expect("a peer has a PID");
    let init = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty());
    let inner = Inner {
        backlog: Mutex::new(Backlog::start(&connection).map_err(talk)?),
        connection,
        init_pid,
        init: init.map_err(|e| talk(e.into()))?,
        root: root.map_err(|e| talk(e.into()))?,
        listener: Listener::from(listener),
        program,
        steering: Mutex::new(()),
        regrouping: Default::default(),
        cgroup: cgroup::of_process(init_pid),
        socket: path,
    };
    Ok((Nest(Arc::new(inner)), events))
}

pub(super) fn connect(path: &Path) -> io::Result<OwnedFd> {
    let socket = packet_socket()?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket)
}

pub(super) fn packet_socket() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC;
    Ok(rustix::net::socket_with(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        flags,
        None,
    )?)
}

/// Starts init and waits until the nest is ready.
fn build(blueprint: &Blueprint, state_dir: &Path, exe: &Path) -> Result<(), NestError> {
    let exec = |source| NestError::Exec {
        exe: exe.into(),
        source,
    };
    let log_path = state_dir.join(LOG_NAME);
    let log = std::fs::create_dir_all(state_dir)
        .and_then(|()| std::fs::File::options().create(true).append(true).open(&log_path));
    let log = log.map_err(exec)?;
    let (ours, theirs) =
        rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
            .map_err(|e| exec(e.into()))?;
    let mut builder = Command::new(exe);
    builder
        .arg("init")
        .stdin(Stdio::from(theirs))
        .stdout(log.try_clone().map_err(exec)?)
        .stderr(log);
    let mut builder = with_stdio_alone(&mut builder).spawn().map_err(exec)?;
    let result = wire::encode(blueprint)
        .and_then(|bytes| fdpass::send(&ours, &bytes, &[], None, true))
        .and_then(|()| fdpass::receive(&ours, true))
        .and_then(|received| Ok((wire::decode::<Built>(&received.bytes)?, received.fds)));
    // The builder process always ends, because PID 1 is its child. PID 1 is then an orphan, so this daemon need not
    // reap it.
    builder.wait().map_err(exec)?;
    match result {
        Ok((Built::Ready, _)) => Ok(()),
        Ok((Built::Failed { step, why }, failed)) => {
            // A cgroup can be removed only when no process is in it.
            failed.iter().for_each(until_ended);
            let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
            if let Ok(cgroup) = cgroup::path(&mountinfo, &blueprint.cluster, &blueprint.node) {
                cgroup::remove(&cgroup);
            }
            Err(NestError::Build { step, why })
        }
        Err(_) => Err(NestError::Silent { log: log_path }),
    }
}

/// Waits until the process of a pidfd has ended.
pub(super) fn until_ended(pidfd: &OwnedFd) {
    let mut fds = [PollFd::new(pidfd, PollFlags::IN)];
    while rustix::event::poll(&mut fds, None) == Err(Errno::INTR) {}
}
