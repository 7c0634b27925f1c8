//! Compares the entries of connections with the sockets that the nodes have, and tells again of those that have moved here.
//!
//! That removes the entries of ended connections, and the detours through nodes that may reboot.

use crate::datapath::{Inner, epoch_now};
use dunlin_cluster::steering::{Belief, Finding};
use dunlin_peers::failure::nest_failure;
use dunlin_peers::timers::{Next, Timer};
use dunlin_peers::{Peers, RequestHandlers, request};
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::SocketNews;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

const SURVEY_EVERY: Duration = Duration::from_secs(4);
/// The pause before a finding is checked again. The nodes answer at different times, so all may miss a socket that moves.
const CONFIRM_AFTER: Duration = Duration::from_millis(300);
/// How long a node may take to look through its sockets.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Older news of a connection is checked.
const FRESH_FOR: Duration = Duration::from_millis(250);

/// Asks a node whether it has each of these connections. The size of the tables limits their number.
#[derive(Debug, Serialize, Deserialize)]
struct FindConnections {
    ends: Vec<Endpoint>,
}

request!(FindConnections, "find connections", Vec<Option<bool>>);

/// Asks a node to tell again of its ports, and of the connections that have moved to it.
#[derive(Debug, Serialize, Deserialize)]
struct RetellConnections;

request!(RetellConnections, "retell connections", ());

type Beliefs = BTreeMap<Endpoint, Belief>;
/// Connections that have moved here, each with its epoch.
type Arrivals = BTreeSet<(Endpoint, u64)>;

pub(super) fn serve_peers(inner: &Arc<Inner>, handlers: &mut RequestHandlers) {
    handlers.add(inner, |inner, _, FindConnections { ends }| {
        inner.has(&ends).map_err(nest_failure)
    });
    handlers.add(inner, |inner, from, RetellConnections| {
        // It has been away, and would get no news yet. It asks again.
        if !inner.news.board().queues.contains_key(&from) {
            return Err(nest_failure(io::Error::other(
                "the node has not heard of that member yet",
            )));
        }
        inner.news.repeat_list(from);
        let here = inner
            .surveyed()
            .and_then(|all| arrivals(inner, &all))
            .map_err(nest_failure)?;
        inner.news.tell_some(&news(inner, here.iter()), |peer| peer == from);
        Ok(())
    });
}

/// Has a peer repeat what this node may have lost by a reboot. Returns whether it has answered.
pub(super) fn recall(peers: &Peers, peer: Slot) -> bool {
    peers.ask_within(peer, &RetellConnections, ANSWER_WITHIN).is_ok()
}

/// Leaves out late news of connections that the named node has no longer. The next connection may have their ports already.
pub(super) fn without_outdated(peers: &Peers, mut news: Vec<SocketNews>) -> Vec<SocketNews> {
    let fresh_from = epoch_now().saturating_sub(FRESH_FOR.as_micros() as u64);
    let late = |news: &SocketNews| match *news {
        SocketNews::At { endpoint, node, epoch } => (epoch < fresh_from).then_some((node, endpoint)),
        SocketNews::Closed { .. } => None,
    };
    let (nodes, ends): (BTreeSet<Slot>, Vec<Endpoint>) = news.iter().filter_map(late).unzip();
    let nodes = Vec::from_iter(living(peers).into_iter().filter(|node| nodes.contains(node)));
    let (question, mut denied) = (FindConnections { ends }, BTreeSet::new());
    for (node, reply) in peers.ask_each(&nodes, &question, ANSWER_WITHIN) {
        let answers = question.ends.iter().zip(reply.unwrap_or_default());
        denied.extend(
            answers
                .filter(|(_, has_it)| *has_it == Some(false))
                .map(|(end, _)| (node, *end)),
        );
    }
    news.retain(|news| late(news).is_none_or(|it| !denied.contains(&it)));
    news
}

