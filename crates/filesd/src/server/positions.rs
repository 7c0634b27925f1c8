//! The offsets in the directories of a volume: those of the view, and those that a program has got without it.

use rustix::fs::{self, RawDir, SeekFrom};
use rustix::io::{Errno, Result};
use std::collections::BTreeSet;
use std::mem::MaybeUninit;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;

/// The offset after `.` and `..`.
pub(super) const DOTS: u64 = 2;
/// The offsets after other names. Any further offset is one that the directory's own file system has given to its end.
const HASHES: RangeInclusive<u64> = 1 << 32..=(u64::MAX >> 2) + DOTS + 1;

pub(super) fn offset_after(name: &[u8]) -> u64 {
    if let b"." | b".." = name {
        return name.len() as u64;
    }
    let hash = blake3::hash(name);
    ((u64::from_le_bytes(std::array::from_fn(|i| hash.as_bytes()[i])) >> 2) + DOTS + 1).max(*HASHES.start())
}

/// What a program has yet to read of a directory that it began to list without the view, in another order.
pub struct Unlisted {
    /// The offset that the directory's own file system has given to the program.
    pub offset: u64,
    /// The view's offsets after the missing names.
    pub names: BTreeSet<u64>,
}

impl Unlisted {
    /// The program must be stopped. `None` if the offset means the same to the view: the start, or the end.
    pub fn of(directory: &OwnedFd) -> Result<Option<Unlisted>> {
        let (offset, mut names) = (fs::tell(directory)?, BTreeSet::new());
        if offset == 0 {
            return Ok(None);
        }
        let mut room = vec![MaybeUninit::uninit(); 32 << 10];
        let (mut entries, mut failure) = (RawDir::new(directory, &mut room), None);
        while let Some(entry) = entries.next().filter(|_| failure.is_none()) {
            match entry {
                Ok(it) => drop(names.insert(offset_after(it.file_name().to_bytes()))),
                Err(error) => failure = Some(error),
            }
        }
        fs::seek(directory, SeekFrom::Start(offset))?;
        // A deleted directory gives ENOENT.
        failure.filter(|it| *it != Errno::NOENT).map_or(Ok(()), Err)?;
        Ok((!names.is_empty() || !is_native_end(offset)).then_some(Unlisted { offset, names }))
    }
}

pub(super) fn is_native_end(offset: u64) -> bool {
    offset > DOTS && !HASHES.contains(&offset)
}
