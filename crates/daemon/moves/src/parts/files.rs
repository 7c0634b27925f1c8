//! The files of the processes: the caches of both nodes, the tmpfs of a sandbox, the guard of record locks, and files
//! whose process returns to their node. See docs/design/files.md.

use super::{Capture, Captured, DestinationPart, Outlook, Part, Sent, SourcePart, Stopped};
use crate::error::{ArrivalError, during};
use crate::payload::FrozenProcess;
use dunlin_checkpoint::caches::{Holding, LeftPages, Refresh, WriteBack};
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::{Frozen, tmpfs_changes};
use dunlin_checkpoint::restore::{Blank, take_files_home};
use dunlin_cluster::relocation::source::Plan;
use dunlin_process::descriptors::{Common, nameless};
use dunlin_process::error::CaptureError;
use dunlin_process::files::FileRoot;
use dunlin_process::image::Essence;
use dunlin_process::steps;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_storage::roots::Root;
use dunlin_tasks::Tasks;
use std::sync::{Arc, Weak};

pub(super) struct FilesPart(pub(super) Arc<Tasks>);

struct AtSource {
    tasks: Arc<Tasks>,
    /// The file service frees what a root holds when that is dropped, and the parts of a move live longer.
    root: Weak<Root>,
    write_back: WriteBack,
    left_pages: Option<LeftPages>,
}

struct AtDestination {
    tasks: Arc<Tasks>,
    source: Slot,
    /// What this node must forget of files on NFS.
    refresh: Option<Refresh>,
}

impl Part for FilesPart {
    fn sleeps(&self) -> bool {
        true
    }

    fn at_source(&self, _: &Plan) -> Box<dyn SourcePart> {
        Box::new(AtSource {
            tasks: self.0.clone(),
            root: Weak::new(),
            write_back: WriteBack::default(),
            left_pages: None,
        })
    }

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart> {
        Box::new(AtDestination {
            tasks: self.0.clone(),
            source: id.source,
            refresh: None,
        })
    }
}

fn holding(source: &Source) -> Holding<'_> {
    Holding::of(source.host, &source.plan.image)
}

fn refused(obstacle: Obstacle) -> CaptureError {
    CaptureError::Obstacles(vec![obstacle])
}

impl SourcePart for AtSource {
    fn prepare(&mut self, outlook: &Outlook<'_>) -> Result<usize, CaptureError> {
        self.root = outlook.file_root.map(Arc::downgrade).unwrap_or_default();
        // The destination has made the mounts by their paths.
        let sandbox = outlook.file_root.and_then(|root| root.sandbox());
        if sandbox.is_some_and(|it| it.has_lost_path()) {
            return Err(CaptureError::Changed("a directory above one of its mounts was renamed"));
        }
        let holdings = Vec::from_iter(outlook.examined.iter().copied().map(holding));
        self.write_back = WriteBack::begin(self.tasks.nest.root(), &holdings).map_err(|it| refused(*it))?;
        // A silent node is waited for here, and not in the freeze.
        self.tasks.peers.await_caches();
        Ok(0)
    }

    /// A process that has just changed a file must not find the old one in its destination's caches.
    fn freeze(&mut self, _: &[Frozen]) -> Result<(), CaptureError> {
        self.tasks.peers.await_caches();
        Ok(())
    }

    fn capture(&mut self, stopped: &mut [Frozen], rest: Capture<'_>) -> Result<Vec<FrozenProcess>, CaptureError> {
        nameless::pass_contents_on(stopped.iter_mut().map(|it| &mut it.source.plan.image.files.nameless));
        if let Some(root) = self.root.upgrade() {
            let served = stopped.iter().filter(|it| it.source.plan.image.files.has_served());
            root.ask_for_openings(served.map(|it| it.source.host))?;
            steps::mark("openings of files");
        }
        rest(stopped)
    }

