//! One vote: an instance of omnipaxos that decides one value, the next view.

use dunlin_proto::form;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use omnipaxos::ballot_leader_election::Ballot;
use omnipaxos::messages::Message;
use omnipaxos::messages::sequence_paxos::PaxosMsg;
use omnipaxos::storage::{Entry, NoSnapshot, StopSign, Storage, StorageOp, StorageResult};
use omnipaxos::util::NodeId;
use omnipaxos::{ClusterConfig, OmniPaxos, OmniPaxosConfig, ServerConfig};
use serde::{Deserialize, Serialize};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A round of a vote. The later of two rounds has the higher number, or the higher slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Round {
    /// Raised by each proposer.
    pub number: u32,
    /// The place of the proposer among the voters, from 1.
    pub proposer: u64,
}

/// What a voter must not forget.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promises {
    /// The number of the view whose successor is voted on.
    pub view: u64,
    /// How often this voter has started.
    pub start: u64,
    /// The latest round that it takes part in.
    pub promised: Option<Round>,
    /// The round in which it has accepted `accepted`.
    pub accepted_in: Option<Round>,
    /// The view that it has accepted.
    pub accepted: Option<Members>,
}

/// The log of the library has no entries but the stop sign.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Nothing {}

impl Entry for Nothing {
    type Snapshot = NoSnapshot;
}

#[derive(Debug, Default)]
struct State {
    promises: Promises,
    decided: usize,
    has_changed: bool,
}

/// The library's storage: memory that the instance shares with [`Instance`], which has it stored.
#[derive(Debug, Clone, Default)]
struct Shared(Arc<Mutex<State>>);

/// The vote on one view.
pub(super) struct Instance {
    here: Slot,
    voters: Vec<Slot>,
    paxos: OmniPaxos<Nothing, Shared>,
    state: Shared,
}

impl std::fmt::Debug for Instance {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.state)
    }
}

impl Instance {
    pub(super) fn new(here: Slot, voters: Vec<Slot>, promises: Promises) -> Instance {
        let state = Shared::default();
        state.lock().promises = promises;
        Instance {
            here,
            paxos: start(here, &voters, &state),
            voters,
            state,
        }
    }

    /// Whether a view was accepted.
    pub(super) fn has_accepted(&self) -> bool {
        self.state.lock().promises.accepted.is_some()
    }

    /// Begins a round in which this node leads. If a majority may have accepted a view already, the round is about that one,
    /// else about `proposal`.
    pub(super) fn lead(&mut self, proposal: Option<&Members>) {
        let proposal = proposal.map(super::encode);
        let config = config(&self.voters);
        self.run(|paxos| {
            paxos.try_become_leader();
            if let Some(proposal) = proposal {
                // It is refused if a view was accepted here. Then the round is about that one.
                let _ = paxos.reconfigure(config, Some(proposal));
            }
        });
    }

    /// Has the library ask again for what may have been lost.
    pub(super) fn reconnected(&mut self, from: Slot) {
        if let Some(from) = place(&self.voters, from) {
            self.run(|paxos| paxos.reconnected(from));
        }
    }

    /// Takes a message. One that is not of the library, or pretends to be from another voter, is dropped.
    pub(super) fn receive(&mut self, from: Slot, body: &[u8]) {
        let Ok(mut message) = form::decode::<Message<Nothing>>(body) else {
            return;
        };
        sync_from_start(&mut message);
        let (from, to) = (place(&self.voters, from), place(&self.voters, self.here));
        if Some(message.get_sender()) == from && Some(message.get_receiver()) == to {
            self.run(|paxos| paxos.handle_incoming(message));
        }
    }

    /// The messages to send. Those by which the library elects leaders are left out: here, whoever proposes leads.
    pub(super) fn take_messages(&mut self) -> Vec<(Slot, Vec<u8>)> {
        let mut messages = Vec::new();
        self.paxos.take_outgoing_messages(&mut messages);
        let votes = messages.iter().filter(|message| !matches!(message, Message::BLE(_)));
        let addressed = votes.filter_map(|message| {
            let at = usize::try_from(message.get_receiver()).ok()?.checked_sub(1)?;
            Some((*self.voters.get(at)?, super::encode(message)))
        });
        addressed.collect()
    }

    /// The promises, if they have changed since the last call.
    pub(super) fn take_changed(&mut self, start: u64) -> Option<Promises> {
        let mut state = self.state.lock();
        let is_new = state.promises.start != start;
        state.promises.start = start;
        (std::mem::take(&mut state.has_changed) || is_new).then(|| state.promises.clone())
    }

    /// The next view, if it is decided.
    pub(super) fn decided(&self) -> Option<Members> {
        let state = self.state.lock();
        state.promises.accepted.clone().filter(|_| state.decided > 0)
    }

    /// Calls the library. It panics at messages that no correct voter sends. Then this voter starts again with what it has
    /// promised, as after a crash.
    fn run(&mut self, call: impl FnOnce(&mut OmniPaxos<Nothing, Shared>)) {
        if catch_unwind(AssertUnwindSafe(|| call(&mut self.paxos))).is_err() {
            self.paxos = start(self.here, &self.voters, &self.state);
        }
    }
}

