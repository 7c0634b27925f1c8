//! [`Programs`]: the processes of this node that use shared memory.

mod attaching;
pub mod futexes;
mod mappings;
pub mod obstacles;
pub mod private;

use super::nest_shm::{NestShm, describe};
use super::table::Table;
use dunlin_nest::tasks::descendants_of;
use dunlin_pager::segments::{Segments, Window};
use dunlin_process::files::FileId;
use dunlin_process::memory::marks::Marker;
use dunlin_process::memory::shared::{self, Memory, Place};
use dunlin_process::surroundings::mappings::{Unread, search};
use dunlin_proto::control::SegmentRow;
use dunlin_proto::ids::{LAST_OWN_PID, Pid, SegmentId};
use dunlin_sys::holders;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::Attached;
use futexes::Alarm;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

type Places = Result<Vec<Place>, Unread>;

/// A process that has segments mapped.
struct Sharer {
    pid: Pid,
    /// Its PID on this machine.
    host: i32,
    windows: Vec<(SegmentId, Window)>,
}

/// Examines and attaches the processes that have shared memory mapped.
pub(super) struct Programs {
    tasks: Arc<Tasks>,
    engine: Arc<Segments>,
    shm: Arc<NestShm>,
    table: Arc<Table>,
    alarm: Arc<Alarm>,
    /// The processes that this module is stopping, by their PID on this machine, each with the thread that makes calls.
    injected: Mutex<BTreeMap<i32, Option<Pid>>>,
    marker: Marker,
    /// When to look for private mappings. `None` during a look.
    next_look: Mutex<Option<Instant>>,
}

impl Programs {
    pub fn new(
        tasks: &Arc<Tasks>,
        engine: Arc<Segments>,
        shm: Arc<NestShm>,
        table: Arc<Table>,
        alarm: Arc<Alarm>,
    ) -> Self {
        Programs {
            tasks: tasks.clone(),
            engine,
            shm,
            table,
            alarm,
            injected: Mutex::default(),
            marker: Marker::default(),
            next_look: Mutex::new(Some(Instant::now())),
        }
    }

    /// Whether this daemon makes the calls of a thread.
    pub fn is_injected(&self, tid: Pid) -> bool {
        self.tasks.hidden.kind(tid).is_some() || lock(&self.injected).values().any(|other| *other == Some(tid))
    }

    /// The thread in which this module makes calls, of the process with this PID on this machine.
    pub fn injected_in(&self, host: i32) -> Option<Pid> {
        lock(&self.injected).get(&host).copied().flatten()
    }

    /// The processes of the nest that run programs: their PIDs in the nest and on this machine.
    fn all(&self) -> Vec<(Pid, i32)> {
        let mut all = descendants_of(self.tasks.nest.init_pid());
        all.retain(|(pid, _)| pid.0 > LAST_OWN_PID && self.tasks.hidden.kind(*pid).is_none());
        all
    }

    /// The processes that have segments mapped, with those that are just arriving.
    /// One that cannot be read keeps its entry of `before`.
    fn sharers(&self, before: &[Sharer]) -> Vec<Sharer> {
        if self.table.is_empty() {
            return Vec::new();
        }
        let all = self.search(descendants_of(self.tasks.nest.init_pid()));
        let all = all.filter_map(|((pid, host), places)| {
            let windows = match places {
                Ok(places) => self.segments_at(&places),
                Err(_) => before.iter().find(|it| it.host == host)?.windows.clone(),
            };
            Some(Sharer { pid, host, windows })
        });
        all.filter(|sharer| !sharer.windows.is_empty()).collect()
    }

    /// The [places](Self::places) of each process. This does not wait for one that is stalled.
    fn search(&self, processes: Vec<(Pid, i32)>) -> impl Iterator<Item = ((Pid, i32), Places)> + use<> {
        let shm = self.shm.clone();
        let found = search(processes.iter().map(|(_, host)| *host), move |host| {
            places_in(&shm, host)
        });
        processes.into_iter().zip(found)
    }

    /// Whether one of the processes has such a mapping, or cannot be read.
    fn may_map(&self, processes: Vec<(Pid, i32)>, is_it: impl Fn(&Place) -> bool) -> bool {
        self.search(processes)
            .any(|(_, places)| places.ok().is_none_or(|places| places.iter().any(&is_it)))
    }

    /// How often System V memory is attached on this node, for those of the ids that are segments.
    pub fn attachments(&self, ids: &BTreeSet<i32>) -> BTreeMap<i32, Attached> {
        let segments = ids
            .iter()
            .filter(|id| self.table.of_memory(Memory::SystemV(**id)).is_some());
        let mut counts: BTreeMap<_, _> = segments.map(|id| (*id, Attached::default())).collect();
        if counts.is_empty() {
            return counts;
        }
        for ((pid, _), places) in self.search(descendants_of(self.tasks.nest.init_pid())) {
            let Ok(places) = places else {
                // As in a move, no count may be 0 then.
                counts.values_mut().for_each(|count| count.is_in_move = true);
                continue;
            };
            let is_program = pid.0 > LAST_OWN_PID && self.tasks.hidden.kind(pid).is_none();
            for place in places {
                if let Memory::SystemV(id) = place.memory
                    && let Some(count) = counts.get_mut(&id)
                {
                    count.mappings += u64::from(is_program);
                    count.is_in_move |= !is_program;
                }
            }
        }
        counts
    }

