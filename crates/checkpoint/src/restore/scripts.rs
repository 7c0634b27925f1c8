//! Runs scripts in many blanks side by side.
//!
//! ptrace(2) binds all blanks to one OS thread. That writes the script of the next blank while the earlier ones run, and
//! then stops all of them together.

use crate::restore::Blank;
use dunlin_process::error::{During, RestoreError};
use dunlin_sys::batch::{Batch, finish_all};
use dunlin_sys::script::{Answers, Script};

/// Has threads of blanks do jobs. Each job comes with its blank and its thread's TID on this machine. The jobs of a blank
/// must be consecutive, as must those of a thread, which does them in order.
///
/// `add` adds the few calls of a job, and `read` gets its result with their answers. It must run no script itself.
pub(super) fn run_all<'a, Job, Asked>(
    jobs: impl IntoIterator<Item = (&'a Blank, i32, Job)>,
    what: &'static str,
    mut add: impl FnMut(&mut Script<'a>, &'a Blank, Job) -> Asked,
    mut read: impl FnMut(&Answers<'a>, &'a Blank, Asked) -> Result<(), RestoreError>,
) -> Result<(), RestoreError> {
    let mut jobs = jobs.into_iter().peekable();
    while jobs.peek().is_some() {
        let (mut started, mut asked, mut has_room) = (Vec::new(), Vec::new(), true);
        while has_room && let Some(&(blank, ..)) = jobs.peek() {
            let (mut batch, mut lane, mut own) = (Batch::new(&blank.tracee.foothold.arena), None, Vec::new());
            while has_room && let Some((_, tid, job)) = jobs.next_if(|next| std::ptr::eq(next.0, blank)) {
                if lane.replace(tid) != Some(tid) {
                    batch.lane(tid);
                }
                own.push(add(batch.script(), blank, job));
                has_room = batch.has_room();
            }
            started.push(batch.start());
            asked.push((blank, own));
        }
        for (answers, (blank, own)) in finish_all(started).into_iter().zip(asked) {
            let answers = answers.during(blank.tracee.pid, what)?;
            blank.tracee.stopped.set(answers.stopped_by());
            own.into_iter().try_for_each(|asked| read(&answers, blank, asked))?;
        }
    }
    Ok(())
}
