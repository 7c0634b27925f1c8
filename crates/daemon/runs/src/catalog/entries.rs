//! The rows of the catalog: in memory, and as one JSON file each in `disk_dir/runs`.
//!
//! The files are not synced, so that a run starts without a wait for the disk. A power cut may lose the last rows.
//! A row that the disk does not take waits in `state_dir`, where the next daemon finds it.

use crate::logs::{KEPT_FOR, MAX_ENDED};
use dunlin_nest::Record;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::events::unix_ms;
use dunlin_peers::members::UNSTORED;
use dunlin_proto::control::RunRow;
use dunlin_proto::ids::Pid;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

const DIRECTORY: &str = "runs";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Stored {
    version: u16,
    row: RunRow,
    /// The mark of the nest in which it is bound.
    bound_in: Option<u64>,
    /// The same for the nest in which it was bound until its end.
    #[serde(default)]
    ended_in: Option<u64>,
    /// By this node's clock.
    changed_ms: u64,
}

impl Record for Stored {
    const KIND: &'static str = "catalog";
    const VERSION: u16 = 3;
}

pub(super) struct Entries {
    directory: PathBuf,
    /// The directory of the rows that wait for the disk, and their nonces.
    unstored: PathBuf,
    waiting: BTreeSet<u64>,
    nest: u64,
    /// By the nonce of the run.
    all: BTreeMap<u64, Stored>,
    bound: BTreeMap<Pid, u64>,
}

impl Entries {
    /// `nest` is the mark of the present nest. A file of a later version is left alone.
    pub fn read(config: &NodeConfig, nest: u64) -> io::Result<Entries> {
        let directory = config.disk_dir.join(DIRECTORY);
        let unstored = config.state_dir.join(UNSTORED).join(DIRECTORY);
        fs::create_dir_all(&directory)?;
        let (mut all, newer) = (read_rows(&directory)?, read_rows(&unstored)?);
        let waiting = newer.keys().copied().collect();
        all.extend(newer);
        let bound = all.values().filter(|it| it.bound_in == Some(nest));
        let bound = bound.map(|it| (it.row.pid, it.row.run.nonce)).collect();
        Ok(Entries {
            directory,
            unstored,
            waiting,
            nest,
            all,
            bound,
        })
    }

    pub fn get(&self, nonce: u64) -> Option<&RunRow> {
        self.all.get(&nonce).map(|stored| &stored.row)
    }

    pub fn bound(&self, pid: Pid) -> Option<&RunRow> {
        self.get(*self.bound.get(&pid)?)
    }

    pub fn has_ended_in_this_nest(&self, nonce: u64) -> bool {
        self.all.get(&nonce).is_some_and(|it| it.ended_in == Some(self.nest))
    }

    /// Each row, and whether it is bound.
    pub fn rows(&self) -> impl Iterator<Item = (&RunRow, bool)> {
        self.all.values().map(|it| (&it.row, it.bound_in == Some(self.nest)))
    }

    /// A row that has an end is never bound.
    pub fn add(&mut self, row: &RunRow, binds: bool) {
        let nonce = row.run.nonce;
        if binds && self.bound.get(&row.pid) != Some(&nonce) {
            self.unbind(row.pid);
        }
        let mut stored = self.all.get(&nonce).cloned().unwrap_or_else(|| Stored {
            version: Stored::VERSION,
            row: row.clone(),
            bound_in: None,
            ended_in: None,
            changed_ms: 0,
        });
        stored.row.merge(row);
        let is_bound = (binds || stored.bound_in == Some(self.nest)) && stored.row.end.is_none();
        if stored.bound_in == Some(self.nest) && !is_bound {
            stored.ended_in = stored.bound_in;
        }
        stored.bound_in = is_bound.then_some(self.nest);
        self.put(stored);
    }

    pub fn unbind(&mut self, pid: Pid) {
        if let Some(stored) = self.bound.get(&pid).and_then(|nonce| self.all.get(nonce)).cloned() {
            self.put(Stored {
                bound_in: None,
                ..stored
            });
        }
    }

