//! Begins and ends a segment on this node, and continues those of an earlier daemon.

use super::nest_shm::{Name, Opened};
use super::records::{Forwarding, SegmentRecord, Stage};
use super::table::{FOR_CALL, FOR_MOVE, Row};
use super::{Candidate, SharedMemory};
use dunlin_cluster::segment::Manager;
use dunlin_files::shm::store;
use dunlin_nest::Entry;
use dunlin_pager::segments::Journal;
use dunlin_peers::failure::log;
use dunlin_peers::timers;
use dunlin_process::error::CaptureError;
use dunlin_process::memory::shared::Memory;
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::PAGE;
use dunlin_sys::segment::SegmentMemory;
use dunlin_sys::sysv::Attachment;
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The most segments of a node. Each takes six descriptors of the daemon.
const MAX_SEGMENTS: usize = 1024;
/// The journal of a file that can grow has room for so many more pages, even if each has a state of its own.
const SPARE_PAGES: u64 = 1 << 20;
/// How long another node waits for an adoption before it joins.
const ADOPTED_WITHIN: Duration = Duration::from_millis(200);

impl SharedMemory {
    /// Serves again what an earlier daemon has served. Until then, its programs wait for pages.
    pub fn restore(self: &Arc<Self>, state_dir: &Path) -> io::Result<()> {
        for Entry { record, fds, .. } in self.nest.shelf::<SegmentRecord>().all()? {
            let (segment, memory) = (record.segment, record.memory);
            if let Err(error) = self.take_up(record, fds) {
                self.shm.note_unrestored(memory);
                tracing::error!(%segment, %error, "shared memory cannot be served again: its programs wait");
            }
        }
        self.programs.restore()?;
        if self.shm.is_served() {
            super::served::listen(self, state_dir)?;
        }
        self.end_forwarding()
    }

