//! The two processes of `dunlin mirror`: a server, and a parent that keeps its descriptors and replaces it if it is killed.
//!
//! Neither has a file of the mirror open, because its last close would wait for themselves. They outlive the daemon.

use crate::control::{QUIET_FOR, ServerOrder, ServerStatus};
use crate::engine::{Engine, Session};
use crate::fuse::{self, Disk};
use crate::image::Image;
use crate::wire::VERSION;
use dunlin_files::control::send;
use dunlin_proto::form;
use dunlin_proto::members::NodeKey;
use dunlin_proto::mirrors::Pairing;
use dunlin_sys::confinement::{Profile, confine};
use dunlin_sys::fdpass;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::{Fork, fork};
use dunlin_sys::threads::spawn;
use dunlin_transport::{Endpoint, Identity};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::net::{self, SocketFlags};
use rustix::process::{self, Pid, PidfdFlags, Signal, WaitOptions};
use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How many requests are served at a time. One may be a flush that waits.
const READERS: usize = 4;
/// How long a standby may take to prove its key.
const GREET_WITHIN: Duration = Duration::from_secs(3);
/// How long the unmount may take after the end of the nest.
const UNMOUNTED_WITHIN: Duration = Duration::from_secs(5);
/// The pause before a server is replaced that has failed by itself.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The process that [`Server::start`](crate::control::Server::start) has made. It returns at once, and leaves the two others.
pub fn run(cgroup: Option<&Path>) -> io::Result<()> {
    let Some([socket, device, image, init]) = dunlin_files::process::detach(c"dunlin-mirror", cgroup)? else {
        return Ok(());
    };
    // Their end would cost the programs all unsynced writes, and free little.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    let legacy = File::from(memfd_create("dunlin-mirror", MemfdFlags::CLOEXEC)?);
    loop {
        let Fork::Parent(child) = fork()? else {
            return serve(&socket, device, Engine::new(Image::of(image)?, legacy)?).map(|never| match never {});
        };
        let child = Pid::from_raw(child).ok_or(io::ErrorKind::InvalidData)?;
        let server = process::pidfd_open(child, PidfdFlags::empty())?;
        let mut ends = [PollFd::new(&server, PollFlags::IN), PollFd::new(&init, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut ends, None))?;
        if !ends[1].revents().is_empty() {
            dunlin_sys::poll::until(&server, PollFlags::IN, Instant::now() + UNMOUNTED_WITHIN)?;
            // It may have ended by itself.
            let _ = process::pidfd_send_signal(&server, Signal::KILL);
            return Ok(());
        }
        let status = process::waitpid(Some(child), WaitOptions::empty())?.map(|(_, status)| status);
        if status.and_then(|status| status.exit_status()) == Some(0) {
            return Ok(());
        }
        tracing::warn!(?status, "the server of a mirror has ended, and is replaced");
        if status.and_then(|status| status.terminating_signal()) != Some(Signal::KILL.as_raw()) {
            std::thread::sleep(RETRY_AFTER);
        }
    }
}

struct Server {
    engine: Arc<Engine>,
    key: NodeKey,
    endpoint: Endpoint,
    device: OwnedFd,
    /// The thread of each snapshot has a clone.
    snapshots: Arc<()>,
}

fn serve(socket: &OwnedFd, device: OwnedFd, engine: Engine) -> io::Result<Infallible> {
    // The kernel may need this process to free memory, so it must not wait for any. Both calls may be forbidden in a container.
    let _ = process::configure_io_flusher_behavior(true);
    let _ = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
    // This needs a socket, which cannot be made later.
    dunlin_transport::can_encrypt();
    confine(Profile::MirrorServer)?;
    // The kernel repeats what a killed server has not answered. It fails only before the first request.
    let _ = dunlin_sys::fuse_connection::resend(device.as_fd());

    let identity = Identity::temporary()?;
    let server = Arc::new(Server {
        engine: Arc::new(engine),
        key: identity.public(),
        // Each connection is compared with the key that the daemon has named for it.
        endpoint: Endpoint::new(&identity, |_| true),
        device,
        snapshots: Arc::default(),
    });
    for _ in 0..READERS {
        let server = server.clone();
        spawn("mirror", move || {
            let served = fuse::serve(server.device.as_fd(), &*server.engine);
            let served = served.inspect_err(|error| tracing::error!(%error, "the requests of a mirror cannot be read"));
            std::process::exit(served.is_err().into())
        })?;
    }
    loop {
        let connection = rustix::io::retry_on_intr(|| net::accept_with(socket, SocketFlags::CLOEXEC))?;
        let server = server.clone();
        spawn("mirror order", move || {
            let answer = fdpass::receive(&connection, true)
                .and_then(|order| server.obey(form::decode(&order.bytes)?, order.fds));
            send(&connection, &answer.map_err(|error| error.to_string()), &[])
        })?;
    }
}

impl Server {
    fn obey(&self, order: ServerOrder, mut fds: Vec<OwnedFd>) -> io::Result<ServerStatus> {
        let mut last_fd = || fds.pop().ok_or(io::ErrorKind::InvalidInput);
        let mut seen = None;
        match order {
            ServerOrder::Report => {}
            ServerOrder::AwaitChange(pairing) => seen = Some(pairing),
            ServerOrder::Pair {
                node,
                key,
                last_term,
                term,
            } => {
                let stream = last_fd()?.into();
                let channel = self.endpoint.connect(stream, &[key], Instant::now() + GREET_WITHIN)?;
                self.engine.pair(Session::new(node, term, channel)?, last_term)?;
            }
            ServerOrder::Release(term) => self.engine.release(term),
            ServerOrder::Grow(bytes) => {
                self.engine.grow(bytes)?;
                fuse::announce_size(self.device.as_fd(), bytes)?;
            }
            ServerOrder::Scrub => {
                let session = self.engine.session();
                let (pairing, _) = self.engine.status(None, Duration::ZERO);
                let session = session.filter(|session| {
                    pairing
                        == Pairing::Paired {
                            node: session.node,
                            term: session.term,
                        }
                });
                session.map(|session| session.begin_scrub(&self.engine)).transpose()?;
            }
            ServerOrder::Snapshot(room) => {
                let snapshot = self.engine.snapshot(Image::of(last_fd()?)?, room)?;
                let (device, counted) = (last_fd()?, self.snapshots.clone());
                spawn("snapshot", move || {
                    (fuse::serve(device.as_fd(), &*snapshot), drop(counted))
                })?;
            }
            ServerOrder::Fail => self.engine.fail(),
            ServerOrder::End => std::process::exit(0),
        }
        let (pairing, left) = self.engine.status(seen, QUIET_FOR);
        Ok(ServerStatus {
            version: VERSION,
            key: self.key,
            pairing,
            left,
            bytes: self.engine.bytes(),
            scrub: self.engine.session().and_then(|session| *lock(&session.scrub)),
            has_snapshot: Arc::strong_count(&self.snapshots) > 1,
        })
    }
}
