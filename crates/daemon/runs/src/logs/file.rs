//! One log file, its writer and its readers.
//!
//! Old output is removed by making a hole at the beginning of the file (fallocate(2)), so file positions stay valid.
//! Readers get a line that says where output is missing.

use crate::PIECE_BYTES;
use crate::logs::times::Marker;
use crate::logs::{Logs, MAX_RUN_BYTES, lock};
use dunlin_peers::events::unix_ms;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use rustix::pipe::{SpliceFlags, splice};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::Duration;

/// Old output is removed in steps of this size. After as much new output, the total size of the user's logs is
/// checked.
const STEP: u64 = 1 << 20;

/// What the writer and the readers of a log share.
#[derive(Debug)]
pub struct Growth {
    file: File,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    /// The length of the file.
    end: u64,
    /// The position of the oldest output that is kept.
    start: u64,
    has_ended: bool,
}

/// The writer of a log.
#[derive(Debug)]
pub struct Log {
    growth: Arc<Growth>,
    marker: Marker,
    uid: u32,
    all: Weak<Logs>,
    limit: u64,
    /// The length at which the user's logs are checked next.
    look_at: u64,
    is_losing: bool,
    /// The file system cannot make holes, so the log takes no more output.
    is_full: bool,
}

/// A reader of a log.
#[derive(Debug)]
pub struct Reader {
    file: File,
    nonce: u64,
    growth: Option<Arc<Growth>>,
}

impl Log {
    pub(super) fn new(file: File, marker: Marker, uid: u32, all: Weak<Logs>) -> io::Result<Log> {
        let end = file.metadata()?.len();
        let start = seek(&file, SeekFrom::Data(0)).unwrap_or(0);
        let state = State {
            end,
            start,
            has_ended: false,
        };
        Ok(Log {
            growth: Arc::new(Growth {
                file,
                state: Mutex::new(state),
                changed: Condvar::new(),
            }),
            marker,
            uid,
            all,
            limit: MAX_RUN_BYTES,
            look_at: end + STEP,
            is_losing: false,
            is_full: false,
        })
    }

    pub(crate) fn growth(&self) -> Arc<Growth> {
        self.growth.clone()
    }

    #[cfg(test)]
    pub(crate) fn set_limit(&mut self, limit: u64) {
        self.limit = limit;
    }

    /// Moves output from a pipe to the file in one call, so that a killed daemon loses none. Returns the number of bytes.
    /// `None` if the file does not take them that way. They are then still in the pipe.
    pub fn splice(&mut self, pipe: &OwnedFd) -> Option<usize> {
        let mut end = (!self.is_full).then(|| lock(&self.growth.state).end)?;
        self.mark(end);
        match splice(
            pipe,
            None,
            &self.growth.file,
            Some(&mut end),
            PIECE_BYTES,
            SpliceFlags::NONBLOCK,
        ) {
            Ok(0) | Err(Errno::AGAIN) => Some(0),
            Ok(moved) => {
                let grown = self.grow_to(end);
                self.report(grown);
                Some(moved)
            }
            Err(_) => None,
        }
    }

    /// Adds output. A full disk must not stop the program, so what cannot be written is lost, with a warning.
    pub fn append(&mut self, bytes: &[u8]) {
        if self.is_full {
            return;
        }
        let end = lock(&self.growth.state).end;
        self.mark(end);
        let written = self.growth.file.write_all_at(bytes, end);
        // After an error, a part of the bytes may have been written.
        let grown = self.growth.file.metadata().and_then(|file| self.grow_to(file.len()));
        self.report(written.and(grown));
    }

    /// Output counts for more than its time, so it is also kept without one.
    fn mark(&mut self, position: u64) {
        if let Err(error) = self.marker.mark(position, unix_ms()) {
            tracing::debug!(%error, "the time of some output is lost");
        }
    }

    fn report(&mut self, result: io::Result<()>) {
        if let (false, Err(error)) = (std::mem::replace(&mut self.is_losing, result.is_err()), result) {
            tracing::warn!("the log of a run: {error}");
        }
    }

    fn grow_to(&mut self, end: u64) -> io::Result<()> {
        self.growth.tell(|state| state.end = end);
        if end >= self.look_at {
            self.look_at = end + STEP;
            if let Err(e) = self.growth.keep_last(self.limit) {
                self.is_full = true;
                return Err(e);
            }
            if let Some(all) = self.all.upgrade() {
                all.fit(self.uid)?;
            }
        }
        Ok(())
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.growth.tell(|state| state.has_ended = true);
    }
}

