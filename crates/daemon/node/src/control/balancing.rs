//! `dunlin balance`, `dunlin why` and `dunlin drain`.

use crate::drain::Progress;
use crate::forwarding::{Tell, pass_on};
use crate::node::Node;
use dunlin_peers::failure::{failure, named_node, no_process};
use dunlin_proto::control::{DrainRequest, Failure, FailureKind, Reply, Request};
use dunlin_proto::peer::Caller;
use dunlin_runs::locator::Place;

/// Why only root may drain.
const FOR_ALL: &str = "a node is drained for all users";

/// Carries out a command from this node's control socket. A command about another node is passed on to it.
pub fn local(node: &Node, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    match request {
        Request::Balance { set: None } => Ok(Reply::Balancing {
            mode: node.policy.balance.mode(),
            silent: vec![],
        }),
        Request::Balance { set: Some(mode) } => {
            only_root(caller, "balancing is set for all users")?;
            let silent = node.policy.balance.set_mode(*mode)?;
            Ok(Reply::Balancing { mode: *mode, silent })
        }
        Request::WhyProcess { pid } => match node.runs.locator.locate(*pid)? {
            Place::Here(_) => here(node, caller, request, tell),
            Place::At(slot) => pass_on(&node.tasks.peers, slot, caller, request, tell),
            Place::Ended { uid, .. } => {
                node.runs.locator.permit(caller, uid, *pid)?;
                Ok(Reply::Verdicts(node.policy.balance.verdicts_about(*pid)))
            }
            Place::Nowhere => Err(no_process(*pid)),
        },
        Request::WhyNode { node: name }
        | Request::Undrain { node: name }
        | Request::Drain(DrainRequest { node: name, .. }) => {
            let slot = named_node(&node.tasks.peers, name)?;
            match slot == node.slot() {
                true => here(node, caller, request, tell),
                false => pass_on(&node.tasks.peers, slot, caller, request, tell),
            }
        }
        _ => Err(failure(FailureKind::Invalid, "not about balancing", None)),
    }
}

/// Carries out a command about this node.
pub fn here(node: &Node, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    match request {
        Request::WhyProcess { pid } => {
            node.runs.locator.permit_details(caller, *pid)?;
            Ok(Reply::Verdicts(node.policy.balance.verdicts_about(*pid)))
        }
        Request::WhyNode { .. } => {
            let mut verdicts = node.policy.balance.verdicts_here();
            // Those about programs name files of them.
            verdicts.retain(|verdict| caller.privileged || verdict.pid.is_none());
            Ok(Reply::Verdicts(verdicts))
        }
        Request::Undrain { .. } => {
            only_root(caller, FOR_ALL)?;
            node.drain.undo().map(|()| Reply::Done)
        }
        Request::Drain(request) => drain(node, caller, request, tell),
        _ => Err(failure(FailureKind::Invalid, "not about this node", None)),
    }
}

fn drain(node: &Node, caller: Caller, request: &DrainRequest, tell: Tell<'_>) -> Result<Reply, Failure> {
    only_root(caller, FOR_ALL)?;
    let obstacles = node.drain.on_request(request, &mut |progress| {
        let told = tell(match progress {
            Progress::Left(leaver) => Reply::Left {
                pid: leaver.pid,
                to: leaver.to,
                remaining: leaver.remaining,
                mode: leaver.mode,
            },
            Progress::Warning(warning) => Reply::Warning(warning),
            Progress::Note(note) => Reply::Note(note),
            Progress::Planned(group) => Reply::Planned(group),
        });
        told.is_ok()
    })?;
    Ok(match obstacles.is_empty() {
        true => Reply::Done,
        false => Reply::Refused(obstacles),
    })
}

pub(super) fn only_root(caller: Caller, why: &str) -> Result<(), Failure> {
    match caller.privileged {
        true => Ok(()),
        false => Err(failure(FailureKind::Forbidden, why, Some("ask root"))),
    }
}
