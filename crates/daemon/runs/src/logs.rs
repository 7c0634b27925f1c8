//! Stores the output of detached runs in files, with both outputs in the order in which they came. A file is a
//! [`Piece`] of a log.
//!
//! Only root can open the files: users read their logs through the daemon, and cannot write them. A run's log has at
//! most [`MAX_RUN_BYTES`], and the logs of one user about [`MAX_USER_BYTES`] together. Beyond that the oldest output is
//! removed. A log is never removed while it is written. When a PID is used again, it gets a new log.

mod file;
mod pieces;
mod times;

pub use file::{Log, Reader};
pub use pieces::{Piece, PieceRow};
pub use times::Mark;

use dunlin_peers::config::make_private;
use dunlin_peers::timers;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use file::Growth;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};
use times::Marker;

/// The size limit for the log of one run.
pub const MAX_RUN_BYTES: u64 = 64 << 20;
/// The limit for the total size of a user's logs.
pub const MAX_USER_BYTES: u64 = 256 << 20;
/// How many logs of ended runs are kept for a user.
pub const MAX_ENDED: usize = 1000;
/// How long the log of an ended run is kept after its last output.
pub const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
/// How often to check for logs that have to be removed.
const SWEEP_AFTER: Duration = Duration::from_secs(3600);

/// The logs of a node.
#[derive(Debug)]
pub struct Logs {
    directory: PathBuf,
    /// The logs that are being written, by their keys.
    growing: Mutex<BTreeMap<Key, Arc<Growth>>>,
    myself: Weak<Logs>,
}

/// The nonce of a piece's run, and when the piece was begun.
type Key = (u64, u64);

/// A log file.
struct Kept {
    last: SystemTime,
    uid: u32,
    bytes: u64,
    pid: Option<Pid>,
    key: Key,
    path: PathBuf,
}

impl Kept {
    /// The times go first, because only the log leads to them.
    fn remove(&self) -> io::Result<()> {
        let directory = self.path.parent().unwrap_or(&self.path);
        remove(&times::path(directory, self.key))?;
        remove(&self.path)
    }
}

impl Logs {
    /// Opens the log directory, and makes it if it does not exist.
    pub fn open(directory: &Path) -> io::Result<Arc<Logs>> {
        make_private("log_dir", directory)?;
        let logs = Arc::new_cyclic(|myself: &Weak<Logs>| Logs {
            directory: directory.to_owned(),
            growing: Mutex::default(),
            myself: myself.clone(),
        });
        // Wait before the first sweep: runs of an earlier daemon must have been restored by then.
        timers::repeat("logs", &logs, SWEEP_AFTER, |logs| {
            if let Err(e) = logs.sweep() {
                tracing::warn!("old logs in {} stay: {e}", logs.directory.display());
            }
            Some(SWEEP_AFTER)
        })?;
        Ok(logs)
    }

    /// Creates the log of a run that has no PID yet. Call [`Logs::name`] when it has one.
    pub fn create(&self, nonce: u64, uid: u32, gid: u32) -> io::Result<Log> {
        self.sweep()?;
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(self.path(None, (nonce, 0)))?;
        fchown(&file, Some(uid), Some(gid))?;
        self.grow(file, (nonce, 0), uid)
    }

    /// Gives the log of a run its PID. An older log of the same PID is removed, or loses the PID if it is still
    /// written.
    pub fn name(&self, nonce: u64, pid: Pid) -> io::Result<()> {
        self.retire(pid, nonce)?;
        fs::rename(self.path(None, (nonce, 0)), self.path(Some(pid), (nonce, 0)))
    }

    /// Removes the log of a run that was not started.
    pub fn discard(&self, nonce: u64) {
        // There may be no log.
        let _ = fs::remove_file(self.path(None, (nonce, 0)));
        let _ = fs::remove_file(times::path(&self.directory, (nonce, 0)));
    }

    /// Removes the pieces of a run's log that nobody writes any more.
    pub(crate) fn forget(&self, nonce: u64) -> io::Result<()> {
        let is_idle = |key: &Key| lock(&self.growing).get(key).is_none_or(|it| it.has_ended());
        let mut own = self
            .all()?
            .into_iter()
            .filter(|it| it.key.0 == nonce && is_idle(&it.key));
        own.try_for_each(|kept| kept.remove())
    }

    /// Continues a piece of a log, or begins it.
    pub fn resume(&self, piece: Piece, uid: u32) -> io::Result<Log> {
        self.retire(piece.pid, piece.nonce)?;
        self.write_piece(&self.path_of(piece), piece, uid)
    }

    /// Continues the log of a run that has had one since its start. If another log has taken its PID, that one keeps it:
    /// a restore gives the PID to the next run while init may still have the record of this one.
    pub(crate) fn resume_named(&self, piece: Piece, uid: u32) -> io::Result<Log> {
        let is_successor = |kept: &Kept| kept.pid == Some(piece.pid) && kept.key.0 != piece.nonce;
        match self.all()?.iter().any(is_successor) {
            true => self.write_piece(&self.path(None, (piece.nonce, piece.since_ms)), piece, uid),
            false => self.resume(piece, uid),
        }
    }

    fn write_piece(&self, path: &Path, piece: Piece, uid: u32) -> io::Result<Log> {
        let file = OpenOptions::new()
            .write(true)
            .truncate(false)
            .create(true)
            .mode(0o600)
            .open(path)?;
        fchown(&file, Some(uid), None)?;
        self.grow(file, (piece.nonce, piece.since_ms), uid)
    }

