//! Lets the inotify(7) watches of volumes report each change once, although a move makes their instances anew.
//!
//! An event cannot be put into another queue. So the move goes on only if nothing has changed from the stop until the new
//! queue has begun to fill. See docs/design/volumes.md.

use super::{DestinationPart, Outlook, Part, Sent, SourcePart};
use crate::Needs;
use crate::error::{ArrivalError, during};
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::source::Plan;
use dunlin_peers::failure::failure;
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::descriptors::inotify::Witness;
use dunlin_process::descriptors::{Common, DescriptionKind, Files};
use dunlin_process::error::CaptureError;
use dunlin_process::files::FileRoot;
use dunlin_process::obstacle::{descriptor, obstacle, passing};
use dunlin_process::relaying::Relaying;
use dunlin_process::steps;
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_proto::volumes::VolumeId;
use dunlin_relays::Relays;
use dunlin_storage::volumes::Volumes;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex};

/// A process, and its descriptor of an inotify instance.
type Instance = (Pid, i32);

/// Asks the source of a frozen move for an instance whose files have changed since the stop.
#[derive(Debug, Serialize, Deserialize)]
struct FindChangedWatch(MoveId);

request!(FindChangedWatch, "changed-watch", Option<Instance>);

struct Node {
    tasks: Arc<Tasks>,
    volumes: Arc<Volumes>,
    relays: Arc<Relays>,
    /// The moves from this node that have watches in volumes.
    leaving: Mutex<BTreeMap<MoveId, Arc<Watched>>>,
}

struct Watched {
    witness: Witness<Instance>,
    volumes: BTreeSet<VolumeId>,
}

pub(super) struct WatchesPart(Arc<Node>);

struct AtSource(Arc<Node>, MoveId);

struct AtDestination(Arc<Node>, MoveId);

impl WatchesPart {
    pub(super) fn new(tasks: &Arc<Tasks>, needs: &Needs) -> WatchesPart {
        WatchesPart(Arc::new(Node {
            tasks: tasks.clone(),
            volumes: needs.volumes.clone(),
            relays: needs.relays.clone(),
            leaving: Mutex::default(),
        }))
    }
}

impl Part for WatchesPart {
    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(AtSource(self.0.clone(), plan.move_id))
    }

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart> {
        Box::new(AtDestination(self.0.clone(), id))
    }

    fn serve_peers(&self, handlers: &mut RequestHandlers) {
        handlers.add(&self.0, |node, _, FindChangedWatch(id)| {
            let found = node.find_changed(id);
            found.map_err(|error| failure(FailureKind::Other, error.to_string(), None))
        });
    }
}

impl Node {
    fn settle(&self, volumes: &BTreeSet<VolumeId>) -> io::Result<()> {
        volumes.iter().try_for_each(|id| self.volumes.settle_changes(*id))
    }

    fn find_changed(&self, id: MoveId) -> io::Result<Option<Instance>> {
        let watched = lock(&self.leaving).get(&id).cloned();
        let watched = watched.ok_or_else(|| io::Error::other("its watches were not known before the freeze"))?;
        self.settle(&watched.volumes)?;
        watched.witness.changed()
    }

    fn witness(&self, outlook: &Outlook<'_>) -> io::Result<Witness<Instance>> {
        let (mut witness, root) = (Witness::new()?, outlook.file_root.map(|it| &**it as &dyn FileRoot));
        for source in &outlook.examined {
            let files = &source.plan.image.files;
            let writable = files.descriptions.iter().filter_map(|it| match &it.kind {
                DescriptionKind::Served(served) if it.flags & OFlags::ACCMODE.bits() != 0 => Some(&served.file),
                _ => None,
            });
            witness.overlook_closes(writable.chain(&source.plan.image.space.files));
            for (description, number) in files.descriptions.iter().zip(files.numbers()) {
                if let (DescriptionKind::Inotify(instance), Some(number)) = (&description.kind, number)
                    && instance.watches_volume()
                {
                    // The process runs, so no copy of its descriptor is taken.
                    let process = ProcDir::process(source.host);
                    let inode = rustix::fs::stat(process.path(&format!("fd/{number}")))?.st_ino;
                    let info = match self.relays.local_watches(inode)? {
                        Some(local) => ProcDir::own().text(&format!("fdinfo/{}", local.as_raw_fd()))?,
                        None => process.text(&format!("fdinfo/{number}"))?,
                    };
                    witness.add((source.pid, number), (instance, &info), (&process, root))?;
                }
            }
        }
        Ok(witness)
    }

