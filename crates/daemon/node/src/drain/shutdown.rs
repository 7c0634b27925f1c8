//! The drain of a node that shuts down. It has the rules of any drain, but cannot be repeated: what a moved program still
//! needs of this node at the end is lost. So a program leaves only if nothing has to follow it that might not.

use super::programs::Scope;
use super::{Drain, WITHOUT_PROGRAMS, log_progress};
use crate::balance::MoveTerms;
use dunlin_peers::timers;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, Obstacle};
use dunlin_proto::ids::Pid;
use dunlin_sys::holders::descriptors;
use dunlin_sys::namespace::in_ipc;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::lifecycle::Dependency;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The default of `drain_seconds`.
const SHUTDOWN_WITHIN: Duration = Duration::from_secs(60);
/// How long the volumes of departed programs may still take after the last program has ended, and how often that is checked.
const VOLUMES_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The time limit for handing over memory after that.
const MEMORY_WITHIN: Duration = Duration::from_secs(10);

impl Drain {
    /// Empties a closed node, and leaves no mark. Returns the obstacles that are known of what stays. No program is frozen
    /// for a move afterwards.
    pub fn on_shutdown(self: &Arc<Self>) -> Vec<Obstacle> {
        let seconds = self.tasks.config.drain_seconds;
        let within = seconds.map_or(SHUTDOWN_WITHIN, |seconds| Duration::from_secs(seconds.into()));
        let deadline = Instant::now() + within;
        self.tasks.intake.begin_shutdown(deadline);
        self.moves.give_up_loans();
        let scope = Scope {
            terms: MoveTerms::default(),
            leaves_files: false,
            deadline: Some(deadline),
            is_shutdown: true,
        };
        let stuck = Arc::default();
        match self.run_until_deadline(scope, &stuck, &mut log_progress) {
            Some(Ok(obstacles)) => return obstacles,
            Some(Err(why)) => tracing::warn!(why = why.message, "this node is not drained"),
            None => tracing::warn!("this node is not drained within {within:?}"),
        }
        self.staying(&stuck, true).unwrap_or_default()
    }

    /// Waits for what follows the programs that have left. The drain may not have got so far.
    pub fn await_followers(&self) {
        if let Err(why) = self.moves.own_files.settle() {
            tracing::warn!(
                why = why.message,
                "files have followed their programs, but are not on a disk"
            );
        }
        let own = self.tasks.peers.own();
        let have_left = || {
            let table = self.tasks.peers.members.table();
            if table.register.volumes.values().all(|volume| volume.owner != own) {
                return true;
            }
            let users = self
                .remote_users(super::dependencies::SEARCH_WITHIN)
                .unwrap_or_default();
            users.iter().all(|user| user.what != Some(Dependency::Volumes))
        };
        if !timers::wait_until(VOLUMES_WITHIN, LOOK_EVERY, have_left) {
            tracing::warn!("programs on other nodes still use volumes of this node");
        }
    }

    /// Hands over what can leave only after the last program.
    pub fn finish_shutdown(&self) -> Result<(), Failure> {
        let deadline = Some(Instant::now() + MEMORY_WITHIN);
        self.evacuate(&WITHOUT_PROGRAMS, deadline, &mut log_progress).map(drop)
    }

    /// The obstacle that a process uses semaphores or message queues of this node. Those cannot go ahead of it.
    pub(super) fn tied_to_objects(&self, pid: Pid) -> Option<Obstacle> {
        let objects = match self.objects_of(pid) {
            Ok(objects) => objects?,
            Err(error) => format!("perhaps semaphores or queues ({error})"),
        };
        let why = "those leave only after the last program, which a shutdown cannot promise";
        let hint = "give `dunlin drain` before a shutdown";
        Some(obstacle(pid, "ipc", objects, why, hint))
    }

    fn objects_of(&self, pid: Pid) -> io::Result<Option<String>> {
        let nest = &self.tasks.nest;
        if let Some(objects) = nest.shared_objects(pid)? {
            return Ok(Some(objects));
        }
        let Some(host) = nest.host_pid(pid)? else {
            return Ok(None);
        };
        let namespace = File::open(ProcDir::process(nest.init_pid()).path("ns/ipc"))?;
        let queues = in_ipc(namespace.as_fd(), || {
            let mount = dunlin_sys::namespace::detached_mount("mqueue")?;
            Ok(rustix::fs::fstat(mount)?.st_dev)
        })?;
        let has_queue = descriptors(host).any(|open| open.file.0 == queues);
        Ok(has_queue.then(|| "a POSIX message queue".into()))
    }
}
