//! Exports and imports a restore point: an [envelope](dunlin_archive::envelope) with its root, and then its packs as they are.

use super::{Point, RestorePoints, Series};
use crate::checkpoints::decode_root;
use dunlin_archive::envelope::{Envelope, seal};
use dunlin_peers::failure::{failure, invalid, log};
use dunlin_proto::control::{CheckpointRow, Failure, FailureKind, Passphrase};
use dunlin_proto::form;
use dunlin_proto::ids::{MoveId, Slot};
use std::io::{self, Read, Write};

fn not_imported(why: impl std::fmt::Display) -> Failure {
    let hint = "give the whole output of `dunlin checkpoints export`";
    failure(FailureKind::Other, format!("nothing is imported: {why}"), Some(hint))
}

impl RestorePoints {
    /// Writes the point that a node has.
    pub fn export(
        &self,
        (id, from): (MoveId, Slot),
        passphrase: &Passphrase,
        to: &mut dyn Write,
    ) -> Result<(), Failure> {
        let point = self.read_root(id, from)?;
        if point.program.is_none() {
            return invalid(
                format!("checkpoint {id} is from before the start of its job"),
                "wait for the next one",
            );
        }
        let mut write = || {
            to.write_all(&seal(&form::encode(&point)?, &passphrase.0)?)?;
            point.packs.iter().try_for_each(|pack| self.read_pack(pack, from, to))
        };
        write().map_err(|error| {
            failure(
                FailureKind::Other,
                format!("checkpoint {id} is not exported: {error}"),
                None,
            )
        })
    }

    /// Stores an export on this node, if all of it is whole.
    pub fn import(&self, passphrase: &Passphrase, mut from: impl Read) -> Result<CheckpointRow, Failure> {
        let Some(root) = Envelope::read(&mut from).map_err(not_imported)?.open(&passphrase.0) else {
            let message = "nothing is imported: the passphrase is wrong, or the export was changed";
            return Err(failure(FailureKind::Other, message, None));
        };
        let mut point: Point = decode_root(&root).map_err(not_imported)?;
        // Otherwise the end of its job, or a later checkpoint of its run, would delete it again.
        point.series = Series::Run(point.id.nonce);
        let modulus = self.tasks.config.modulus;
        if point.modulus != modulus {
            let message = format!(
                "its PIDs are those of the modulus {}, and this cluster has {modulus}",
                point.modulus
            );
            return invalid(message, "import it into a cluster with that modulus");
        }
        if self.has(point.id) {
            let message = format!("{} has checkpoint {} already", self.tasks.config.name, point.id);
            return invalid(message, "`dunlin checkpoints rm` deletes it");
        }
        let received = self.receive(point, |pack, file| {
            let mut part = from.by_ref().take(pack.bytes);
            let copied = io::copy(&mut part, file.unwrap_or(&mut io::sink()))?;
            (copied == pack.bytes)
                .then_some(())
                .ok_or_else(|| io::Error::other("it is cut off"))
        });
        let point = received.map_err(not_imported)?;
        if let Err(why) = self.open_checked(&point) {
            log("deleting a damaged import", self.remove(point.id));
            return Err(not_imported(why.message));
        }
        Ok(point.row(&self.tasks.config.name))
    }
}
