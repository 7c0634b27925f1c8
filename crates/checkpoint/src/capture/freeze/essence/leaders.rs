//! Asks the first threads of stopped processes. Those of a tree answer at the same time.
//!
//! A timer that expires between its question and the reading of pending signals would fire twice. So a process whose timer
//! may do that is asked alone, right before its signals are read.

use crate::capture::freeze::Frozen;
use crate::capture::questions::{ProcessAnswers, ProcessQuestions, ThreadAnswers, ThreadQuestions};
use dunlin_process::confinement::landlock::Comparison;
use dunlin_process::error::CaptureError;
use dunlin_process::surroundings::Surroundings;
use dunlin_process::tracee::clocks;
use dunlin_sys::batch::{Batch, finish_all};
use dunlin_sys::procfs::fdinfo::{PosixTimer, parse_timers};
use dunlin_sys::script::{Answers, Call, Script};
use std::io;

/// The result ECHILD.
const ECHILD: i64 = -10;
/// An alarm that is due within this time is asked for again.
const SOON_NS: i64 = 100_000_000;

struct LeaderQuestions {
    thread: ThreadQuestions,
    process: ProcessQuestions,
    children: Option<Call>,
    comparison: Option<Comparison>,
}

/// What a first thread has told.
pub(super) struct LeaderAnswers {
    pub thread: ThreadAnswers,
    pub process: ProcessAnswers,
    pub comparison: Option<Comparison>,
    pub is_childless: bool,
    pub stopped_by: Option<i32>,
    /// The clocks of the process. The remaining times of its timers count from them.
    pub clocks_ns: [i64; 2],
    /// See [`ProcessQuestions::alarm_ns`].
    alarm_ns: Option<i64>,
}

impl Frozen {
    /// Asks those processes of a tree that have no POSIX timers.
    pub(super) fn ask_leaders(
        all: &[Frozen],
        around: &Surroundings<'_>,
    ) -> Result<Vec<Option<LeaderAnswers>>, CaptureError> {
        let (mut asked, mut batches) = (Vec::new(), Vec::new());
        for (at, frozen) in all.iter().enumerate() {
            if all.len() > 1 && frozen.timers().is_ok_and(|it| it.is_empty()) {
                let mut batch = Batch::new(&frozen.source.foothold.arena);
                let questions = frozen.add_questions(batch.lane(frozen.leader()?.tid()), &[], around);
                asked.push((at, questions.map_err(|error| error.of_process(&frozen.source.dir))?));
                batches.push(batch.start());
            }
        }
        let mut found = Vec::from_iter(all.iter().map(|_| None));
        for ((at, questions), answers) in asked.into_iter().zip(finish_all(batches)) {
            let answers = answers.map_err(|error| CaptureError::from(error).of_process(&all[at].source.dir))?;
            found[at] = Some(all[at].read_answers(&questions, &answers));
        }
        Ok(found)
    }

    /// The answers as of now. Of the `earlier` ones, only the alarm can have changed in a stopped process. A stop or
    /// continuation since then is among its pending signals.
    pub(super) fn leaders_answers(
        &self,
        earlier: Option<LeaderAnswers>,
        around: &Surroundings<'_>,
    ) -> Result<LeaderAnswers, CaptureError> {
        if let Some(mut found) = earlier {
            found.clocks_ns = clocks::clocks(self.source.clock_offsets);
            let now_ns = found.clocks_ns[0] - self.source.clock_offsets[0];
            let alarm = &mut found.process.signals.interval_timers[0];
            if let Some(now) = aged(*alarm, found.alarm_ns, now_ns) {
                *alarm = now;
                return Ok(found);
            }
        }
        let mut script = Script::new(&self.source.foothold.arena);
        let questions = self.add_questions(&mut script, &self.timers()?, around)?;
        let answers = script.run(self.leader()?)?;
        let mut found = self.read_answers(&questions, &answers);
        let now = (found.clocks_ns[0], self.source.clock_offsets[0]);
        questions
            .process
            .keep_phases(&answers, &mut found.process.signals, self.source.host, now);
        Ok(found)
    }

    fn timers(&self) -> io::Result<Vec<PosixTimer>> {
        Ok(parse_timers(&self.source.dir.text("timers")?)?)
    }

    fn add_questions(
        &self,
        script: &mut Script<'_>,
        timers: &[PosixTimer],
        around: &Surroundings<'_>,
    ) -> Result<LeaderQuestions, CaptureError> {
        let comparison = around.comparison(&self.status, (self.status.uids[0], self.status.gids[0]))?;
        Ok(LeaderQuestions {
            thread: ThreadQuestions::ask(script, comparison),
            process: ProcessQuestions::ask(script, timers),
            children: self.ask_for_children(script),
            comparison,
        })
    }

    fn read_answers(&self, asked: &LeaderQuestions, answers: &Answers<'_>) -> LeaderAnswers {
        let offsets = self.source.clock_offsets;
        let (clocks_ns, process) = (clocks::clocks(offsets), asked.process.read(answers));
        LeaderAnswers {
            thread: asked.thread.read(answers),
            alarm_ns: asked.process.alarm_ns(answers, &process.signals, offsets[0]),
            process,
            comparison: asked.comparison,
            is_childless: asked.children.is_some_and(|call| answers.of(call) == ECHILD),
            stopped_by: answers.stopped_by(),
            clocks_ns,
        }
    }
}

/// The interval and the remaining time of an alarm at a later time, in microseconds. `None` if the process must be asked.
fn aged(alarm: [u64; 2], due_ns: Option<i64>, now_ns: i64) -> Option<[u64; 2]> {
    if alarm == [0, 0] {
        return Some(alarm);
    }
    let left_ns = due_ns?.saturating_sub(now_ns);
    (alarm[0] == 0 && left_ns > SOON_NS).then(|| [0, (left_ns as u64).div_ceil(1000)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_distant_single_alarm_is_not_asked_for_again() {
        const SECOND: i64 = 1_000_000_000;
        assert_eq!(aged([0, 0], None, SECOND), Some([0, 0]));
        assert_eq!(aged([0, 3_000_000], Some(3 * SECOND), SECOND), Some([0, 2_000_000]));
        assert_eq!(aged([0, 3_000_000], Some(3 * SECOND), 3 * SECOND - 1), None);
        assert_eq!(aged([0, 3_000_000], Some(3 * SECOND), 4 * SECOND), None);
        assert_eq!(aged([5, 3_000_000], Some(3 * SECOND), SECOND), None);
    }
}
