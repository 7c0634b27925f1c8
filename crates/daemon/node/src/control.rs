//! Serves the control socket, through which the command line talks to its node's daemon.
//!
//! The kernel says who the caller is (`SO_PEERCRED`, see unix(7)); no message is believed in that. Root may do
//! everything, and other users may act on their own processes. A command is carried out on the node where its process
//! is. Every connection gets a last reply, also when the command fails.

mod balancing;
mod bounds;
mod checkpoints;
mod commands;
pub mod gateway;
mod health;
mod jobs;
mod listing;
mod membership;
mod mirrors;
pub(crate) mod moving;
mod programs;
mod progress;
mod projects;
mod readiness;
pub(crate) mod reboots;
pub(crate) mod remote_run;
mod renewal;
mod run;
mod sleep;
mod startable;
mod stopping;
mod typing;
mod visitors;
mod volumes;

pub use commands::{forwarded, serve_peers};
pub use visitors::{Visit, Visitors};

use crate::launch::Launch;
use crate::node::Node;
use dunlin_peers::failure::{failure, invalid};
use dunlin_peers::patience::Patience;
use dunlin_proto::containers::Container;
use dunlin_proto::control::{
    CheckpointRequest, Failure, FailureKind, MAX_STOP_SECONDS, ProgramRequest, Reply, Request, RunSpec,
};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::{Caller, Starter};
use dunlin_proto::problem::Problem;
use rustix::net::sockopt::socket_peercred;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

/// Serves one connection until its command is done.
pub fn serve(node: &Arc<Node>, visit: &Visit) -> io::Result<()> {
    let stream = &visit.stream;
    let credentials = socket_peercred(stream)?;
    let identity = Starter {
        uid: credentials.uid.as_raw(),
        gid: credentials.gid.as_raw(),
        groups: dunlin_sys::peergroups::peer_groups(stream)?,
    };
    let request = visit.request()?;
    let _patience = request.as_ref().ok().and_then(patience_for);
    let last = match request {
        Err(refused) => Reply::Error(refused),
        Ok(Request::Run(spec)) => match begin(node, identity, spec, stream) {
            Ok(()) => return Ok(()),
            Err(failure) => Reply::Error(failure),
        },
        Ok(Request::Volumes(request)) => volumes::serve(node, &identity, &request).unwrap_or_else(Reply::Error),
        Ok(Request::Containers(request)) => {
            volumes::of_containers(node, &identity, request).map_or_else(Reply::Error, Reply::Directories)
        }
        Ok(Request::Projects(request)) => projects::serve(node, &identity, request).unwrap_or_else(Reply::Error),
        Ok(Request::Programs(request)) => of_program(node, &identity, request, stream).unwrap_or_else(Reply::Error),
        Ok(Request::Checkpoints(request)) => {
            checkpoints::serve(node, Caller::user(identity.uid), request, stream).unwrap_or_else(Reply::Error)
        }
        Ok(other) => commands::local(node, Caller::user(identity.uid), &other, stream),
    };
    frame::write(&mut &*stream, &last)
}

fn patience_for(request: &Request) -> Option<Patience> {
    let needs_answers = matches!(
        request,
        Request::Run(_)
            | Request::Move(_)
            | Request::CanMove { .. }
            | Request::TryMove { .. }
            | Request::Drain(_)
            | Request::Projects(_)
            | Request::Programs(ProgramRequest::Restart { .. })
    );
    match only_looks(request) {
        true => Some(Patience::brief()),
        false => needs_answers.then(Patience::lasting),
    }
}

fn only_looks(request: &Request) -> bool {
    use dunlin_proto::volumes::VolumeRequest;
    matches!(
        request,
        Request::Health
            | Request::Nodes
            | Request::Ps { .. }
            | Request::Programs(ProgramRequest::List)
            | Request::Checkpoints(CheckpointRequest::List)
            | Request::Volumes(VolumeRequest::List | VolumeRequest::Copies)
    )
}

fn of_program(
    node: &Arc<Node>,
    user: &Starter,
    request: ProgramRequest,
    stream: &UnixStream,
) -> Result<Reply, Failure> {
    let caller = Caller::user(user.uid);
    let seconds = |count: u32| Duration::from_secs(count.into());
    match request {
        ProgramRequest::Stop { program, grace_seconds } => {
            stopping::stop(node, caller, &program, grace_seconds.map(seconds), stream).map(|()| Reply::Done)
        }
        ProgramRequest::Inspect(word) => {
            programs::inspect(node, caller, &word, stream).map(|it| Reply::Inspected(it.into()))
        }
        ProgramRequest::Restart {
            program,
            grace_seconds,
            is_fresh,
        } => {
            let grace = grace_seconds.map(seconds);
            renewal::restart(node, user, &program, (grace, is_fresh), stream).map(Reply::Restarted)
        }
        ProgramRequest::Remove { program, with_data } => {
            programs::remove(node, user, &program, with_data, stream).map(|()| Reply::Done)
        }
        ProgramRequest::Prune { with_data } => programs::prune(node, user, with_data, stream).map(Reply::Directories),
        ProgramRequest::Check(spec) => projects::check_service(node, user, *spec).map(|()| Reply::Done),
        ProgramRequest::AwaitHealth(word) => readiness::await_start(node, caller, &word).map(|()| Reply::Done),
        ProgramRequest::Hibernate {
            program,
            named,
            recalls,
        } => sleep::hibernate(node, caller, &program, named.as_deref(), recalls, stream),
        ProgramRequest::Wake(word) => sleep::wake(node, caller, &word),
        ProgramRequest::List => Ok(Reply::Programs(listing::all(node, caller))),
    }
}

