//! Finds, in the freeze, a process that stays and has received a file or socket of the stopped processes.
//!
//! The search before the freeze misses what such a process gets later, or just after it has woken up. The references of each
//! description show that. The staying processes are searched again only if those leave something unexplained.

use super::queued::has_descriptors_in_flight;
use crate::descriptors::{Description, DescriptionKind, Files};
use crate::files::FileRef;
use crate::obstacle;
use crate::surroundings::{Surroundings, nest_pid};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::{self, TableEntry};
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{FileType, OFlags};
use std::collections::{BTreeSet, HashMap};
use std::os::fd::AsFd;

/// A description that the move would part from its other holders.
struct Parted<'a> {
    /// One of its descriptors, after the PIDs in the nest and on this machine.
    first: (Pid, i32, i32),
    kind: &'a DescriptionKind,
    unexplained: u32,
}

impl Surroundings<'_> {
    /// Reports such a process. Each stopped one comes with its PIDs in the nest and on this machine. `mapped` has
    /// the files of their mappings.
    pub fn late_receiver<'a>(
        &self,
        stopped: &[(Pid, i32, &'a Files)],
        mapped: impl Iterator<Item = &'a FileRef>,
    ) -> Option<Obstacle> {
        let has_any = |files: &Files| files.descriptions.iter().any(is_parted);
        if self.is_alone() || !stopped.iter().any(|it| has_any(it.2)) {
            return None;
        }
        let parted = self.unexplained(stopped, mapped)?;
        let first = parted.values().min_by_key(|it| it.first)?;
        let refuse = |it: &Parted<'_>, why: String| {
            let (pid, host, number) = it.first;
            let what = ProcDir::process(host).link(&format!("fd/{number}")).unwrap_or_default();
            let hint = "try again when that descriptor is received or closed";
            obstacle::passing(obstacle::descriptor(pid, number, what.display(), &why, hint))
        };
        // A descriptor leaves the queue before it enters the table.
        self.staying_hosts().find_map(|host| {
            if has_descriptors_in_flight(host) {
                let why = format!("it may be in flight to process {}, which stays here", nest_pid(host));
                return Some(refuse(first, why));
            }
            let is_known = |entry: &TableEntry| {
                let file = holders::identify(ProcDir::process(host).path(&format!("fd/{}", entry.number)));
                file.is_some_and(|file| self.openers(file).contains(&host))
            };
            let table = holders::table(host)?;
            let entry = table
                .iter()
                .find(|it| parted.contains_key(&it.description) && !is_known(it))?;
            let why = format!("process {}, which stays here, has just received it", nest_pid(host));
            Some(refuse(&parted[&entry.description], why))
        })
    }

    /// The descriptions with references beside those of the stopped processes and dunlin, by their tags.
    fn unexplained<'a>(
        &self,
        stopped: &[(Pid, i32, &'a Files)],
        mapped: impl Iterator<Item = &'a FileRef>,
    ) -> Option<HashMap<u64, Parted<'a>>> {
        if holders::prepare().is_err() {
            return Some(all_parted(stopped));
        }
        let (mut parted, mut own) = (HashMap::new(), Vec::new());
        let sent = sent_within(stopped);
        for &(pid, host, files) in stopped {
            for entry in holders::table(host).unwrap_or_default() {
                own.push(entry.description);
                let may_matter = entry.references > 1 && entry.kind != FileType::CharacterDevice;
                if let Some(it) = files.at(entry.number).filter(|it| may_matter && is_parted(it)) {
                    // The file service has just been lent a description of this node.
                    let is_lent = matches!(it.kind, DescriptionKind::Served(_)) && entry.fuse.is_none();
                    parted.entry(entry.description).or_insert(Parted {
                        first: (pid, host, entry.number),
                        kind: &it.kind,
                        unexplained: (entry.references - u32::from(is_lent))
                            .saturating_sub(sent.get(&it.key).copied().unwrap_or(0)),
                    });
                }
            }
        }
        explain(&mut parted, own);
        for dunlin in [std::process::id() as i32, self.init()] {
            if !parted.is_empty() {
                explain(&mut parted, holders::table(dunlin)?.iter().map(|it| it.description));
            }
        }
        // Mappings are references too. A search for each mapped file would lengthen the freezes of many programs.
        let mapped = BTreeSet::from_iter(mapped.take_while(|_| !parted.is_empty()).map(|it| &it.path));
        parted.retain(|_, it| match it.kind {
            DescriptionKind::Named(named) => !mapped.contains(&named.file.path),
            DescriptionKind::Served(served) => !mapped.contains(&served.file.path),
            DescriptionKind::Nameless(_) => take_descriptor(it.first.1, it.first.2)
                .is_ok_and(|copy| holders::is_mapped(copy.as_fd()) == Some(false)),
            _ => true,
        });
        Some(parted)
    }
}

/// How often each description waits in the unix sockets of the stopped processes themselves, by its key.
fn sent_within(stopped: &[(Pid, i32, &Files)]) -> HashMap<u64, u32> {
    let mut counts = HashMap::new();
    let mut sockets = BTreeSet::new();
    for description in stopped.iter().flat_map(|(.., files)| &files.descriptions) {
        // Each holder of a socket lists its messages, but only one lists its callers.
        if let DescriptionKind::Unix(socket) = &description.kind
            && socket.in_flight().next().is_some()
            && sockets.insert(description.key)
        {
            socket.in_flight().for_each(|key| *counts.entry(key).or_insert(0) += 1);
        }
    }
    counts
}

/// Without the kernel's counts, each description may have another holder.
fn all_parted<'a>(stopped: &[(Pid, i32, &'a Files)]) -> HashMap<u64, Parted<'a>> {
    let mut all = HashMap::new();
    for &(pid, host, files) in stopped {
        for descriptor in &files.table {
            let description = &files.descriptions[descriptor.description as usize];
            if is_parted(description) {
                all.entry(description.key).or_insert(Parted {
                    first: (pid, host, descriptor.number),
                    kind: &description.kind,
                    unexplained: 1,
                });
            }
        }
    }
    all
}

fn explain(parted: &mut HashMap<u64, Parted<'_>>, descriptors: impl IntoIterator<Item = u64>) {
    for tag in descriptors {
        if let Some(it) = parted.get_mut(&tag) {
            it.unexplained = it.unexplained.saturating_sub(1);
        }
    }
    parted.retain(|_, it| it.unexplained > 0);
}

/// Whether the description is a socket or has an offset, and was captured as the moving processes' own.
fn is_parted(description: &Description) -> bool {
    let flags = OFlags::from_bits_retain(description.flags);
    let has_offset = !flags.contains(OFlags::PATH) && !flags.contains(OFlags::WRONLY | OFlags::APPEND);
    match &description.kind {
        DescriptionKind::Socket(_) | DescriptionKind::Unix(_) | DescriptionKind::Raw(_) => true,
        DescriptionKind::Nameless(_) => true,
        DescriptionKind::Named(_) => has_offset,
        DescriptionKind::Served(served) => has_offset && !served.has_shared_offset(),
        _ => false,
    }
}
