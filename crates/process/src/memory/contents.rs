//! The content of a file or of shared memory that travels.
//!
//! All of it is sent with the plan, while the program runs. The freeze sends only what has changed since.

use dunlin_sys::procfs::memory_available;
use dunlin_sys::stall::Turns;
use rustix::fs::{FallocateFlags, OFlags, SeekFrom, fallocate, fcntl_getfl, fcntl_setfl, seek};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::thread::{self, ThreadId};

/// A part of a file between two holes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Where the part begins in the file.
    pub offset: u64,
    /// The content.
    #[serde(with = "dunlin_proto::bytes")]
    pub bytes: Vec<u8>,
}

/// What has changed in a file since the plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The parts that became holes, as offset and length in bytes.
    pub holes: Vec<(u64, u64)>,
    /// The parts with new content.
    pub extents: Vec<Extent>,
}

impl Changes {
    /// Whether it has neither holes nor bytes.
    pub fn is_empty(&self) -> bool {
        self.holes.is_empty() && self.extents.is_empty()
    }
}

/// The content of shared memory, or its changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    /// All of the content. The rest is holes.
    Whole(Vec<Extent>),
    /// The changes since the plan.
    Changed(Changes),
}

/// So many bytes of one file can always travel. No more may change during a move.
pub const MAX_BYTES: u64 = 256 << 20;
/// The unit in which content is read and compared, in bytes.
const BLOCK: u64 = 64 << 10;

/// Reads the content of a file of `length` bytes without its holes. `None` if it is too large.
pub fn read(file: impl AsFd, length: u64) -> io::Result<Option<Vec<Extent>>> {
    read_within(file, length, MAX_BYTES)
}

/// Like [`read`], for a file of any size that this node has room to copy.
pub(crate) fn read_large(file: impl AsFd, length: u64) -> io::Result<Option<Vec<Extent>>> {
    /// Two moves must not count on the same free memory.
    static READING: Turns<ThreadId> = Turns::new();
    let _reading = READING.take(thread::current().id())?;
    let machine = rustix::system::sysinfo();
    let reserve = machine.totalram * u64::from(machine.mem_unit) / 4;
    // A file that is first seen in the freeze is copied three times.
    read_within(
        file,
        length,
        memory_available().unwrap_or(0).saturating_sub(reserve) / 3,
    )
}

fn read_within(file: impl AsFd, length: u64, most_bytes: u64) -> io::Result<Option<Vec<Extent>>> {
    let Some(parts) = parts(&file, length, most_bytes)? else {
        return Ok(None);
    };
    let read = |(offset, length): &(u64, u64)| {
        let mut bytes = vec![0; *length as usize];
        read_at(&file, &mut bytes, *offset)?;
        let offset = *offset;
        Ok(Extent { offset, bytes })
    };
    parts.iter().map(read).collect::<io::Result<_>>().map(Some)
}

/// Compares the content of a file with an earlier one. Returns the parts that became holes, and those with new content.
/// `None` if too much has changed.
pub fn compare(file: impl AsFd, length: u64, before: &[Extent]) -> io::Result<Option<Changes>> {
    let Some(parts) = parts(&file, length, bytes_of(before) + MAX_BYTES)? else {
        return Ok(None);
    };
    let mut extents: Vec<Extent> = Vec::new();
    let (mut block, mut changed) = (vec![0; BLOCK as usize], 0);
    for (start, length) in &parts {
        for offset in (*start..start + length).step_by(BLOCK as usize) {
            let block = &mut block[..(start + length - offset).min(BLOCK) as usize];
            read_at(&file, block, offset)?;
            if bytes_at(before, offset, block.len()) == Some(block) {
                continue;
            }
            changed += block.len() as u64;
            if changed > MAX_BYTES {
                return Ok(None);
            }
            match extents.last_mut() {
                Some(last) if last.offset + last.bytes.len() as u64 == offset => last.bytes.extend_from_slice(block),
                _ => extents.push(Extent {
                    offset,
                    bytes: block.to_vec(),
                }),
            }
        }
    }
    let holes = before.iter().flat_map(|extent| {
        let (start, end) = (extent.offset, extent.offset + extent.bytes.len() as u64);
        without(start, end.min(length), &parts)
    });
    Ok(Some(Changes {
        holes: holes.collect(),
        extents,
    }))
}

pub(crate) fn bytes_of(extents: &[Extent]) -> u64 {
    extents.iter().map(|extent| extent.bytes.len() as u64).sum()
}

/// Adds content to a file.
pub(crate) fn add(file: &File, extent: &Extent) -> io::Result<()> {
    without_flags(file, || file.write_all_at(&extent.bytes, extent.offset))
}

/// Replaces the content of a file, which gets `length` bytes.
pub fn write(file: &File, length: u64, extents: &[Extent]) -> io::Result<()> {
    without_flags(file, || {
        file.set_len(0)?;
        file.set_len(length)?;
        fill(file, extents)
    })
}

/// Changes the content of a file, which gets `length` bytes.
pub(crate) fn change(file: &File, length: u64, changes: &Changes) -> io::Result<()> {
    without_flags(file, || {
        punch(file, &changes.holes)?;
        file.set_len(length)?;
        fill(file, &changes.extents)
    })
}

