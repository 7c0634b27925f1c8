//! The daemon's state directory, and the threads that accept connections on its two sockets.
//!
//! The directory's lock is released after all other descriptors, however the daemon ends. A socket has at most
//! [`MAX_CONNECTIONS`] connections at a time.

use super::{DaemonError, io_error};
use crate::control::{Visit, Visitors};
use dunlin_peers::{Peers, Place};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::stat::Stat;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// How many connections a socket may have at a time. Further ones are closed at once.
const MAX_CONNECTIONS: usize = 4096;

/// How long to wait for the lock of a daemon that was killed, and how often to try.
const DYING_WITHIN: Duration = Duration::from_secs(2);
const DYING_LOOK: Duration = Duration::from_millis(2);
/// The same while the [closer](dunlin_sys::stall::closer) of a dead daemon is at work.
const CLOSED_WITHIN: Duration = Duration::from_secs(30);
/// How often a daemon looks whether its address has come.
const ADDRESS_LOOK: Duration = Duration::from_millis(200);

/// Opens the port for other nodes. `None` if no device has the address.
pub fn listen(address: SocketAddr) -> Result<Option<TcpListener>, DaemonError> {
    match TcpListener::bind(address) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(None),
        bound => bound.map(Some).map_err(io_error(format!("listening on {address}"))),
    }
}

/// Like [`listen`], but waits for the address. DHCP or a VPN may bring it at any time after the boot.
pub fn await_address(address: SocketAddr) -> Result<TcpListener, DaemonError> {
    let (ip, mut is_told) = (address.ip(), false);
    loop {
        if let Some(listener) = listen(address)? {
            return Ok(listener);
        }
        if !std::mem::replace(&mut is_told, true) {
            tracing::warn!("waiting for the address {ip}; hint: bring its device up, or correct `listen`");
        }
        thread::sleep(ADDRESS_LOOK);
    }
}

/// A state directory that this daemon has locked.
pub struct StateDir {
    path: PathBuf,
    lock: File,
}

impl StateDir {
    /// Makes the directory if it does not exist, locks it and writes the pidfile. Fails with [`DaemonError::Busy`] if
    /// another daemon has the lock.
    pub fn claim(path: &Path) -> Result<StateDir, DaemonError> {
        let shown = path.display().to_string();
        fs::create_dir_all(path).map_err(io_error(shown.clone()))?;
        fs::set_permissions(path, Permissions::from_mode(0o755)).map_err(io_error(shown.clone()))?;
        let options = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            // Whoever can open the file can lock it, and so keep a daemon from starting.
            .mode(0o600)
            .open(path.join("daemon.lock"));
        let lock = options.map_err(io_error(format!("{shown}/daemon.lock")))?;
        let began = Instant::now();
        let may_end = || began.elapsed() < DYING_WITHIN || began.elapsed() < CLOSED_WITHIN && !has_daemon(path);
        loop {
            match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => break,
                // The last daemon may have been killed, and a thread of it may still be in the kernel.
                Err(Errno::WOULDBLOCK) if may_end() => thread::sleep(DYING_LOOK),
                Err(Errno::WOULDBLOCK) => return Err(DaemonError::Busy { state_dir: path.into() }),
                Err(e) => return Err(io_error(format!("{shown}/daemon.lock"))(e.into())),
            }
        }
        let place = StateDir {
            path: path.to_owned(),
            lock,
        };
        place.write_pidfile().map_err(io_error(format!("{shown}/daemon.pid")))?;
        Ok(place)
    }

    /// Makes the control socket, to which any user may connect.
    pub fn control_socket(&self) -> Result<UnixListener, DaemonError> {
        let path = self.path.join("control.sock");
        // The socket may be left from a daemon that was killed. We have the lock, so no daemon uses it.
        match fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(io_error(path.display().to_string())(e)),
            _ => {}
        }
        let bind = || {
            let listener = UnixListener::bind(&path)?;
            fs::set_permissions(&path, Permissions::from_mode(0o666))?;
            Ok(listener)
        };
        bind().map_err(io_error(path.display().to_string()))
    }

    /// Removes the control socket and the pidfile. The lock stays until this process ends.
    pub fn leave(self) {
        std::mem::forget(self.lock);
        for name in ["control.sock", "daemon.pid"] {
            if let Err(e) = fs::remove_file(self.path.join(name))
                && e.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!("{}/{name}: {e}", self.path.display());
            }
        }
    }

    /// Writes the PID and the start time of this process (see proc_pid_stat(5)). Without the start time, a later
    /// process with the same PID could be taken for the daemon.
    fn write_pidfile(&self) -> io::Result<()> {
        let start = Stat::parse(&fs::read("/proc/self/stat")?)?.start_time;
        let mut file = File::create(self.path.join("daemon.pid"))?;
        writeln!(file, "{} {start}", std::process::id())
    }
}