/// The library syncs a log from behind a stop sign that both voters have, and then counts that sign twice. The follower would
/// accept an index that its leader lacks, and a bare majority would never decide. Our log has no entries before the sign.
fn sync_from_start(message: &mut Message<Nothing>) {
    let Message::SequencePaxos(message) = message else {
        return;
    };
    match &mut message.msg {
        PaxosMsg::AcceptSync(accept) => accept.log_sync.sync_idx = 0,
        PaxosMsg::Promise(promise) => promise.log_sync.iter_mut().for_each(|sync| sync.sync_idx = 0),
        _ => {}
    }
}

fn start(here: Slot, voters: &[Slot], state: &Shared) -> OmniPaxos<Nothing, Shared> {
    let config = OmniPaxosConfig {
        cluster_config: config(voters),
        server_config: ServerConfig {
            pid: place(voters, here).expect("only voters vote"),
            buffer_size: 16,
            ..ServerConfig::default()
        },
    };
    config
        .build(state.clone())
        .expect("three or five voters are a valid configuration")
}

/// The library wants a configuration for the instance that follows. Which one that is, the view says.
fn config(voters: &[Slot]) -> ClusterConfig {
    ClusterConfig {
        configuration_id: 1,
        nodes: (1..=voters.len() as u64).collect(),
        flexible_quorum: None,
    }
}

/// The library's name for a voter.
fn place(voters: &[Slot], slot: Slot) -> Option<NodeId> {
    let at = voters.iter().position(|voter| *voter == slot)?;
    Some(at as u64 + 1)
}

fn round(ballot: Ballot) -> Option<Round> {
    (ballot.n > 0).then_some(Round {
        number: ballot.n,
        proposer: ballot.pid,
    })
}

fn ballot(round: Round) -> Ballot {
    Ballot::with(1, round.number, 0, round.proposer)
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        let before = state.promises.clone();
        change(&mut state);
        state.has_changed |= state.promises != before;
    }
}

impl Storage<Nothing> for Shared {
    fn write_atomically(&mut self, ops: Vec<StorageOp<Nothing>>) -> StorageResult<()> {
        for op in ops {
            match op {
                StorageOp::SetPromise(n) => self.set_promise(n)?,
                StorageOp::SetDecidedIndex(index) => self.set_decided_idx(index)?,
                StorageOp::SetAcceptedRound(n) => self.set_accepted_round(n)?,
                StorageOp::SetStopsign(stopsign) => self.set_stopsign(stopsign)?,
                // These are about entries, of which there are none.
                StorageOp::AppendEntry(_)
                | StorageOp::AppendEntries(_)
                | StorageOp::AppendOnPrefix(..)
                | StorageOp::SetCompactedIdx(_)
                | StorageOp::Trim(_)
                | StorageOp::SetSnapshot(_) => {}
            }
        }
        Ok(())
    }

    fn set_promise(&mut self, n: Ballot) -> StorageResult<()> {
        self.change(|state| state.promises.promised = round(n));
        Ok(())
    }

    fn get_promise(&self) -> StorageResult<Option<Ballot>> {
        Ok(self.lock().promises.promised.map(ballot))
    }

    fn set_accepted_round(&mut self, n: Ballot) -> StorageResult<()> {
        self.change(|state| state.promises.accepted_in = round(n));
        Ok(())
    }

    fn get_accepted_round(&self) -> StorageResult<Option<Ballot>> {
        Ok(self.lock().promises.accepted_in.map(ballot))
    }

    fn set_stopsign(&mut self, stopsign: Option<StopSign>) -> StorageResult<()> {
        let metadata = stopsign.and_then(|stopsign| stopsign.metadata);
        let accepted = metadata.map(|bytes| form::decode(&bytes)).transpose()?;
        self.change(|state| state.promises.accepted = accepted);
        Ok(())
    }

    fn get_stopsign(&self) -> StorageResult<Option<StopSign>> {
        let accepted = self.lock().promises.accepted.clone();
        // The library only compares and passes on the configuration.
        Ok(accepted.map(|view| StopSign::with(config(&super::voters(&view)), Some(super::encode(&view)))))
    }

    fn set_decided_idx(&mut self, index: usize) -> StorageResult<()> {
        self.change(|state| state.decided = index);
        Ok(())
    }

    fn get_decided_idx(&self) -> StorageResult<usize> {
        Ok(self.lock().decided)
    }

    fn append_entry(&mut self, entry: Nothing) -> StorageResult<()> {
        match entry {}
    }

    fn append_entries(&mut self, _: Vec<Nothing>) -> StorageResult<()> {
        Ok(())
    }

    fn append_on_prefix(&mut self, _: usize, _: Vec<Nothing>) -> StorageResult<()> {
        Ok(())
    }

    fn get_entries(&self, _: usize, _: usize) -> StorageResult<Vec<Nothing>> {
        Ok(Vec::new())
    }

    fn get_log_len(&self) -> StorageResult<usize> {
        Ok(0)
    }

    fn get_suffix(&self, _: usize) -> StorageResult<Vec<Nothing>> {
        Ok(Vec::new())
    }

    fn trim(&mut self, _: usize) -> StorageResult<()> {
        Ok(())
    }

    fn set_compacted_idx(&mut self, _: usize) -> StorageResult<()> {
        Ok(())
    }

    fn get_compacted_idx(&self) -> StorageResult<usize> {
        Ok(0)
    }

    fn set_snapshot(&mut self, _: Option<NoSnapshot>) -> StorageResult<()> {
        Ok(())
    }

    fn get_snapshot(&self) -> StorageResult<Option<NoSnapshot>> {
        Ok(None)
    }
}
