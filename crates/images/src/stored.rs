//! The JSON files beside an image and a container.

use crate::settings::{HealthCheck, Process};
use dunlin_proto::problem::Problem;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

/// The version of the files of images and layers, and of the containers that release 0.2.0 has made.
pub(crate) const FIRST_VERSION: u64 = 1;
/// That of other containers.
pub(crate) const VERSION: u64 = 2;
/// Registries limit a manifest to this size.
const MAX_BYTES: u64 = 4 << 20;

/// The directory with the files of an image or a container.
pub(crate) const ROOT: &str = "rootfs";
/// Beside that of an image: its OCI layout, and the directory of the layers in that.
pub(crate) const LAYOUT: &str = "layout";
pub(crate) const BLOBS: &str = "blobs/sha256";

/// An image in the store.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Image {
    /// The SHA-256 of its configuration, in hexadecimal digits.
    pub id: String,
    /// The [full names](crate::names::full) that have led to it last.
    pub names: BTreeSet<String>,
    /// The size of its layers.
    pub packed_bytes: u64,
    /// The conversion of Docker's format drops this from the configuration.
    #[serde(default)]
    pub(crate) health_check: Option<HealthCheck>,
    /// Only release 0.2.0 reads these two. It has stored a wrong HOME, so a container gets both from the configuration.
    pub(crate) entry_point: Vec<String>,
    pub(crate) process: Process,
}

pub(crate) fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|it| it.is_ascii_hexdigit())
}

pub(crate) fn read_json(path: &Path) -> io::Result<Value> {
    let read = || {
        Ok(serde_json::from_reader(io::BufReader::new(
            File::open(path)?.take(MAX_BYTES),
        ))?)
    };
    read().map_err(|error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    match read_json(path)? {
        value if value["version"] == FIRST_VERSION || value["version"] == VERSION => Ok(serde_json::from_value(value)?),
        _ => Err(io::Error::other(Problem::new(
            format!("{} is of a later dunlin", path.display()),
            "upgrade this node",
        ))),
    }
}

pub(crate) fn write(path: &Path, version: u64, content: &impl Serialize) -> io::Result<()> {
    let (mut value, new) = (serde_json::to_value(content)?, path.with_extension("new"));
    value["version"] = version.into();
    let mut file = File::create(&new)?;
    file.write_all(value.to_string().as_bytes())?;
    file.sync_all()?;
    fs::rename(new, path)
}