impl Growth {
    /// Whether the writer has gone.
    pub(crate) fn has_ended(&self) -> bool {
        lock(&self.state).has_ended
    }

    /// Removes the oldest output until at most `bytes`, and a step, are left.
    pub(crate) fn keep_last(&self, bytes: u64) -> io::Result<()> {
        let mut state = lock(&self.state);
        let start = state.end.saturating_sub(bytes) / STEP * STEP;
        if start > state.start {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&self.file, flags, 0, start)?;
            state.start = start;
        }
        Ok(())
    }

    fn tell(&self, change: impl FnOnce(&mut State)) {
        change(&mut lock(&self.state));
        self.changed.notify_all();
    }
}

impl Reader {
    /// Reads an open log. `growth` tells of the writes that follow.
    pub fn new(file: File, nonce: u64, growth: Option<Arc<Growth>>) -> Reader {
        Reader { file, nonce, growth }
    }

    /// The nonce of the log's run.
    pub fn nonce(&self) -> u64 {
        self.nonce
    }

    /// Waits until the writer has gone, at most for `within`.
    pub fn wait_for_end(&self, within: Duration) {
        if let Some(growth) = &self.growth {
            drop(
                growth
                    .changed
                    .wait_timeout_while(lock(&growth.state), within, |state| !state.has_ended),
            );
        }
    }

    /// Where the next read begins.
    pub fn position(&self) -> io::Result<u64> {
        Ok(seek(&self.file, SeekFrom::Current(0))?)
    }

    /// Sets that.
    pub fn set_position(&mut self, position: u64) -> io::Result<()> {
        Ok(seek(&self.file, SeekFrom::Start(position)).map(drop)?)
    }

    /// Where so many of the last lines begin, and how many there are. An unfinished line counts.
    pub fn last_lines(&self, wanted: u64) -> io::Result<(u64, u64)> {
        let (end, first) = (
            self.file.metadata()?.len(),
            seek(&self.file, SeekFrom::Data(0)).unwrap_or(0),
        );
        if wanted == 0 || end == 0 {
            return Ok((end, 0));
        }
        let (mut found, mut until, mut block) = (0, end - 1, vec![0; PIECE_BYTES]);
        while until > first {
            let start = until.saturating_sub(PIECE_BYTES as u64).max(first);
            let block = &mut block[..(until - start) as usize];
            self.file.read_exact_at(block, start)?;
            for (at, _) in block.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
                found += 1;
                if found == wanted {
                    return Ok((start + at as u64 + 1, found));
                }
            }
            until = start;
        }
        Ok((0, found + 1))
    }

    /// Reads the next bytes that are kept, and returns them with their position.
    pub fn read_kept(&mut self) -> io::Result<(u64, Vec<u8>)> {
        let position = self.position()?;
        let position = seek(&self.file, SeekFrom::Data(position)).unwrap_or(position);
        let mut bytes = Vec::new();
        (&self.file).take(STEP).read_to_end(&mut bytes)?;
        Ok((position, bytes))
    }

    /// Reads the next bytes. The result is empty if there are none at present. If older output was removed, the result
    /// is a line that says so.
    pub fn read(&mut self) -> io::Result<Vec<u8>> {
        let position = seek(&self.file, SeekFrom::Current(0))?;
        let mut bytes = vec![0; PIECE_BYTES];
        let read = self.file.read(&mut bytes)?;
        bytes.truncate(read);
        // Check after reading, because what was there a moment ago may be a hole by now.
        match seek(&self.file, SeekFrom::Data(position)) {
            Ok(data) if data > position => {
                let missing = data - position;
                return Ok(format!("[dunlin: {missing} bytes of older output are not kept]\n").into_bytes());
            }
            Ok(_) | Err(Errno::NXIO) => {}
            Err(e) => return Err(e.into()),
        }
        seek(&self.file, SeekFrom::Start(position + read as u64))?;
        Ok(bytes)
    }

    /// Waits until the log has grown, at most for `within`. Returns `false` if nothing more will be written. What was
    /// written before can still be read.
    pub fn wait(&self, within: Duration) -> io::Result<bool> {
        let Some(growth) = &self.growth else { return Ok(false) };
        let position = seek(&self.file, SeekFrom::Current(0))?;
        let state = lock(&growth.state);
        if state.has_ended {
            return Ok(false);
        }
        let is_idle = |state: &mut State| state.end <= position && !state.has_ended;
        drop(growth.changed.wait_timeout_while(state, within, is_idle));
        Ok(true)
    }
}
