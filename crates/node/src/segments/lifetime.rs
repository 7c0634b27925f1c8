//! Begins and ends a segment on this node, and continues those of an earlier daemon.

use super::Sharing;
use super::adoption::is_attached;
use super::nest_shm::{Name, Opened};
use super::records::{Forwarding, KeptSegment, KeptSpace, Stage};
use dunlin_nest::Entry;
use dunlin_pager::segments::Journal;
use dunlin_process::memory::shared::{Memory, Place};
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::PAGE;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, stat::Stat};
use dunlin_sys::segment::SegmentMemory;
use dunlin_sys::sysv::Attachment;
use dunlin_sys::uffd::Uffd;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// The most segments of a node. Each takes six descriptors of the daemon.
const MAX_SEGMENTS: usize = 1024;

impl Sharing {
    /// Serves again what an earlier daemon has served. Until then, its programs wait for pages.
    pub fn restore(self: &Arc<Self>) -> io::Result<()> {
        for Entry { record, fds, .. } in self.nest.shelf::<KeptSegment>().all()? {
            let segment = record.segment;
            if let Err(error) = self.take_up(record, fds) {
                tracing::error!(%segment, %error, "shared memory cannot be served again: its programs wait");
            }
        }
        for Entry { key, record, fds, .. } in self.nest.shelf::<KeptSpace>().all()? {
            let fd = fds
                .into_iter()
                .next()
                .ok_or(io::Error::from(io::ErrorKind::InvalidData));
            let uffd = fd.and_then(|fd| Uffd::from_fd(fd).map_err(io::Error::other));
            if let Err(error) = uffd.and_then(|uffd| self.engine.attach(record.segment, uffd, record.windows, key)) {
                tracing::error!(segment = %record.segment, %error, "a program cannot be served again, and waits for shared memory");
            }
        }
        self.alarm.processes_changed();
        self.serve_gate()?;
        self.end_forwarding()
    }

    /// Kills children that were forked just when the last daemon died. It had taken their userfaultfd from the kernel and not
    /// yet given it to init. Such a child reads zeros in place of pages that are elsewhere.
    pub(super) fn end_lost_children(&self) {
        for (pid, host) in self.programs() {
            let Some(stat) = ProcDir::process(host).stat().ok().filter(Stat::is_only_forked) else {
                continue;
            };
            let is_lost = |place: &Place| {
                self.segment_of(place.memory).is_some()
                    && self.places_of(stat.ppid, place.memory).contains(place)
                    && is_attached(stat.ppid, place).unwrap_or(false)
                    && !is_attached(host, place).unwrap_or(true)
                    && self.places(host).contains(place)
            };
            if self.places(host).iter().any(is_lost)
                && let Ok(Some(process)) = self.nest.pidfd(pid)
            {
                tracing::error!(%pid, "forked when the daemon was killed, it has lost its shared memory: it is killed");
                let _ = rustix::process::pidfd_send_signal(process, rustix::process::Signal::KILL);
            }
        }
    }

    fn take_up(&self, record: KeptSegment, fds: Vec<OwnedFd>) -> io::Result<()> {
        let [file, tape, pages, reader, writer] =
            <[OwnedFd; 5]>::try_from(fds).map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
        let memory = SegmentMemory::over(File::from(file), record.bytes, (reader, writer))?;
        let attachment = record
            .name
            .as_ref()
            .filter(|name| matches!(name, Name::SystemV(_)))
            .and_then(|name| self.shm.open(record.memory, name).ok()?.attachment);
        self.add(record, memory, Journal::take_up(tape, pages)?, attachment)
    }

    /// Begins to serve memory as a segment, in the stage `Adopting` or `Joining`. The caller holds `changing`.
    pub(super) fn begin(
        &self,
        segment: SegmentId,
        manager: Slot,
        opened: Opened,
        name: Option<Name>,
        stage: Stage,
    ) -> io::Result<()> {
        let bytes = opened.file.metadata()?.len();
        self.check_room(bytes)?;
        let record = KeptSegment {
            segment,
            memory: opened.memory,
            bytes,
            name,
            stage,
        };
        let memory = SegmentMemory::over(opened.file, bytes, SegmentMemory::pipe()?)?;
        let journal = Journal::begin(memory.pages(), manager, stage == Stage::Adopting)?;
        let ([tape, pages], [reader, writer]) = (journal.parts(), memory.ends());
        self.nest
            .shelf()
            .keep(segment, &record, &[memory.file().as_fd(), tape, pages, reader, writer])?;
        self.add(record, memory, journal, opened.attachment)
    }

