//! The files from which the pages of a restore point are served.

use dunlin_archive::{Key, PackNumber, Reader};
use dunlin_proto::ids::{ImageId, MoveId};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::sync::Arc;

/// A file with pages, which later checkpoints may need too.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Pack {
    pub(crate) number: PackNumber,
    /// That of the checkpoint which has written it.
    pub(crate) id: MoveId,
    pub(crate) key: [u8; 32],
    pub(crate) bytes: u64,
}

impl Pack {
    pub(crate) fn open(&self, file: File) -> io::Result<(PackNumber, Arc<Reader>)> {
        Ok((self.number, Arc::new(Reader::open(file, &Key(self.key))?.0)))
    }
}

impl std::fmt::Debug for Pack {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(to, "pack {}", self.id)
    }
}

/// The id that a stored image has in one restore.
pub(crate) fn image_in_restore(restore: MoveId, stored: ImageId) -> ImageId {
    ImageId {
        holder: restore.source,
        nonce: stored.nonce ^ restore.nonce,
    }
}
