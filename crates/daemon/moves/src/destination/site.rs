//! What a move has made on its destination, in any stage, and how an abort removes it.

use crate::destination::Destination;
use crate::destination::paging::Paging;
use crate::parts::DestinationPart;
use crate::records::Unfinished;
use crate::transfer::StateReader;
use crate::{NEST_FILTERS, namespace};
use dunlin_checkpoint::restore::{Blank, Findable};
use dunlin_nest::tasks::children_of;
use dunlin_peers::failure::log;
use dunlin_process::descriptors::{Common, Kit, SteeringEnd};
use dunlin_process::files::{Copies, Renaming};
use dunlin_proto::control::{Obstacle, RunRow};
use dunlin_proto::ids::{MoveId, Pid, RunId};
use dunlin_storage::roots::Root;
use dunlin_sys::ptrace::Options;
use dunlin_tasks::surrogates::registry::{Arriving, HiddenKind};
use dunlin_tasks::surrogates::tasks::ArrivalTask;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

pub(super) type FileFinder = Box<dyn FnOnce(BorrowedFd<'_>) -> Result<Copies, Box<Obstacle>>>;

/// What a move has made on this node. A stage that fails leaves here whatever it has made so far.
pub(super) struct Site {
    pub(super) destination: Arc<Destination>,
    pub(super) id: MoveId,
    /// The connection of the source, when no later stage needs it. It is closed after the last message.
    pub(super) spent: Option<StateReader>,
    pub(super) common: Common,
    /// What has been made for other programs to find.
    pub(super) findable: Findable,
    /// The bounds, in nanoseconds, by which the source's clocks are ahead of ours.
    pub(super) clocks_ahead: [(i64, i64); 2],
    /// The file root of the processes, once the first plan has come.
    pub(super) file_root: Option<Root>,
    /// In a wake: finds the files of the processes below their root directory, once that exists.
    pub(super) find_files: Option<FileFinder>,
    /// In a restore: the run that the processes become.
    pub(super) next_run: Option<RunRow>,
    /// The tasks of all processes, parents first.
    pub(super) targets: Vec<Target>,
    /// Those of them that are PID 1 of a namespace, by their PIDs on the machine.
    pub(super) inner_inits: Vec<i32>,
    pub(super) arriving: Arriving,
    /// The blanks that the first of them have become. They are together because the restore connects their descriptors.
    pub(super) blanks: Vec<Blank>,
    /// The blanks after the resume. They are freed when the source has been told, because that takes time.
    pub(super) resumed: Vec<Blank>,
    pub(super) paging: Paging,
    pub(super) parts: Vec<Box<dyn DestinationPart>>,
}

/// The task for an arriving process, and its name before the move.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) pid: Pid,
    pub(super) task: ArrivalTask,
    pub(super) comm: Vec<u8>,
}

impl Site {
    pub(super) fn new(destination: Arc<Destination>, id: MoveId) -> Site {
        Site {
            parts: destination.parts.at_destination(id, id.source == destination.here),
            destination,
            id,
            spent: None,
            common: Common::default(),
            findable: Findable::default(),
            clocks_ahead: Default::default(),
            file_root: None,
            find_files: None,
            next_run: None,
            targets: Vec::new(),
            inner_inits: Vec::new(),
            arriving: Arriving::default(),
            blanks: Vec::new(),
            resumed: Vec::new(),
            paging: Paging::default(),
        }
    }

    /// Takes over the hidden files that an earlier daemon has made for processes with these PIDs on the machine.
    pub(super) fn recover_files(&mut self, hosts: &[i32], renamings: Vec<Renaming>) {
        let roots = &self.destination.roots;
        // The paths of renamings are those inside.
        let sandbox = renamings.first().and_then(|_| roots.sandbox_of(hosts, |_| true));
        self.file_root = sandbox.or_else(|| Some(roots.of_process(*hosts.first()?, |_| true)));
        self.common.renamings = (0..).zip(renamings).collect();
    }

    /// Gives the hidden files their names, after the commit.
    pub(super) fn name_files(&mut self) {
        let nest = self.destination.files.in_root(self.file_root.as_ref());
        for renaming in std::mem::take(&mut self.common.renamings).values() {
            if let Err(error) = nest.carry_out(renaming) {
                let path = String::from_utf8_lossy(&renaming.to);
                tracing::error!(%path, %error, "a file of a process that arrived could not get its name");
            }
        }
    }

