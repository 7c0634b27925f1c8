//! The rows of the catalog: in memory, and as one JSON file each in `disk_dir/runs`.
//!
//! The files are not synced, so that a run starts without a wait for the disk. A power cut may lose the last rows.

use crate::events::unix_ms;
use crate::runs::logs::{KEPT_FOR, MAX_ENDED};
use dunlin_nest::Record;
use dunlin_proto::control::RunRow;
use dunlin_proto::ids::Pid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

const DIRECTORY: &str = "runs";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Stored {
    version: u16,
    row: RunRow,
    /// The mark of the nest in which it is bound.
    bound_in: Option<u64>,
    /// By this node's clock.
    changed_ms: u64,
}

impl Record for Stored {
    const KIND: &'static str = "catalog";
    const VERSION: u16 = 1;
}

pub(super) struct Entries {
    directory: PathBuf,
    nest: u64,
    /// By the nonce of the run.
    all: BTreeMap<u64, Stored>,
    bound: BTreeMap<Pid, u64>,
}

impl Entries {
    /// `nest` is the mark of the present nest. A file of a later version is left alone.
    pub fn read(disk_dir: &Path, nest: u64) -> io::Result<Entries> {
        let directory = disk_dir.join(DIRECTORY);
        fs::create_dir_all(&directory)?;
        let (mut all, mut bound) = (BTreeMap::new(), BTreeMap::new());
        for file in fs::read_dir(&directory)? {
            let path = file?.path();
            match serde_json::from_slice::<Stored>(&fs::read(&path)?) {
                Ok(stored) if path.extension().is_none() && stored.version <= Stored::VERSION => {
                    bound.extend((stored.bound_in == Some(nest)).then_some((stored.row.pid, stored.row.run.nonce)));
                    all.insert(stored.row.run.nonce, stored);
                }
                Err(error) if error.is_eof() => fs::remove_file(&path)?,
                _ => tracing::warn!(file = %path.display(), "the record of a run is not read"),
            }
        }
        Ok(Entries {
            directory,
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
            changed_ms: 0,
        });
        stored.row.merge(row);
        let is_bound = (binds || stored.bound_in == Some(self.nest)) && stored.row.end.is_none();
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
            self.all.remove(&nonce);
            self.bound.retain(|_, bound| *bound != nonce);
            // The next daemon tries again.
            let _ = fs::remove_file(self.path(nonce));
        }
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
        let (path, new) = (self.path(nonce), self.path(nonce).with_extension("new"));
        let write = || fs::write(&new, serde_json::to_vec(&stored)?).and_then(|()| fs::rename(&new, path));
        if let Err(error) = write() {
            tracing::warn!(%pid, %error, "the record of a run is kept in memory only");
        }
        self.all.insert(nonce, stored);
    }

    fn path(&self, nonce: u64) -> PathBuf {
        self.directory.join(format!("{nonce:016x}"))
    }
}

/// Removes the catalog from a node's disk.
pub fn remove_all(disk_dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(disk_dir.join(DIRECTORY)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
