//! Stores the output of detached runs in files, one for each run, with both outputs in the order in which they came.
//!
//! Only root can open the files: users read their logs through the daemon, and cannot write them. A run's log has at
//! most [`MAX_RUN_BYTES`], and the logs of one user about [`MAX_USER_BYTES`] together. Beyond that the oldest output is
//! removed. A log is never removed while it is written. When a PID is used again, it gets a new log.

mod file;

pub use file::{Log, Reader};

use crate::ticker;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use file::Growth;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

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
    /// The logs that are being written, by the nonces of their runs.
    growing: Mutex<BTreeMap<u64, Arc<Growth>>>,
    myself: Weak<Logs>,
}

/// A log file.
struct Kept {
    last: SystemTime,
    uid: u32,
    bytes: u64,
    pid: Option<Pid>,
    nonce: u64,
    path: PathBuf,
}

/// Makes the directory that this key of the configuration names, if it does not exist. A directory that others than its
/// owner may enter is refused, because dunlin has not made it.
pub fn make_private(key: &str, directory: &Path) -> io::Result<()> {
    if !directory.exists() {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o700))?;
    }
    if fs::metadata(directory)?.mode() & 0o077 != 0 {
        return Err(io::Error::other(format!(
            "others than root may enter {key} {}; hint: name a directory that only dunlin uses",
            directory.display()
        )));
    }
    Ok(())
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
        ticker::repeat("logs", &logs, SWEEP_AFTER, |logs| {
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
            .append(true)
            .create_new(true)
            .mode(0o600)
            .open(self.path(None, nonce))?;
        fchown(&file, Some(uid), Some(gid))?;
        self.grow(file, nonce, uid)
    }

    /// Gives the log of a run its PID. An older log of the same PID is removed, or loses the PID if it is still
    /// written.
    pub fn name(&self, nonce: u64, pid: Pid) -> io::Result<()> {
        self.retire(pid, nonce)?;
        fs::rename(self.path(None, nonce), self.path(Some(pid), nonce))
    }

    /// Removes the log of a run that was not started.
    pub fn discard(&self, nonce: u64) {
        // There may be no log.
        let _ = fs::remove_file(self.path(None, nonce));
    }

    /// Continues the log of a run, or creates one if the run had a caller, who has gone.
    pub fn resume(&self, nonce: u64, pid: Pid, uid: u32) -> io::Result<Log> {
        self.retire(pid, nonce)?;
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(self.path(Some(pid), nonce))?;
        fchown(&file, Some(uid), None)?;
        self.grow(file, nonce, uid)
    }

    /// Opens the log of a PID for reading from the start. `None` if there is none.
    pub fn read(&self, pid: Pid) -> io::Result<Option<Reader>> {
        let Some(kept) = self.all()?.into_iter().find(|kept| kept.pid == Some(pid)) else {
            return Ok(None);
        };
        let growth = lock(&self.growing).get(&kept.nonce).cloned();
        match File::open(&kept.path) {
            Ok(file) => Ok(Some(Reader::new(file, kept.nonce, growth))),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// The PID and the owner of the run with this nonce. `None` if it has no log under a PID.
    pub fn run_of(&self, nonce: u64) -> io::Result<Option<(Pid, u32)>> {
        let kept = self.all()?.into_iter().find(|kept| kept.nonce == nonce);
        Ok(kept.and_then(|kept| Some((kept.pid?, kept.uid))))
    }

    fn grow(&self, file: File, nonce: u64, uid: u32) -> io::Result<Log> {
        let log = Log::new(file, uid, self.myself.clone())?;
        lock(&self.growing).insert(nonce, log.growth());
        Ok(log)
    }

    /// The PID belongs to a new run. Removes the old run's log, or takes the PID from it if it is still written.
    fn retire(&self, pid: Pid, nonce: u64) -> io::Result<()> {
        let earlier = self.all()?.into_iter();
        for kept in earlier.filter(|kept| kept.pid == Some(pid) && kept.nonce != nonce) {
            match lock(&self.growing).contains_key(&kept.nonce) {
                true => fs::rename(&kept.path, self.path(None, kept.nonce))?,
                false => fs::remove_file(&kept.path)?,
            }
        }
        Ok(())
    }

    /// Removes the logs of ended runs that are too old, and the oldest ones of a user who has too many.
    fn sweep(&self) -> io::Result<()> {
        let mut ended = self.all()?;
        let mut growing = lock(&self.growing);
        growing.retain(|_, growth| !growth.has_ended());
        ended.retain(|kept| !growing.contains_key(&kept.nonce));
        drop(growing);
        let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
        for kept in ended.iter().rev() {
            let count = counts.entry(kept.uid).or_default();
            *count += 1;
            if *count > MAX_ENDED || kept.last.elapsed().is_ok_and(|age| age > KEPT_FOR) {
                remove(&kept.path)?;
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
            .partition(|kept| growing.get(&kept.nonce).is_some_and(|growth| !growth.has_ended()));
        for kept in ended {
            if bytes <= MAX_USER_BYTES {
                return Ok(());
            }
            remove(&kept.path)?;
            bytes -= kept.bytes;
        }
        if bytes > MAX_USER_BYTES {
            let share = MAX_USER_BYTES / growing.len().max(1) as u64;
            let all = lock(&self.growing).clone();
            growing
                .iter()
                .filter_map(|kept| all.get(&kept.nonce))
                .try_for_each(|growth| growth.keep_last(share))?;
        }
        Ok(())
    }

    fn all(&self) -> io::Result<Vec<Kept>> {
        all(&self.directory)
    }

    fn path(&self, pid: Option<Pid>, nonce: u64) -> PathBuf {
        let pid = pid.map_or("run".into(), |pid| pid.to_string());
        self.directory.join(format!("{pid}-{nonce:016x}"))
    }
}

/// Removes all logs in a directory, and then the directory if it is empty.
pub fn remove_all(directory: &Path) -> io::Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    all(directory)?.iter().try_for_each(|kept| remove(&kept.path))?;
    match fs::remove_dir(directory) {
        Err(e) if !matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => Err(e),
        _ => Ok(()),
    }
}

/// All log files. The one that was written to longest ago comes first.
fn all(directory: &Path) -> io::Result<Vec<Kept>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some((first, nonce)) = name.to_str().and_then(|name| name.split_once('-')) else {
            continue;
        };
        // The file may have been removed since.
        let (Ok(nonce), Ok(data)) = (u64::from_str_radix(nonce, 16), entry.metadata()) else {
            continue;
        };
        all.push(Kept {
            last: data.modified()?,
            uid: data.uid(),
            bytes: data.blocks() * 512,
            pid: first.parse().ok().map(Pid),
            nonce,
            path: entry.path(),
        });
    }
    all.sort_by_key(|kept| (kept.last, kept.nonce));
    Ok(all)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
