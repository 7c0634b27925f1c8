//! Keeps the proofs of commits, and decides the open moves whose home has died.
//!
//! Without its home, a move is committed if any living node has a proof of that: the process has arrived by it, its source has
//! left an image, or a process table has it at the destination. Each node that answers ignores what the dead home has sent
//! before, so no proof can appear later. If there is none, the process runs on at the source.
//!
//! A proof must not be forgotten while the source waits for the outcome. So the destination keeps it until the source says
//! that it knows.

use crate::records::{IncomingRecord, OutgoingRecord, records};
use crate::router::Router;
use crate::threads::{MoveEvent, MoveThread};
use dunlin_cluster::relocation::destination::DestinationEvent;
use dunlin_cluster::relocation::source::{SourceEvent, SourceStage};
use dunlin_nest::Record;
use dunlin_peers::failure::{log, not_yet};
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_proto::control::Failure;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::relocation::{Claim, Member};
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long the thread of a move may take to handle its events before a question is answered.
const REACHED_WITHIN: Duration = Duration::from_millis(500);

/// Asks a node for a proof that a move was committed, of which the home is dead.
#[derive(Debug, Serialize, Deserialize)]
struct WasCommitted {
    id: MoveId,
    home: Slot,
    /// The processes of which the move still has copies, as they were before.
    claims: Vec<Claim>,
    /// Where they moved.
    destination: Slot,
}

request!(WasCommitted, "was committed", bool);

/// Asks the source of these moves which of them still wait for their outcome.
#[derive(Debug, Serialize, Deserialize)]
struct ListUndecided {
    moves: Vec<MoveId>,
}

request!(ListUndecided, "undecided moves", Vec<MoveId>);

/// The proof that a move to this node was committed.
#[derive(Debug, Serialize, Deserialize)]
struct Proof(MoveId);

impl Record for Proof {
    const KIND: &'static str = "proof";
    const VERSION: u16 = 1;
}

/// Knows which moves are committed, and decides those that have lost their home.
pub struct Commits {
    tasks: Arc<Tasks>,
    here: Slot,
    router: Arc<Router>,
    /// The moves from and to this node that are known to be committed.
    commits: Mutex<BTreeSet<MoveId>>,
}

impl Commits {
    pub(super) fn new(tasks: &Arc<Tasks>, router: Arc<Router>) -> Arc<Commits> {
        Arc::new(Commits {
            tasks: tasks.clone(),
            here: Slot(tasks.config.slot),
            router,
            commits: Mutex::default(),
        })
    }

    /// Notes that a move is committed.
    pub(super) fn add(&self, id: MoveId) {
        lock(&self.commits).insert(id);
    }

    /// Forgets a move away from this node that has ended.
    pub(super) fn remove(&self, id: MoveId) {
        lock(&self.commits).remove(&id);
    }