    /// Where a task has memory mapped that is a segment or can become one. Empty if it has ended.
    pub fn places(&self, host: i32) -> Vec<Place> {
        places_in(&self.shm, host)
    }

    /// The shared mappings of one memory in a task.
    fn places_of(&self, host: i32, memory: Memory) -> Vec<Place> {
        let mut places = self.places(host);
        places.retain(|place| place.is_shared && place.memory == memory);
        places
    }

    /// The segments that a task has mapped, and where.
    pub fn segments_in(&self, host: i32) -> Vec<(SegmentId, Window)> {
        if self.table.is_empty() {
            return Vec::new();
        }
        self.segments_at(&self.places(host))
    }

    fn segments_at(&self, places: &[Place]) -> Vec<(SegmentId, Window)> {
        let shared = places.iter().filter(|place| place.is_shared);
        shared
            .filter_map(|place| Some((self.table.of_memory(place.memory)?.segment, window(place))))
            .collect()
    }

    /// Updates what `dunlin ps` shows of these processes.
    fn show(&self, sharers: &[Sharer]) {
        let mut shown = lock(&self.tasks.segments_of);
        shown.clear();
        for state in self.engine.states() {
            let Some(record) = self.table.get(state.id) else {
                continue;
            };
            let row = SegmentRow {
                id: state.id.to_string(),
                name: describe(record.name.as_ref()),
                bytes: record.bytes,
                traffic: state.traffic,
            };
            for sharer in sharers
                .iter()
                .filter(|sharer| sharer.windows.iter().any(|(id, _)| *id == state.id))
            {
                shown.entry(sharer.pid).or_default().push(row.clone());
            }
        }
    }

    /// Removes a segment from what `dunlin ps` shows.
    pub fn hide(&self, segment: SegmentId) {
        let id = segment.to_string();
        lock(&self.tasks.segments_of)
            .values_mut()
            .for_each(|rows| rows.retain(|row| row.id != id));
    }

    /// Whether a program has a file open, or may have a private mapping of it.
    pub fn have_file(&self, memory: Memory) -> bool {
        let all = self.all();
        is_open_in(&all, memory) || self.may_map(all, |place| place.memory == memory && !place.is_shared)
    }

    /// Returns whether the process of a task is marked now.
    pub fn mark(&self, host: i32) -> bool {
        let marked = self.marker.mark(host);
        marked
            .inspect_err(|error| tracing::debug!(host, %error, "a process is not marked"))
            .unwrap_or(false)
    }

    /// Marks the processes that have one of these files open.
    fn mark_holders(&self, is_segment: impl Fn(Memory) -> bool) {
        for (_, host) in self.all() {
            if open_files(host).any(|(_, file)| is_segment(file)) && !private::is_traced(host) {
                self.mark(host);
            }
        }
    }

    /// Whether a program may have a shared mapping of the memory.
    pub fn have_mapped(&self, memory: Memory) -> bool {
        self.may_map(self.all(), |place| place.memory == memory && place.is_shared)
    }

    pub fn have_lock(&self, memory: Memory) -> bool {
        self.all().into_iter().any(|(_, host)| has_lock(host, memory))
    }

    /// Whether a move or a debugger traces a process that has a file open or mapped.
    pub fn is_traced_with(&self, memory: Memory) -> bool {
        let is_traced = |host: &i32| !lock(&self.injected).contains_key(host) && private::is_traced(*host);
        let mut traced = self.all();
        traced.retain(|(_, host)| is_traced(host));
        self.may_map(traced.clone(), |place| place.memory == memory && place.is_shared) || is_open_in(&traced, memory)
    }
}

fn places_in(shm: &NestShm, host: i32) -> Vec<Place> {
    let mut places = shared::places(host);
    places
        .iter_mut()
        .for_each(|place| place.memory = shm.uncover(place.memory));
    places.retain(|place| match place.memory {
        Memory::Anonymous(_) => true,
        Memory::SystemV(_) => shm.has_namespace(host, "ipc"),
        Memory::File(FileId(device, _)) => {
            device == shm.device || dunlin_sys::shared::device().is_ok_and(|kernels| kernels == device)
        }
    });
    places
}

fn is_open_in(processes: &[(Pid, i32)], memory: Memory) -> bool {
    processes
        .iter()
        .any(|(_, host)| open_files(*host).any(|(_, file)| file == memory))
}

/// The file behind a descriptor of a task. This does not wait for the file system, which may be a user's.
fn file_at(host: i32, number: i32) -> Option<Memory> {
    let link = ProcDir::process(host).path(&format!("fd/{number}"));
    holders::identify(link).map(memory_of)
}

fn memory_of((device, inode): holders::FileId) -> Memory {
    Memory::File(FileId(device, inode))
}

/// Whether a task has a lock on a file.
pub(super) fn has_lock(host: i32, memory: Memory) -> bool {
    holders::descriptors(host)
        .any(|it| memory_of(it.file) == memory && it.info().is_some_and(|it| !it.locks.is_empty()))
}

/// The descriptors of a process, each with its file.
fn open_files(host: i32) -> impl Iterator<Item = (i32, Memory)> {
    holders::descriptors(host).map(|it| (it.number, memory_of(it.file)))
}

fn window(place: &Place) -> Window {
    Window {
        start: place.start,
        bytes: place.end - place.start,
        offset: place.offset,
        is_private: !place.is_shared,
    }
}
