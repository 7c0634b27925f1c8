//! [`Union`]: the stores of all nodes as one directory tree.
//!
//! No node has the whole tree. A node *surveys* the others for what it lacks. It *claims* a name or a segment before it
//! changes that. A claim is a [search](dunlin_cluster::search) that reserves the first name of the path.

pub mod changes;
pub mod copies;
mod findings;
mod monopoly;

pub use findings::{Finding, ListShm, ProbeShm, Subject};

use super::names::Names;
use super::names::lookup::{FindMemory, FoundMemory, MemoryKey};
use super::nest_shm::NestShm;
use super::table::Table;
use super::{ANSWER_WITHIN, PATIENCE};
use dunlin_cluster::search::{Answer, Rules, Verdict};
use dunlin_files::shm::wire::EntryFacts;
use dunlin_nest::shm;
use dunlin_pager::segments::Segments;
use dunlin_peers::timers::{Timer, Watched};
use dunlin_peers::{PeerError, Peers, Request, RequestHandlers};
use dunlin_proto::ids::Slot;
use dunlin_tasks::calls::search::Rounds;
use rustix::io::{Errno, Result};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long a node may take that has been given up.
const BRIEFLY: Duration = Duration::from_millis(200);
/// How long the other nodes may go on sending pages of one listing.
const LIST_WITHIN: Duration = Duration::from_secs(60);
/// The pause before a silent node is asked again.
const RETRY_AFTER: Duration = Duration::from_millis(50);

pub(super) struct Union {
    peers: Arc<Peers>,
    shm: Arc<NestShm>,
    names: Arc<Names>,
    table: Arc<Table>,
    engine: Arc<Segments>,
    /// Since when nodes have not answered.
    silent: Watched<BTreeMap<Slot, Instant>>,
    /// The keys of the names that have lately changed on several nodes.
    changed: Mutex<BTreeMap<Vec<u8>, Instant>>,
    /// The hidden path of each file that is about to get its own from a move.
    arriving: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
    /// Each claim of this node has a further reference.
    claims: Arc<()>,
    monopoly: Mutex<monopoly::Monopoly>,
}

/// How a survey treats a living node that does not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Silence {
    /// It has nothing.
    Ignored,
    /// It has nothing when it has been silent for [`PATIENCE`], or is drained.
    Endured,
    /// Nothing goes on without it.
    Awaited,
}

/// What the nodes have of a subject.
pub(super) struct Survey {
    /// The nodes that have it, this one included.
    pub holders: BTreeMap<Slot, Finding>,
    /// The nodes without the shm service.
    pub natives: Vec<Slot>,
    /// Whether one of those has the name.
    pub is_native: bool,
    /// Whether a change may have passed between two answers.
    is_in_doubt: bool,
    answers: Vec<(Slot, Answer)>,
}

/// Keeps all nodes from changing the subjects, until it is dropped.
pub(super) type NameLock<'a> = Vec<(Rounds<'a, Vec<u8>>, Arc<()>)>;

impl Survey {
    /// The latest facts.
    pub fn facts(&self) -> Option<&EntryFacts> {
        self.holders
            .values()
            .map(|it| &it.facts)
            .max_by_key(|it| it.extent.version)
    }

    pub fn is_absent(&self) -> bool {
        self.holders.is_empty() && !self.is_native
    }
}

/// The replies of the other nodes to one request.
struct Round<R: Request> {
    replies: Vec<(Slot, R::Reply)>,
    natives: Vec<Slot>,
}

impl Union {
    pub fn new(
        peers: Arc<Peers>,
        shm: Arc<NestShm>,
        names: Arc<Names>,
        table: Arc<Table>,
        engine: Arc<Segments>,
    ) -> Union {
        Union {
            peers,
            shm,
            names,
            table,
            engine,
            silent: Watched::default(),
            changed: Mutex::default(),
            arriving: Mutex::default(),
            claims: Arc::default(),
            monopoly: Mutex::default(),
        }
    }

