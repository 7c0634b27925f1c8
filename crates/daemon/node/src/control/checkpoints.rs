//! `dunlin checkpoint`, `checkpoints` and `restore`. Each node answers for its own disk.

use super::balancing::only_root;
use super::programs::warn;
use super::progress::{self, with_progress};
use super::sleep::{self, DONE_WITHIN, reply_to};
use crate::node::Node;
use dunlin_cluster::services::is_open;
use dunlin_moves::{Restoration, no_checkpoint};
use dunlin_peers::failure::{failure, invalid, named_node, nest_failure, no_process, unreachable};
use dunlin_peers::{Request, RequestHandlers, request};
use dunlin_proto::control::{CheckpointRequest, CheckpointRow, Failure, FailureKind, Leeway, Reply, Sequel};
use dunlin_proto::frame;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::peer::Caller;
use dunlin_proto::problem::Problem;
use dunlin_proto::register::Bearer;
use dunlin_runs::locator::Place;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

/// How long the command of an export or an import may neither take nor give a byte.
const SILENT_FOR: Duration = Duration::from_secs(600);

/// Asks a node for the checkpoints that this caller may see.
#[derive(Debug, Serialize, Deserialize)]
struct ListCheckpoints(Caller);

request!(ListCheckpoints, "checkpoints", Vec<CheckpointRow>);

/// What a node is asked to do. The answers are those of the [`CheckpointRequest`], with a warning.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum CheckpointOrder {
    Make(Pid),
    /// That node has the checkpoint.
    Restore(MoveId, Slot, Leeway),
    Verify(MoveId),
    Remove(MoveId),
}

request!(CheckpointOrder, "checkpoint order", (Reply, Option<Problem>));

pub(super) fn serve_peers(node: &Arc<Node>, handlers: &mut RequestHandlers) {
    handlers.add(node, |node, _, ListCheckpoints(caller)| Ok(list_here(node, caller)));
    progress::serve_peers(node, handlers);
    handlers.add(node, |node, _, order| carry_out(node, order));
}

fn list_here(node: &Node, caller: Caller) -> Vec<CheckpointRow> {
    [node.moves.sleepers.list(caller), node.moves.points.list(caller)].concat()
}

fn carry_out(node: &Node, order: CheckpointOrder) -> Result<(Reply, Option<Problem>), Failure> {
    let (sleepers, points) = (&node.moves.sleepers, &node.moves.points);
    let done = match order {
        CheckpointOrder::Make(first) => return make_here(node, first),
        CheckpointOrder::Restore(id, holder, leeway) => return Ok((restore_here(node, (id, holder), leeway)?, None)),
        CheckpointOrder::Verify(id) if points.has(id) => points.verify(id),
        CheckpointOrder::Verify(id) => sleepers.verify(id),
        CheckpointOrder::Remove(id) if points.has(id) => points.remove(id).map_err(nest_failure),
        CheckpointOrder::Remove(id) => sleepers.remove(id),
    };
    done.map(|()| (Reply::Done, None))
}

fn make_here(node: &Node, first: Pid) -> Result<(Reply, Option<Problem>), Failure> {
    let row = node.runs.catalog.bound(first).ok_or_else(|| no_process(first))?;
    let saved = match node.policy.supervisor.save(&row) {
        Ok(saved) => saved,
        Err(outcome) => return Ok((reply_to(outcome)?, None)),
    };
    let hint = "it is lost with that node; `dunlin checkpoints export` makes a copy";
    let lone = |why| {
        Problem::new(
            format!("only {} has the checkpoint: {why}", node.tasks.config.name),
            hint,
        )
    };
    let (rows, silent) = (vec![saved.row], Vec::new());
    Ok((Reply::Checkpoints { rows, silent }, saved.lone.map(lone)))
}

fn restore_here(node: &Node, (id, holder): (MoveId, Slot), leeway: Leeway) -> Result<Reply, Failure> {
    node.policy.launcher.check_open()?;
    let (labels, uid) = node.moves.points.saved_run(id, holder)?;
    let wish = Restoration {
        run: node.runs.runs.new_id(),
        instance: None,
        leeway,
        is_wanted: &|| true,
    };
    let mut refusal = None;
    let restored = node.runs.names.give(&labels, Bearer::new(wish.run, uid), || {
        let restored = node.moves.points.restore((id, holder), &wish);
        restored.map_err(|outcome| failure(FailureKind::Other, refusal.insert(outcome).reason(), None))
    });
    match (restored, refusal) {
        (_, Some(outcome)) => reply_to(outcome),
        (restored, None) => Ok(restored?.map_or(Reply::Done, Reply::Restarted)),
    }
}

