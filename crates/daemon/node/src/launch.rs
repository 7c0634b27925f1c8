//! What the start of a program needs, as the register keeps it for a service.

use dunlin_nest::Bounds;
use dunlin_proto::control::RunSpec;
use dunlin_proto::form;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_proto::peer::Starter;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;

/// A program, and for whom it is started. The register keeps this for each service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Launch {
    /// Its user.
    pub starter: Starter,
    /// The limits and priorities of its caller.
    pub bounds: Bounds,
    /// What is started.
    pub spec: RunSpec,
    /// Whether root has started it, perhaps as another user.
    #[serde(default)]
    pub is_by_root: bool,
}

impl Launch {
    /// The user who must be allowed to use its volumes.
    pub fn volume_user(&self) -> u32 {
        if self.is_by_root { 0 } else { self.starter.uid }
    }
}

impl dunlin_nest::Record for Launch {
    const KIND: &'static str = "launch";
    const VERSION: u16 = 3;
}

/// Reads [`Service::launch`](dunlin_proto::register::Service::launch).
pub fn decode(digits: &str) -> io::Result<Launch> {
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    form::decode(&bytes.ok_or(io::ErrorKind::InvalidData)?).map(|(_, launch): (u16, Launch)| launch)
}

/// The nodes with a current copy of a run's mirrors. Its next start is on one of them, and must not wait for an image.
pub fn mirror_nodes(spec: &RunSpec, table: &Members) -> BTreeSet<Slot> {
    let volumes = spec.volumes.iter().filter_map(|path| table.register.volumes.get(path));
    let copies = volumes.filter_map(|volume| Some([Some(volume.owner), volume.mirror.as_ref()?.standby]));
    copies.flatten().flatten().collect()
}
