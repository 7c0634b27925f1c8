//! The images that moves have left on this node: their records, and the end of keepers whose image is not needed any more.
//!
//! A keeper has to be killed, and reaped by its parent. That is retried later if the parent is the process that has
//! come back and is just being moved or traced. The record of an image is removed only when its keeper was reaped, so
//! no keeper is forgotten, whichever daemon dies.
//!
//! The note that an image is not needed any more is a record of its own. All pages of an image can be fetched before
//! this node knows of the commit, and so before there is a keeper and a record of the image.

use crate::memory::arrivals::{Arrivals, GetNeeded, IMAGES_AT_ONCE};
use crate::memory::shared::SharedPlace;
use dunlin_nest::Record;
use dunlin_peers::failure::log;
use dunlin_process::error::CaptureError;
use dunlin_process::surroundings::nest_pid;
use dunlin_process::tracee::pause::Pause;
use dunlin_proto::ids::{ImageId, MoveId, Pid};
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::mutex::lock;
use dunlin_sys::nr;
use dunlin_sys::pidfd;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{BRIEF_TRACER, as_tracer};
use dunlin_tasks::Tasks;
use dunlin_tasks::surrogates::registry::HiddenKind;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{PidfdFlags, Signal};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long an image may be without a connection before the other nodes are asked about it.
const IDLE: Duration = Duration::from_secs(5);

/// An image that is served on this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ImageRecord {
    pub(crate) id: ImageId,
    pub(crate) by: MoveId,
    pub(crate) pid: Pid,
    pub(crate) keeper: Pid,
    pub(crate) regions: Vec<(u64, u64)>,
    #[serde(default)]
    pub(crate) shared: Vec<SharedPlace>,
}

impl Record for ImageRecord {
    const KIND: &'static str = "image";
    const VERSION: u16 = 2;
}

/// A note that no node needs the image of a process any more. Its key has the move and the PID.
#[derive(Debug, Serialize, Deserialize)]
struct Unused;

impl Record for Unused {
    const KIND: &'static str = "unused";
    const VERSION: u16 = 1;
}

/// An image, and the PID of its keeper on the machine.
pub(crate) type Kept = (ImageRecord, i32);

/// A keeper whose image is not needed any more.
#[derive(Debug)]
pub(crate) struct Spent {
    pub(crate) by: MoveId,
    /// The process whose memory it keeps.
    pub(crate) pid: Pid,
    /// The keeper's PID on the machine.
    pub(crate) host: i32,
}

/// The keepers of this node, and the records of their images.
pub struct Keepers {
    tasks: Arc<Tasks>,
    arrivals: Arc<Arrivals>,
    /// Keepers that still have to be ended.
    spent: Mutex<Vec<Spent>>,
}

impl Keepers {
    /// Knows no keeper yet. `arrivals` tells which images this node needs itself.
    pub fn new(tasks: &Arc<Tasks>, arrivals: Arc<Arrivals>) -> Keepers {
        Keepers {
            tasks: tasks.clone(),
            arrivals,
            spent: Mutex::default(),
        }
    }

    /// Hides the keepers of an earlier daemon, and returns their images by move.
    pub(crate) fn restore(&self) -> io::Result<BTreeMap<MoveId, Vec<Kept>>> {
        let mut images: BTreeMap<MoveId, Vec<Kept>> = BTreeMap::new();
        for entry in self.tasks.nest.shelf::<ImageRecord>().all()? {
            let record = entry.record;
            match self.tasks.nest.host_pid(record.keeper)? {
                Some(host) => {
                    self.tasks.hidden.insert(record.keeper, HiddenKind::Keeper);
                    images.entry(record.by).or_default().push((record, host));
                }
                None => self.drop_image_record(record.by, record.pid),
            }
        }
        Ok(images)
    }

    /// Those of the `known` keys whose images are not needed any more. The notes of other images are removed.
    pub(crate) fn unused_among(&self, known: &BTreeSet<String>) -> io::Result<BTreeSet<String>> {
        let shelf = self.tasks.nest.shelf::<Unused>();
        let kept = shelf.keys()?.into_iter();
        let (unused, stale): (BTreeSet<String>, BTreeSet<String>) = kept.partition(|key| known.contains(key));
        for key in stale {
            log("dropping what was noted of an image", shelf.forget_soon(key));
        }
        Ok(unused)
    }

