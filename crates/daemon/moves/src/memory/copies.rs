//! Keeps process_vm_readv(2) and process_vm_writev(2) away from the stale memory of a blank or of an old copy.
//!
//! A call waits while the other process is being moved. It fails with EFAULT if that runs on another node.

use dunlin_nest::Response;
use dunlin_process::tracee::injection::ERESTARTNOINTR;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::seccomp::Answerer;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::{Call, Handler, fail};
use dunlin_tasks::processes::{Busy, NestProc};
use dunlin_tasks::surrogates::registry::HiddenTasks;
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(1);

struct Guard {
    proc: Arc<NestProc>,
    hidden: Arc<HiddenTasks>,
    busy: Arc<Busy>,
}

/// The handler of both calls.
pub fn handler(tasks: &Tasks) -> Handler {
    let guard = Arc::new(Guard {
        proc: tasks.proc.clone(),
        hidden: tasks.hidden.clone(),
        busy: tasks.busy.clone(),
    });
    Handler::of(Answerer::Copies, &guard, |guard, call| {
        let guard = guard.clone();
        call.answer_by(fail(Errno::NOMEM), move |call| {
            guard.decide(call).unwrap_or(fail(Errno::SRCH))
        });
    })
}

impl Guard {
    fn decide(&self, call: &Call) -> io::Result<Response> {
        let Some(status) = call.process(0)?.map(|tid| self.proc.status(tid)).transpose()?.flatten() else {
            return Ok(Response::Continue);
        };
        let (other, move_of) = (Pid(status.tgid), |pid| lock(&self.busy).get(&pid).copied());
        loop {
            let its_move = move_of(other);
            if self.hidden.kind(other).is_some() && its_move.is_none() {
                return Ok(fail(Errno::FAULT));
            }
            // The processes of one move stop together.
            if its_move.is_none() || its_move == move_of(call.sender()?.process) {
                return Ok(Response::Continue);
            }
            if call.is_interrupted()? {
                return Ok(Response::Errno(ERESTARTNOINTR));
            }
            std::thread::sleep(PAUSE);
        }
    }
}