    fn captured(&mut self, stopped: &Stopped<'_, '_>, states: &mut [FrozenProcess]) -> Result<(), CaptureError> {
        let sources = || stopped.processes.iter().map(|frozen| &frozen.source);
        if let Some(first) = states.first_mut() {
            let images = sources().map(|it| &it.plan.image);
            first.tmpfs_changes = tmpfs_changes(stopped.around, images)?;
        }
        let files = || sources().map(|it| (it.pid, it.host, &it.plan.image.files));
        if let Some(found) = stopped.around.hidden_holder(files())? {
            return Err(refused(found));
        }
        let mapped = sources().flat_map(|it| &it.plan.image.space.files);
        if let Some(found) = stopped.around.late_receiver(&Vec::from_iter(files()), mapped) {
            return Err(refused(found));
        }
        if let Some(root) = self.root.upgrade()
            && let Some(rival) = root.guard_locks(&Vec::from_iter(files()), true)?
        {
            return Err(refused(rival));
        }
        steps::mark("image and member");
        let holdings = Vec::from_iter(sources().map(holding));
        let written = std::mem::take(&mut self.write_back).finish(self.tasks.nest.root(), &holdings);
        self.left_pages = Some(written.map_err(|it| refused(*it))?);
        steps::mark("writing files back");
        Ok(())
    }

    fn parked(&mut self, stopped: &[Frozen], captured: &mut Captured) -> Result<(), CaptureError> {
        for (frozen, state) in stopped.iter().zip(&mut captured.processes) {
            if let Some(files) = state.essence.files.as_mut() {
                files.abridge(&frozen.source.planned_files);
            }
        }
        Ok(())
    }

    fn abort(&mut self) {
        if let Some(root) = self.root.upgrade() {
            root.end_guard();
            root.close_lent();
        }
    }

    fn resumed(&mut self) {
        if let Some(pages) = self.left_pages.take().filter(|pages| !pages.is_empty())
            && let Err(error) = dunlin_peers::timers::spawn("left pages", || pages.forget())
        {
            tracing::warn!(%error, "this node keeps old pages of shared files");
        }
    }
}

impl DestinationPart for AtDestination {
    fn connected(&mut self, blanks: &[Blank]) -> Result<(), ArrivalError> {
        let holdings = Vec::from_iter(blanks.iter().map(Blank::holding));
        self.refresh = Some(Refresh::begin(self.tasks.nest.root(), &holdings)?);
        Ok(())
    }

    fn freeze(&mut self, sent: &mut Sent<'_>, _: &mut Common) -> Result<(), ArrivalError> {
        if let Some((sandbox, first)) = sent.file_root.and_then(FileRoot::sandbox).zip(sent.first) {
            sandbox
                .update(&first.tmpfs_changes)
                .map_err(during("filling a tmpfs"))?;
        }
        Ok(())
    }

    fn loaded(&mut self, blanks: &[Blank]) -> Result<(), ArrivalError> {
        if let Some(refresh) = self.refresh.take() {
            let holdings = Vec::from_iter(blanks.iter().map(Blank::holding));
            refresh.finish(self.tasks.nest.root(), &holdings)?;
        }
        steps::mark("caches of files");
        Ok(())
    }

    fn adapt(&mut self, blank: &mut Blank, essence: &Essence, root: Option<&Root>) -> Result<(), ArrivalError> {
        if let Some(root) = root {
            take_files_home(blank, essence, root, self.source)?;
        }
        blank.keep_identities(essence)?;
        steps::mark("mapped files and the numbers of files");
        Ok(())
    }

    fn adapted(&mut self, blanks: &[Blank], root: Option<&Root>) -> Result<(), ArrivalError> {
        let Some(root) = root else { return Ok(()) };
        let all = blanks.iter().map(|it| (it.tracee.pid, it.tracee.host, it.files()));
        match root.guard_locks(&Vec::from_iter(all), false)? {
            Some(rival) => Err(Box::new(rival).into()),
            None => Ok(()),
        }
    }

    /// The processes have their locks again.
    fn committed(&mut self, root: Option<&Root>) {
        if let Some(root) = root {
            root.end_guard();
        }
    }
}
