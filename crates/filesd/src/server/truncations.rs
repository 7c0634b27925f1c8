//! Finds a truncate(2) that has had no event, because the file's watch was muted for a write.

use super::table::stat_of;
use rustix::io::{Result, pread};
use std::os::fd::OwnedFd;

/// What a file was like before a write.
pub(super) struct BeforeWrite<'a> {
    file: &'a OwnedFd,
    size: u64,
    start: u64,
    /// Only a write that reaches the end of the file needs one.
    witness: Option<Vec<u8>>,
}

impl<'a> BeforeWrite<'a> {
    /// The write appends without an `offset`.
    pub fn read(file: &'a OwnedFd, offset: Option<u64>, length: usize) -> Result<Self> {
        let size = stat_of(file)?.stx_size;
        let start = offset.unwrap_or(size);
        let reaches_end = start.saturating_add(length as u64) >= size;
        let witness = reaches_end.then(|| witness(file, start.min(size))).flatten();
        Ok(BeforeWrite {
            file,
            size,
            start,
            witness,
        })
    }

    /// The size shows a truncation, unless the write has made the file grow again.
    pub fn rules_out_truncation(&self, written: usize) -> bool {
        let end = self.start.saturating_add(written as u64);
        let has_same_witness =
            || self.witness.is_some() && self.witness == witness(self.file, self.start.min(self.size));
        stat_of(self.file).is_ok_and(|now| now.stx_size == self.size.max(end))
            && (end < self.size || has_same_witness())
    }
}

/// Bytes that differ after any truncation that has erased something before `end`. `None` if there are only zeros nearby.
fn witness(file: &OwnedFd, end: u64) -> Option<Vec<u8>> {
    let start = end.saturating_sub(dunlin_sys::PAGE);
    let mut bytes = vec![0; (end - start) as usize];
    pread(file, &mut bytes[..], start).ok()?;
    (start == 0 || bytes.iter().any(|it| *it != 0)).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{MemfdFlags, memfd_create};
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    const SIZE: usize = 10_000;
    const LENGTH: usize = 100;
    const OFFSETS: [Option<u64>; 7] = [
        None,
        Some(0),
        Some(5000),
        Some(9899),
        Some(9900),
        Some(9950),
        Some(20_000),
    ];

    /// Writes between two truncations. Returns the content, and whether a truncation was ruled out.
    fn write(content: &[u8], offset: Option<u64>, [early, late]: [Option<u64>; 2]) -> (Vec<u8>, bool) {
        let descriptor = memfd_create("written", MemfdFlags::CLOEXEC).unwrap();
        let file = File::from(descriptor.try_clone().unwrap());
        let size = || file.metadata().unwrap().len();
        file.write_all_at(content, 0).unwrap();
        let before = BeforeWrite::read(&descriptor, offset, LENGTH).unwrap();
        file.set_len(early.unwrap_or_else(size)).unwrap();
        file.write_all_at(&[2; LENGTH], offset.unwrap_or_else(size)).unwrap();
        file.set_len(late.unwrap_or_else(size)).unwrap();
        let mut now = vec![0; size() as usize];
        file.read_exact_at(&mut now, 0).unwrap();
        (now, before.rules_out_truncation(LENGTH))
    }

    #[test]
    fn a_write_alone_is_no_truncation() {
        for offset in OFFSETS {
            assert!(write(&[1; SIZE], offset, [None; 2]).1, "{offset:?}");
        }
    }

    #[test]
    fn a_truncation_that_changes_the_result_of_a_write_is_found() {
        let mut mostly_zeros = [0; SIZE];
        mostly_zeros[..10].fill(1);
        for content in [[1; SIZE], mostly_zeros] {
            for offset in OFFSETS {
                let (expected, _) = write(&content, offset, [None; 2]);
                for size in [0, 5, 5050, 9899, 9900, 9999, 10_001, 30_000] {
                    for sizes in [[Some(size), None], [None, Some(size)]] {
                        let (now, is_ruled_out) = write(&content, offset, sizes);
                        assert!(now == expected || !is_ruled_out, "{offset:?}, {sizes:?}");
                    }
                }
            }
        }
    }
}
