//! Tells which members have a disk that is full or fails.

use super::Consensus;
use crate::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_cluster::views::voters;
use dunlin_proto::ids::Slot;
use rustix::fs::{StatVfsMountFlags, statvfs};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;

/// A disk with less room counts as full. XFS and btrfs refuse writes before they report 0.
const FULL_BELOW_BYTES: u64 = 2 << 20;

#[derive(Debug, Serialize, Deserialize)]
struct GetDisks;

request!(GetDisks, "disks", DiskHealth);

#[derive(Debug, Serialize, Deserialize)]
struct DiskHealth {
    abstains: bool,
    /// Sentences that name the member.
    faults: Vec<String>,
}

pub(super) fn serve(consensus: &Arc<Consensus>, handlers: &mut RequestHandlers) {
    handlers.add(consensus, |consensus, _, GetDisks| Ok(consensus.disk_health()));
}

impl Consensus {
    /// What is wrong with the disks of these members.
    pub fn disk_faults(&self, members: &[Slot]) -> Vec<String> {
        let answers = self.peers.ask_each(members, &GetDisks, LOOK_WITHIN).into_iter();
        answers.filter_map(|(_, it)| it.ok()).flat_map(|it| it.faults).collect()
    }

    /// Whether a voter says that it cannot store its votes.
    pub(super) fn abstains(&self, voter: Slot) -> bool {
        self.peers
            .ask_within(voter, &GetDisks, LOOK_WITHIN)
            .is_ok_and(|it| it.abstains)
    }

    /// Whether most voters can store their votes, or are too slow to say so.
    pub(super) fn majority_can_vote(&self) -> bool {
        let voters = voters(&self.peers.members.table());
        let answers = self.peers.ask_each(&voters, &GetDisks, LOOK_WITHIN).into_iter();
        let able = answers.filter(|(_, answer)| match answer {
            Ok(health) => !health.abstains,
            Err(error) => error.is_slow(),
        });
        able.count() * 2 > voters.len()
    }

    pub(super) fn cannot_store(&self, error: &str) -> String {
        let (name, directory) = (&self.config.name, self.config.disk_dir.display());
        format!("{name} cannot store its votes in {directory}: {error}")
    }

    fn disk_health(&self) -> DiskHealth {
        let (config, abstention) = (&self.config, self.votes.abstention());
        let faults = [&config.disk_dir, &config.log_dir].into_iter().filter_map(|directory| {
            let (name, fault) = (&config.name, disk_fault(directory)?);
            Some(format!("on {name}, the disk of {} {fault}", directory.display()))
        });
        DiskHealth {
            abstains: abstention.is_some(),
            faults: faults
                .chain(abstention.map(|error| self.cannot_store(&error)))
                .collect(),
        }
    }
}

/// Why the file system of a directory takes no writes.
///
/// A file system without a limit reports no blocks, or no inodes. A witness has no directory for logs.
pub fn disk_fault(directory: &Path) -> Option<&'static str> {
    let disk = statvfs(directory).ok()?;
    if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
        Some("is read-only")
    } else if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < FULL_BELOW_BYTES {
        Some("is full")
    } else {
        (disk.f_files > 0 && disk.f_ffree == 0).then_some("has no free inode")
    }
}
