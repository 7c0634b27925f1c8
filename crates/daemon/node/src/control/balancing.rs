//! `dunlin balance`, `dunlin why` and `dunlin drain`.

use super::draining;
use super::forwarding::pass_on;
use super::moving::Tell;
use super::written;
use crate::balance::{Progress, Scope};
use crate::node::Node;
use dunlin_peers::failure::{failure, named_node, no_process};
use dunlin_proto::control::{Failure, FailureKind, Reply, Request};
use dunlin_proto::peer::Caller;
use dunlin_runs::locator::Place;

/// Carries out a command from this node's control socket. A command about another node is passed on to it.
pub fn local(node: &Node, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    match request {
        Request::Balance { set: None } => Ok(Reply::Balancing {
            mode: node.balance.mode(),
            silent: vec![],
        }),
        Request::Balance { set: Some(mode) } => {
            only_root(caller, "balancing is set for all users")?;
            let silent = node.balance.set_mode(*mode)?;
            Ok(Reply::Balancing { mode: *mode, silent })
        }
        Request::WhyProcess { pid } => match node.locator.locate(*pid)? {
            Place::Here(_) => here(node, caller, request, tell),
            Place::At(slot) => pass_on(node, slot, caller, request, tell),
            Place::Ended { uid, .. } => {
                node.locator.permit(caller, uid, *pid)?;
                Ok(Reply::Verdicts(node.balance.verdicts_about(*pid)))
            }
            Place::Nowhere => Err(no_process(*pid)),
        },
        Request::WhyNode { node: name } | Request::Drain { node: name, .. } => {
            let slot = named_node(&node.peers, name)?;
            match slot == node.slot() {
                true => here(node, caller, request, tell),
                false => pass_on(node, slot, caller, request, tell),
            }
        }
        _ => Err(failure(FailureKind::Invalid, "not about balancing", None)),
    }
}

/// Carries out a command about this node.
pub fn here(node: &Node, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    match request {
        Request::WhyProcess { pid } => {
            node.locator.permit_details(caller, *pid)?;
            Ok(Reply::Verdicts(node.balance.verdicts_about(*pid)))
        }
        Request::WhyNode { .. } => {
            let mut verdicts = node.balance.verdicts_here();
            // Those about programs name files of them.
            verdicts.retain(|verdict| caller.privileged || verdict.pid.is_none());
            Ok(Reply::Verdicts(verdicts))
        }
        Request::Drain {
            undo,
            mode,
            takes_notes,
            leaves_files,
            ..
        } => {
            only_root(caller, "a node is drained for all users")?;
            if *undo {
                return draining::undo(node).map(|()| Reply::Done);
            }
            node.balance.close(true)?;
            let files_left = |pid| (!leaves_files).then(|| written::files_left(node, pid))?;
            let scope = Scope {
                mode: *mode,
                keeps_tree: Some(&files_left),
                ..Scope::default()
            };
            // The node is emptied even if the caller goes away.
            let obstacles = draining::drain(node, scope, &mut |progress| match progress {
                Progress::Left(leaver) => drop(tell(Reply::Left {
                    pid: leaver.pid,
                    to: leaver.to,
                    remaining: leaver.remaining,
                    mode: leaver.mode,
                })),
                Progress::Note(note) => drop(takes_notes.then(|| tell(Reply::Note(note)))),
            })?;
            Ok(match obstacles.is_empty() {
                true => Reply::Done,
                false => Reply::Refused(obstacles),
            })
        }
        _ => Err(failure(FailureKind::Invalid, "not about this node", None)),
    }
}

pub(super) fn only_root(caller: Caller, why: &str) -> Result<(), Failure> {
    match caller.privileged {
        true => Ok(()),
        false => Err(failure(FailureKind::Forbidden, why, Some("ask root"))),
    }
}
