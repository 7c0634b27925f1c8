//! What a node tells of its own store.

use super::Union;
use crate::ANSWER_WITHIN;
use crate::records::Stage;
use dunlin_files::errno;
use dunlin_files::shm::store::{self, is_shown};
use dunlin_files::shm::wire::{EntryFacts, Label};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::SegmentId;
use dunlin_sys::mutex::lock;
use rustix::fs::{self, FileType};
use rustix::io::{Errno, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most names in one reply.
pub(super) const PAGE_ENTRIES: usize = 16 << 10;
/// The answers of one survey are less than this apart.
const DOUBT_LASTS: Duration = ANSWER_WITHIN.saturating_mul(2);

/// An inode, as all nodes name it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    Path(Vec<u8>),
    Segment(SegmentId),
}

impl Subject {
    /// What a claim reserves.
    pub(super) fn key(&self) -> Vec<u8> {
        match self {
            Subject::Path(path) => path.iter().copied().take_while(|byte| *byte != b'/').collect(),
            Subject::Segment(segment) => format!("/{segment}").into_bytes(),
        }
    }
}

/// Asks what a node has of an inode in /dev/shm.
#[derive(Debug, Serialize, Deserialize)]
pub struct ProbeShm {
    pub(super) subject: Subject,
}

request!(ProbeShm, "probe shm", ShmProbed);

#[derive(Debug, Serialize, Deserialize)]
pub struct ShmProbed {
    pub is_claimed: bool,
    /// Whether a name with this key has just changed on several nodes.
    pub has_changed: bool,
    pub found: std::result::Result<Option<Finding>, i32>,
}

/// An inode of one node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Finding {
    pub facts: EntryFacts,
    pub inode: u64,
    /// Whether it is a directory that is not empty.
    pub has_entries: bool,
    /// How many bytes a segment has room for.
    pub capacity: u64,
    /// Whether it is a segment whose pages cannot leave yet.
    pub is_adopting: bool,
}

/// Asks for the names in a directory that follow `after`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListShm {
    pub(super) path: Vec<u8>,
    pub(super) after: Vec<u8>,
}

request!(ListShm, "list shm", std::result::Result<BTreeMap<Vec<u8>, u32>, i32>);

impl Union {
    pub(super) fn serve_findings(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |union, _, ProbeShm { subject }| {
            union.end_monopoly();
            Ok(union.probe(&subject, true))
        });
        handlers.add(self, |union, _, ListShm { path, after }| {
            union.end_monopoly();
            let page = |all: BTreeMap<_, _>| {
                all.into_iter()
                    .filter(|(name, _)| *name > after)
                    .take(PAGE_ENTRIES)
                    .collect()
            };
            Ok(union.entries(&path, true).map(page).map_err(Errno::raw_os_error))
        });
    }

    /// The claim is read first: it ends only after its change.
    pub(super) fn probe(&self, subject: &Subject, is_for_others: bool) -> ShmProbed {
        let key = subject.key();
        ShmProbed {
            is_claimed: self.names.searches.is_reserved(&key),
            found: match self.examine(subject, is_for_others) {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
                found => found.map(Some).map_err(Errno::raw_os_error),
            },
            has_changed: lock(&self.changed)
                .get(&key)
                .is_some_and(|at| at.elapsed() < DOUBT_LASTS),
        }
    }

    /// Whether any name has just changed on several nodes.
    pub(super) fn has_changed(&self) -> bool {
        lock(&self.changed).values().any(|at| at.elapsed() < DOUBT_LASTS)
    }

    pub fn note_change(&self, path: &[u8]) {
        let mut changed = lock(&self.changed);
        changed.retain(|_, at| at.elapsed() < DOUBT_LASTS);
        changed.insert(Subject::Path(path.to_vec()).key(), Instant::now());
    }

    /// Lets a hidden file stand for a path, which may be gone from the source before the file has it here.
    pub fn expect(&self, path: Vec<u8>, hidden: Vec<u8>) {
        let mut arriving = lock(&self.arriving);
        arriving.retain(|_, hidden| self.shm.store.open(hidden).is_ok());
        arriving.insert(path, hidden);
    }

    pub(super) fn open(&self, subject: &Subject) -> Result<OwnedFd> {
        match subject {
            Subject::Path(path) => self.shm.store.open(path),
            Subject::Segment(segment) => {
                let file = self.engine.with_memory(*segment, |memory| memory.file().try_clone());
                file.ok_or(Errno::NOENT)?.map(OwnedFd::from).map_err(errno)
            }
        }
    }

    /// A directory or a link that another node has seen is public from then on.
    pub(super) fn examine(&self, subject: &Subject, is_for_others: bool) -> Result<Finding> {
        let (file, capacity, is_adopting) = match subject {
            Subject::Segment(segment) => {
                let row = self.table.with(*segment, |row| {
                    row.is_member().then_some((row.record.bytes, row.record.stage))
                });
                let (bytes, stage) = row.flatten().ok_or(Errno::NOENT)?;
                (self.open(subject)?, bytes, stage == Stage::Adopting)
            }
            Subject::Path(path) => {
                let hidden = lock(&self.arriving)
                    .get(path)
                    .and_then(|hidden| self.shm.store.open(hidden).ok());
                let file = self.open(subject).or_else(|error| hidden.ok_or(error))?;
                (if is_for_others { self.show(path, file)? } else { file }, 0, false)
            }
        };
        let (facts, stat) = (EntryFacts::of(&file)?, fs::fstat(&file)?);
        let has_entries = facts.kind() == FileType::Directory && store::has_entries(&file)?;
        Ok(Finding {
            facts,
            inode: stat.st_ino,
            has_entries,
            capacity,
            is_adopting,
        })
    }

    fn show(&self, path: &[u8], file: OwnedFd) -> Result<OwnedFd> {
        let stat = fs::fstat(&file)?;
        match FileType::from_raw_mode(stat.st_mode) {
            kind if !is_shown(store::split(path).1, kind) => Err(Errno::NOENT),
            FileType::RegularFile => Ok(file),
            _ => {
                self.shm.label(&file, &Label::Public).map_err(errno)?;
                // A call that has not seen the label may have taken the name away.
                let now = fs::fstat(self.shm.store.open(path)?)?;
                (now.st_ino == stat.st_ino).then_some(file).ok_or(Errno::AGAIN)
            }
        }
    }

    pub(super) fn entries(&self, path: &[u8], is_for_others: bool) -> Result<BTreeMap<Vec<u8>, u32>> {
        let all = self.shm.store.entries(path)?;
        let shown = all
            .into_iter()
            .filter(|it| !is_for_others || is_shown(&it.name, it.kind));
        Ok(shown.map(|it| (it.name, it.kind.as_raw_mode())).collect())
    }
}
