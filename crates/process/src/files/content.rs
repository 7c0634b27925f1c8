//! Compares the content of files that have the same size on two nodes, but another modification time.
//!
//! The nodes hash such a file while the program runs, and the destination keeps the verdict. So the freeze reads no
//! content. A hash or a verdict holds until the file's change time (ctime) moves, which no user can set.

use crate::files::FileRef;
use dunlin_sys::mutex::lock;
use rustix::fs::{Stat, fstat};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The most hashes, and the most verdicts, that are kept.
const MAX_KEPT: usize = 4096;
const BLOCK_BYTES: usize = 256 << 10;

/// One state of a file of this node: device, inode, size, and change time.
type Stamp = (u64, u64, i64, (i64, u64));

/// The hashes of this node's files. One that is not finished goes on at the next call.
static HASHES: Mutex<BTreeMap<Stamp, blake3::Hasher>> = Mutex::new(BTreeMap::new());
/// Whether a file of a peer has the content of a file of this node.
static VERDICTS: Mutex<BTreeMap<(Stamp, FileRef), bool>> = Mutex::new(BTreeMap::new());

/// The BLAKE3 hash of a file's content.
pub type Hash = [u8; 32];

fn stamp(stat: &Stat) -> Stamp {
    let changed = (stat.st_ctime, stat.st_ctime_nsec);
    (stat.st_dev, stat.st_ino, stat.st_size, changed)
}

fn keep<K: Ord, V>(table: &Mutex<BTreeMap<K, V>>, key: K, value: V) {
    let mut table = lock(table);
    if table.len() >= MAX_KEPT {
        table.clear();
    }
    table.insert(key, value);
}

/// Hashes a file for at most `patience`. `None` if that was not enough, or if the file has changed meanwhile.
pub fn hash(file: &OwnedFd, patience: Duration) -> io::Result<Option<Hash>> {
    Ok(hash_state(file, patience)?.map(|(_, hash)| hash))
}

fn hash_state(file: &OwnedFd, patience: Duration) -> io::Result<Option<(Stamp, Hash)>> {
    let (began, stat) = (Instant::now(), fstat(file)?);
    let state = stamp(&stat);
    let mut hasher = lock(&HASHES).get(&state).cloned().unwrap_or_default();
    let mut block = vec![0; BLOCK_BYTES];
    let is_whole = loop {
        let length = rustix::io::pread(file, &mut block[..], hasher.count())?;
        hasher.update(&block[..length]);
        if length == 0 || began.elapsed() > patience {
            break length == 0;
        }
    };
    if stamp(&fstat(file)?) != state {
        return Ok(None);
    }
    let hash = *hasher.finalize().as_bytes();
    keep(&HASHES, state, hasher);
    Ok(is_whole.then_some((state, hash)))
}

/// Compares `own` with a peer's file that has this hash, and keeps the verdict. `None` as for [`hash`].
pub fn compare(own: &OwnedFd, theirs: &FileRef, hash: &Hash, patience: Duration) -> io::Result<Option<bool>> {
    Ok(hash_state(own, patience)?.map(|(state, own)| {
        keep(&VERDICTS, (state, theirs.clone()), own == *hash);
        own == *hash
    }))
}

/// Whether the files have the same content. `None` if they were not compared.
pub(super) fn verdict(own: &Stat, theirs: &FileRef) -> Option<bool> {
    lock(&VERDICTS).get(&(stamp(own), theirs.clone())).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{MemfdFlags, memfd_create};

    #[test]
    fn a_hash_goes_on_where_its_time_ran_out() {
        let (file, bytes) = (
            memfd_create("large", MemfdFlags::CLOEXEC).unwrap(),
            vec![7; 3 * BLOCK_BYTES],
        );
        assert_eq!(rustix::io::write(&file, &bytes), Ok(bytes.len()));
        let calls: Vec<_> = (0..4).map(|_| hash(&file, Duration::ZERO).unwrap()).collect();
        assert_eq!(calls, [None, None, None, Some(*blake3::hash(&bytes).as_bytes())]);
    }
}