    /// Fails if this node has too many segments for one more. The daemon keeps an entry for each page, and any user can make
    /// sparse memory of any size. So all segments together may be twice as large as the machine's memory.
    fn check_room(&self, bytes: u64) -> io::Result<()> {
        let (states, machine) = (self.engine.states(), rustix::system::sysinfo());
        let most = 2 * machine.totalram * u64::from(machine.mem_unit);
        let used: u64 = states.iter().map(|state| state.pages * PAGE).sum();
        if states.len() < MAX_SEGMENTS && bytes <= most.saturating_sub(used) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "this node shares at most {MAX_SEGMENTS} memories of {} MiB in all with others",
            most >> 20
        )))
    }

    fn add(
        &self,
        record: KeptSegment,
        memory: SegmentMemory,
        journal: Journal,
        attachment: Option<Attachment>,
    ) -> io::Result<()> {
        self.placeholders.release(record.memory, memory.file())?;
        self.engine.add(record.segment, memory, journal)?;
        self.table.insert(record, attachment);
        Ok(())
    }

    /// The memory of a segment, open for reading and writing.
    pub(super) fn file_of(&self, segment: SegmentId) -> io::Result<File> {
        let file = self.engine.with_memory(segment, |memory| memory.file().try_clone());
        file.ok_or(io::ErrorKind::NotFound)?
    }

    /// Enters the next stage, so that a later daemon knows it. `Ending` is never left.
    pub(super) fn enter(&self, segment: SegmentId, stage: Stage) -> io::Result<()> {
        let shelf = self.nest.shelf::<KeptSegment>();
        let Entry { record, fds, .. } = shelf.get(segment)?.ok_or(io::ErrorKind::NotFound)?;
        let fds: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
        let entered = self.table.with(segment, |row| {
            if row.record.stage == Stage::Ending && stage != Stage::Ending {
                return Err(io::ErrorKind::NotFound.into());
            }
            row.record.stage = stage;
            shelf.keep_soon(segment, &KeptSegment { stage, ..record }, &fds)
        });
        entered.ok_or(io::ErrorKind::NotFound)?
    }

    /// Stops to serve a segment in the stage `Ending`. If all its pages are here, it is ordinary memory from now on.
    /// Otherwise nobody here uses it, and it loses its name or becomes a placeholder.
    /// After an error, this must be called again.
    pub(super) fn end(&self, segment: SegmentId) -> io::Result<()> {
        let _adopting = lock(&self.adopting);
        let (Some(record), Some(state)) = (self.table.get(segment), self.state_of(segment)) else {
            return Ok(());
        };
        self.enter(segment, Stage::Ending)?;
        let is_whole = self.engine.held(segment).first() == Some(&(0..state.pages));
        if is_whole {
            self.wake_all(segment);
            self.switch_off_shims(segment);
            self.detach_all(&record).map_err(io::Error::other)?;
        }
        let _changing = lock(&self.changing);
        match is_whole {
            true => self.gate.unwatch(&self.file_of(segment)?),
            false => self.leave_placeholder(record.memory, self.file_of(segment)?)?,
        }
        tracing::debug!(%segment, "a segment has ended");
        self.engine.remove(segment);
        self.table.remove(segment);
        let id = segment.to_string();
        lock(&self.segments_of)
            .values_mut()
            .for_each(|rows| rows.retain(|row| row.id != id));
        self.nest.shelf::<KeptSegment>().forget(segment)?;
        self.end_forwarding()
    }

    /// Whether this node has a segment that programs can map anew.
    pub fn is_forwarding(&self) -> bool {
        self.table
            .find(|record| !matches!(record.memory, Memory::Anonymous(_)))
            .is_some()
    }

    /// Has init pass all new shared mappings to this daemon. The caller holds `changing`.
    pub(super) fn begin_forwarding(&self) -> io::Result<()> {
        self.nest.shelf().keep("all", &Forwarding {}, &[])
    }

    /// Undoes [`Sharing::begin_forwarding`] if no segment needs it.
    pub(super) fn end_forwarding(&self) -> io::Result<()> {
        match self.is_forwarding() {
            true => Ok(()),
            false => self.nest.shelf::<Forwarding>().forget_soon("all"),
        }
    }
}
