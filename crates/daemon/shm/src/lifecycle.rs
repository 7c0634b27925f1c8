//! [`ShmSubsystem`] builds the parts of this crate, and ties them into the life of the daemon.

use crate::{SharedMemory, handover, notified};
use dunlin_pager::segments::Barrier;
use dunlin_peers::RequestHandlers;
use dunlin_process::memory::shared::{self, Memory};
use dunlin_proto::control::Failure;
use dunlin_proto::ids::{Pid, SegmentId, Slot};
use dunlin_proto::members::Members;
use dunlin_sys::ipc::ObjectKind;
use dunlin_sys::ipc::listing::ListedObject;
use dunlin_sys::namespace::in_ipc;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Handler;
use dunlin_tasks::lifecycle::{Dependency, Evacuation, Inquiry, Phase, RemainingObject, Subsystem, Transfer};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How often a drain looks at the pages here. Whether they will leave depends on what other nodes answer.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Keeps memory coherent that processes on several nodes share.
pub struct ShmSubsystem {
    tasks: Arc<Tasks>,
    /// The segments of this node.
    pub segments: Arc<SharedMemory>,
}

impl ShmSubsystem {
    /// `exe` is the program that starts the shm service. `flush_output` orders the bytes of relays with writes to memory.
    pub fn new(
        tasks: &Arc<Tasks>,
        exe: &Path,
        flush_output: impl Fn(SegmentId) -> Option<Barrier> + Send + Sync + 'static,
    ) -> io::Result<Arc<ShmSubsystem>> {
        Ok(Arc::new(ShmSubsystem {
            tasks: tasks.clone(),
            segments: SharedMemory::start(tasks, exe, flush_output)?,
        }))
    }

    fn manager_of(&self, memory: Memory) -> Option<Slot> {
        self.segments.segment_of(memory).map(|(_, manager, _)| manager)
    }
}

impl Subsystem for ShmSubsystem {
    fn call_handlers(&self) -> io::Result<Vec<Handler>> {
        Ok(vec![notified::handler(self.segments.clone())])
    }

    fn serve(&self, handlers: &mut RequestHandlers) {
        self.segments.serve_peers(handlers);
    }

    fn restore(&self) -> io::Result<()> {
        self.segments.restore(&self.tasks.config.state_dir)
    }

    fn start(&self) -> io::Result<()> {
        self.segments.follow()
    }

    fn members_changed(&self, _: &Members) -> io::Result<()> {
        self.segments.close_monopoly();
        Ok(())
    }

    fn node_lost(&self, _: Slot) {
        self.segments.close_monopoly();
    }

    fn dependencies(&self, pid: Pid, inquiry: Inquiry) -> io::Result<Vec<(Slot, Dependency)>> {
        if inquiry == Inquiry::Listing {
            return Ok(Vec::new());
        }
        let places = self.tasks.nest.host_pid(pid)?.into_iter().flat_map(shared::places);
        let managers = places.filter_map(|place| self.manager_of(place.memory));
        Ok(managers.map(|node| (node, Dependency::Segments)).collect())
    }

    fn evacuate(&self, phase: Phase, drain: &mut dyn Evacuation) -> Result<(), Failure> {
        if phase == Phase::Memory {
            let deadline = drain.deadline();
            drain.offer("unused shared memories", &|to| {
                handover::give_all(&self.segments, to, deadline)
            });
        }
        Ok(())
    }

    fn await_memory(&self) -> Option<Transfer> {
        Transfer::of(&self.segments.pages_to_give()).inspect(|_| std::thread::sleep(LOOK_EVERY))
    }

    fn remaining(&self) -> io::Result<Vec<RemainingObject>> {
        let mut all = Vec::new();
        let mut add = |name: String, memory: Option<Memory>, removal: String| {
            let manager = memory.and_then(|memory| self.manager_of(memory));
            // Another manager has taken the pages of this replica.
            if manager.is_none_or(|manager| manager == self.tasks.peers.own()) {
                // A segment goes to the last node that uses it.
                let is_passing = manager.is_some();
                all.push(RemainingObject {
                    name,
                    removal,
                    is_passing,
                });
            }
        };
        let namespace = File::open(ProcDir::process(self.tasks.nest.init_pid()).path("ns/ipc"))?;
        for ListedObject { id, .. } in in_ipc(namespace.as_fd(), || ListedObject::all(ObjectKind::Memory, None))? {
            let memory = Some(Memory::SystemV(id));
            add(format!("System V segment {id}"), memory, format!("ipcrm -m {id}"));
        }
        for (path, memory) in handover::belongings(&self.segments) {
            add(format!("/dev/shm/{}", path.escape_ascii()), memory, "rm -r PATH".into());
        }
        Ok(all)
    }
}
