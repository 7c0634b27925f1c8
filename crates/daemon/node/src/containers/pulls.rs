//! Keeps the last pull of each image's name in the register, and gives this node that image.

use super::Containers;
use dunlin_cluster::images::next_pull;
use dunlin_cluster::register::Amendment;
use dunlin_peers::events::unix_ms;
use dunlin_peers::failure::invalid;
use dunlin_proto::control::Failure;

/// A host, a repository and a tag have no more together.
const MAX_NAME_BYTES: usize = 512;

impl Containers {
    /// Makes the image with this id, which this node has just pulled, the cluster's image of that name.
    pub fn note_pull(&self, name: String, id: &str) -> Result<(), Failure> {
        if name.len() > MAX_NAME_BYTES {
            return invalid(
                "the name of the image is too long",
                "give it a shorter one in its registry",
            );
        }
        let (_, image) = self.image(id).map_err(super::failed)?;
        let table = self.tasks.peers.members.table();
        let pull = next_pull(&table.register, &name, image.id, unix_ms() as i64);
        self.tasks.consensus.amend(Amendment::Pulled(name, pull))
    }

    /// The id of the image that was pulled last under a name. This node has that image afterwards, if a living node has it.
    pub fn last_pull(&self, name: &str) -> Option<String> {
        let id = self.tasks.peers.members.table().register.images.get(name)?.id.clone();
        if let Err(why) = self.obtain(&id) {
            tracing::info!(why = why.message, name, "the registry must give the image again");
        }
        Some(id)
    }
}