    /// The PID and the owner of the run with this nonce. `None` if it has no log under a PID.
    pub fn run_of(&self, nonce: u64) -> io::Result<Option<(Pid, u32)>> {
        let kept = self.all()?.into_iter().find(|kept| kept.key == (nonce, 0));
        Ok(kept.and_then(|kept| Some((kept.pid?, kept.uid))))
    }

    fn grow(&self, file: File, key: Key, uid: u32) -> io::Result<Log> {
        let log = Log::new(
            file,
            Marker::new(times::path(&self.directory, key)),
            uid,
            self.myself.clone(),
        )?;
        lock(&self.growing).insert(key, log.growth());
        Ok(log)
    }

    /// The PID belongs to a new run. Removes the old run's log, or takes the PID from it if it is still written.
    fn retire(&self, pid: Pid, nonce: u64) -> io::Result<()> {
        let earlier = self.all()?.into_iter();
        for kept in earlier.filter(|kept| kept.pid == Some(pid) && kept.key.0 != nonce) {
            match lock(&self.growing).contains_key(&kept.key) {
                true => fs::rename(&kept.path, self.path(None, kept.key))?,
                false => kept.remove()?,
            }
        }
        Ok(())
    }

    /// Removes the logs of ended runs that are too old, and the oldest ones of a user who has too many.
    fn sweep(&self) -> io::Result<()> {
        let mut ended = self.all()?;
        let mut growing = lock(&self.growing);
        growing.retain(|_, growth| !growth.has_ended());
        ended.retain(|kept| !growing.contains_key(&kept.key));
        drop(growing);
        let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
        for kept in ended.iter().rev() {
            let count = counts.entry(kept.uid).or_default();
            *count += 1;
            if *count > MAX_ENDED || kept.last.elapsed().is_ok_and(|age| age > KEPT_FOR) {
                kept.remove()?;
            }
        }
        Ok(())
    }

    /// Makes the logs of a user fit into [`MAX_USER_BYTES`]. Logs of ended runs are removed first; then each of the
    /// others loses its oldest output.
    fn fit(&self, uid: u32) -> io::Result<()> {
        let mut own = self.all()?;
        own.retain(|kept| kept.uid == uid);
        let mut bytes: u64 = own.iter().map(|kept| kept.bytes).sum();
        let growing = lock(&self.growing).clone();
        let (growing, ended): (Vec<_>, Vec<_>) = own
            .iter()
            .partition(|kept| growing.get(&kept.key).is_some_and(|growth| !growth.has_ended()));
        for kept in ended {
            if bytes <= MAX_USER_BYTES {
                return Ok(());
            }
            kept.remove()?;
            bytes -= kept.bytes;
        }
        if bytes > MAX_USER_BYTES {
            let share = MAX_USER_BYTES / growing.len().max(1) as u64;
            let all = lock(&self.growing).clone();
            growing
                .iter()
                .filter_map(|kept| all.get(&kept.key))
                .try_for_each(|growth| growth.keep_last(share))?;
        }
        Ok(())
    }

    fn all(&self) -> io::Result<Vec<Kept>> {
        all(&self.directory)
    }

    fn path(&self, pid: Option<Pid>, (nonce, since_ms): Key) -> PathBuf {
        let pid = pid.map_or("run".into(), |pid| pid.to_string());
        self.directory.join(match since_ms {
            0 => format!("{pid}-{nonce:016x}"),
            _ => format!("{pid}-{nonce:016x}-{since_ms}"),
        })
    }
}

/// Removes all logs in a directory, and then the directory if it is empty and no mount point.
pub fn remove_all(directory: &Path) -> io::Result<()> {
    use io::ErrorKind::{DirectoryNotEmpty, NotFound, ResourceBusy};
    if !directory.exists() {
        return Ok(());
    }
    all(directory)?.iter().try_for_each(Kept::remove)?;
    match fs::remove_dir(directory) {
        Err(e) if !matches!(e.kind(), NotFound | DirectoryNotEmpty | ResourceBusy) => Err(e),
        _ => Ok(()),
    }
}

/// All log files. The one that was written to longest ago comes first.
fn all(directory: &Path) -> io::Result<Vec<Kept>> {
    let mut all = Vec::new();
    let mut bytes_of_times = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if let Some(key) = name.to_str().and_then(times::key_of) {
            bytes_of_times.insert(key, entry.metadata().map_or(0, |data| data.blocks() * 512));
        }
        let Some((first, rest)) = name.to_str().and_then(|name| name.split_once('-')) else {
            continue;
        };
        // The file may have been removed since.
        let (nonce, since_ms) = rest.split_once('-').unwrap_or((rest, "0"));
        let (Ok(nonce), Ok(since_ms), Ok(data)) = (u64::from_str_radix(nonce, 16), since_ms.parse(), entry.metadata())
        else {
            continue;
        };
        all.push(Kept {
            last: data.modified()?,
            uid: data.uid(),
            bytes: data.blocks() * 512,
            pid: first.parse().ok().map(Pid),
            key: (nonce, since_ms),
            path: entry.path(),
        });
    }
    for kept in &mut all {
        kept.bytes += bytes_of_times.get(&kept.key).unwrap_or(&0);
    }
    all.sort_by_key(|kept| (kept.last, kept.key));
    Ok(all)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests;