    fn take_up(&self, mut record: SegmentRecord, fds: Vec<OwnedFd>) -> io::Result<()> {
        record.memory = self.shm.uncover(record.memory);
        // The record tells the version of the journal, which gets entries of this build from now on.
        let kept: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
        self.nest.shelf().keep(record.segment, &record, &kept)?;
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

    /// Makes a segment of memory, unless it is one, for a process that is about to move. After an error, no page has left.
    pub fn share(&self, candidate: &Candidate) -> Result<SegmentId, CaptureError> {
        let (memory, (host, place)) = (candidate.memory, candidate.mapped);
        let open = || match &candidate.name {
            Some(name) => self.shm.open(memory, name),
            None => Ok(Opened {
                memory,
                file: self.shm.open_mapped(host, &place)?,
                attachment: None,
            }),
        };
        self.adopt(memory, open, FOR_MOVE)
    }

    /// Like [`SharedMemory::share`]. The segment stays at least for `time`.
    pub(super) fn adopt(
        &self,
        memory: Memory,
        open: impl FnOnce() -> io::Result<Opened>,
        time: Duration,
    ) -> Result<SegmentId, CaptureError> {
        let known = || self.table.of_memory(memory).map(|record| record.segment);
        if let Some(segment) = known() {
            match self.table.pin(segment, time) {
                Some(Stage::Shared) => return Ok(segment),
                // An end cannot be called off, and the upkeep of a busy node may be late with it.
                Some(Stage::Ending) => log("ending a segment that is needed again", self.end(segment)),
                Some(Stage::Adopting | Stage::Joining) | None => {}
            }
        }
        let _adopting = self.adopting.take(memory).map_err(io::Error::from)?;
        let segment = match known() {
            Some(segment) => segment,
            None => self.begin_adoption(open()?)?,
        };
        if self.table.pin(segment, time) == Some(Stage::Shared) {
            return Ok(segment);
        }
        let record = self.table.get(segment).filter(|record| record.stage == Stage::Adopting);
        let record = record.ok_or(CaptureError::Changed("its shared memory has changed"))?;
        self.programs.attach_all(&record)?;
        if let Memory::SystemV(id) = memory
            && self.shm.attachments(id)? > 1
        {
            return Err(CaptureError::Changed("its System V memory was attached"));
        }
        self.table.pin(segment, time);
        self.enter(segment, Stage::Shared)?;
        self.engine.with_manager(segment, |manager| manager.resume([]));
        Ok(segment)
    }

    /// Makes a segment of a file of the shm service. Other nodes may join before its processes are attached: those cannot be
    /// stopped while they are in a call of the service, and that call may wait for the same on another node.
    pub(super) fn adopt_soon(self: &Arc<Self>, opened: Opened, name: &Name) -> io::Result<SegmentId> {
        let memory = opened.memory;
        self.programs.may_offer(&opened, name).map_err(io::Error::other)?;
        let (segment, this) = (self.begin_adoption(opened)?, self.clone());
        let (tell, finished) = std::sync::mpsc::channel();
        timers::spawn("adoption", move || {
            this.finish_adoption(memory);
            let _ = tell.send(());
        })?;
        let _ = finished.recv_timeout(ADOPTED_WITHIN);
        // A move that has missed the segment would take a copy of the file along.
        match self.programs.is_traced_with(memory) {
            true => Err(io::Error::other("a process that has it is being moved or debugged")),
            false => Ok(segment),
        }
    }

    pub(super) fn finish_adoption(&self, memory: Memory) {
        if let Err(error) = self.adopt(memory, || Err(io::ErrorKind::NotFound.into()), FOR_CALL) {
            tracing::info!(%error, "the pages of a file in /dev/shm cannot leave yet");
        }
    }

    /// Gives a file of the shm service room for more bytes. Fails with EAGAIN if its segment may be ending.
    pub(super) fn grow(&self, segment: SegmentId, bytes: u64) -> io::Result<()> {
        let (_changing, shelf) = (self.names.changing(), self.nest.shelf::<SegmentRecord>());
        let (Some(Entry { fds, .. }), Ok(file)) = (shelf.get(segment)?, self.file_of(segment)) else {
            return Err(Errno::AGAIN.into());
        };
        let grow = |row: &mut Row| match bytes.saturating_sub(row.record.bytes) {
            _ if !row.is_member() || row.is_closing => Err(Errno::AGAIN.into()),
            0 => Ok(()),
            // The new pages would belong to an earlier nest of this node.
            _ if segment.manager == self.here && !self.engine.is_maker(segment) => Err(Errno::IO.into()),
            more if !self.shm.serves(row.record.memory) || self.check_room(0, more).is_err() => {
                Err(Errno::NOSPC.into())
            }
            _ => {
                let record = SegmentRecord {
                    bytes,
                    ..row.record.clone()
                };
                file.set_len(bytes)?;
                shelf.keep_soon(segment, &record, &Vec::from_iter(fds.iter().map(AsFd::as_fd)))?;
                self.engine.grow(segment, bytes).map(|()| row.record = record)
            }
        };
        self.table.with(segment, grow).ok_or(Errno::AGAIN)?
    }

    fn begin_adoption(&self, opened: Opened) -> io::Result<SegmentId> {
        let _changing = self.names.changing();
        if let Some(known) = self.table.of_memory(opened.memory) {
            return Ok(known.segment);
        }
        if self.shm.serves(opened.memory) {
            self.check_room(1, opened.file.metadata()?.len())?;
            self.shm.take_over(&opened.file)?;
        }
        if !matches!(opened.memory, Memory::Anonymous(_)) {
            self.begin_forwarding()?;
        }
        let segment = SegmentId {
            manager: self.here,
            nonce: dunlin_sys::random(),
        };
        let name = self.shm.name_of(opened.memory);
        let begun = self.begin(segment, self.here, opened, name, Stage::Adopting);
        self.end_forwarding().and(begun).map(|()| segment)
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
        self.check_room(1, bytes)?;
        let record = SegmentRecord {
            segment,
            memory: opened.memory,
            bytes,
            name,
            stage,
        };
        let memory = SegmentMemory::over(opened.file, bytes, SegmentMemory::pipe()?)?;
        let spare = if self.shm.serves(record.memory) { SPARE_PAGES } else { 0 };
        let journal = Journal::begin(memory.pages() + spare, manager, stage == Stage::Adopting)?;
        let ([tape, pages], [reader, writer]) = (journal.parts(), memory.ends());
        self.nest
            .shelf()
            .keep(segment, &record, &[memory.file().as_fd(), tape, pages, reader, writer])?;
        self.add(record, memory, journal, opened.attachment)
    }

    /// Fails if this node has no room for more segments or bytes. The daemon may keep an entry for each page, and any user can make
    /// sparse memory of any size. So all segments together may be twice as large as the machine's memory.
    fn check_room(&self, segments: usize, bytes: u64) -> io::Result<()> {
        let (states, machine) = (self.engine.states(), rustix::system::sysinfo());
        let most = 2 * machine.totalram * u64::from(machine.mem_unit);
        let used: u64 = states.iter().map(|state| state.pages * PAGE).sum();
        if states.len() + segments <= MAX_SEGMENTS && bytes <= most.saturating_sub(used) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "this node shares at most {MAX_SEGMENTS} memories of {} MiB in all with others",
            most >> 20
        )))
    }

    fn add(
        &self,
        record: SegmentRecord,
        memory: SegmentMemory,
        journal: Journal,
        attachment: Option<Attachment>,
    ) -> io::Result<()> {
        self.engine.add(record.segment, memory, journal)?;
        if record.stage == Stage::Adopting {
            self.engine.with_manager(record.segment, Manager::pause);
        }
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
        let shelf = self.nest.shelf::<SegmentRecord>();
        let Entry { fds, .. } = shelf.get(segment)?.ok_or(io::ErrorKind::NotFound)?;
        let fds: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
        let entered = self.table.with(segment, |row| {
            if row.record.stage == Stage::Ending && stage != Stage::Ending {
                return Err(io::ErrorKind::NotFound.into());
            }
            row.record.stage = stage;
            shelf.keep_soon(segment, &row.record, &fds)
        });
        entered.ok_or(io::ErrorKind::NotFound)?
    }

    /// Stops to serve a segment in the stage `Ending`. If all its pages are here, it is ordinary memory from now on.
    /// Otherwise nobody here uses it, and it loses its name.
    /// After an error, this must be called again.
    pub(super) fn end(&self, segment: SegmentId) -> io::Result<()> {
        let turn = self.table.get(segment).map(|it| self.adopting.take(it.memory));
        let _adopting = turn.transpose()?;
        let (Some(record), Some(state)) = (self.table.get(segment), self.state_of(segment)) else {
            return Ok(());
        };
        self.enter(segment, Stage::Ending)?;
        let is_idle = || self.table.with(segment, |row| Arc::strong_count(&row.calls)) == Some(1);
        if !timers::wait_until(ADOPTED_WITHIN, Duration::from_millis(1), is_idle) {
            return Err(io::Error::other("a program is still reading or writing it"));
        }
        // The room after the end of a file may have been lost with another node.
        let needed = store::extent_of(&self.file_of(segment)?).map_or(state.pages, |it| it.length.div_ceil(PAGE));
        let is_whole = self
            .engine
            .held(segment)
            .first()
            .is_some_and(|run| run.start == 0 && run.end >= needed);
        if is_whole {
            self.programs.detach_all(&record).map_err(io::Error::other)?;
        }
        let _changing = self.names.changing();
        match is_whole {
            true if self.shm.serves(record.memory) => store::make_private(&self.file_of(segment)?)?,
            false if self.shm.serves(record.memory) => self.shm.drop_replica(&self.file_of(segment)?)?,
            true => {}
            false => self.shm.remove(record.memory)?,
        }
        tracing::debug!(%segment, "a segment has ended");
        self.engine.remove(segment);
        self.table.remove(segment);
        self.programs.hide(segment);
        self.nest.shelf::<SegmentRecord>().forget(segment)?;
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

    /// Undoes [`SharedMemory::begin_forwarding`] if no segment needs it.
    pub(super) fn end_forwarding(&self) -> io::Result<()> {
        match self.is_forwarding() {
            true => Ok(()),
            false => self.nest.shelf::<Forwarding>().forget_soon("all"),
        }
    }
}
