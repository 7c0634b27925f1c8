//! Changes the register by a vote. See `dunlin_cluster::register`.

use super::Admission;
use crate::failure::{failure, invalid};
use crate::peers::{LOOK_WITHIN, Services, request};
use dunlin_cluster::register::{Amendment, MAX_SERVICES_OF_USER, MAX_VOLUMES, MAX_VOLUMES_OF_USER, Objection};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::Slot;
use dunlin_proto::register::REGISTER_PROTOCOL;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Asks a voter for a change.
#[derive(Debug, Serialize, Deserialize)]
struct Amend(Amendment);

request!(Amend, "amend", ());

/// Asks a member for its protocol. One that does not understand this keeps no register.
#[derive(Debug, Serialize, Deserialize)]
struct GetProtocol;

request!(GetProtocol, "protocol", u32);

pub(super) fn serve(admission: &Arc<Admission>, services: &mut Services) {
    services.add(admission, |_, _, GetProtocol| Ok(dunlin_proto::PROTOCOL));
    services.add(admission, |admission, from, Amend(amendment)| {
        admission.decide(from, &amendment)
    });
}

impl Admission {
    /// Has the voters change the register. This node has the new table when it returns, unless it is no voter and was slow
    /// to answer one.
    pub fn amend(&self, amendment: Amendment) -> Result<(), Failure> {
        self.check_protocols()?;
        self.ask_voter(&Amend(amendment))
    }

    /// Tells the others that this node shuts down without programs. It does not ask to be let in again.
    pub fn retire(&self) -> Result<(), Failure> {
        self.is_retiring.store(true, Ordering::Relaxed);
        self.amend(Amendment::Retire)
    }

    /// Fails unless all members keep a register. Returns those that the table does not say it of.
    pub fn check_protocols(&self) -> Result<Vec<Slot>, Failure> {
        let table = self.peers.members.table();
        let unknown = table.all().filter(|node| node.protocol < REGISTER_PROTOCOL);
        let unknown = Vec::from_iter(unknown.map(|node| node.slot));
        let answers = self.peers.ask_each(&unknown, &GetProtocol, LOOK_WITHIN);
        match answers.into_iter().find(|(_, answer)| answer.is_err()) {
            None => Ok(unknown),
            Some((node, _)) => Err(failure(
                FailureKind::Other,
                format!(
                    "{} has release 0.1.0, or has not answered since it had",
                    self.peers.name(node)
                ),
                Some("upgrade and start dunlin there"),
            )),
        }
    }

    fn decide(&self, from: Slot, amendment: &Amendment) -> Result<(), Failure> {
        let upgraded = self.check_protocols()?;
        let changed = self.change_table(|table, members, register| {
            for member in members.iter_mut().filter(|it| upgraded.contains(&it.slot)) {
                member.protocol = REGISTER_PROTOCOL;
            }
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
                Err(Objection::TooLarge) => invalid(
                    "the arguments and environments of all services together are too large",
                    "`dunlin stop` ends one; `env -i dunlin run` makes a small one",
                ),
            }
        });
        changed.map(drop)
    }
}