    /// Removes rows as logs are removed. Those of living processes stay.
    pub fn prune(&mut self, is_current: impl Fn(Pid) -> bool) {
        let is_needed = |it: &Stored| it.bound_in == Some(self.nest) && is_current(it.row.pid);
        let mut old = Vec::from_iter(self.all.values().filter(|it| !is_needed(it)));
        old.sort_by_key(|it| std::cmp::Reverse(it.changed_ms));
        let (mut counts, since) = (BTreeMap::new(), unix_ms().saturating_sub(KEPT_FOR.as_millis() as u64));
        old.retain(|it| {
            *counts.entry(it.row.uid).and_modify(|n| *n += 1).or_insert(1) > MAX_ENDED || it.changed_ms < since
        });
        for nonce in Vec::from_iter(old.into_iter().map(|it| it.row.run.nonce)) {
            self.remove(nonce);
        }
        self.store_waiting();
    }

    pub fn remove(&mut self, nonce: u64) {
        self.all.remove(&nonce);
        self.bound.retain(|_, bound| *bound != nonce);
        // If it stays, the next daemon prunes it.
        let _ = fs::remove_file(path(&self.directory, nonce));
    }

    fn put(&mut self, mut stored: Stored) {
        let (nonce, pid) = (stored.row.run.nonce, stored.row.pid);
        if self.all.get(&nonce) == Some(&stored) {
            return;
        }
        stored.changed_ms = unix_ms();
        if stored.bound_in.is_some() {
            self.bound.insert(pid, nonce);
        } else if self.bound.get(&pid) == Some(&nonce) {
            self.bound.remove(&pid);
        }
        let written = write_row(&self.directory, &stored);
        if let Err(error) = &written {
            if self.waiting.is_empty() {
                tracing::warn!(%error, "the records of runs wait for the disk, and a reboot loses them");
            }
            self.waiting.insert(nonce);
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.unstored);
            // If that fails too, only this daemon knows the row.
            let _ = made.and_then(|()| write_row(&self.unstored, &stored));
        } else {
            self.end_wait(nonce);
        }
        self.all.insert(nonce, stored);
        if written.is_ok() {
            self.store_waiting();
        }
    }

    fn store_waiting(&mut self) {
        let mut has_room = true;
        for nonce in self.waiting.clone() {
            let row = self.all.get(&nonce);
            has_room = has_room && row.is_none_or(|it| write_row(&self.directory, it).is_ok());
            if has_room || row.is_none() {
                self.end_wait(nonce);
            }
        }
    }

    fn end_wait(&mut self, nonce: u64) {
        if self.waiting.remove(&nonce) {
            let _ = fs::remove_file(path(&self.unstored, nonce));
        }
    }
}

fn path(directory: &Path, nonce: u64) -> PathBuf {
    directory.join(format!("{nonce:016x}"))
}

fn write_row(directory: &Path, stored: &Stored) -> io::Result<()> {
    let path = path(directory, stored.row.run.nonce);
    let new = path.with_extension("new");
    let written = fs::write(&new, serde_json::to_vec(stored)?).and_then(|()| fs::rename(&new, path));
    written.inspect_err(|_| drop(fs::remove_file(&new)))
}

fn read_rows(directory: &Path) -> io::Result<BTreeMap<u64, Stored>> {
    let mut all = BTreeMap::new();
    if !fs::exists(directory)? {
        return Ok(all);
    }
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        match serde_json::from_slice::<Stored>(&fs::read(&path)?) {
            Ok(stored) if path.extension().is_none() && stored.version <= Stored::VERSION => {
                all.insert(stored.row.run.nonce, stored);
            }
            // It stays on a disk that is read-only.
            Err(error) if error.is_eof() => drop(fs::remove_file(&path)),
            _ => tracing::warn!(file = %path.display(), "the record of a run is not read"),
        }
    }
    Ok(all)
}

/// Removes the catalog from a node's disk.
pub fn remove_all(disk_dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(disk_dir.join(DIRECTORY)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
