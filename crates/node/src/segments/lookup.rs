//! Finds shared memory on other nodes for shm_open(3), sem_open(3) and shmat(2).
//!
//! If this node does not have the name, it asks all others. The one that has it makes a segment of the memory, and this node
//! joins. Then the kernel carries the call out on the replica.
//! [`dunlin_cluster::search`] keeps two nodes from creating the same name.

use super::nest_shm::Name;
use super::records::Stage;
use super::table::FOR_CALL;
use super::{Sharing, ask_all};
use crate::peers::{Request, Services};
use dunlin_cluster::search::{Answer, Rules, Verdict};
use dunlin_nest::shm;
use dunlin_process::memory::shared::Memory;
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, status::Ids};
use dunlin_sys::rights::Rights;
use rustix::fs::OFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

/// Asks whether a node has memory with a name.
#[derive(Debug, Serialize, Deserialize)]
struct FindMemory {
    key: MemoryKey,
    /// The rights of the process that wants to use the memory. `None` if it only must not exist.
    rights: Option<Rights>,
}

#[derive(Debug, Serialize, Deserialize)]
enum MemoryKey {
    /// A name in /dev/shm.
    File(Vec<u8>),
    /// An id of System V shared memory.
    SystemV(i32),
}

impl Request for FindMemory {
    const NAME: &'static str = "find memory";
    type Reply = FoundMemory;
}

/// The greatest answer of all nodes counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum FoundMemory {
    Nothing,
    /// A node has not answered.
    Unknown,
    /// The memory is being created, or cannot be shared at the moment.
    Busy,
    /// It exists, and the process may not both read and write it.
    Denied,
    /// It is this segment, with this manager.
    Segment(SegmentId, Slot),
}

impl Sharing {
    pub(super) fn serve_lookups(self: &Arc<Self>, services: &mut Services) {
        services.add(self, |sharing, _, wanted: FindMemory| Ok(sharing.offer(&wanted)));
    }

    /// Prepares the openat(2) or link(2) of a task, if the path at `address` is in the nest's /dev/shm.
    pub(super) fn look_up_file(&self, host: i32, address: u64, flags: u32) -> Result<(), Errno> {
        let (path, flags) = (shm::read_path(host, address), OFlags::from_bits_retain(flags));
        let directory = || {
            ProcDir::process(host)
                .path(&format!("root{}", shm::DIRECTORY))
                .metadata()
        };
        let name = shm::name_in(&path).filter(|_| directory().is_ok_and(|found| found.dev() == self.shm.device));
        let Some(name) = name else { return Ok(()) };
        let is_exclusive = flags.contains(OFlags::CREATE | OFlags::EXCL);
        let rights = (!is_exclusive).then(|| self.file_rights(host)).transpose()?;
        let wanted = FindMemory {
            key: MemoryKey::File(name.to_vec()),
            rights,
        };
        self.pass_on_changes(Some(name));
        match self.look_up(&wanted, flags.contains(OFlags::CREATE).then_some(name)) {
            Ok(None) => {
                let _changing = lock(&self.changing);
                self.free_name(name).map_err(|_| Errno::IO)
            }
            Err(Errno::ACCESS) if is_exclusive => Err(Errno::EXIST),
            // The size of a segment is fixed.
            Ok(Some(_)) if !is_exclusive && flags.contains(OFlags::TRUNC) => Err(Errno::BUSY),
            found => found.map(drop),
        }
    }

    /// Makes a replica of the placeholder that a task opens. `None` if no other node has the name.
    pub(super) fn look_up_original(&self, host: i32, name: &[u8], creates: bool) -> Result<Option<SegmentId>, Errno> {
        let wanted = FindMemory {
            key: MemoryKey::File(name.to_vec()),
            rights: Some(self.file_rights(host)?),
        };
        self.pass_on_changes(Some(name));
        self.look_up(&wanted, creates.then_some(name))
    }

    /// Prepares the shmat(2) of a task.
    pub(super) fn look_up_system_v(&self, rights: Rights, id: i32) -> Result<(), Errno> {
        let wanted = FindMemory {
            key: MemoryKey::SystemV(id),
            rights: Some(rights),
        };
        self.look_up(&wanted, None).map(drop)
    }

