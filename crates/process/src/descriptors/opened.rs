//! Finds the files of views that running processes have opened since their plans.
//!
//! The destination installs blank descriptions for them before the freeze. They are guesses like those of the plan, so the
//! freeze corrects them in the same way.

use crate::descriptors::glimpse::Glimpse;
use crate::descriptors::met::Met;
use crate::descriptors::served::Served;
use crate::descriptors::{Description, DescriptionKind, Files};
use crate::files::NestFiles;
use dunlin_proto::ids::Pid;
use dunlin_sys::holders::{self, FuseHandle, TableEntry};
use dunlin_sys::procfs::ProcDir;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;

/// The most descriptors of one round.
const MOST: usize = 2048;
/// After a round with fewer descriptors, the processes had no time to open many more.
const FEW: usize = 8;
const ROUNDS: usize = 3;

/// A descriptor that the plan of its process lacks.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenedFile {
    /// The process.
    pub pid: Pid,
    /// The descriptor's number.
    pub number: i32,
    /// Whether FD_CLOEXEC is set.
    pub close_on_exec: bool,
    /// No other descriptor has its key.
    pub description: Description,
}

/// Gives the new descriptors to `send`, in rounds, until that returns `false`. Each process comes with its PID on this machine
/// and its planned table.
pub fn send_opened(
    all: &[(Pid, i32, &Files)],
    files: &NestFiles<'_>,
    met: &mut Met,
    send: impl Fn(Vec<OpenedFile>) -> bool,
) {
    let mut seen = HashSet::new();
    for _ in 0..ROUNDS {
        let mut opened = Vec::new();
        // Only the tables with served files are sure to be sent in the freeze, because those get their openings then.
        for &(pid, host, planned) in all.iter().filter(|it| it.2.has_served()) {
            for entry in holders::table(host).unwrap_or_default() {
                if let Some(handle) = entry.fuse.filter(|it| opened.len() < MOST && seen.insert(*it))
                    && planned.at(entry.number).is_none_or(|it| is_replaced(it, handle))
                {
                    opened.extend(describe((pid, host), &entry, files, met));
                }
            }
        }
        let count = opened.len();
        if count == 0 || !send(opened) || count < FEW {
            return;
        }
    }
}

fn is_replaced(planned: &Description, now: FuseHandle) -> bool {
    matches!(&planned.kind, DescriptionKind::Served(it) if it.file.served != Some(now.node))
}

/// `None` for a descriptor that has changed again, or that is no plain file of a view.
fn describe((pid, host): (Pid, i32), entry: &TableEntry, files: &NestFiles<'_>, met: &mut Met) -> Option<OpenedFile> {
    let (root, handle, flags) = (files.file_root()?, entry.fuse?, OFlags::from_bits_retain(entry.flags));
    let is_of_view = root.shows(handle.device) || root.volume_of(handle.device, b"").is_some();
    if !is_of_view || !entry.kind.is_file() || flags.contains(OFlags::TMPFILE) {
        return None;
    }
    let (dir, number) = (ProcDir::process(host), entry.number);
    let glimpse = Glimpse::of(&dir, number).ok()??;
    let file = files.describe(&dir.path(&format!("fd/{number}"))).ok()?;
    (file.served == Some(handle.node)).then(|| OpenedFile {
        pid,
        number,
        close_on_exec: flags.contains(OFlags::CLOEXEC),
        description: Description {
            key: met.new_key(host, glimpse, Some(entry.description)),
            kind: DescriptionKind::Served(Served::plain(file)),
            flags: (flags - OFlags::CLOEXEC).bits(),
            position: entry.position,
            owner: None,
            parted: None,
            locks: Vec::new(),
        },
    })
}