    /// Stores the record of an image that is served here.
    pub(crate) fn remember_image(&self, record: &ImageRecord) {
        tracing::debug!(by = %record.by, pid = %record.pid, keeper = %record.keeper, id = ?record.id, "an image is kept");
        let kept = self
            .tasks
            .nest
            .shelf()
            .keep(image_key(record.by, record.pid), record, &[]);
        log("keeping an image's record", kept);
    }

    /// Notes that all nodes have released an image. They get the answer only after this is stored, and do not ask
    /// again.
    pub(crate) fn image_is_unused(&self, by: MoveId, pid: Pid) {
        let kept = self.tasks.nest.shelf().keep(image_key(by, pid), &Unused, &[]);
        log("noting that an image is not needed", kept);
    }

    /// Ends the serving of images whose processes run on here.
    pub(crate) fn withdraw_images(&self, by: MoveId, images: &BTreeMap<Pid, ImageId>) {
        for (pid, image) in images {
            self.tasks.images.remove(*image);
            self.forget_unused(by, *pid);
        }
    }

    /// Removes the record of an image that no node needs any more.
    fn drop_image_record(&self, by: MoveId, pid: Pid) {
        let dropped = self.tasks.nest.shelf::<ImageRecord>().forget(image_key(by, pid));
        log("dropping an image's record", dropped);
        self.forget_unused(by, pid);
    }

    /// Removes the note about an image that does not exist any more.
    pub(crate) fn forget_unused(&self, by: MoveId, pid: Pid) {
        let dropped = self.tasks.nest.shelf::<Unused>().forget_soon(image_key(by, pid));
        log("dropping what was noted of an image", dropped);
    }

    /// Drops the images here that no node needs, although a claim is left or the claims are not known.
    pub(crate) fn drop_unneeded_images(&self) {
        let mut doubtful = self.tasks.images.doubtful(IDLE);
        doubtful.truncate(IMAGES_AT_ONCE);
        if doubtful.is_empty() {
            return;
        }
        let images: Vec<ImageId> = doubtful.iter().map(|image| image.id).collect();
        let (mut needed, silent) = self.tasks.peers.survey(&GetNeeded { images: images.clone() });
        if !silent.is_empty() {
            tracing::debug!(
                ?images,
                ?silent,
                "images stay until these nodes say whether they need them"
            );
            return;
        }
        needed.push(self.arrivals.needed_here(&images));
        let is_needed = |id: ImageId| needed.iter().flatten().any(|needed| needed.image == id);
        doubtful.retain(|image| !is_needed(image.id));
        doubtful
            .into_iter()
            .for_each(|image| self.tasks.images.drop_unneeded(image));
    }

    /// Leaves the keepers of these images to [`Keepers::end_spent_keepers`].
    pub(crate) fn end_later(&self, images: impl IntoIterator<Item = Kept>) {
        let spent = |(ImageRecord { by, pid, .. }, host)| Spent { by, pid, host };
        lock(&self.spent).extend(images.into_iter().map(spent));
    }

    /// Ends a keeper. If that is not possible now, [`Keepers::end_spent_keepers`] tries again. The calling thread
    /// must not trace any process.
    pub(crate) fn end_keeper(&self, spent: Spent) {
        tracing::debug!(?spent, "a keeper is ended");
        match self.end(spent.host) {
            Ok(()) => self.drop_image_record(spent.by, spent.pid),
            Err(error) => {
                tracing::debug!(%error, ?spent, "a keeper cannot be reaped yet");
                lock(&self.spent).push(spent);
            }
        }
    }

    /// Tries again to end the keepers that could not be ended before.
    pub(crate) fn end_spent_keepers(&self) {
        let spent = std::mem::take(&mut *lock(&self.spent));
        spent.into_iter().for_each(|spent| self.end_keeper(spent));
    }