    /// A native node does not know these requests.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        self.serve_findings(handlers);
        self.serve_changes(handlers);
        self.serve_copies(handlers);
        self.serve_monopoly(handlers);
    }

    /// Starts the timer that notices when a silent node answers again. Its probe ends that node's monopoly, which may have
    /// missed names meanwhile. So does the first probe, for the names that the service has made without a daemon.
    pub fn follow(self: &Arc<Self>) -> std::io::Result<()> {
        let timer = Timer::new("shm silence").polls(ANSWER_WITHIN, self.silent.when_any());
        let mut is_first = true;
        timer.run(self, move |union| {
            let others = union.peers.others();
            union.silent.lock().retain(|node, _| others.contains(node));
            if std::mem::take(&mut is_first) || !union.silent.lock().is_empty() {
                union.ask(
                    &ProbeShm {
                        subject: Subject::Path(Vec::new()),
                    },
                    Silence::Awaited,
                );
            }
        })
    }

    /// `None` if a silent node must be asked again.
    fn ask<R: Request<Reply: Send> + Sync>(&self, request: &R, silence: Silence) -> Option<Round<R>> {
        let drained = self.peers.members.table().register.drained.clone();
        let is_given_up = |node: &Slot| {
            silence != Silence::Awaited
                && self
                    .silent
                    .lock()
                    .get(node)
                    .is_some_and(|since| since.elapsed() > PATIENCE || drained.contains(node))
        };
        let (given_up, others): (Vec<_>, Vec<_>) = self.peers.others().into_iter().partition(is_given_up);
        let mut all = self.peers.ask_each(&others, request, ANSWER_WITHIN);
        all.extend(self.peers.ask_each(&given_up, request, BRIEFLY));
        let (mut replies, mut natives, mut is_whole) = (Vec::new(), Vec::new(), true);
        for (node, reply) in all {
            let mut silent = self.silent.lock();
            let since = silent.remove(&node).unwrap_or_else(Instant::now);
            match reply {
                Ok(reply) => replies.push((node, reply)),
                Err(PeerError::NotUnderstood { .. }) => natives.push(node),
                Err(PeerError::Away(_) | PeerError::Unknown(_)) => {}
                Err(_) => {
                    silent.insert(node, since);
                    is_whole &= silence == Silence::Ignored || given_up.contains(&node);
                }
            }
        }
        is_whole.then_some(Round { replies, natives })
    }

    /// Fails with EAGAIN if an awaited node is silent.
    fn ask_all<R: Request<Reply: Send> + Sync>(&self, request: &R, silence: Silence) -> Result<Round<R>> {
        let within = if silence == Silence::Awaited {
            RETRY_AFTER
        } else {
            2 * PATIENCE
        };
        dunlin_peers::timers::retry(within, RETRY_AFTER, || self.ask(request, silence), Option::is_none)
            .ok_or(Errno::AGAIN)
    }

    /// The result is exact only under a claim.
    pub fn survey(&self, subject: &Subject, silence: Silence) -> Result<Survey> {
        let request = ProbeShm {
            subject: subject.clone(),
        };
        let Round { mut replies, natives } = self.ask_all(&request, silence)?;
        let answer = |is_reserved| if is_reserved { Answer::Reserved } else { Answer::Free };
        let answers = replies
            .iter()
            .map(|(node, it)| (*node, answer(it.is_claimed)))
            .collect();
        replies.push((self.peers.own(), self.probe(subject, false)));
        let is_in_doubt = replies.iter().any(|(_, it)| it.has_changed);
        let mut survey = Survey {
            holders: BTreeMap::new(),
            natives,
            is_native: false,
            is_in_doubt,
            answers,
        };
        for (node, reply) in replies {
            survey
                .holders
                .extend(reply.found.map_err(received)?.map(|it| (node, it)));
        }
        if let Subject::Path(path) = subject
            && shm::is_name(path)
        {
            let wanted = FindMemory {
                key: MemoryKey::File(path.clone()),
                rights: None,
                is_checked: false,
            };
            for (node, reply) in self.peers.ask_each(&survey.natives, &wanted, ANSWER_WITHIN) {
                survey.is_native |= matches!(reply, Ok(FoundMemory::Denied));
                survey.answers.push((
                    node,
                    answer(!matches!(reply, Ok(FoundMemory::Denied | FoundMemory::Nothing))),
                ));
            }
        }
        Ok(survey)
    }

    /// Finds a path, and misses none that exists throughout.
    pub fn find(&self, path: &[u8]) -> Result<Survey> {
        let subject = Subject::Path(path.to_vec());
        match self.survey(&subject, Silence::Endured)? {
            found if found.is_absent() && found.is_in_doubt => Ok(self.claim(&subject, Silence::Endured)?.1),
            found => Ok(found),
        }
    }

    pub fn claim(&self, subject: &Subject, silence: Silence) -> Result<(NameLock<'_>, Survey)> {
        let counted = self.claims.clone();
        self.end_monopoly();
        let mut rounds = self.names.searches.begin(Rules::CLAIM, Some(subject.key()));
        loop {
            let survey = self.survey(subject, silence)?;
            match rounds.decide(&survey.answers) {
                None => {}
                Some(Verdict::Create) if survey.is_in_doubt => {
                    return Ok((vec![(rounds, counted)], self.survey(subject, silence)?));
                }
                Some(Verdict::Create) => return Ok((vec![(rounds, counted)], survey)),
                Some(Verdict::Absent | Verdict::TimedOut) => return Err(Errno::BUSY),
            }
        }
    }

    /// All nodes claim in the order of the keys, so none waits for another in a circle.
    pub fn claim_all(&self, subjects: impl IntoIterator<Item = Subject>, silence: Silence) -> Result<NameLock<'_>> {
        let mut all = Vec::new();
        for subject in BTreeMap::from_iter(subjects.into_iter().map(|it| (it.key(), it))).values() {
            all.extend(self.claim(subject, silence)?.0);
        }
        Ok(all)
    }

    /// The names in a directory of all nodes with the service, each with its type.
    pub fn list(&self, path: &[u8]) -> Result<BTreeMap<Vec<u8>, u32>> {
        let (mut all, mut after) = (self.entries(path, false)?, Some(Vec::new()));
        let deadline = Instant::now() + LIST_WITHIN;
        while let Some(from) = after.take() {
            if Instant::now() > deadline {
                return Err(Errno::IO);
            }
            let round = self.ask_all(
                &ListShm {
                    path: path.to_vec(),
                    after: from,
                },
                Silence::Endured,
            )?;
            for (_, page) in round.replies {
                let page = page.map_err(received)?;
                let last = page.keys().next_back().filter(|_| page.len() >= findings::PAGE_ENTRIES);
                after = after.into_iter().chain(last.cloned()).min();
                all.extend(page.into_iter().filter(|(name, _)| shm::is_name(name)));
            }
        }
        Ok(all)
    }
}

/// The error that another node has sent.
pub(super) fn received(number: i32) -> Errno {
    if (1..512).contains(&number) {
        Errno::from_raw_os_error(number)
    } else {
        Errno::IO
    }
}
