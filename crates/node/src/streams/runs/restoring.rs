//! Restores the runs and relays of an earlier daemon, from what the nest has kept.
//!
//! The caller of a run was lost with that daemon. So its input ends, and its output goes to a log.

use crate::streams::origin::Streams;
use crate::streams::outbox::{Drain, Outbox};
use crate::streams::runs::record::{RelayRecord, RunRecord, UNKNOWN_PID};
use crate::streams::runs::{Owner, Run, Runs, gone};
use crate::ticker;
use dunlin_nest::Entry;
use dunlin_proto::control::Reply;
use dunlin_proto::ids::{Pid, RunId};
use dunlin_sys::mutex::lock;
use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// How long the relays on other nodes may take to connect to this daemon.
const RELAYS_WITHIN: Duration = Duration::from_secs(30);

/// Takes the output of a run whose owner is not known, and who therefore cannot get a log.
struct Discard;

impl Drain for Discard {
    fn put(&mut self, _: Reply) -> io::Result<()> {
        Ok(())
    }
}

impl Runs {
    /// Restores all runs and relays. Returns the first processes of the runs. Some of them may have ended meanwhile,
    /// and the caller has to call [`Runs::ended`] for those.
    pub fn restore(&self) -> io::Result<Vec<Pid>> {
        for entry in self.kept.all()? {
            let key = entry.key.clone();
            if let Err(e) = self.restore_run(entry) {
                tracing::warn!("what was kept of run {key} is of no use: {e}");
                self.kept.forget(key)?;
            }
        }
        for entry in self.relay_records.all()? {
            self.relay_records.forget(&entry.key)?;
            if let Err(e) = self.restore_relay(entry) {
                tracing::warn!("a stream of a run of another node has ended: {e}");
            }
        }
        let state = lock(&self.state);
        let live = state.runs.values().filter(|r| !r.ended.load(Ordering::Acquire));
        Ok(live.filter_map(|r| r.pid()).collect())
    }

    /// Lets the streams of a run end with their last users, but not before the relays on other nodes have had time to
    /// connect.
    fn release_later(&self, run: &Arc<Run>) -> io::Result<()> {
        ticker::repeat("run left", run, RELAYS_WITHIN, |run| {
            run.streams.release();
            None
        })
    }

    fn restore_run(&self, Entry { key, record, fds, .. }: Entry<RunRecord>) -> io::Result<()> {
        let nonce = u64::from_str_radix(&key, 16).map_err(io::Error::other)?;
        let id = RunId {
            origin: self.own,
            nonce,
        };
        let streams = self.logged_streams(id, &record)?;
        for (stream, fd) in record.streams.iter().zip(fds) {
            streams.adopt(*stream, fd)?;
        }
        self.take_up(&record, streams).map(drop)
    }

    /// Makes the streams of a run whose caller is gone, with no pipe or terminal yet.
    pub(super) fn logged_streams(&self, id: RunId, record: &RunRecord) -> io::Result<Arc<Streams>> {
        let drain: Box<dyn Drain> = match record.pid {
            UNKNOWN_PID => Box::new(Discard),
            pid => Box::new(self.logs.resume(id.nonce, pid, record.uid)?),
        };
        let outbox = Outbox::start(drain, || {})?;
        outbox.release(None);
        Ok(self.streams(id, outbox))
    }

    /// Registers a run whose caller is gone.
    pub(super) fn take_up(&self, record: &RunRecord, streams: Arc<Streams>) -> io::Result<Arc<Run>> {
        let owner = Owner {
            uid: record.uid,
            gid: record.gid,
        };
        let run = Arc::new(Run {
            id: streams.run(),
            pid: Arc::new(OnceLock::from(record.pid)),
            owner,
            sort: record.sort,
            streams,
            abandoned: AtomicBool::new(false),
            ended: AtomicBool::new(record.ended),
            recorded: Mutex::new(true),
        });
        run.streams.set_top(record.pid);
        lock(&self.state).runs.insert(run.id.nonce, run.clone());
        // End the input only now that the run is registered, so that the nest closes its copy of the writing end, too.
        run.streams.end_input();
        if record.ended {
            self.release_later(&run)?;
        }
        Ok(run)
    }

    fn restore_relay(&self, entry: Entry<RelayRecord>) -> io::Result<()> {
        let stream = entry.record.stream;
        let Some(far) = entry.fds.into_iter().next() else {
            return Ok(());
        };
        // This relay gets a new number, because it does not know what the old one has sent.
        let (relay, near) = self.start_relay(stream, Some(far))?;
        drop(near);
        let far = relay.port().far().ok_or_else(|| gone(stream))?;
        self.relay_records
            .keep(relay.id(), &RelayRecord { stream }, &[far.as_fd()])
    }
}
