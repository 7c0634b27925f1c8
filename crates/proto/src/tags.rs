//! What tells the processes of one run from all others, on any node.

use crate::control::RunRow;
use crate::ids::RunId;
use crate::register::Instance;
use serde::{Deserialize, Serialize};

/// Each process inherits the tag of its run, and keeps it in a move. Unlike a PID, a tag is never that of another run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RunTag {
    /// A run that is no service.
    Run(RunId),
    /// A start of a service. The register knows it even if the run's row was lost with its node.
    Service(Instance),
}

impl RunTag {
    /// The tag of the run with this row.
    pub fn of(row: &RunRow) -> RunTag {
        row.instance.map_or(RunTag::Run(row.run), RunTag::Service)
    }
}
