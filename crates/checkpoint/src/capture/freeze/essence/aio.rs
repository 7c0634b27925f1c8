//! Reads the AIO contexts of a stopped process.

use crate::capture::freeze::Frozen;
use dunlin_process::error::CaptureError;
use dunlin_process::memory::aio::{self, AioContext, Target};
use dunlin_process::steps;
use dunlin_process::tracee::parked;

impl Frozen {
    /// The contexts that the plan lists, once their requests have completed.
    pub(super) fn aio_contexts(&self) -> Result<Vec<AioContext>, CaptureError> {
        let source = &self.source;
        // The program may have destroyed a context since the plan. The list of mappings will show that.
        let planned = aio::rings(&source.plan.image.space.mappings);
        let mut rings = planned.filter(|ring| aio::is_there(&source.memory, ring)).peekable();
        if rings.peek().is_none() {
            return Ok(Vec::new());
        }
        // If this daemon dies, no thread must run the program and read the result of a dummy.
        for thread in &self.threads {
            let thread = &thread.thread;
            thread.set_registers(&parked(&source.foothold, &thread.own().registers))?;
        }
        let target = Target {
            pid: source.pid,
            host: source.host,
            thread: self.leader()?,
            foothold: &source.foothold,
            memory: &source.memory,
        };
        let contexts = rings.map(|ring| aio::capture(target, ring)).collect();
        steps::mark("AIO contexts");
        contexts
    }
}
