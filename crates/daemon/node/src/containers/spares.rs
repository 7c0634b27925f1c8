//! Finds the nodes that have an image, and gives it to a further one. See docs/design/containers.md#failover.

use super::{Containers, failed};
use dunlin_cluster::services::{is_open, spare_for};
use dunlin_images::store::Store;
use dunlin_peers::failure::{failure, unreachable};
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::Slot;
use dunlin_storage::volumes::FETCHED_WITHIN;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Asks a node for the ids of its images.
#[derive(Debug, Serialize, Deserialize)]
struct ListImages;

request!(ListImages, "list-images", Vec<String>);

/// Has a node fetch the image with this id from any other.
#[derive(Debug, Serialize, Deserialize)]
struct ObtainImage(String);

request!(ObtainImage, "obtain-image", ());

/// The nodes that have each image, by its id.
pub type Holders = BTreeMap<String, BTreeSet<Slot>>;

impl Containers {
    pub(super) fn serve_spares(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ListImages| this.images());
        handlers.add(self, |this, _, ObtainImage(id)| this.obtain(&id));
    }

    fn images(&self) -> Result<Vec<String>, Failure> {
        let all = Store::open(self.store()).and_then(|it| it.list());
        Ok(all.map_err(failed)?.into_iter().map(|it| it.id).collect())
    }

    /// Asks the living nodes.
    pub fn holders(&self) -> Holders {
        let (peers, mut all) = (&self.tasks.peers, Holders::new());
        let others = peers.ask_others(&ListImages, LOOK_WITHIN).into_iter();
        let answers = others.map(|(node, answer)| (node, answer.ok()));
        for (node, images) in answers.chain([(peers.own(), self.images().ok())]) {
            for id in images.into_iter().flatten() {
                all.entry(id).or_default().insert(node);
            }
        }
        all
    }

    /// Fetches the image with this id, unless this node has it.
    pub fn obtain(&self, id: &str) -> Result<(), Failure> {
        if self.image(id).is_ok() {
            return Ok(());
        }
        let message = format!("no living node has the image {id:.12}");
        let mut why = failure(
            FailureKind::Other,
            message,
            Some("give `dunlin images pull` with its name"),
        );
        for holder in self.holders().remove(id).unwrap_or_default() {
            match self.volumes.fetch_image(id, holder) {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => {}
                Err(error) => why = failed(error),
            }
        }
        Err(why)
    }

    /// Has further nodes fetch an image, until two that take programs in have it. The `heirs` get it in any case.
    pub fn add_spare(&self, id: &str, heirs: &BTreeSet<Slot>, holders: &Holders) -> Result<(), Failure> {
        let (peers, table) = (&self.tasks.peers, self.tasks.peers.members.table());
        let mut has_it = holders.get(id).cloned().unwrap_or_default();
        has_it.retain(|it| is_open(&table, *it));
        let (mut refusing, mut result) = (BTreeSet::new(), Ok(()));
        let next = |has_it: &BTreeSet<Slot>, refusing: &BTreeSet<Slot>| {
            let lacks_it = |heir: &Slot| is_open(&table, *heir) && !has_it.contains(heir) && !refusing.contains(heir);
            heirs
                .iter()
                .copied()
                .find(lacks_it)
                .or_else(|| spare_for(&table, has_it, refusing))
        };
        while let Some(node) = next(&has_it, &refusing) {
            result = peers.ask_within(node, &ObtainImage(id.into()), FETCHED_WITHIN);
            if result.is_ok() { &mut has_it } else { &mut refusing }.insert(node);
        }
        result.map_err(|error| unreachable(&error))
    }
}
