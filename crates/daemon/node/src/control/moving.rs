//! `dunlin can-move`.

use crate::forwarding::{follow, not_begun};
use crate::node::Node;
use dunlin_moves::Asker;
use dunlin_proto::control::{Failure, MoveMode, MoveRequest, Reply, WaitFor};
use dunlin_proto::ids::{Pid, Slot};
use std::collections::BTreeSet;

/// Checks whether a process on this node could move, with its descendants if `tree` is set.
pub fn can_move(node: &Node, asker: Asker, pid: Pid, to: Option<Slot>, tree: bool) -> Result<Reply, Failure> {
    let (mut notes, tree) = (BTreeSet::new(), tree || node.moves.preflight.needs_tree(pid));
    let tie = node.moves.preflight.partners.hard_tie(pid, tree);
    let (asked, (pid, tree)) = (pid, tie.map_or((pid, tree), |(root, _)| (root, true)));
    let along = tie.map(|(_, shared)| {
        let all = node.moves.preflight.process_set(pid, true, asker).unwrap_or_default();
        let others = Vec::from_iter(all.iter().filter(|it| it.0 != asked).map(|it| it.0.to_string()));
        format!(
            "it shares {shared}, so these processes move along: {}",
            others.join(", ")
        )
    });
    let examined = node.moves.preflight.examine_here(pid, to, tree, asker, &mut notes);
    let obstacles = examined.map_err(|e| not_begun(pid, &e))??;
    let along = along.filter(|_| obstacles.is_empty());
    Ok(Reply::Verdict {
        forecast: obstacles
            .is_empty()
            .then(|| node.moves.mover.forecast(pid, to, tree, asker))
            .flatten(),
        obstacles,
        notes: node
            .moves
            .files
            .note(pid, !asker.keeps_files(true))
            .into_iter()
            .chain(to.into_iter().flat_map(|to| node.moves.files.unshared_notes(to)))
            .chain(node.moves.preflight.sharing_notes(pid, to, tree, asker))
            .chain(along)
            .chain(notes.into_iter().map(String::from))
            .collect(),
    })
}

/// Like [`can_move`]. A trial of the move then finds the obstacles that only its later steps show.
pub fn try_move(node: &Node, asker: Asker, pid: Pid, to: Slot, tree: bool) -> Result<Reply, Failure> {
    let mut verdict = can_move(node, asker, pid, Some(to), tree)?;
    if let Reply::Verdict {
        obstacles, forecast, ..
    } = &mut verdict
        && obstacles.is_empty()
    {
        let request = MoveRequest {
            pid,
            to: node.tasks.peers.name(to),
            tree,
            mode: MoveMode::Demand,
            is_auto: false,
            wait: WaitFor::Resumed,
            verify: false,
            leaves_files: !asker.keeps_files(true),
            max_pause_ms: None,
        };
        let reports = node
            .moves
            .mover
            .try_move(request, asker)
            .map_err(|e| not_begun(pid, &e))?;
        if let Reply::Refused(found) = follow(reports, pid, &mut |_| Ok(()))? {
            (*obstacles, *forecast) = (found, None);
        }
    }
    Ok(verdict)
}