/// Writes the content to shared memory, whose length never changes.
pub fn write_memory(memory: &File, contents: &Contents) -> io::Result<()> {
    match contents {
        Contents::Whole(extents) => {
            punch(memory, &[(0, memory.metadata()?.len())])?;
            fill(memory, extents)
        }
        Contents::Changed(changes) => {
            punch(memory, &changes.holes)?;
            fill(memory, &changes.extents)
        }
    }
}

/// The program may already have this description. With O_APPEND or O_DIRECT, writes would go to wrong places or fail, so this
/// removes the flags meanwhile.
fn without_flags(file: &File, write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let flags = fcntl_getfl(file)?;
    fcntl_setfl(file, OFlags::empty())?;
    write()?;
    Ok(fcntl_setfl(file, flags)?)
}

fn fill(file: &File, extents: &[Extent]) -> io::Result<()> {
    let mut all = extents.iter();
    all.try_for_each(|extent| file.write_all_at(&extent.bytes, extent.offset))
}

fn punch(file: &File, holes: &[(u64, u64)]) -> io::Result<()> {
    let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    holes
        .iter()
        .try_for_each(|(offset, length)| Ok(fallocate(file, how, *offset, *length)?))
}

/// The parts of a file that are not holes, as offset and length. `None` if they are too large.
fn parts(file: &impl AsFd, length: u64, most_bytes: u64) -> io::Result<Option<Vec<(u64, u64)>>> {
    let (mut parts, mut at, mut total) = (Vec::new(), 0, 0);
    while at < length {
        let offset = match seek(file, SeekFrom::Data(at)) {
            Ok(offset) => offset,
            Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        at = seek(file, SeekFrom::Hole(offset))?.min(length);
        total += at.saturating_sub(offset);
        if total > most_bytes {
            return Ok(None);
        }
        if at > offset {
            parts.push((offset, at - offset));
        }
    }
    Ok(Some(parts))
}

/// Reads a part of a file. Behind its end are zeros, because a running program may shorten it.
fn read_at(file: &impl AsFd, bytes: &mut [u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        match rustix::io::pread(file, &mut bytes[done..], offset + done as u64)? {
            0 => break,
            some => done += some,
        }
    }
    bytes[done..].fill(0);
    Ok(())
}

/// The bytes of a part of the content. `None` if not all of them are in one extent.
fn bytes_at(extents: &[Extent], offset: u64, length: usize) -> Option<&[u8]> {
    let at = extents
        .partition_point(|extent| extent.offset <= offset)
        .checked_sub(1)?;
    let from = (offset - extents[at].offset) as usize;
    extents[at].bytes.get(from..from + length)
}

/// What remains of a range without the `parts`, as offset and length. The parts are in order.
fn without(mut start: u64, end: u64, parts: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let mut rest = Vec::new();
    let first = parts.partition_point(|(offset, length)| offset + length <= start);
    for (offset, length) in parts[first..].iter().take_while(|(offset, _)| *offset < end) {
        if *offset > start && start < end {
            rest.push((start, end.min(*offset) - start));
        }
        start = start.max(offset + length);
    }
    if start < end {
        rest.push((start, end - start));
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    fn sparse() -> File {
        File::from(rustix::fs::memfd_create("sparse", rustix::fs::MemfdFlags::CLOEXEC).unwrap())
    }

    #[test]
    fn holes_neither_travel_nor_are_filled() {
        let (one, other) = (sparse(), sparse());
        one.write_all_at(b"begin", 0).unwrap();
        one.write_all_at(b"middle", 3 << 30).unwrap();
        one.set_len(5 << 30).unwrap();
        let found = read(&one, 5 << 30).unwrap().unwrap();
        assert!(found.iter().map(|extent| extent.bytes.len()).sum::<usize>() < 4 << 20);
        write(&other, 5 << 30, &found).unwrap();
        let mut bytes = [0; 6];
        other.read_exact_at(&mut bytes, 3 << 30).unwrap();
        assert_eq!((&bytes, other.metadata().unwrap().len()), (b"middle", 5 << 30));
        assert!(other.metadata().unwrap().blocks() * 512 < 8 << 20);
    }

    #[test]
    fn only_changes_travel_in_the_freeze() {
        const MIB: u64 = 1 << 20;
        let (one, other) = (sparse(), sparse());
        one.write_all_at(&vec![1; 16 << 20], 0).unwrap();
        let before = read(&one, 16 * MIB).unwrap().unwrap();
        write(&other, 16 * MIB, &before).unwrap();

        // A changed byte, a hole, a shortened end, and new content behind a new hole.
        one.write_all_at(b"x", 5 * MIB + 7).unwrap();
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&one, punch, 8 * MIB, 2 * MIB).unwrap();
        one.set_len(12 * MIB).unwrap();
        one.set_len(20 * MIB).unwrap();
        one.write_all_at(b"end", 19 * MIB).unwrap();

        let changed = compare(&one, 20 * MIB, &before).unwrap().unwrap();
        assert!(changed.extents.iter().map(|extent| extent.bytes.len()).sum::<usize>() < 3 << 20);
        change(&other, 20 * MIB, &changed).unwrap();
        let all = |file: &File| {
            let mut bytes = vec![0; 20 << 20];
            file.read_exact_at(&mut bytes, 0).unwrap();
            bytes
        };
        assert!(all(&one) == all(&other));
        assert_eq!(one.metadata().unwrap().blocks(), other.metadata().unwrap().blocks());
    }
}