    pub(super) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |commits, _, request: WasCommitted| {
            match commits.tasks.peers.is_dead(request.home) {
                true => commits.has_proof(&request),
                false => Err(not_yet("it does not know yet that the home of the move is dead")),
            }
        });
        handlers.add(self, |commits, _, ListUndecided { moves }| {
            let sources = commits.router.sources();
            let is_open = |id: &MoveId| sources.contains_key(id) && !commits.is_committed(*id);
            Ok::<_, Failure>(moves.into_iter().filter(is_open).collect::<Vec<_>>())
        });
    }

    /// Restores the proofs that an earlier daemon has kept.
    pub fn restore(&self) -> io::Result<()> {
        let proofs = records::<Proof>(&self.tasks.nest)?;
        lock(&self.commits).extend(proofs.into_iter().map(|Proof(id)| id));
        Ok(())
    }

    /// The moves from and to this node that are known to be committed.
    pub(crate) fn committed(&self) -> Vec<MoveId> {
        lock(&self.commits).iter().copied().collect()
    }

    fn is_committed(&self, id: MoveId) -> bool {
        lock(&self.commits).contains(&id)
    }

    /// Keeps the proof of a move to this node that was committed, when everything else about the move is forgotten.
    pub(super) fn keep_commit(&self, id: MoveId) {
        if self.is_committed(id) {
            let kept = self.tasks.nest.shelf().keep_soon(id, &Proof(id), &[]);
            log("keeping the proof of a move", kept);
        }
    }

    /// Drops the proofs that their sources do not need any more.
    pub(super) fn drop_proofs(&self) {
        let arrivals = self.router.destinations();
        let is_done = |id: &MoveId| id.source != self.here && !arrivals.contains_key(id);
        let mut by_source = BTreeMap::<Slot, Vec<MoveId>>::new();
        for id in self.committed().into_iter().filter(is_done) {
            by_source.entry(id.source).or_default().push(id);
        }
        drop(arrivals);
        for (source, moves) in by_source {
            let undecided = match self.tasks.peers.is_dead(source) {
                true => Vec::new(),
                false => match self
                    .tasks
                    .peers
                    .ask_within(source, &ListUndecided { moves: moves.clone() }, LOOK_WITHIN)
                {
                    Ok(undecided) => undecided,
                    Err(_) => continue,
                },
            };
            for id in moves.into_iter().filter(|id| !undecided.contains(id)) {
                lock(&self.commits).remove(&id);
                log(
                    "dropping the proof of a move",
                    self.tasks.nest.shelf::<Proof>().forget_soon(id),
                );
            }
        }
    }

    /// Whether this node has a proof that a move was committed. What its home has sent before it died is handled first.
    fn has_proof(&self, request: &WasCommitted) -> Result<bool, Failure> {
        let WasCommitted {
            id,
            claims,
            destination,
            ..
        } = request;
        for is_source in [true, false] {
            let (sender, reached) = channel();
            let ask = |thread: &MoveThread| thread.send(MoveEvent::Reached(sender));
            let asked = match is_source {
                true => self.router.sources().get(id).map(ask),
                false => self.router.destinations().get(id).map(ask),
            };
            if matches!(asked, Some(Ok(()))) && reached.recv_timeout(REACHED_WITHIN).is_err() {
                return Err(not_yet("the move is busy"));
            }
        }
        let is_in_table = || {
            self.tasks
                .home
                .table(|table| claims.iter().any(|claim| table.has_moved(claim, *destination)))
        };
        Ok(self.is_committed(*id) || is_in_table())
    }

    /// Decides the moves from and to this node that wait for a dead home.
    pub(crate) fn decide_orphans(&self) {
        let waits =
            |(id, thread): (&MoveId, &MoveThread)| self.tasks.peers.is_dead(thread.home).then_some((*id, thread.home));
        let leaving: Vec<_> = self.router.sources().iter().filter_map(waits).collect();
        let arriving: Vec<_> = self.router.destinations().iter().filter_map(waits).collect();
        // A source that knows of the commit needs its home no more.
        let undecided = leaving.into_iter().filter(|(id, _)| !self.is_committed(*id));
        for (id, home) in undecided {
            if let Some(was_committed) = self.was_committed(id, home) {
                self.router.to_source(id, SourceEvent::HomeDied { was_committed });
            }
        }
        for (id, home) in arriving {
            if let Some(was_committed) = self.was_committed(id, home) {
                // It fails only if the move has just ended.
                let _ = self
                    .router
                    .to_destination(id, DestinationEvent::HomeDied { was_committed });
            }
        }
    }

    /// Asks all living nodes for a proof. `None` if there is none so far, but a node has not answered.
    fn was_committed(&self, id: MoveId, home: Slot) -> Option<bool> {
        let copies = self
            .copies_of(id)
            .inspect_err(|error| tracing::warn!(%id, %error, "the records of moves"));
        let (destination, claims) = copies.ok()?;
        let request = WasCommitted {
            id,
            home,
            claims,
            destination,
        };
        let mut answers = vec![self.has_proof(&request).ok()];
        for (_, answer) in self.tasks.peers.ask_others(&request, LOOK_WITHIN) {
            answers.push(answer.ok());
        }
        let is_known = answers.iter().all(Option::is_some);
        let was_committed = answers.contains(&Some(true));
        let answer = (is_known || was_committed).then_some(was_committed);
        tracing::info!(%id, home = %self.tasks.peers.name(home), ?answer, "a move has lost its home");
        answer
    }

    /// The destination of an undecided move, and the processes of which this node has a copy for it.
    fn copies_of(&self, id: MoveId) -> io::Result<(Slot, Vec<Claim>)> {
        let claims = |members: Vec<Member>| {
            let claim = |member: Member| Claim {
                pid: member.pid,
                incarnation: member.incarnation,
            };
            members.into_iter().map(claim).collect()
        };
        if id.source == self.here {
            let all = records::<OutgoingRecord>(&self.tasks.nest)?.into_iter();
            let record = all.map(|kept| kept.record).find(|record| record.plan.move_id == id);
            return Ok(match record.map(|record| (record.plan.destination, record.stage)) {
                Some((to, SourceStage::Parked(members))) => (to, claims(members)),
                _ => (self.here, Vec::new()),
            });
        }
        let (own, others): (Vec<_>, Vec<_>) = records::<IncomingRecord>(&self.tasks.nest)?
            .into_iter()
            .map(|kept| kept.record)
            .partition(|record| record.move_id == id);
        let mut members: Vec<Member> = own.into_iter().flat_map(|record| record.members).collect();
        // If its copy has ended, a later move may have brought the process here.
        let others: BTreeSet<Pid> = others
            .iter()
            .flat_map(|other| &other.members)
            .map(|member| member.pid)
            .collect();
        members.retain(|member| self.tasks.residents.get(member.pid).is_none() && !others.contains(&member.pid));
        Ok((self.here, claims(members)))
    }
}