    /// Kills a keeper and makes its parent reap it. The kernel sends the parent no signal at the end of a keeper. The
    /// parent is a surrogate, or the process that has come back.
    fn end(&self, keeper: i32) -> io::Result<()> {
        let Ok(status) = ProcDir::process(keeper).status() else {
            return Ok(());
        };

        if status.inner_ids().is_some() {
            // No surrogate reports its end.
            self.tasks.hidden.insert(Pid(status.nest_pid()), HiddenKind::Leaving);
        }
        let process = rustix::process::Pid::from_raw(keeper).ok_or(io::ErrorKind::InvalidInput)?;
        let pidfd = rustix::process::pidfd_open(process, PidfdFlags::empty())?;
        // Linux gives an exit signal to a child that it hands to another parent.
        let is_inherited = ProcDir::process(keeper).stat().is_ok_and(|it| it.exit_signal != 0);
        let is_program = |pid: Pid| pid.0 > 1 && self.tasks.hidden.kind(pid).is_none();
        if is_inherited && status.inner_ids().is_none() && is_program(nest_pid(status.ppid)) {
            let end = || reap_unseen(status.ppid, status.own_pid(), &pidfd);
            return as_tracer(BRIEF_TRACER, end)?.map_err(io::Error::other);
        }
        kill(&pidfd)?;
        let parent = ProcDir::process(status.ppid).status().map_err(io::Error::other)?;
        let pid = Pid(parent.nest_pid());
        match self.tasks.hidden.acts_as(pid) {
            // PID 1 reaps all its children.
            _ if pid.0 <= 1 => Ok(()),
            // A process is just coming back in this task. It would take the signal for one of its own.
            Some(HiddenKind::Blank) => Err(io::ErrorKind::ResourceBusy.into()),
            Some(_) => {
                let parent = rustix::process::Pid::from_raw(status.ppid).ok_or(io::ErrorKind::InvalidInput)?;
                rustix::process::kill_process(parent, Signal::CHILD)?;
                // The surrogate does not reap if it is becoming the process at this moment.
                until_reaped(&pidfd)
            }
            None => as_tracer(BRIEF_TRACER, || {
                reap(Pause::begin(status.ppid)?, status.ppid, status.own_pid())
            })?
            .map_err(io::Error::other),
        }
    }
}

/// The key of the records about the image that a move has left of a process.
pub(crate) fn image_key(by: MoveId, pid: Pid) -> String {
    format!("{by}/{pid}")
}

/// Waits up to 50 ms until a surrogate has reaped a child.
fn until_reaped(pidfd: &OwnedFd) -> io::Result<()> {
    const PATIENCE: Duration = Duration::from_millis(50);
    let deadline = Instant::now() + PATIENCE;
    while pidfd::send(pidfd, 0, None).is_ok() {
        if Instant::now() > deadline {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Kills a keeper, and waits up to 2 s for its end.
fn kill(pidfd: &OwnedFd) -> io::Result<()> {
    rustix::process::pidfd_send_signal(pidfd, Signal::KILL)?;
    let patience = Timespec { tv_sec: 2, tv_nsec: 0 };
    rustix::event::poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&patience))?;
    Ok(())
}

/// Ends a keeper that a subreaper has inherited. Any wait(2) would return it, so no thread may run meanwhile.
fn reap_unseen(program: i32, child: i32, pidfd: &OwnedFd) -> Result<(), CaptureError> {
    let others = Pause::of_other_threads(program, Some(program))?;
    let reaped = Pause::begin(program).and_then(|first| {
        let killed = kill(pidfd);
        reap(first, program, child).and(killed.map_err(CaptureError::from))
    });
    let ends = Vec::from_iter(others.into_iter().map(Pause::end));
    ends.into_iter().collect::<Result<(), _>>()?;
    reaped
}

/// Makes a program reap a child that wait(2) may return only with `__WALL`.
fn reap(mut pause: Pause, program: i32, child: i32) -> Result<(), CaptureError> {
    const WALL_NOHANG: u64 = 0x4000_0001;
    let at = syscall_instruction(&ProcDir::process(program))?;
    pause.ready_for_calls()?;
    pause.inject(at, nr::WAIT4, [child as u64, 0, WALL_NOHANG, 0, 0, 0])?;
    Ok(pause.end()?)
}
