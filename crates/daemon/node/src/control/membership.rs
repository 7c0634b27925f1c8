//! Carries out the commands by which root changes who is a member of the cluster.

use crate::control::balancing::only_root;
use crate::forwarding::Tell;
use crate::node::Node;
use dunlin_peers::failure::{failure, invalid, named_node, nest_failure};
use dunlin_proto::control::{Failure, FailureKind, Reply, Request};
use dunlin_proto::peer::Caller;

/// Carries out a command about this node's membership.
pub fn local(node: &Node, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    only_root(caller, "members run programs of all users")?;
    match request {
        Request::Token => {
            let token = node.tasks.consensus.token().map_err(nest_failure)?;
            Ok(Reply::Token {
                address: node.tasks.config.listen,
                token: token.to_string(),
            })
        }
        Request::RenewKey => node.tasks.consensus.renew().map(|()| Reply::Done),
        Request::RemoveNodes {
            nodes,
            deletes_services,
        } => {
            let table = node.tasks.peers.members.table();
            let named = |name: &String| match table.witnesses.iter().find(|witness| witness.name == *name) {
                Some(witness) => Ok(witness.slot),
                None => named_node(&node.tasks.peers, name),
            };
            let slots = nodes.iter().map(named).collect::<Result<Vec<_>, _>>()?;
            let sleeping = table.register.sleeping.iter().filter(|run| slots.contains(&run.node()));
            let sleeping = Vec::from_iter(sleeping.map(|run| run.word.as_str()));
            if !sleeping.is_empty() && !deletes_services {
                return Err(would_give_up(nodes, &sleeping));
            }
            let lost = node.policy.supervisor.lost_with(&slots);
            if !lost.is_empty() && !deletes_services {
                return Err(would_delete(
                    nodes,
                    &Vec::from_iter(lost.into_iter().map(|(name, _)| name)),
                ));
            }
            node.tasks.consensus.remove(&slots)?;
            for (_, warning) in lost {
                tracing::warn!("{}", warning.what);
                // The caller may be gone.
                let _ = tell(Reply::Warning(warning));
            }
            Ok(Reply::Done)
        }
        Request::Leave => {
            let (table, name) = (node.tasks.peers.members.table(), &node.tasks.config.name);
            match table.register.volumes.iter().find(|it| it.1.owner == node.slot()) {
                Some((path, _)) => invalid(
                    format!("{name} has the volume {path}"),
                    &format!("`dunlin drain {name}` gives it away, and `dunlin volumes release` leaves it here"),
                ),
                None => node.tasks.consensus.leave().map(|()| Reply::Done),
            }
        }
        _ => Err(failure(FailureKind::Invalid, "not about the members", None)),
    }
}

/// The refusal to remove nodes without whose files these services cannot start.
fn would_delete(nodes: &[String], services: &[String]) -> Failure {
    let message = format!(
        "nothing is removed, because these services have the files of {} and would be deleted with their environment: {}",
        nodes.join(" or "),
        services.join(", ")
    );
    let hint = "to keep them, start the node and drain it; or save what `dunlin inspect --show-secrets NAME` shows, and run them anew \
                elsewhere; --force deletes them";
    failure(FailureKind::Other, message, Some(hint))
}

/// The refusal to remove nodes on whose disks these programs sleep.
fn would_give_up(nodes: &[String], programs: &[&str]) -> Failure {
    let message = format!(
        "nothing is removed, because these programs sleep on {} and would never wake: {}",
        nodes.join(" or "),
        programs.join(", ")
    );
    let hint = "to keep them, start the node and drain it; --force gives them up";
    failure(FailureKind::Other, message, Some(hint))
}
