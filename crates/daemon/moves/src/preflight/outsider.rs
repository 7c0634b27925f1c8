//! Gives the capture engine what only the nest can tell about its processes.
//!
//! The engine needs an *outsider* to recognise Landlock (see [`landlock`](dunlin_process::confinement::landlock)). A
//! outsider is a surrogate that is made for this purpose. It is a child of PID 1, so it is in no Landlock domain. It has
//! the real user and group of the thread in question, has no capabilities, and is dumpable. It ends with its [`View`],
//! or with the daemon.

use crate::asker::Asker;
use dunlin_nest::Nest;
use dunlin_nest::wire::MakeSurrogate;
use dunlin_process::memory::shared::Memory;
use dunlin_process::relaying::Relaying;
use dunlin_process::surroundings::{Namespace, OpenFiles};
use dunlin_proto::ids::{LAST_OWN_PID, Pid, SegmentId, Slot};
use dunlin_relays::Relays;
use dunlin_shm::SharedMemory;
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Running};
use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The view of the nest that the engine uses while it looks at processes.
pub struct View {
    pub(super) nest: Nest,
    pub(super) segments: Arc<SharedMemory>,
    /// If the processes are only examined: the memory that would become segments before they move.
    pub(super) planned: BTreeSet<Memory>,
    pub(super) open_files: Arc<OpenFiles>,
    pub(super) relays: Arc<Relays>,
    pub(super) asker: Asker,
    pub(super) outsiders: Outsiders,
}

/// The outsiders by user and group. They are made when they are needed, and end with the last copy of this value.
pub(crate) type Outsiders = Rc<RefCell<BTreeMap<(u32, u32), Outsider>>>;

impl Namespace for View {
    fn init(&self) -> i32 {
        self.nest.init_pid()
    }

    fn relays(&self) -> &dyn Relaying {
        &*self.relays
    }

    fn open_files(&self) -> &OpenFiles {
        &self.open_files
    }

    fn may_split(&self) -> bool {
        self.asker.may_split()
    }

    fn may_leave_objects(&self) -> bool {
        self.asker.may_leave_objects()
    }

    fn end_first(&self) -> bool {
        matches!(self.asker, Asker::Sleep { .. } | Asker::Checkpoint)
    }

    fn outsider(&self, uid: u32, gid: u32) -> io::Result<Pid> {
        let mut outsiders = self.outsiders.borrow_mut();
        let outsider = match outsiders.entry((uid, gid)) {
            Entry::Occupied(made) => made.into_mut(),
            Entry::Vacant(place) => place.insert(Outsider::make(&self.nest, uid, gid)?),
        };
        Ok(outsider.pid)
    }

    fn confined(&self) -> io::Result<Vec<Pid>> {
        self.nest.confined()
    }

    fn shared_objects(&self, pid: Pid) -> io::Result<Option<String>> {
        match self.may_leave_objects() {
            true => Ok(None),
            false => self.nest.shared_objects(pid),
        }
    }

    fn segment(&self, memory: Memory) -> Option<(SegmentId, Slot, u64)> {
        // The plan of an examination is never carried out, so any id will do.
        let planned = (
            SegmentId {
                manager: Slot(0),
                nonce: 0,
            },
            Slot(0),
            0,
        );
        self.segments
            .segment_of(memory)
            .or(self.planned.contains(&memory).then_some(planned))
    }
}

const PATIENCE: Duration = Duration::from_secs(2);

/// A process that every thread of its user may trace, unless Landlock forbids it.
pub struct Outsider {
    nest: Nest,
    pid: Pid,
    host: i32,
}

impl Outsider {
    /// Makes an outsider for threads of this real user and group.
    pub fn make(nest: &Nest, uid: u32, gid: u32) -> io::Result<Outsider> {
        let pid = begin(nest, uid, gid)?;
        let gone = || io::Error::other("the outsider for Landlock has ended");
        let host = nest.host_pid(pid)?.ok_or_else(gone)?;
        let outsider = Outsider {
            nest: nest.clone(),
            pid,
            host,
        };
        outsider.open_up()?;
        Ok(outsider)
    }

    /// Removes the capabilities that an outsider of root got by its exec, and makes the outsider dumpable, which no other
    /// surrogate is. It never runs again, and dies with this daemon.
    fn open_up(&self) -> io::Result<()> {
        const VERSION: u32 = 0x2008_0522;
        const PR_SET_DUMPABLE: u64 = 4;
        let options = Options {
            exit_kill: true,
            suspend_seccomp: true,
            ..Options::default()
        };
        let running = Running::seize(self.host, options).map_err(io::Error::other)?;
        let (thread, _) = running.stop(Instant::now() + PATIENCE).map_err(io::Error::other)?;
        let dir = ProcDir::process(self.host);
        let at = syscall_instruction(&dir).map_err(io::Error::other)?;
        let place = (thread.registers().map_err(io::Error::other)?.rsp - 1024) & !15;
        let mut words = [0u8; 32];
        words[..4].copy_from_slice(&VERSION.to_le_bytes());
        let memory = std::fs::File::options().write(true).open(dir.path("mem"))?;
        std::os::unix::fs::FileExt::write_all_at(&memory, &words, place)?;
        let calls = [
            (nr::CAPSET, [place, place + 8, 0, 0, 0, 0]),
            (nr::PRCTL, [PR_SET_DUMPABLE, 1, 0, 0, 0, 0]),
        ];
        for (number, arguments) in calls {
            let answer = thread.inject(at, number, arguments).map_err(io::Error::other)?;
            if answer < 0 {
                return Err(io::Error::from_raw_os_error(-answer as i32));
            }
        }
        Ok(())
    }
}

/// Starts an outsider with one of the PIDs that programs never get.
fn begin(nest: &Nest, uid: u32, gid: u32) -> io::Result<Pid> {
    let mut last = io::ErrorKind::AlreadyExists.into();
    for pid in (2..=LAST_OWN_PID).rev().map(Pid) {
        let spec = MakeSurrogate {
            pid,
            comm: b"dunlin-outsider".to_vec(),
            session: false,
            group: None,
            owner: Some((uid, gid)),
        };
        match nest.make_surrogate(spec) {
            Ok(()) => return Ok(pid),
            Err(error) => last = error,
        }
    }
    Err(last)
}

impl Drop for Outsider {
    fn drop(&mut self) {
        let _ = self.nest.unregister_surrogate(self.pid);
        if let Some(host) = rustix::process::Pid::from_raw(self.host) {
            let _ = rustix::process::kill_process(host, rustix::process::Signal::KILL);
        }
        // The kernel reports the end to the tracer first, and then to init. So wait for it.
        let _ = Running::announced(self.host).wait_until(Some(Instant::now() + PATIENCE));
    }
}