    /// Ends the pre-copy of a process that will not arrive.
    pub(super) fn stop_fetching(&self, pid: Pid) {
        if let Some(space) = self.destination.ahead.remove(self.id, pid) {
            // The result does not matter: no page is installed after this.
            drop(space.withdraw());
        }
    }

    /// Removes everything. A task that was made for the move is ended, and one that was a surrogate becomes one again.
    pub(super) fn clear(&mut self) {
        self.paging = Paging::default();
        let nest = self.destination.files.in_root(self.file_root.as_ref());
        log("removing files and shared memory", self.common.remove(&nest));
        // After a failure, one task is half restored. Those after it are still as they were found or made.
        let touched = std::mem::take(&mut self.blanks).len() + 1;
        for (index, Target { pid, task, comm }) in std::mem::take(&mut self.targets).into_iter().enumerate() {
            self.destination.tasks.job_control.remove(pid);
            self.stop_fetching(pid);
            if !task.was_surrogate {
                // The surrogate of its parent will report its end, which must not be passed on.
                self.destination.tasks.hidden.insert(pid, HiddenKind::Leaving);
                // Its children are surrogates that were made for this move. They would keep its PID in use.
                for (child, _) in children_of(task.host) {
                    self.destination.tasks.surrogates.discard(child);
                }
                if let Some(host) = rustix::process::Pid::from_raw(task.host) {
                    let _ = rustix::process::kill_process(host, rustix::process::Signal::KILL);
                }
            } else if index < touched {
                let restored = self
                    .destination
                    .tasks
                    .surrogates
                    .become_surrogate_again(pid, task.host, &comm);
                log("making a surrogate stand again", restored);
            }
        }
        self.common = Common::default();
        self.arriving = Arriving::default();
        self.destination.finish(self.id, true);
    }
}

impl Destination {
    /// Stores what a move is about to make for other programs to find.
    pub(crate) fn remember_unfinished(&self, id: MoveId, made: &Findable) -> io::Result<()> {
        let made = made.clone();
        self.tasks.nest.shelf().keep(id, &Unfinished { id, made }, &[])
    }

    /// Removes what a move has made, if it was aborted, and the record of it.
    pub fn finish(&self, id: MoveId, was_aborted: bool) {
        let shelf = self.tasks.nest.shelf::<Unfinished>();
        let Ok(Some(entry)) = shelf.get(id) else { return };
        if was_aborted {
            // The record does not tell the file root. Its hidden names exist nowhere else.
            let (made, views) = (entry.record.made, self.roots.all_views());
            let views = views.iter().filter(|_| !made.files.is_empty());
            for root in [None].into_iter().chain(views.map(Some)) {
                let files = self.files.in_root(root);
                let removed =
                    namespace(&self.tasks.nest, "ipc").and_then(|namespace| made.remove(&files, namespace.as_fd()));
                log("removing what an aborted move has made", removed);
            }
        }
        log("dropping the record of what a move has made", shelf.forget(id));
    }
}

/// Calls `work` with what a restore needs of this node.
pub(super) fn with_kit<T>(
    destination: &Destination,
    file_root: Option<&Root>,
    common: &mut Common,
    work: impl FnOnce(&mut Kit<'_>) -> T,
) -> T {
    let steer = |pid: Pid, inner| -> io::Result<SteeringEnd<'_>> {
        let guard = destination.tasks.nest.steer_both(pid, inner)?;
        Ok(Box::new(move || {
            if guard.finish()? {
                Ok(())
            } else {
                Err(io::Error::other(format!("the number {pid} was not taken")))
            }
        }))
    };
    let next_run = common.next_run;
    let open_stream = |run: RunId, stream: u8| -> io::Result<OwnedFd> {
        let run = next_run
            .filter(|(saved, _)| *saved == run)
            .map_or(run, |(_, next)| next);
        destination.streams.open(run, stream)
    };
    let mut kit = Kit {
        installer: &destination.tasks.installer,
        files: destination.files.in_root(file_root).with_copies(common.copies.clone()),
        surrogate: destination.tasks.nest.surrogate_program(),
        nest_filters: NEST_FILTERS,
        steer: &steer,
        open_stream: &open_stream,
        relays: &*destination.relays,
        host_of: &|pid| destination.tasks.nest.host_pid(pid).ok().flatten(),
        options: Options {
            follow: true,
            suspend_seccomp: true,
            ..Options::default()
        },
        common: std::mem::take(common),
    };
    let done = work(&mut kit);
    *common = kit.common;
    done
}
