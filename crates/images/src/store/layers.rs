//! Passes an image from one store to another. Only the layers travel that no image there has.

use super::{Store, WORK, remove_all};
use crate::pull;
use crate::settings::HealthCheck;
use crate::stored::{BLOBS, Image, LAYOUT, is_digest};
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;

const PIECE_BYTES: u64 = 512 << 10;

/// What another store needs to fetch an image.
#[derive(Debug, Serialize, Deserialize)]
pub struct Packed {
    names: BTreeSet<String>,
    index: String,
    /// The size of its manifest, its configuration and each layer, by their digests.
    blobs: BTreeMap<String, u64>,
    /// See [`Image::health_check`], whose JSON this is.
    #[serde(default)]
    health_check: Option<String>,
}

fn checked(digest: &str) -> io::Result<&str> {
    is_digest(digest)
        .then_some(digest)
        .ok_or_else(|| io::Error::other("a digest is not of SHA-256"))
}

impl Store {
    /// The directory of the image with this id.
    pub(crate) fn directory(&self, id: &str) -> io::Result<PathBuf> {
        Ok(self.0.join(checked(id)?))
    }

    pub(super) fn blob(&self, id: &str, digest: &str) -> io::Result<PathBuf> {
        Ok(self.directory(id)?.join(LAYOUT).join(BLOBS).join(checked(digest)?))
    }

    /// `None` if it has no image with this id.
    pub fn packed(&self, id: &str) -> io::Result<Option<Packed>> {
        let Some(Image {
            id,
            names,
            health_check,
            ..
        }) = self.find(id)?
        else {
            return Ok(None);
        };
        let (layout, mut blobs) = (self.0.join(id).join(LAYOUT), BTreeMap::new());
        for entry in fs::read_dir(layout.join(BLOBS))? {
            let entry = entry?;
            blobs.insert(entry.file_name().to_string_lossy().into(), entry.metadata()?.len());
        }
        Ok(Some(Packed {
            names,
            index: fs::read_to_string(layout.join("index.json"))?,
            blobs,
            health_check: health_check.map(|it| serde_json::to_string(&it)).transpose()?,
        }))
    }

    /// The next piece of a blob of the image with this id.
    pub fn piece(&self, id: &str, digest: &str, offset: u64) -> io::Result<Vec<u8>> {
        let (mut file, mut piece) = (File::open(self.blob(id, digest)?)?, Vec::new());
        file.seek(SeekFrom::Start(offset))?;
        file.take(PIECE_BYTES).read_to_end(&mut piece).map(|_| piece)
    }

    /// Adds the image of another store, with all checks of a pull. `piece` asks that store. The image keeps the names that are
    /// free here. Also returns how many bytes have come.
    pub fn fetch(
        &self,
        id: &str,
        packed: &Packed,
        piece: impl Fn(&str, u64) -> io::Result<Vec<u8>>,
    ) -> io::Result<(Image, u64)> {
        let (lock, work) = (self.lock(FlockOperation::LockExclusive)?, self.0.join(WORK));
        let add = || {
            let (others, source, mut fetched) = (self.list()?, work.join("fetched"), 0);
            fs::create_dir_all(source.join(BLOBS))?;
            fs::write(source.join("index.json"), &packed.index)?;
            for (digest, size) in &packed.blobs {
                let path = source.join(BLOBS).join(checked(digest)?);
                if others.iter().any(|other| {
                    self.blob(&other.id, digest)
                        .and_then(|it| fs::hard_link(it, &path))
                        .is_ok()
                }) {
                    continue;
                }
                let disk = rustix::fs::statvfs(&source)?;
                // The pull copies and unpacks the layer.
                if *size > disk.f_bavail.saturating_mul(disk.f_frsize) / 3 {
                    return Err(io::Error::other(format!(
                        "the disk has no room for a layer of {} MiB",
                        size >> 20
                    )));
                }
                let mut file = File::create_new(path)?;
                for offset in (0..*size).step_by(PIECE_BYTES as usize) {
                    file.write_all(
                        &Some(piece(digest, offset)?)
                            .filter(|it| it.len() as u64 == PIECE_BYTES.min(size - offset))
                            .ok_or(io::ErrorKind::UnexpectedEof)?,
                    )?;
                }
                fetched += size;
            }
            let reference = format!("oci:{}:image", source.display());
            let pulled =
                dunlin_sys::stall::apart([lock.as_fd()], |[lock]| pull::pull(&reference, &work, &lock.into()))?;
            let mut image = Some(pulled)
                .filter(|it| it.id == id)
                .ok_or_else(|| io::Error::other("another image has come"))?;
            let health_check = packed.health_check.as_deref().map(serde_json::from_str::<HealthCheck>);
            image.health_check = health_check.transpose()?.or(image.health_check);
            image.names = packed
                .names
                .iter()
                .filter(|name| others.iter().all(|it| !it.names.contains(*name)))
                .cloned()
                .collect();
            remove_all(&source)?;
            self.add(&image, &lock).map(|()| (image, fetched))
        };
        let added = add();
        remove_all(&work).and(added)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_must_fit_the_disk_and_have_its_size() {
        let (path, digest) = (
            std::env::temp_dir().join(format!("dunlin-layers-{}", std::process::id())),
            "a".repeat(64),
        );
        let store = Store::open(path.clone()).unwrap();
        for (size, why) in [(u64::MAX, "no room"), (9, "unexpected end")] {
            let packed = Packed {
                names: BTreeSet::new(),
                index: String::new(),
                blobs: [(digest.clone(), size)].into(),
                health_check: None,
            };
            let error = store.fetch(&digest, &packed, |_, _| Ok(vec![0; 10])).unwrap_err();
            assert!(error.to_string().contains(why), "{error}");
        }
        fs::remove_dir(path).unwrap();
    }
}