/// Starts to poll, until `peers` is dropped. The kernel adds entries without a word.
pub(super) fn start(inner: &Arc<Inner>, peers: &Arc<Peers>) -> io::Result<()> {
    let (inner, mut survey) = (inner.clone(), Survey::default());
    Timer::new("flow survey")
        .after(SURVEY_EVERY)
        .start(peers, move |peers| {
            let done = match survey.findings.is_empty() {
                true => survey.look(&inner, peers),
                false => survey.confirm(&inner, peers),
            };
            if let Err(error) = done {
                tracing::warn!(%error, "the entries of connections are not checked");
            }
            match survey.findings.is_empty() {
                true => Next::Within(SURVEY_EVERY),
                false => Next::After(CONFIRM_AFTER),
            }
        })
}

#[derive(Default)]
struct Survey {
    /// Those that wait for their confirmation.
    findings: BTreeMap<Endpoint, (Belief, Finding)>,
    /// The arrivals of the last survey, and those of them that the peers were told.
    seen: Arrivals,
    told: Arrivals,
}

impl Survey {
    fn look(&mut self, inner: &Inner, peers: &Peers) -> io::Result<()> {
        let all = inner.surveyed()?;
        // The source's news may have died with its daemon. It gets a head start, or packets would overtake those that it holds.
        let here = arrivals(inner, &all)?;
        let due: Arrivals = here.intersection(&self.seen).copied().collect();
        inner.news.tell(&news(inner, due.difference(&self.told)));
        (self.seen, self.told) = (here, due);

        let mut by_node = BTreeMap::<Slot, Beliefs>::new();
        for (end, belief) in all {
            by_node.entry(belief.node()).or_default().insert(end, belief);
        }
        let mut denied = Beliefs::new();
        for (node, beliefs) in by_node {
            if peers.is_dead(node) {
                denied.extend(beliefs);
                continue;
            }
            let findings = judge(peers, &[node], &beliefs);
            denied.extend(findings.into_iter().map(|(end, (belief, _))| (end, belief)));
        }
        self.findings = judge(peers, &living(peers), &denied);
        // A node that is only cut off may return with its sockets.
        self.findings
            .retain(|_, (belief, finding)| *finding != Finding::Gone || !peers.is_dead(belief.node()));
        Ok(())
    }

    fn confirm(&mut self, inner: &Inner, peers: &Peers) -> io::Result<()> {
        let first = std::mem::take(&mut self.findings);
        let beliefs: Beliefs = first.iter().map(|(end, (belief, _))| (*end, *belief)).collect();
        for (end, (belief, finding)) in judge(peers, &living(peers), &beliefs) {
            if first[&end].1 == finding {
                inner.correct(&end, &belief, finding)?;
            }
        }
        Ok(())
    }
}

fn living(peers: &Peers) -> Vec<Slot> {
    peers.others().into_iter().chain([peers.own()]).collect()
}

/// The beliefs that the answers of these nodes contradict.
fn judge(peers: &Peers, nodes: &[Slot], beliefs: &Beliefs) -> BTreeMap<Endpoint, (Belief, Finding)> {
    let mut findings = BTreeMap::new();
    if beliefs.is_empty() {
        return findings;
    }
    let ends = beliefs.keys().copied().collect();
    let replies = peers.ask_each(nodes, &FindConnections { ends }, ANSWER_WITHIN);
    for (at, (end, belief)) in beliefs.iter().enumerate() {
        let answers = replies
            .iter()
            .map(|(node, reply)| (*node, reply.as_ref().ok().and_then(|all| *all.get(at)?)));
        findings.extend(belief.judge(answers).map(|finding| (*end, (*belief, finding))));
    }
    findings
}

fn arrivals(inner: &Inner, all: &Beliefs) -> io::Result<Arrivals> {
    let placed = all.iter().filter_map(|(end, belief)| Some((*end, belief.arrival()?)));
    let ends: Vec<Endpoint> = placed.clone().map(|(end, _)| end).collect();
    if ends.is_empty() {
        return Ok(Arrivals::new());
    }
    Ok(placed
        .zip(inner.has(&ends)?)
        .filter_map(|(arrival, has_it)| has_it?.then_some(arrival))
        .collect())
}

fn news<'a>(inner: &Inner, arrivals: impl Iterator<Item = &'a (Endpoint, u64)>) -> Vec<SocketNews> {
    let node = inner.own;
    arrivals
        .map(|&(endpoint, epoch)| SocketNews::At { endpoint, node, epoch })
        .collect()
}