/// Starts the program of a caller here, on the node where he wants it. Like [`run::serve`].
fn begin(node: &Arc<Node>, caller: Starter, mut spec: RunSpec, stream: &UnixStream) -> Result<(), Failure> {
    let identity = starter(&caller, spec.options.starter.take())?;
    if spec.container.is_some() {
        crate::containers::permit(&identity)?;
    }
    if spec
        .options
        .stop_signal
        .is_some_and(|it| !(1..=dunlin_proto::signals::RTMAX).contains(&it))
    {
        return invalid("the stop signal is out of range", "see `dunlin run --help`");
    }
    if spec
        .options
        .stop_seconds
        .is_some_and(|seconds| seconds > MAX_STOP_SECONDS)
    {
        return invalid("the stop timeout is out of range", "see `dunlin run --help`");
    }
    if spec.options.health.argv.is_some() && spec.container.is_none() && spec.restart.is_none() {
        return invalid(
            "only a service or a container has a health check",
            "add -d and --restart",
        );
    }
    jobs::prepare(&caller, &mut spec)?;
    let bounds = bounds::of_caller(stream, caller.uid).map_err(|e| bounds::unreadable(&e))?;
    let predecessor = match spec.options.replaces {
        true => renewal::Predecessor::of(node, &caller, identity.uid, &mut spec)?,
        false => None,
    };
    let of_snapshots = mirrors::place_snapshots(node, &mut spec, &caller)?;
    let place = match spec.container {
        Some(Container::Of(first)) => volumes::node_of(node, first)?,
        _ => of_snapshots
            .or_else(|| volumes::owner_for(node, &spec))
            .or_else(|| mirrors::place(node, &spec))
            .map_or_else(|| node.policy.balance.place(&spec), Ok)?,
    };
    dunlin_tasks::processes::quotas::check_start(&node.tasks.peers, place, spec.limits)?;
    let containers = &node.policy.containers;
    let warning = mirrors::make_portable(node, &mut spec);
    containers.check_new(&spec)?;
    spec.options
        .published
        .iter()
        .try_for_each(|ports| node.network.check_private(ports))?;
    containers.prepare_directories(&mut spec)?;
    jobs::check_volumes(node, &spec, &caller)?;
    let before = node.tasks.peers.members.table();
    spec.volumes = node
        .storage
        .volumes
        .define(&spec.volumes, (&caller, &identity), spec.options.mirror)?;
    for problem in mirrors::await_copies(node, &spec, &before).into_iter().chain(warning) {
        programs::warn(stream, problem);
    }
    if let Some(Failure { message, hint, .. }) = containers.prepare(&mut spec, &identity)? {
        let what = format!("no second node has its image, so it cannot fail over yet: {message}");
        programs::warn(stream, Problem { what, hint });
    }
    let launch = Launch {
        starter: identity,
        is_by_root: caller.uid == 0,
        bounds,
        spec,
    };
    match predecessor {
        Some(old) => run::tell(
            stream,
            &Reply::Started {
                pid: old.replace(node, launch, (place, None), stream)?,
            },
        ),
        None => start(node, launch, place, stream),
    }
}

/// The user of a run. Others than root keep all their groups, because a group can also deny access.
fn starter(caller: &Starter, wanted: Option<Starter>) -> Result<Starter, Failure> {
    match wanted {
        // setresuid(2) takes the highest number for "no change", which would leave root.
        Some(it) if [it.uid, it.gid].contains(&u32::MAX) => {
            invalid("the user's number is out of range", "see `dunlin run --help`")
        }
        Some(it) if caller.uid == 0 => Ok(it),
        Some(it) if (it.uid, it.gid) != (caller.uid, caller.gid) => Err(failure(
            FailureKind::Forbidden,
            "only root may start a program as another user or group",
            Some("leave --user out, or use sudo"),
        )),
        Some(_) | None => Ok(caller.clone()),
    }
}

fn start(node: &Arc<Node>, launch: Launch, place: Slot, stream: &UnixStream) -> Result<(), Failure> {
    match place == node.slot() {
        true => run::serve(node, launch, (place, None), stream),
        false => remote_run::start(node, launch, stream, place),
    }
}
