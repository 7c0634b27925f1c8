//! `dunlin balance`, `dunlin why` and `dunlin drain`.

use crate::drain::Progress;
use crate::forwarding::{Tell, pass_on};
use crate::node::Node;
use dunlin_peers::failure::{failure, named_node, no_process};
use dunlin_proto::control::{Failure, FailureKind, Reply, Request};
use dunlin_proto::peer::Caller;
use dunlin_runs::locator::Place;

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
        Request::WhyNode { node: name } | Request::Drain { node: name, .. } => {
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
        Request::Drain {
            undo,
            mode,
            takes_notes,
            takes_warnings,
            leaves_files,
            ..
        } => {
            only_root(caller, "a node is drained for all users")?;
            if *undo {
                return node.drain.undo().map(|()| Reply::Done);
            }
            // The node is emptied even if the caller goes away.
            let obstacles = node
                .drain
                .on_request(*mode, *leaves_files, &mut |progress| match progress {
                    Progress::Left(leaver) => drop(tell(Reply::Left {
                        pid: leaver.pid,
                        to: leaver.to,
                        remaining: leaver.remaining,
                        mode: leaver.mode,
                    })),
                    Progress::Warning(warning) if *takes_warnings => drop(tell(Reply::Warning(warning))),
                    Progress::Warning(warning) => {
                        drop(takes_notes.then(|| tell(Reply::Note(format!("warning: {warning:#}")))))
                    }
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
