//! The *deputy*: makes System V calls in this nest for processes on other nodes (docs/design/ipc.md).
//! It also makes their calls on POSIX message queues.
//!
//! It is a process of its own, `dunlin init deputy`, because results and SEM_UNDO must outlive the daemon. It has the
//! nest's IPC namespace and control group, but no PID in the nest. The daemon starts it for the first call, and it ends
//! with init. Each connection carries one [request](messages).

mod calls;
mod lists;
pub mod messages;

use crate::wire;
use calls::Table;
use dunlin_sys::fdpass;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::sockopt::{self, Timeout};
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// The argument of `dunlin init` that makes it the deputy.
pub(crate) const ROLE: &str = "proxy";
/// How long either side waits for a message.
pub(crate) const PATIENCE: Duration = Duration::from_secs(4);
/// The pause after a connection could not be served.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Serves until init has ended. Standard input is the listening socket, and standard output is a pidfd of init.
pub(crate) fn run(cgroup: Option<&std::path::Path>) -> io::Result<()> {
    let (socket, init) = (io::stdin(), io::stdout());
    rustix::process::setsid()?;
    if let Some(cgroup) = cgroup {
        std::fs::write(crate::cgroup::plain(cgroup).join("cgroup.procs"), "0")?;
    }
    move_into_thread_name_spaces(init.as_fd(), ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION)?;
    rustix::thread::set_name(c"dunlin-proxy")?;
    dunlin_sys::interruption::allow()?;
    dunlin_sys::open_files::raise_limit();
    // A second listen(2) makes this process the peer that clients see (`SO_PEERCRED`).
    rustix::net::listen(&socket, i32::MAX)?;
    let table = Arc::<Table>::default();
    loop {
        let mut fds = [PollFd::new(&socket, PollFlags::IN), PollFd::new(&init, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut fds, None))?;
        if !fds[1].revents().is_empty() {
            return Ok(());
        }
        let table = table.clone();
        let accepted = rustix::net::accept(&socket).map_err(io::Error::from);
        // After a failure the daemon asks again.
        let serve = |connection| lists::spawn(move || drop(answer(&table, &connection)));
        if accepted.and_then(serve).is_err() {
            std::thread::sleep(RETRY_AFTER);
        }
    }
}

fn answer(table: &Arc<Table>, connection: &OwnedFd) -> io::Result<()> {
    sockopt::set_socket_timeout(connection, Timeout::Recv, Some(PATIENCE))?;
    let mut received = fdpass::receive(connection, true)?;
    let answer = table.answer(wire::decode(&received.bytes)?, received.fds.pop());
    let answer = answer.unwrap_or_else(|error| messages::FromDeputy::Failed(error.to_string()));
    fdpass::send(connection, &wire::encode(&answer)?, &[], None, false)
}
