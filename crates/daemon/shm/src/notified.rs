//! Answers the notified calls that open or map shared memory, and the lookups of other nodes.

use super::SharedMemory;
use super::names::lookup::{FindMemory, FoundMemory, MemoryKey};
use super::nest_shm::Name;
use super::records::Stage;
use super::table::FOR_CALL;
use dunlin_nest::{Response, shm};
use dunlin_process::memory::shared::Memory;
use dunlin_proto::ids::SegmentId;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use dunlin_sys::seccomp::Answerer;
use dunlin_tasks::calls::{Call, Handler};
use rustix::fs::OFlags;
use rustix::io::Errno;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

/// The handler of the calls in [`dunlin_nest::shm`].
pub fn handler(sharing: Arc<SharedMemory>) -> Handler {
    let take = move |call: Call| {
        // Where filters cannot be suspended, the calls that this daemon makes in a process come here, too.
        if sharing.programs.is_injected(call.tid()) {
            return;
        }
        let sharing = sharing.clone();
        call.answer_by(
            Response::Errno(Errno::NOMEM.raw_os_error()),
            move |call| match sharing.answer(call) {
                Ok(()) => Response::Continue,
                Err(errno) => Response::Errno(errno.raw_os_error()),
            },
        );
    };
    Handler {
        answerer: Answerer::Segments,
        take: Box::new(take),
    }
}

impl SharedMemory {
    /// `Ok` means that the call is answered, or that the kernel may carry it out.
    fn answer(&self, call: &Call) -> Result<(), Errno> {
        let host = call.host().map_err(|_| Errno::SRCH)?;
        match call.nr {
            nr::OPENAT => self.look_up_file(host, call.number(1), call.number(2) as u32),
            nr::LINK => self.look_up_file(host, call.number(1), (OFlags::CREATE | OFlags::EXCL).bits()),
            nr::SHMAT if !self.shm.has_namespace(host, "ipc") => Ok(()),
            nr::SHMAT => {
                let rights = call.rights().map_err(|_| Errno::SRCH)?;
                self.look_up(MemoryKey::SystemV(call.number(0) as i32), Some(rights), false)?;
                self.programs.answer(call, host)
            }
            _ => self.programs.answer(call, host),
        }
    }

    /// Refuses the openat(2) or link(2) of a task in a native nest, if the path at `address` is in /dev/shm, and only another
    /// node has that name. The task would get no file, or make a second one.
    fn look_up_file(&self, host: i32, address: u64, flags: u32) -> Result<(), Errno> {
        let (path, flags) = (shm::read_path(host, address), OFlags::from_bits_retain(flags));
        let directory = ProcDir::process(host).path(&format!("root{}", shm::DIRECTORY));
        let name = shm::name_in(&path).filter(|_| directory.metadata().is_ok_and(|it| it.dev() == self.shm.device));
        let Some(name) = name else { return Ok(()) };
        let is_exclusive = flags.contains(OFlags::CREATE | OFlags::EXCL);
        match self.look_up(MemoryKey::File(name.to_vec()), None, flags.contains(OFlags::CREATE)) {
            Err(Errno::ACCESS) if is_exclusive => Err(Errno::EXIST),
            Err(Errno::ACCESS) => {
                tracing::warn!(name = %name.escape_ascii(),
                    "a program of a native nest cannot open a file in /dev/shm of another node; hint: run its users on one node");
                Err(Errno::BUSY)
            }
            found => found.map(drop),
        }
    }

    fn look_up(&self, key: MemoryKey, rights: Option<Rights>, creates: bool) -> Result<Option<SegmentId>, Errno> {
        let wanted = FindMemory {
            key,
            rights,
            is_checked: false,
        };
        let find_here = || Ok(self.find_here(&wanted.key, false)?.map(|(memory, _)| memory));
        let join = |segment, manager| self.join(segment, manager, FOR_CALL, None);
        self.names.look_up(&wanted, creates, find_here, join)
    }

    /// The memory with this name on this node, unless a program has removed the name on another one. `is_settled` if such
    /// a removal has reached all nodes at once.
    fn find_here(&self, key: &MemoryKey, is_settled: bool) -> Result<Option<(Memory, Name)>, FoundMemory> {
        let find = || match key {
            MemoryKey::File(name) => self.shm.file(name),
            MemoryKey::SystemV(id) => Some(Memory::SystemV(*id)).zip(self.shm.name_of(Memory::SystemV(*id))),
        };
        let changing = self.names.changing();
        let found = find();
        let Some(record) = found.as_ref().and_then(|(memory, _)| self.table.of_memory(*memory)) else {
            return Ok(found);
        };
        drop(changing);
        // A replica gets its names before it enters the next stage.
        if let (Stage::Joining, MemoryKey::File(_)) = (record.stage, key) {
            return Ok(None);
        }
        if let Some(Stage::Ending) | None = self.table.pin(record.segment, FOR_CALL) {
            // The name stays only where all pages are.
            let is_whole = self.engine.is_whole(record.segment);
            return is_whole.then_some(found).ok_or(FoundMemory::Busy);
        }
        if !is_settled && let Some(members) = self.poll(record.segment) {
            self.spread_removal(record.segment, &members);
        }
        Ok(find())
    }

    /// Answers the lookup of another node.
    pub(super) fn offer(self: &Arc<Self>, wanted: &FindMemory) -> FoundMemory {
        // A node with a stub has seen the claims itself.
        let is_coming = !wanted.is_checked && self.names.is_reserved(&wanted.key);
        let (memory, name) = match self.find_here(&wanted.key, wanted.is_checked && self.shm.is_served()) {
            Ok(Some(found)) => found,
            Ok(None) if is_coming => return FoundMemory::Busy,
            Ok(None) => return FoundMemory::Nothing,
            Err(busy) => return busy,
        };
        if matches!(name, Name::File { .. }) && !self.shm.is_served() {
            return FoundMemory::Denied;
        }
        // Only a user who may write the memory can have its processes stopped.
        let is_harmless = || wanted.is_checked && !self.programs.have_mapped(memory);
        if !wanted.rights.as_ref().is_some_and(|rights| name.admits(rights)) && !is_harmless() {
            return FoundMemory::Denied;
        }
        if self.shm.serves(memory) && self.segment_of(memory).is_none() {
            let adopted = self
                .shm
                .open(memory, &name)
                .and_then(|opened| self.adopt_soon(opened, &name));
            let adopted = adopted.inspect_err(|why| tracing::info!(%name, %why, "another node cannot use this file"));
            return adopted.map_or(FoundMemory::Busy, |segment| FoundMemory::Segment(segment, self.here));
        }
        let open = || {
            let opened = self.shm.open(memory, &name)?;
            self.programs.may_offer(&opened, &name).map_err(std::io::Error::other)?;
            Ok(opened)
        };
        if self.segment_of(memory).is_none()
            && let Err(why) = self.adopt(memory, open, FOR_CALL)
        {
            tracing::info!(%name, %why, "another node cannot use this memory");
        }
        let found = |(segment, manager, _)| FoundMemory::Segment(segment, manager);
        self.segment_of(memory).map_or(FoundMemory::Busy, found)
    }
}
