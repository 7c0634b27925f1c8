//! Serves the control socket, through which the command line talks to its node's daemon.
//!
//! The kernel says who the caller is (`SO_PEERCRED`, see unix(7)); no message is believed in that. Root may do
//! everything, and other users may act on their own processes. A command is carried out on the node where its process
//! is. Every connection gets a last reply, also when the command fails.

mod balancing;
mod bounds;
mod commands;
pub mod gateway;
mod health;
mod membership;
pub(crate) mod moving;
pub(crate) mod remote_run;
mod run;
mod typing;
mod visitors;
mod volumes;

pub use commands::{forwarded, serve_peers};
pub use visitors::{Visit, Visitors};

use crate::launcher::Launch;
use crate::node::Node;
use dunlin_proto::containers::Container;
use dunlin_proto::control::{Failure, Reply, Request, RunSpec};
use dunlin_proto::frame;
use dunlin_proto::peer::{Caller, Starter};
use rustix::net::sockopt::socket_peercred;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// Serves one connection until its command is done.
pub fn serve(node: &Arc<Node>, visit: &Visit) -> io::Result<()> {
    let stream = &visit.stream;
    let credentials = socket_peercred(stream)?;
    let identity = Starter {
        uid: credentials.uid.as_raw(),
        gid: credentials.gid.as_raw(),
        groups: dunlin_sys::peergroups::peer_groups(stream)?,
    };
    let last = match visit.request()? {
        Err(refused) => Reply::Error(refused),
        Ok(Request::Run(spec)) => match begin(node, identity, spec, stream) {
            Ok(()) => return Ok(()),
            Err(failure) => Reply::Error(failure),
        },
        Ok(Request::Volumes(request)) => volumes::serve(node, &identity, &request).unwrap_or_else(Reply::Error),
        Ok(Request::Containers(request)) => {
            volumes::of_containers(node, &identity, request).map_or_else(Reply::Error, Reply::Directories)
        }
        Ok(other) => commands::local(node, Caller::user(identity.uid), &other, stream),
    };
    frame::write(&mut &*stream, &last)
}

/// Starts the program of a caller here, on the node where he wants it. Like [`run::serve`].
fn begin(node: &Arc<Node>, identity: Starter, mut spec: RunSpec, stream: &UnixStream) -> Result<(), Failure> {
    if spec.container.is_some() {
        crate::containers::permit(&identity)?;
    }
    let place = match spec.container {
        Some(Container::Of(first)) => volumes::node_of(node, first)?,
        _ => node.policy.balance.place(&spec)?,
    };
    dunlin_tasks::processes::quotas::check_start(&node.tasks.peers, place, spec.limits)?;
    spec.volumes = node.storage.volumes.define(&spec.volumes, &identity)?;
    node.policy.containers.make(&mut spec, &identity)?;
    if place != node.slot() {
        return remote_run::start(node, identity, spec, stream, place);
    }
    let bounds = bounds::of_caller(stream, identity.uid).map_err(|e| bounds::unreadable(&e))?;
    let launch = Launch {
        starter: identity,
        bounds,
        spec,
    };
    run::serve(node, launch, (node.slot(), None), stream)
}