/// Whether the pidfile names a process that is not ending.
fn has_daemon(state_dir: &Path) -> bool {
    let text = fs::read_to_string(state_dir.join("daemon.pid")).unwrap_or_default();
    let pid = text.split(' ').next().and_then(|pid| pid.parse().ok());
    pid.is_some_and(|pid| !ProcDir::process(pid).is_exiting())
}

/// A thread that accepts the connections of one socket.
pub struct Acceptor {
    stop: Arc<OwnedFd>,
    thread: JoinHandle<()>,
}

impl Acceptor {
    /// Accepts the connections of other nodes.
    pub fn peers(
        listener: TcpListener,
        peers: Arc<Peers>,
        serve: impl Fn(TcpStream, Place) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<Acceptor> {
        listener.set_nonblocking(true)?;
        Acceptor::start(
            "peer",
            listener,
            move |l| {
                let (stream, _) = l.accept()?;
                let place = peers.expect(&stream)?;
                Ok(Some((stream, place)))
            },
            move |(stream, place)| {
                stream.set_nonblocking(false)?;
                serve(stream, place)
            },
        )
    }

    /// Accepts the connections of the command line.
    pub fn control(
        listener: UnixListener,
        serve: impl Fn(&Visit) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<Acceptor> {
        listener.set_nonblocking(true)?;
        let visitors = Arc::<Visitors>::default();
        Acceptor::start(
            "control",
            listener,
            move |l| Ok(visitors.admit(l.accept()?.0)),
            move |visit| serve(&visit),
        )
    }

    /// Starts the thread. `accept` returns `None` for a connection that it has refused.
    fn start<L: AsFd + Send + 'static, S: Send + 'static>(
        name: &'static str,
        listener: L,
        accept: impl Fn(&L) -> io::Result<Option<S>> + Send + 'static,
        serve: impl Fn(S) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<Acceptor> {
        let stop = Arc::new(eventfd(0, EventfdFlags::CLOEXEC)?);
        let stopped = stop.clone();
        let serve = Arc::new(serve);
        let connections = Arc::new(AtomicUsize::new(0));
        let accept_all = move || loop {
            let mut polled = [
                PollFd::new(&listener, PollFlags::IN),
                PollFd::new(&*stopped, PollFlags::IN),
            ];
            if poll(&mut polled, None).is_ok() && polled[1].revents().contains(PollFlags::IN) {
                return;
            }
            match accept(&listener) {
                Ok(None) => {}
                Ok(Some(_)) if connections.load(Ordering::Relaxed) >= MAX_CONNECTIONS => {
                    tracing::warn!("more than {MAX_CONNECTIONS} {name} connections");
                }
                Ok(Some(stream)) => spawn(name, stream, serve.clone(), connections.clone()),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                // There may be no free descriptor. Wait a little, so that this loop does not take a whole CPU.
                Err(e) => {
                    tracing::warn!("accepting a {name} connection: {e}");
                    thread::sleep(std::time::Duration::from_millis(50));
                }
            }
        };
        let thread = thread::Builder::new()
            .name(format!("accept {name}"))
            .spawn(accept_all)?;
        Ok(Acceptor { stop, thread })
    }

    /// Stops accepting, and closes the socket. Open connections are still served.
    pub fn stop(self) {
        let stopped = rustix::io::write(&*self.stop, &1u64.to_ne_bytes());
        if stopped.is_err() || self.thread.join().is_err() {
            tracing::error!("a socket goes on accepting connections");
        }
    }
}

fn spawn<S: Send + 'static>(
    name: &'static str,
    stream: S,
    serve: Arc<impl Fn(S) -> io::Result<()> + Send + Sync + 'static>,
    connections: Arc<AtomicUsize>,
) {
    connections.fetch_add(1, Ordering::Relaxed);
    let counted = connections.clone();
    let spawned = dunlin_sys::threads::spawn(name, move || {
        if let Err(e) = serve(stream) {
            tracing::debug!("a {name} connection ended: {e}");
        }
        counted.fetch_sub(1, Ordering::Relaxed);
    });
    if let Err(e) = spawned {
        connections.fetch_sub(1, Ordering::Relaxed);
        tracing::error!("no thread to serve a {name} connection: {e}");
    }
}
