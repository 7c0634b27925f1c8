//! Decides which process of a run gets which signal, and when. It has no effects.

use dunlin_proto::ids::Pid;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::time::Duration;

/// The signals of one run that is ended.
///
/// All its processes get SIGTERM, because a wrapper script passes no signal on. But a first process with a stop signal of
/// its own gets half of the time to end the others in order. What a process starts in order to end gets no signal while
/// a process that has got one lives.
#[derive(Debug)]
pub struct Plan {
    first: Option<Pid>,
    own_signal: Option<i32>,
    timeout: Duration,
    told: BTreeSet<Pid>,
    /// Those that the first process is to end.
    spared: BTreeSet<Pid>,
}

/// What is to be done now.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// These processes get these signals, in this order. It may be empty.
    Ask(Vec<(Pid, i32)>),
    /// The time is over, and all get SIGKILL.
    Kill,
}

impl Plan {
    /// `own_signal` is for the `first` process.
    pub fn new(first: Option<Pid>, own_signal: Option<i32>, timeout: Duration) -> Plan {
        Plan {
            first,
            own_signal,
            timeout,
            told: BTreeSet::new(),
            spared: BTreeSet::new(),
        }
    }

    /// `living` are the processes of the run, so long after the first step.
    pub fn step(&mut self, elapsed: Duration, living: &BTreeSet<Pid>) -> Step {
        let has_begun = !self.told.is_empty();
        if has_begun && elapsed >= self.timeout {
            return Step::Kill;
        }
        let first = self.first.filter(|pid| living.contains(pid));
        let leader = first.filter(|pid| self.own_signal.is_some() && !self.told.contains(pid));
        let mut due = if let Some(leader) = leader {
            self.spared = living.clone();
            vec![leader]
        } else if self.told.is_disjoint(living) {
            Vec::from_iter(living.iter().copied())
        } else if elapsed >= self.timeout / 2 {
            Vec::from_iter(&std::mem::take(&mut self.spared) & living)
        } else {
            Vec::new()
        };
        due.retain(|pid| self.told.insert(*pid));
        // A supervisor would replace the workers that end before it has its own signal.
        due.sort_by_key(|pid| Some(*pid) != first);
        let signal_of = |pid: Pid| {
            let own = self.own_signal.filter(|_| Some(pid) == first);
            (pid, own.unwrap_or(Signal::TERM.as_raw()))
        };
        Step::Ask(due.into_iter().map(signal_of).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: i32 = Signal::TERM.as_raw();
    const QUIT: i32 = Signal::QUIT.as_raw();
    const FIRST: i32 = 5;

    fn plan(own_signal: Option<i32>) -> Plan {
        Plan::new(Some(Pid(FIRST)), own_signal, Duration::from_secs(10))
    }

    fn step(plan: &mut Plan, second: u64, living: &[i32]) -> Step {
        plan.step(Duration::from_secs(second), &living.iter().copied().map(Pid).collect())
    }

    fn ask(signals: &[(i32, i32)]) -> Step {
        Step::Ask(signals.iter().map(|(pid, signal)| (Pid(*pid), *signal)).collect())
    }

    #[test]
    fn all_get_sigterm_and_a_helper_only_when_it_is_left_alone() {
        let mut plan = plan(None);
        assert_eq!(step(&mut plan, 0, &[3, FIRST]), ask(&[(FIRST, TERM), (3, TERM)]));
        assert_eq!(step(&mut plan, 6, &[3, 7]), ask(&[]));
        assert_eq!(step(&mut plan, 7, &[7]), ask(&[(7, TERM)]));
        assert_eq!(step(&mut plan, 10, &[7]), Step::Kill);
    }

    #[test]
    fn workers_are_spared_until_their_leader_has_ended_or_half_the_time_is_over() {
        for (second, living) in [(1, &[6][..]), (5, &[FIRST, 6, 7])] {
            let mut plan = plan(Some(QUIT));
            assert_eq!(step(&mut plan, 0, &[FIRST, 6]), ask(&[(FIRST, QUIT)]));
            assert_eq!(step(&mut plan, 1, &[FIRST, 6]), ask(&[]));
            assert_eq!(step(&mut plan, second, living), ask(&[(6, TERM)]));
        }
    }

    /// Tries each history of three processes over four looks.
    #[test]
    fn nobody_is_asked_twice_or_killed_early_and_no_run_is_left_unasked() {
        for (own_signal, history) in [None, Some(QUIT)]
            .into_iter()
            .flat_map(|signal| (0..1 << 12).map(move |history| (signal, history)))
        {
            let mut plan = plan(own_signal);
            let mut asked = BTreeSet::new();
            for (look, second) in [0, 4, 8, 12].into_iter().enumerate() {
                let lives = |pid: &i32| history >> (3 * look) >> (pid - FIRST) & 1 == 1;
                let living = Vec::from_iter((FIRST..FIRST + 3).filter(lives));
                let Step::Ask(signals) = step(&mut plan, second, &living) else {
                    assert!(second >= 10 && !asked.is_empty(), "{history:o}");
                    continue;
                };
                for (pid, signal) in signals {
                    assert!(living.contains(&pid.0) && asked.insert(pid.0), "{history:o}");
                    assert_eq!(signal, own_signal.filter(|_| pid.0 == FIRST).unwrap_or(TERM));
                }
                assert!(living.is_empty() || living.iter().any(|pid| asked.contains(pid)));
            }
        }
    }
}