    /// Brings memory to this node if another one has it. Returns its segment, if it is one. The caller creates the name
    /// `creates` if nobody has it.
    fn look_up(&self, wanted: &FindMemory, creates: Option<&[u8]>) -> Result<Option<SegmentId>, Errno> {
        let rules = wanted.rights.as_ref().map_or(Rules::NEW_MEMORY, |_| Rules::MEMORY);
        let mut rounds = self.searches.begin(rules, creates.map(<[u8]>::to_vec));
        loop {
            let replies = match self.find_here(&wanted.key) {
                Ok(Some((memory, _))) => return Ok(self.table.of_memory(memory).map(|record| record.segment)),
                Ok(None) => ask_all(&self.peers, wanted, FoundMemory::Nothing, FoundMemory::Unknown),
                Err(busy) => vec![(self.here, busy)],
            };
            let best = replies.iter().map(|(_, found)| *found).max();
            if let Some(FoundMemory::Segment(segment, manager)) = best {
                match self.join(segment, manager, FOR_CALL) {
                    Ok(()) => return Ok(Some(segment)),
                    Err(error) => tracing::info!(%segment, %error, "memory of another node cannot be opened yet"),
                }
            } else if best == Some(FoundMemory::Denied) {
                return Err(Errno::ACCESS);
            }
            let answer = |(node, found)| match found {
                FoundMemory::Nothing => (node, Answer::Free),
                FoundMemory::Unknown => (node, Answer::Silent),
                FoundMemory::Busy | FoundMemory::Denied | FoundMemory::Segment(..) => (node, Answer::Busy),
            };
            // The silent node may be the one that has the original.
            let is_in_doubt = || {
                best == Some(FoundMemory::Unknown)
                    && matches!(&wanted.key, MemoryKey::File(name) if self.shm.is_placeholder(name))
            };
            match rounds.decide(&replies.into_iter().map(answer).collect::<Vec<_>>()) {
                Some(Verdict::Absent | Verdict::Create) if is_in_doubt() => return Err(Errno::ACCESS),
                Some(Verdict::Absent | Verdict::Create) => return Ok(None),
                Some(Verdict::TimedOut) => return Err(Errno::BUSY),
                None => {}
            }
        }
    }

    /// The memory with this name on this node, unless a program has removed the name on another one.
    fn find_here(&self, key: &MemoryKey) -> Result<Option<(Memory, Name)>, FoundMemory> {
        let find = || match key {
            MemoryKey::File(name) => self.shm.file(name).filter(|_| !self.shm.is_placeholder(name)),
            MemoryKey::SystemV(id) => self
                .shm
                .name_of(Memory::SystemV(*id))
                .map(|name| (Memory::SystemV(*id), name)),
        };
        let changing = lock(&self.changing);
        let found = find();
        let Some(record) = found.as_ref().and_then(|(memory, _)| self.table.of_memory(*memory)) else {
            return Ok(found);
        };
        drop(changing);
        // A replica that was a placeholder has its name before the node has joined.
        if let (Stage::Joining, MemoryKey::File(_)) = (record.stage, key) {
            return Ok(None);
        }
        if let Some(Stage::Ending) | None = self.table.pin(record.segment, FOR_CALL) {
            // The name stays only where all pages are.
            return if self.engine.is_whole(record.segment) {
                Ok(found)
            } else {
                Err(FoundMemory::Busy)
            };
        }
        if let Some(members) = self.poll(record.segment) {
            self.spread_removal(record.segment, &members);
        }
        Ok(find())
    }

    /// Answers the lookup of another node.
    fn offer(&self, wanted: &FindMemory) -> FoundMemory {
        let is_coming = matches!(&wanted.key, MemoryKey::File(name) if self.searches.is_reserved(name));
        let (memory, name) = match self.find_here(&wanted.key) {
            Ok(Some(found)) => found,
            Ok(None) if is_coming => return FoundMemory::Busy,
            Ok(None) => return FoundMemory::Nothing,
            Err(busy) => return busy,
        };
        if !wanted.rights.as_ref().is_some_and(|rights| name.admits(rights)) {
            return FoundMemory::Denied;
        }
        // The file is watched first, so that nobody opens it unseen after the check.
        let open = || {
            let opened = self.gate.watch(self.shm.open(memory, &name)?)?;
            self.may_offer(&opened, &name).map_err(|why| {
                self.gate.unwatch(&opened.file);
                std::io::Error::other(why)
            })?;
            Ok(opened)
        };
        if self.segment_of(memory).is_none()
            && let Err(why) = self.adopt(memory, open, FOR_CALL)
        {
            tracing::info!(%name, %why, "another node cannot use this memory");
        }
        self.segment_of(memory)
            .map_or(FoundMemory::Busy, |(segment, manager, _)| {
                FoundMemory::Segment(segment, manager)
            })
    }

    pub(super) fn file_rights(&self, host: i32) -> Result<Rights, Errno> {
        let status = ProcDir::process(host).status().map_err(|_| Errno::SRCH)?;
        Ok(status.rights(Ids::FileSystem, self.shm.has_namespace(host, "user")))
    }
}
