//! The lasting secret from which the key of each file is derived.

use crate::SALT_BYTES;
use aws_lc_rs::aead::{AES_256_GCM, LessSafeKey, Nonce, UnboundKey};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

const KEY_BYTES: usize = 32;

/// That secret.
#[derive(Clone)]
pub struct Key(pub [u8; KEY_BYTES]);

impl Key {
    /// A new one.
    pub fn random() -> io::Result<Key> {
        random().map(Key)
    }

    /// Reads it from a file.
    pub fn read(path: &Path) -> io::Result<Key> {
        let bytes = fs::read(path).map_err(|error| about(path, &error))?;
        let key = bytes
            .try_into()
            .map_err(|_| about(path, &io::Error::other("it is no key")))?;
        Ok(Key(key))
    }

    /// The same, but makes a missing one. It is on the disk when this returns. Only one thread may call this at a time.
    pub fn read_or_make(path: &Path) -> io::Result<Key> {
        if !path.try_exists()? {
            make(path).map_err(|error| about(path, &error))?;
        }
        Key::read(path)
    }

    pub(crate) fn of_file(&self, salt: &[u8; SALT_BYTES]) -> LessSafeKey {
        let key = blake3::keyed_hash(&self.0, salt);
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_bytes()).expect("a hash is as long as a key"))
    }
}

fn make(path: &Path) -> io::Result<()> {
    let unfinished = path.with_extension("new");
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&unfinished)?;
    file.write_all(&random::<KEY_BYTES>()?)?;
    file.sync_all()?;
    fs::rename(&unfinished, path)?;
    path.parent()
        .map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

fn about(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

pub(crate) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| io::Error::other("the kernel gives no random bytes"))?;
    Ok(bytes)
}

/// No two blocks of a file have the same offset.
pub(crate) fn nonce_at(offset: u64) -> Nonce {
    let mut nonce = [0; aws_lc_rs::aead::NONCE_LEN];
    nonce[..size_of::<u64>()].copy_from_slice(&offset.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}
