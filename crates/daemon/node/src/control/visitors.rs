//! Limits what each user can take of the daemon through the control socket.
//!
//! Any user may connect and send anything. So each user has a limit for connections, and one for the total size of long
//! requests that are being received. Each request has a size limit and a deadline. A user who has reached a limit gets
//! an error, and other users are not affected.

use dunlin_peers::failure::failure;
use dunlin_peers::untrusted::DeadlineStream;
use dunlin_proto::control::{Failure, FailureKind, Reply, Request};
use dunlin_proto::frame;
use dunlin_sys::mutex::lock;
use rustix::net::sockopt::socket_peercred;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long a caller may take to send its request.
const ASK_WITHIN: Duration = Duration::from_secs(10);
/// How many connections one user may have. Root has no limit.
const MAX_CONNECTIONS: usize = 512;
/// How many connections all users but root may have together. The rest is left for root.
const MAX_OF_ALL: usize = 3584;
/// The size limit of all requests but `run`.
const MAX_REQUEST_BYTES: usize = 16 << 10;
/// The size limit of a `run` request, which has arguments and environment. It is what execve(2) accepts with the
/// default stack limit.
const MAX_RUN_BYTES: usize = 2 << 20;
/// The limit for the total size of long requests of one user that are being received.
const MAX_BYTES_UNDER_WAY: usize = 2 * MAX_RUN_BYTES;

/// The callers of a control socket, by user ID.
#[derive(Debug, Default)]
pub struct Visitors(Mutex<BTreeMap<u32, Share>>);

/// What a user has in use.
#[derive(Debug, Default)]
struct Share {
    connections: usize,
    bytes: usize,
}

/// A connection of a user. It counts until it is dropped.
#[derive(Debug)]
pub struct Visit {
    /// The socket.
    pub stream: UnixStream,
    uid: u32,
    visitors: Arc<Visitors>,
}

impl Visitors {
    /// Counts a new connection. If its user has too many, this tells the caller so and returns `None`. Never blocks.
    pub fn admit(self: &Arc<Self>, stream: UnixStream) -> Option<Visit> {
        let uid = socket_peercred(&stream).ok()?.uid.as_raw();
        if let Err(message) = self.enter(uid) {
            let refusal = failure(FailureKind::Other, message, Some("end some of your `dunlin` commands"));
            // The refusal holds even if the caller does not read the reason.
            let _ = stream.set_nonblocking(true);
            let _ = frame::write(&mut &stream, &Reply::Error(refusal));
            return None;
        }
        let visitors = self.clone();
        let visit = Visit { stream, uid, visitors };
        visit.stream.set_nonblocking(false).ok().map(|()| visit)
    }

    fn enter(&self, uid: u32) -> Result<(), String> {
        let mut shares = self.shares();
        // A user may have many user IDs, through a user namespace. So there is a limit for all together.
        let all: usize = shares
            .iter()
            .filter(|(uid, _)| **uid != 0)
            .map(|(_, s)| s.connections)
            .sum();
        let share = shares.entry(uid).or_default();
        if uid != 0 && share.connections >= MAX_CONNECTIONS {
            return Err(format!(
                "user {uid} has {MAX_CONNECTIONS} connections to this daemon, and gets no more"
            ));
        }
        if uid != 0 && all >= MAX_OF_ALL {
            if share.connections == 0 {
                shares.remove(&uid);
            }
            return Err(format!(
                "users have {MAX_OF_ALL} connections to this daemon, and get no more"
            ));
        }
        share.connections += 1;
        Ok(())
    }

    fn shares(&self) -> MutexGuard<'_, BTreeMap<u32, Share>> {
        lock(&self.0)
    }
}

impl Visit {
    /// Reads the request. The inner error is to be sent to the caller; after the outer one the connection is of no use.
    pub fn request(&self) -> io::Result<Result<Request, Failure>> {
        let mut stream = DeadlineStream::new(&self.stream, Instant::now() + ASK_WITHIN);
        let length = match frame::read_length(&mut stream, MAX_RUN_BYTES) {
            Err(e) if e.kind() == io::ErrorKind::InvalidData => return Ok(Err(too_long(MAX_RUN_BYTES))),
            length => length?,
        };
        let is_long = length > MAX_REQUEST_BYTES;
        if is_long && !self.take(length) {
            let message = format!(
                "user {} has too many long requests on their way to this daemon",
                self.uid
            );
            return Ok(Err(failure(
                FailureKind::Other,
                message,
                Some("try again when they are done"),
            )));
        }
        let read = stream.read_rest(length);
        if is_long {
            self.give_back(length);
        }
        Ok(match read {
            Ok(Request::Run(spec)) => Ok(Request::Run(spec)),
            Ok(_) if is_long => Err(too_long(MAX_REQUEST_BYTES)),
            Ok(request) => Ok(request),
            Err(e) if e.kind() == io::ErrorKind::InvalidData => {
                let message = format!("the daemon does not understand this request: {e}");
                let hint = "is it of the same version as this command? `dunlin version`, `dunlin lab status`";
                Err(failure(FailureKind::Invalid, message, Some(hint)))
            }
            Err(e) => return Err(e),
        })
    }

    fn take(&self, bytes: usize) -> bool {
        let mut shares = self.visitors.shares();
        let share = shares.entry(self.uid).or_default();
        let fits = share.bytes + bytes <= MAX_BYTES_UNDER_WAY;
        share.bytes += if fits { bytes } else { 0 };
        fits
    }

    fn give_back(&self, bytes: usize) {
        if let Some(share) = self.visitors.shares().get_mut(&self.uid) {
            share.bytes -= bytes;
        }
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        let mut shares = self.visitors.shares();
        if let Some(share) = shares.get_mut(&self.uid) {
            share.connections -= 1;
            if share.connections == 0 {
                shares.remove(&self.uid);
            }
        }
    }
}

fn too_long(limit: usize) -> Failure {
    let message = format!("the request is longer than {limit} bytes");
    let hint = "pass long lists of arguments, and large variables, by a file";
    failure(FailureKind::Invalid, message, Some(hint))
}
