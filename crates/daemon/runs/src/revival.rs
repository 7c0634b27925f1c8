//! Revives the runs that this node had before a reboot, for their processes that live on elsewhere.
//!
//! A run that is not known here is over, and its writers get SIGPIPE; or it was lost with an earlier nest. The nonce of a
//! run tells which. A revived run has no input, and its output goes on in its log. Without a log, the output is dropped.
//! A terminal is not revived: it hangs up.
//!
//! Any node *fosters* a spread run in the same way, with a new piece of the log.

use super::record::{RunRecord, Sort, UNKNOWN_PID};
use super::{Run, Runs};
use dunlin_peers::events::unix_ms;
use dunlin_peers::timers;
use dunlin_proto::control::RunRow;
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::stream::{StreamKind, StreamRef};
use dunlin_sys::mutex::lock;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

/// How many bits of a nonce are random. The others are the mark.
const RANDOM_BITS: u32 = 40;

/// The upper bits of the nonces of all runs that were started in one nest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NestMark(pub(super) u64);

impl NestMark {
    /// The mark of the nest whose init has this PID on the machine. Every daemon of that nest gets the same one.
    pub fn of(init_pid: i32) -> io::Result<NestMark> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let digits = boot.get(..(u64::BITS - RANDOM_BITS) as usize / 4).unwrap_or_default();
        let boot = u64::from_str_radix(digits, 16).map_err(io::Error::other)?;
        Ok(NestMark(boot ^ u64::from(init_pid.unsigned_abs())))
    }

    /// The mark as it is stored.
    pub fn number(self) -> u64 {
        self.0
    }

    pub(super) fn put_on(self, random: u64) -> u64 {
        (self.0 << RANDOM_BITS) | (random & ((1 << RANDOM_BITS) - 1))
    }
}

impl Runs {
    /// The run of a stream whose origin is this node. `None` if the stream is over.
    pub fn run_of(&self, stream: StreamRef) -> io::Result<Option<Arc<Run>>> {
        let id = stream.run;
        let is_earlier = id.origin == self.own && self.mark.put_on(id.nonce) != id.nonce;
        let _reviving = lock(&self.reviving);
        match self.run(id) {
            None if is_earlier && stream.stream != StreamKind::Tty => self.revive(id).map(Some),
            run => Ok(run),
        }
    }

    /// Opens an output of a spread run. It goes to a log of this node, for as long as a process here has it.
    pub fn foster(&self, row: &RunRow, stream: StreamKind) -> io::Result<Option<OwnedFd>> {
        const ENDS_WITHIN: Duration = Duration::from_secs(1);
        let _reviving = lock(&self.reviving);
        if let Some(near) = self.run(row.run).map_or(Ok(None), |run| run.pipes.open(stream))? {
            return Ok(Some(near));
        }
        // Its last user has just left.
        if !timers::wait_until(ENDS_WITHIN, ENDS_WITHIN / 200, || self.run(row.run).is_none()) {
            return Err(io::Error::other("the last piece of its log is not closed yet"));
        }
        let run = self.begin_anew(row.run, (row.pid, row.uid), Some((row.run.origin, unix_ms())))?;
        let near = run.pipes.open(stream);
        run.pipes.release();
        near
    }

    fn revive(&self, id: RunId) -> io::Result<Arc<Run>> {
        let (pid, uid) = self.logs.run_of(id.nonce)?.unwrap_or((UNKNOWN_PID, 0));
        tracing::info!(%pid, "a run from before the reboot goes on");
        self.begin_anew(id, (pid, uid), None)
    }

    fn begin_anew(&self, id: RunId, (pid, uid): (Pid, u32), fostered: Option<(Slot, u64)>) -> io::Result<Arc<Run>> {
        // No end of a first process will be reported to this nest, so the run lasts while its streams are used.
        let record = RunRecord {
            pid,
            ended: true,
            uid,
            gid: 0,
            sort: Sort::Detached,
            streams: vec![StreamKind::Stdout, StreamKind::Stderr],
            fostered,
        };
        let pipes = self.logged_pipes(id, &record)?;
        for stream in &record.streams {
            pipes.add(*stream)?;
        }
        self.take_up(id, &record, pipes)
    }
}
