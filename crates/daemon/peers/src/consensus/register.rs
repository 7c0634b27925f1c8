//! Changes the register by a vote. See `dunlin_cluster::register`.

use super::Consensus;
use super::votes::Precedence;
use crate::failure::invalid;
use crate::{RequestHandlers, request};
use dunlin_cluster::networks::{MAX_NETWORKS, MAX_PORTS};
use dunlin_cluster::register::{Amendment, MAX_SERVICES_OF_USER, MAX_VOLUMES, MAX_VOLUMES_OF_USER, Objection};
use dunlin_proto::control::Failure;
use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Asks a voter for a change.
#[derive(Debug, Serialize, Deserialize)]
struct Amend(Amendment);

request!(Amend, "amend", ());

pub(super) fn serve(consensus: &Arc<Consensus>, handlers: &mut RequestHandlers) {
    handlers.add(consensus, |consensus, from, Amend(amendment)| {
        consensus.decide(from, &amendment)
    });
}

impl Consensus {
    /// Has the voters change the register. This node has the new table when it returns, unless it has lost touch with them.
    pub fn amend(&self, amendment: Amendment) -> Result<(), Failure> {
        let (voter, ()) = self.ask_which_voter(&Amend(amendment))?;
        // The voter has told this node too, but has not waited long for that.
        if voter != self.peers.own() {
            self.ask_for_newer(&[voter]);
        }
        Ok(())
    }

    /// Tells the others that this node shuts down without programs. It does not ask to be let in again.
    pub fn retire(&self) -> Result<(), Failure> {
        self.is_retiring.store(true, Ordering::Relaxed);
        self.amend(Amendment::Retire)
    }

    fn decide(&self, from: Slot, amendment: &Amendment) -> Result<(), Failure> {
        let _entry = self.amendments.enter(from, amendment);
        let changed = self.change_table(Precedence::Yields, |table, members, register| {
            match amendment.apply((from, table), members, register) {
                Ok(()) => Ok(()),
                Err(Objection::NameTaken) => invalid("another program has this name", "choose another name"),
                Err(Objection::TooMany) => invalid(
                    format!("a user has at most {MAX_SERVICES_OF_USER} services"),
                    "`dunlin stop` ends one",
                ),
                Err(Objection::Overlap) => invalid("the directory overlaps a volume", "`dunlin volumes` lists them"),
                Err(Objection::TooManyVolumes) => {
                    let (each, all) = (MAX_VOLUMES_OF_USER, MAX_VOLUMES);
                    let why = format!("a user has at most {each} volumes, and a cluster {all}, half of them for root");
                    invalid(why, "`dunlin volumes release` ends one")
                }
                Err(Objection::TooManyNetworks) => invalid(
                    format!("a cluster has at most {MAX_NETWORKS} private networks, and {MAX_PORTS} published ports"),
                    "`dunlin images prune` removes those of ended containers",
                ),
                Err(Objection::TooLarge) => invalid(
                    "the arguments and environments of all services together are too large",
                    "`dunlin stop` ends one; `env -i dunlin run` makes a small one",
                ),
            }
        });
        changed.map(drop)
    }
}