/// Carries out a command. Returns the last reply.
pub(super) fn serve(
    node: &Node,
    caller: Caller,
    request: CheckpointRequest,
    stream: &UnixStream,
) -> Result<Reply, Failure> {
    if request != CheckpointRequest::List {
        only_root(caller, "only root makes checkpoints")?;
    }
    let order = |(at, first), order: CheckpointOrder| {
        let (reply, warning) = with_progress(node, (at, first), stream, || ask(node, at, &order))?;
        warning.into_iter().for_each(|problem| warn(stream, problem));
        Ok(reply)
    };
    let on_each_copy = |id, each| {
        let (row, holders) = find(node, id)?;
        let first = row.runs.first().map_or(Pid(0), |(pid, _)| *pid);
        let done = holders.into_iter().map(|holder| order((holder, first), each));
        Vec::from_iter(done).into_iter().try_fold(Reply::Done, |_, reply| reply)
    };
    match request {
        CheckpointRequest::List => {
            let (rows, silent) = list(node, caller);
            Ok(Reply::Checkpoints { rows, silent })
        }
        CheckpointRequest::Make(word) => {
            let first = sleep::find(node, caller, &word)?.pid;
            let at = match node.runs.locator.locate_despite_home(first)? {
                Place::Here(_) => node.slot(),
                Place::At(slot) => slot,
                Place::Ended { .. } | Place::Nowhere => return Err(no_process(first)),
            };
            order((at, first), CheckpointOrder::Make(first))
        }
        CheckpointRequest::Restore { id, on, leeway } => {
            let ((row, holders), table) = (find_point(node, id)?, node.tasks.peers.members.table());
            let named = on.map(|name| named_node(&node.tasks.peers, &name)).transpose()?;
            let open = holders.iter().copied().find(|holder| is_open(&table, *holder));
            let at = named.or(open).unwrap_or(node.slot());
            let holder = holders.iter().copied().find(|it| *it == at).unwrap_or(holders[0]);
            order((at, row.runs[0].0), CheckpointOrder::Restore(id, holder, leeway))
        }
        CheckpointRequest::Verify(id) => on_each_copy(id, CheckpointOrder::Verify(id)),
        CheckpointRequest::Remove(id) => on_each_copy(id, CheckpointOrder::Remove(id)),
        CheckpointRequest::Export(id, passphrase) => {
            let holder = find_point(node, id)?.1[0];
            ask(node, holder, &CheckpointOrder::Verify(id))?;
            stream.set_write_timeout(Some(SILENT_FOR)).map_err(nest_failure)?;
            node.moves
                .points
                .export((id, holder), &passphrase, &mut Chunks(stream))?;
            Ok(Reply::Done)
        }
        CheckpointRequest::Import(passphrase) => {
            stream.set_read_timeout(Some(SILENT_FOR)).map_err(nest_failure)?;
            let (rows, silent) = (vec![node.moves.points.import(&passphrase, stream)?], Vec::new());
            Ok(Reply::Checkpoints { rows, silent })
        }
    }
}

fn ask<R: Request>(node: &Node, at: Slot, request: &R) -> Result<R::Reply, Failure> {
    let answer = node.tasks.peers.ask_within(at, request, DONE_WITHIN);
    answer.map_err(|error| unreachable(&error))
}

/// Sends what is written to it as replies.
struct Chunks<'a>(&'a UnixStream);

impl Write for Chunks<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        frame::write(&mut self.0, &Reply::Chunk(bytes.into())).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The checkpoints of each program, the newest first, and the names of the nodes that do not answer.
fn list(node: &Node, caller: Caller) -> (Vec<CheckpointRow>, Vec<String>) {
    let (others, silent) = node.tasks.peers.survey(&ListCheckpoints(caller));
    let mut all = BTreeMap::<MoveId, CheckpointRow>::new();
    for row in list_here(node, caller).into_iter().chain(others.into_iter().flatten()) {
        let known = all
            .entry(row.id)
            .and_modify(|known| known.nodes.extend_from_slice(&row.nodes));
        known.or_insert(row).nodes.sort();
    }
    let mut rows = Vec::from_iter(all.into_values());
    rows.sort_by_cached_key(|row| (row.runs.first().map(|(_, name)| name.clone()), row.age));
    (rows, silent)
}

/// A checkpoint with the nodes that have it, of which there is one at least.
fn find(node: &Node, id: MoveId) -> Result<(CheckpointRow, Vec<Slot>), Failure> {
    let found = list(node, Caller::SYSTEM).0.into_iter().find(|row| row.id == id);
    let nodes = found.iter().flat_map(|row| &row.nodes);
    let holders = Vec::from_iter(nodes.filter_map(|name| node.tasks.peers.slot_of(name)));
    Ok((
        found.filter(|_| !holders.is_empty()).ok_or_else(|| no_checkpoint(id))?,
        holders,
    ))
}

/// The same for one after which its program has run on.
fn find_point(node: &Node, id: MoveId) -> Result<(CheckpointRow, Vec<Slot>), Failure> {
    let (row, holders) = find(node, id)?;
    if row.sequel != Sequel::Restore {
        let message = format!("a program sleeps in checkpoint {id}, which lacks its volumes");
        return invalid(
            message,
            "`dunlin wake` continues it, and `dunlin checkpoint` then makes a whole one",
        );
    }
    Ok((row, holders))
}
