//! Finds the processes of this node that use shared memory.

use super::Sharing;
use super::nest_shm::describe;
use crate::events::{Program, What};
use crate::ipc::requests::Attached;
use dunlin_nest::tasks::descendants_of;
use dunlin_pager::segments::Window;
use dunlin_process::files::FileId;
use dunlin_process::memory::shared::{self, Memory, Place};
use dunlin_proto::control::SegmentRow;
use dunlin_proto::ids::{LAST_OWN_PID, Pid, SegmentId};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
use std::collections::{BTreeMap, BTreeSet};

/// A process that has segments mapped.
pub(super) struct Sharer {
    pub(super) pid: Pid,
    /// Its PID on this machine.
    pub(super) host: i32,
    pub(super) windows: Vec<(SegmentId, Window)>,
}

impl Sharing {
    /// The processes of the nest that run programs: their PIDs in the nest and on this machine.
    pub(super) fn programs(&self) -> Vec<(Pid, i32)> {
        let mut all = descendants_of(self.nest.init_pid());
        all.retain(|(pid, _)| pid.0 > LAST_OWN_PID && self.hidden.kind(*pid).is_none());
        all
    }

    /// The processes that have segments mapped, with those that are just arriving.
    pub(super) fn sharers(&self) -> Vec<Sharer> {
        let all = descendants_of(self.nest.init_pid()).into_iter();
        let all = all.map(|(pid, host)| Sharer {
            pid,
            host,
            windows: self.segments_in(host),
        });
        all.filter(|sharer| !sharer.windows.is_empty()).collect()
    }

    /// How often System V memory is attached on this node, for those of the ids that are segments.
    pub(crate) fn attachments(&self, ids: &BTreeSet<i32>) -> BTreeMap<i32, Attached> {
        let segments = ids
            .iter()
            .filter(|id| self.table.of_memory(Memory::SystemV(**id)).is_some());
        let mut counts: BTreeMap<_, _> = segments.map(|id| (*id, Attached::default())).collect();
        if counts.is_empty() {
            return counts;
        }
        for (pid, host) in descendants_of(self.nest.init_pid()) {
            let is_program = pid.0 > LAST_OWN_PID && self.hidden.kind(pid).is_none();
            for place in self.places(host) {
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
    pub(super) fn places(&self, host: i32) -> Vec<Place> {
        let mut places = shared::places(host);
        places.retain(|place| match place.memory {
            Memory::Anonymous(_) => true,
            Memory::SystemV(_) => self.shm.has_namespace(host, "ipc"),
            Memory::File(FileId(device, _)) => {
                device == self.shm.device || dunlin_sys::shared::device().is_ok_and(|kernels| kernels == device)
            }
        });
        places
    }

    /// The shared mappings of one memory in a task.
    pub(super) fn places_of(&self, host: i32, memory: Memory) -> Vec<Place> {
        let mut places = self.places(host);
        places.retain(|place| place.is_shared && place.memory == memory);
        places
    }

    /// The segments that a task has mapped, and where.
    pub(super) fn segments_in(&self, host: i32) -> Vec<(SegmentId, Window)> {
        if self.table.is_empty() {
            return Vec::new();
        }
        let shared = self.places(host).into_iter().filter(|place| place.is_shared);
        shared
            .filter_map(|place| Some((self.table.of_memory(place.memory)?.segment, window(&place))))
            .collect()
    }

    /// Updates what `dunlin ps` shows of these processes.
    pub(super) fn show(&self, sharers: &[Sharer]) {
        let mut shown = lock(&self.segments_of);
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

    /// Records that a task has read or written a segment past the gate, once for each segment.
    pub(super) fn report_access(&self, host: i32, memory: Memory) {
        let Some(record) = self.table.of_memory(memory) else {
            return;
        };
        if self
            .table
            .with(record.segment, |row| std::mem::replace(&mut row.is_reported, true))
            != Some(false)
        {
            return;
        }
        let program = || {
            let dir = ProcDir::process(ProcDir::process(host).status().ok()?.tgid);
            let status = dir.status().ok()?;
            Some(Program {
                pid: Pid(*status.ns_pids.get(1)?),
                uid: status.uids[0],
                name: dir.text("comm").unwrap_or_default().trim_end().to_owned(),
            })
        };
        self.events
            .record(&What::Incoherent(program(), describe(record.name.as_ref())));
    }
}

/// The file behind a descriptor of a task. This does not wait for the file system, which may be a user's.
pub(super) fn file_at(host: i32, number: i32) -> Option<Memory> {
    let link = ProcDir::process(host).path(&format!("fd/{number}"));
    let stat = statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    Some(Memory::File(FileId(
        makedev(stat.stx_dev_major, stat.stx_dev_minor),
        stat.stx_ino,
    )))
}

/// The descriptors of a process, each with its file.
pub(super) fn open_files(host: i32) -> impl Iterator<Item = (i32, Memory)> {
    let numbers = ProcDir::process(host).numbers("fd").unwrap_or_default();
    numbers
        .into_iter()
        .filter_map(move |number| Some((number, file_at(host, number)?)))
}

pub(super) fn window(place: &Place) -> Window {
    Window {
        start: place.start,
        bytes: place.end - place.start,
        offset: place.offset,
    }
}
