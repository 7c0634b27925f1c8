//! Passes on the output of processes that a run leaves in the background.
//!
//! While the run's first process lives, the output goes to the caller. Afterwards the caller may go away without harm:
//! the rest of the output then goes to the run's log.

use crate::runs::Owner;
use crate::runs::logs::{Log, Logs, Piece};
use crate::runs::outbox::Drain;
use dunlin_proto::control::Reply;
use dunlin_proto::ids::{Pid, RunId};
use std::io;
use std::sync::{Arc, OnceLock};

/// Writes to the caller. If the caller goes away after the end of the first process, it writes to a log.
pub struct Background {
    caller: Box<dyn Drain>,
    logs: Arc<Logs>,
    run: RunId,
    pid: Arc<OnceLock<Pid>>,
    owner: Owner,
    ended: bool,
    log: Option<Log>,
}

impl Background {
    /// Makes the drain of a run that is about to start. `pid` is set when the program has started.
    pub fn new(
        caller: Box<dyn Drain>,
        logs: Arc<Logs>,
        run: RunId,
        pid: Arc<OnceLock<Pid>>,
        owner: Owner,
    ) -> Background {
        let (ended, log) = (false, None);
        Background {
            caller,
            logs,
            run,
            pid,
            owner,
            ended,
            log,
        }
    }
}

impl Drain for Background {
    fn put(&mut self, reply: Reply) -> io::Result<()> {
        if let Some(log) = &mut self.log {
            return log.put(reply);
        }
        self.ended |= matches!(reply, Reply::Exited(_));
        if !self.ended {
            return self.caller.put(reply);
        }
        if self.caller.put(reply.clone()).is_ok() || reply == Reply::Done {
            return Ok(());
        }
        let piece = Piece {
            pid: *self.pid.get().ok_or(io::ErrorKind::NotFound)?,
            nonce: self.run.nonce,
            since_ms: 0,
        };
        let log = self.logs.resume(piece, self.owner.uid)?;
        self.log.insert(log).put(reply)
    }
}
