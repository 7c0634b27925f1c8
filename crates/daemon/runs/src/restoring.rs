//! Restores the runs of an earlier daemon, from what init has kept.
//!
//! The caller of a run was lost with that daemon. So its input ends, and its output goes to a log.

use crate::logs::Piece;
use crate::outbox::{Drain, Outbox};
use crate::pipes::Pipes;
use crate::record::{RunRecord, Sort, UNKNOWN_PID};
use crate::{Owner, Run, Runs};
use dunlin_nest::Entry;
use dunlin_peers::timers;
use dunlin_proto::control::Reply;
use dunlin_proto::ids::{Pid, RunId};
use dunlin_sys::mutex::lock;
use dunlin_sys::stall::{StallError, Subject, Task};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// How long other nodes may take to open their relays, after a reboot of this one.
const RELAYS_WITHIN: Duration = Duration::from_secs(30);
/// A run is restored later if its program holds the lock of a pipe.
const RESTORE: Task = Task::per_call("restore runs", Duration::from_secs(2));

/// Takes the output of a run whose owner is not known, and who therefore cannot get a log.
struct Discard;

impl Drain for Discard {
    fn put(&mut self, _: Reply) -> io::Result<()> {
        Ok(())
    }
}

impl Runs {
    /// Restores all runs and consoles. Returns the first processes of the runs. Some of them may have ended meanwhile,
    /// and the caller has to call [`Runs::ended`] for those.
    pub fn restore(self: &Arc<Self>) -> io::Result<Vec<Pid>> {
        let (this, subjects) = (self.clone(), (0..).map(Subject::Object));
        let restore = move |entry: Entry<RunRecord>| {
            let key = entry.key.clone();
            this.restore_run(entry).or_else(|e| {
                tracing::warn!("what was kept of run {key} is of no use: {e}");
                this.kept.forget(key)
            })
        };
        for result in RESTORE.each(subjects.zip(self.kept.all()?), restore) {
            match result {
                Err(StallError::Late) => tracing::warn!("a run is restored when its pipes are unlocked"),
                result => result??,
            }
        }
        self.consoles.restore()?;
        let runs = lock(&self.runs);
        let live = runs.values().filter(|r| !r.ended.load(Ordering::Acquire));
        Ok(live.filter_map(|r| r.pid()).collect())
    }

    fn restore_run(&self, Entry { key, record, fds, .. }: Entry<RunRecord>) -> io::Result<()> {
        let nonce = u64::from_str_radix(&key, 16).map_err(io::Error::other)?;
        let id = RunId {
            origin: record.fostered.map_or(self.own, |(origin, _)| origin),
            nonce,
        };
        let pipes = self.logged_pipes(id, &record)?;
        let mut fds = fds.into_iter();
        for (stream, fd) in record.streams.iter().zip(&mut fds) {
            pipes.adopt(*stream, fd)?;
        }
        if let Some(stage) = fds.next() {
            pipes.outbox().empty_stage(&stage)?;
        }
        self.take_up(id, &record, pipes).map(drop)
    }

    /// Makes the pipes of a run whose caller is gone. There is none yet.
    pub(super) fn logged_pipes(&self, id: RunId, record: &RunRecord) -> io::Result<Arc<Pipes>> {
        let outbox = match record.pid {
            UNKNOWN_PID => Outbox::start(Box::new(Discard), || Err(io::ErrorKind::NotFound.into()), || {})?,
            pid => {
                let (nonce, since_ms) = (id.nonce, record.fostered.map_or(0, |(_, since_ms)| since_ms));
                let piece = Piece { pid, nonce, since_ms };
                let log = match (record.sort, record.fostered) {
                    (Sort::Detached, None) => self.logs.resume_named(piece, record.uid)?,
                    _ => self.logs.resume(piece, record.uid)?,
                };
                Outbox::of_log(log)?
            }
        };
        outbox.release(None);
        Pipes::new(outbox)
    }

    /// Registers a run whose caller is gone.
    pub(super) fn take_up(&self, id: RunId, record: &RunRecord, pipes: Arc<Pipes>) -> io::Result<Arc<Run>> {
        let owner = Owner {
            uid: record.uid,
            gid: record.gid,
        };
        let run = Arc::new(Run {
            id,
            pid: Arc::new(OnceLock::from(record.pid)),
            owner,
            sort: record.sort,
            has_caller: false,
            fostered: record.fostered,
            pipes,
            abandoned: AtomicBool::new(false),
            ended: AtomicBool::new(record.ended),
            recorded: Mutex::new(true),
        });
        lock(&self.runs).insert(id.nonce, run.clone());
        self.keep(&run)?;
        run.pipes.end_input();
        self.copy(&run)?;
        if record.ended {
            timers::repeat("run left", &run, RELAYS_WITHIN, |run| {
                run.pipes.release();
                None
            })?;
        }
        Ok(run)
    }
}