    /// No other node hears of the changes in a plain directory.
    fn refuse_unseen_writers(&self, all: &[&Source]) -> Result<(), CaptureError> {
        let (members, mut seen) = (Vec::from_iter(all.iter().map(|it| it.pid)), BTreeSet::new());
        for source in all {
            for watch in source.plan.image.files.file_watches() {
                let new = watch.file.volume.filter(|id| seen.insert(*id));
                if let Some(writer) = new.and_then(|id| self.volumes.unseen_writer(id, &members)) {
                    let why = format!(
                        "it is watched by inotify, and the watch would miss the changes of process {writer}, because the \
                         programs of its volume cannot change to FUSE"
                    );
                    let hint = "move that process first, or both together";
                    let found = obstacle(source.pid, "file", watch.file.as_path().display(), why, hint);
                    return Err(CaptureError::Obstacles(vec![passing(found)]));
                }
            }
        }
        Ok(())
    }
}

fn watched<'a>(all: impl Iterator<Item = &'a Files>) -> BTreeSet<VolumeId> {
    all.flat_map(Files::watched_volumes).collect()
}

impl SourcePart for AtSource {
    fn prepare(&mut self, outlook: &Outlook<'_>) -> Result<usize, CaptureError> {
        let volumes = watched(outlook.examined.iter().map(|it| &it.plan.image.files));
        if !volumes.is_empty() {
            self.0.refuse_unseen_writers(&outlook.examined)?;
            let witness = self.0.witness(outlook)?;
            // That leaves less for the freeze.
            self.0.settle(&volumes)?;
            lock(&self.0.leaving).insert(self.1, Arc::new(Watched { witness, volumes }));
        }
        Ok(0)
    }

    /// The capture then makes sure that the processes have read the earlier changes.
    fn freeze(&mut self, _: &[Frozen]) -> Result<(), CaptureError> {
        let watched = lock(&self.0.leaving).get(&self.1).cloned();
        Ok(watched.map_or(Ok(()), |it| it.witness.reset())?)
    }
}

impl Drop for AtSource {
    fn drop(&mut self) {
        let watched = lock(&self.0.leaving).remove(&self.1);
        // Closing an instance waits for the kernel, so the lock is released first.
        drop(watched);
    }
}

impl DestinationPart for AtDestination {
    /// The new queues are emptied next. A change that the program has seen must not come after that.
    fn freeze(&mut self, sent: &mut Sent<'_>, _: &mut Common) -> Result<(), ArrivalError> {
        let all = sent.processes.iter();
        let volumes = watched(all.map(|(plan, now)| now.files.as_ref().unwrap_or(&plan.image.files)));
        self.0
            .settle(&volumes)
            .map_err(during("asking for the changes of a volume"))
    }

    fn loaded(&mut self, blanks: &[Blank]) -> Result<(), ArrivalError> {
        if watched(blanks.iter().map(Blank::files)).is_empty() {
            return Ok(());
        }
        let changed = self.0.tasks.peers.ask(self.1.source, &FindChangedWatch(self.1));
        steps::mark("watches of volumes");
        match changed {
            Ok(None) => Ok(()),
            Ok(Some((pid, number))) => {
                let why = "what it watches changes during each freeze, and the events cannot be made again";
                let hint = "move it together with the writers, or when they pause";
                Err(Box::new(passing(descriptor(pid, number, "inotify", why, hint))).into())
            }
            Err(error) => Err(during("asking for the changes of watched files")(error)),
        }
    }
}
