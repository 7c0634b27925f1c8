//! Lists, verifies and removes the checkpoints of this node, for `dunlin checkpoints`.

use super::Sleepers;
use crate::checkpoints::{Sleeper, no_checkpoint};
use dunlin_peers::failure::failure;
use dunlin_proto::control::{CheckpointRow, Failure, FailureKind};
use dunlin_proto::ids::MoveId;
use dunlin_proto::peer::Caller;
use std::sync::Arc;

impl Sleepers {
    /// A user other than root gets those that have only their own runs.
    pub fn list(&self, caller: Caller) -> Vec<CheckpointRow> {
        let mut all = self.checkpoints.all();
        all.retain(|it| caller.privileged || it.summary.rows.iter().all(|row| row.uid == caller.uid));
        all.iter().map(|it| it.row(&self.tasks.config.name)).collect()
    }

    /// Fails if a checkpoint is damaged.
    pub fn verify(&self, id: MoveId) -> Result<(), Failure> {
        let verified = self.checkpoints.verify(&self.sleeper(id)?.summary);
        // It may have woken meanwhile.
        self.sleeper(id)?;
        verified.map_err(|error| {
            let path = self.checkpoints.path(id);
            let hint = format!(
                "put a copy back at {}, or give `dunlin checkpoints rm {id}`",
                path.display()
            );
            failure(
                FailureKind::Other,
                format!("checkpoint {id} cannot be read: {error}"),
                Some(&hint),
            )
        })
    }

    /// Deletes a checkpoint. Its programs count as killed.
    pub fn remove(&self, id: MoveId) -> Result<(), Failure> {
        self.discard(self.sleeper(id)?.summary.first(), Some(id))
    }

    fn sleeper(&self, id: MoveId) -> Result<Arc<Sleeper>, Failure> {
        self.checkpoints.get(id).ok_or_else(|| no_checkpoint(id))
    }
}
