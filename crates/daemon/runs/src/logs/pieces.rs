//! The pieces of logs that this node has, and those that a drained node hands to it.

use super::{Logs, Mark, Reader, remove, times};
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, fchown};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// One file of a log. Its name is the same on each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Piece {
    /// The first process of the run.
    pub pid: Pid,
    /// That of the run.
    pub nonce: u64,
    /// When it was begun, in milliseconds since 1970. 0 for the first piece.
    pub since_ms: u64,
}

/// What a node tells of a piece.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PieceRow {
    /// Its name.
    pub piece: Piece,
    /// The user of the run.
    pub uid: u32,
    /// When it was last written, in milliseconds since 1970.
    pub last_ms: u64,
}

impl Logs {
    /// The pieces of all runs with this PID, or with any.
    pub fn pieces(&self, pid: Option<Pid>) -> io::Result<Vec<PieceRow>> {
        let rows = self.all()?.into_iter().filter_map(|kept| {
            let (nonce, since_ms) = kept.key;
            let last = kept.last.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            Some(PieceRow {
                piece: Piece {
                    pid: kept.pid.filter(|its| pid.is_none_or(|pid| pid == *its))?,
                    nonce,
                    since_ms,
                },
                uid: kept.uid,
                last_ms: last.as_millis() as u64,
            })
        });
        Ok(rows.collect())
    }

    /// Opens a piece for reading from the start. `None` if it is not here.
    pub fn open_piece(&self, piece: Piece) -> io::Result<Option<Reader>> {
        let growth = lock(&self.growing).get(&(piece.nonce, piece.since_ms)).cloned();
        match File::open(self.path_of(piece)) {
            Ok(file) => Ok(Some(Reader::new(file, piece.nonce, growth))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes a piece that another node has now. A power cut would otherwise bring back a part of it, which hides the whole.
    pub fn remove_piece(&self, piece: Piece) -> io::Result<()> {
        remove(&self.times_of(piece))?;
        remove(&self.path_of(piece))?;
        File::open(&self.directory)?.sync_all()
    }

    /// Stores bytes of a piece from another node. Without bytes, it is complete. Until then it has no PID, so nobody reads
    /// it, and it is removed like an old log.
    pub fn receive(&self, row: &PieceRow, at: u64, bytes: &[u8]) -> io::Result<()> {
        let unnamed = self.path(None, (row.piece.nonce, row.piece.since_ms));
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&unnamed)?;
        fchown(&file, Some(row.uid), None)?;
        if !bytes.is_empty() {
            return file.write_all_at(bytes, at);
        }
        file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(row.last_ms))?;
        file.sync_all()?;
        fs::rename(unnamed, self.path_of(row.piece))?;
        File::open(&self.directory)?.sync_all()
    }

    /// The marks that hold for a range of positions in a piece.
    pub fn marks(&self, piece: Piece, range: (u64, u64)) -> io::Result<Vec<Mark>> {
        times::read(&self.times_of(piece), range)
    }

    /// Opens the file with the times of a piece, to hand it over. `None` if there is none.
    pub fn open_times(&self, piece: Piece) -> Option<Reader> {
        let file = File::open(self.times_of(piece)).ok()?;
        Some(Reader::new(file, piece.nonce, None))
    }

    /// Stores bytes of that file from another node.
    pub fn receive_times(&self, piece: Piece, at: u64, bytes: &[u8]) -> io::Result<()> {
        let file = times::open_for_writing(&self.times_of(piece))?;
        file.write_all_at(bytes, at)?;
        file.sync_data()
    }

    fn times_of(&self, piece: Piece) -> PathBuf {
        times::path(&self.directory, (piece.nonce, piece.since_ms))
    }

    pub(super) fn path_of(&self, piece: Piece) -> PathBuf {
        self.path(Some(piece.pid), (piece.nonce, piece.since_ms))
    }
}
