//! The times of a log. They are in a file of their own, so the log keeps only the program's bytes.
//!
//! That file has a *mark* for each millisecond with output: its position in the log and its time, as two little-endian words.
//! The oldest marks become a hole, which reads as marks without a time. The file's name ends with the version of this format.

use super::Key;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const SUFFIX: &str = ".times1";
const MARK_BYTES: u64 = 16;
/// So much of the file is kept, and the rest is removed in steps.
const KEPT_BYTES: u64 = 16 << 20;
const STEP: u64 = 1 << 20;

/// A position in a log, and when the output from there on came, in milliseconds since 1970. A time of 0 is unknown.
pub type Mark = (u64, u64);

pub(super) fn path(directory: &Path, (nonce, since_ms): Key) -> PathBuf {
    directory.join(format!("{nonce:016x}.{since_ms}{SUFFIX}"))
}

/// The key of the log whose times are in the file with this name.
pub(super) fn key_of(name: &str) -> Option<Key> {
    let (nonce, since_ms) = name.strip_suffix(SUFFIX)?.split_once('.')?;
    Some((u64::from_str_radix(nonce, 16).ok()?, since_ms.parse().ok()?))
}

pub(super) fn open_for_writing(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Adds the marks of one log. Its file is made with the first.
#[derive(Debug)]
pub(super) struct Marker {
    path: PathBuf,
    /// With its length.
    file: Option<(File, u64)>,
    last_ms: u64,
}

impl Marker {
    pub(super) fn new(path: PathBuf) -> Marker {
        Marker {
            path,
            file: None,
            last_ms: 0,
        }
    }

    /// Call it before the output is written, so that no reader finds that without its time.
    pub(super) fn mark(&mut self, position: u64, now_ms: u64) -> io::Result<()> {
        if std::mem::replace(&mut self.last_ms, now_ms) == now_ms {
            return Ok(());
        }
        let (file, end) = match &mut self.file {
            Some(open) => open,
            None => {
                let file = open_for_writing(&self.path)?;
                // A full disk may have cut the last mark.
                let end = file.metadata()?.len() / MARK_BYTES * MARK_BYTES;
                self.file.insert((file, end))
            }
        };
        file.write_all_at([position, now_ms].map(u64::to_le_bytes).as_flattened(), *end)?;
        *end += MARK_BYTES;
        if *end % STEP == 0 && *end > KEPT_BYTES {
            let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(file, how, 0, *end - KEPT_BYTES)?;
        }
        Ok(())
    }
}

/// The marks that hold for the positions from `start` up to `end`. A log of an earlier release has none.
pub(super) fn read(path: &Path, (start, end): (u64, u64)) -> io::Result<Vec<Mark>> {
    let file = match fs::File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened?,
    };
    let marks = |first: u64, count: u64| -> io::Result<Vec<Mark>> {
        let mut words = vec![[[0; 8]; 2]; count as usize];
        file.read_exact_at(words.as_flattened_mut().as_flattened_mut(), first * MARK_BYTES)?;
        Ok(Vec::from_iter(
            words.iter().map(|mark| mark.map(u64::from_le_bytes).into()),
        ))
    };
    let count_before = |position: u64| -> io::Result<u64> {
        let (mut low, mut high) = (0, file.metadata()?.len() / MARK_BYTES);
        while low < high {
            let middle = low.midpoint(high);
            match marks(middle, 1)?[0].0 < position {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        Ok(low)
    };
    let first = count_before(start + 1)?.saturating_sub(1);
    marks(first, count_before(end)?.saturating_sub(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_of_a_log_has_the_mark_before_it_and_those_within() {
        let path = path(&std::env::temp_dir(), (dunlin_sys::random(), 0));
        assert_eq!(read(&path, (0, 9)).unwrap(), []);
        let mut marker = Marker::new(path.clone());
        for (position, now_ms) in [(0, 1), (5, 1), (10, 2), (10, 3), (20, 4)] {
            marker.mark(position, now_ms).unwrap();
        }
        // The next daemon goes on.
        Marker::new(path.clone()).mark(30, 5).unwrap();
        assert_eq!(read(&path, (7, 20)).unwrap(), [(0, 1), (10, 2), (10, 3)]);
        assert_eq!(read(&path, (10, 31)).unwrap(), [(10, 3), (20, 4), (30, 5)]);
        assert!(key_of(path.file_name().unwrap().to_str().unwrap()).is_some());
        fs::remove_file(path).unwrap();
    }
}
