//! Decides when the name of a run is free again. See docs/design/services.md.

use dunlin_proto::ids::RunId;
use dunlin_proto::members::Members;
use dunlin_proto::register::Register;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How many names the register has at most. Each vote stores and sends all of them. Users other than root get half.
const MAX_NAMES: usize = 8192;
/// How many of them one such user gets.
const MAX_NAMES_OF_USER: usize = 1024;

/// What one node knows of some runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sightings {
    /// The number of the node's table of members.
    pub table: u64,
    /// Those that it is starting, that run there, or that it knows as their home to run.
    pub living: BTreeSet<RunId>,
    /// Those whose end it has noted.
    pub ended: BTreeSet<RunId>,
}

/// Whether a run is over. `all` has an entry for each living node. `None` if a silent node, or one that `table` lacks, may
/// have the run.
pub fn is_over(run: RunId, table: &Members, all: &[Option<Sightings>]) -> Option<bool> {
    let answers = || all.iter().flatten();
    if answers().any(|it| it.ended.contains(&run)) {
        return Some(true);
    }
    if answers().any(|it| it.living.contains(&run)) || crate::sleep::has_run(&table.register, run) {
        return Some(false);
    }
    (answers().filter(|it| it.table == table.number).count() == all.len()).then_some(true)
}

/// Whether the register takes another name of this user.
pub fn has_room(register: &Register, uid: u32) -> bool {
    let all = &register.names;
    match uid {
        0 => all.len() < MAX_NAMES,
        _ => all.len() < MAX_NAMES / 2 && all.values().filter(|it| it.uid == uid).count() < MAX_NAMES_OF_USER,
    }
}
