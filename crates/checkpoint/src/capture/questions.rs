//! Asks a process what only it can answer, by system calls that it makes in a script. The calls change nothing.

use dunlin_process::confinement::landlock;
use dunlin_process::confinement::landlock::Comparison;
use dunlin_process::descriptors::timer::phases::{Period, Stopwatch, is_cpu_clock};
use dunlin_process::image::{Signals, Timer};
use dunlin_process::memory::protection::KeyQuestions;
use dunlin_process::settings;
use dunlin_process::settings::Asked;
use dunlin_sys::nr;
use dunlin_sys::procfs::fdinfo::PosixTimer;
use dunlin_sys::script::{Answers, Buffer, Call, Script};

const PR_GET_PDEATHSIG: u64 = 2;
const PR_GET_DUMPABLE: u64 = 3;
const PR_GET_NAME: u64 = 16;
const PR_GET_SECUREBITS: u64 = 27;
const PR_GET_TIMERSLACK: u64 = 30;
const PR_GET_CHILD_SUBREAPER: u64 = 37;
const PR_GET_TID_ADDRESS: u64 = 40;
const PR_GET_THP_DISABLE: u64 = 42;

/// The calls in a script that ask about the whole process.
pub struct ProcessQuestions {
    actions: Buffer,
    interval: Buffer,
    timers: Vec<(PosixTimer, Call, Buffer, Call)>,
    stopwatch: Stopwatch,
    brk: Call,
    dumpable: Call,
    securebits: Call,
    thp: Call,
    subreaper: Buffer,
    keys: KeyQuestions,
    settings: Asked,
}

/// The answers about the whole process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessAnswers {
    /// Signal actions and timers. The caller fills in the pending signals and the timers' threads.
    pub signals: Signals,
    /// The TIDs on this machine of the threads that timers signal, in the order of `signals.timers`. 0 if a timer
    /// signals the process.
    pub timer_threads: Vec<i32>,
    /// The program break, see brk(2).
    pub brk: u64,
    /// The result of PR_GET_DUMPABLE.
    pub dumpable: u32,
    /// The result of PR_GET_SECUREBITS.
    pub securebits: u32,
    /// The result of PR_GET_THP_DISABLE.
    pub thp_disable: bool,
    /// The result of PR_GET_CHILD_SUBREAPER.
    pub subreaper: bool,
    /// The keys of pkey_alloc(2), as bits.
    pub protection_keys: u16,
    /// The values of [`settings::PROCESS`].
    pub settings: Vec<i64>,
}

impl ProcessQuestions {
    /// Adds the calls to a script.
    pub fn ask(script: &mut Script<'_>, timers: &[PosixTimer]) -> ProcessQuestions {
        let actions = script.space(64 * 32);
        for signal in 1..=64u64 {
            let into = actions.address + (signal - 1) * 32;
            script.call("rt_sigaction", nr::RT_SIGACTION, &[signal, 0, into, 8]);
        }
        let interval = script.space(3 * 32);
        let (stopwatch, timers) = Stopwatch::around(script, |script| {
            for which in 0..3 {
                script.call("getitimer", nr::GETITIMER, &[which, interval.address + which * 32]);
            }
            timers
                .iter()
                .map(|timer| {
                    let spec = script.space(32);
                    let id = timer.id as u64;
                    let time = script.attempt("timer_gettime", nr::TIMER_GETTIME, &[id, spec.address]);
                    let overrun = script.attempt("timer_getoverrun", nr::TIMER_GETOVERRUN, &[id]);
                    (*timer, time, spec, overrun)
                })
                .collect()
        });
        let subreaper = script.bytes(&[0; 4]);
        script.attempt(
            "prctl",
            nr::PRCTL,
            &[PR_GET_CHILD_SUBREAPER, subreaper.address, 0, 0, 0],
        );
        ProcessQuestions {
            actions,
            interval,
            timers,
            stopwatch,
            brk: script.call("brk", nr::BRK, &[0]),
            dumpable: script.attempt("prctl", nr::PRCTL, &[PR_GET_DUMPABLE, 0, 0, 0, 0]),
            securebits: script.attempt("prctl", nr::PRCTL, &[PR_GET_SECUREBITS, 0, 0, 0, 0]),
            thp: script.attempt("prctl", nr::PRCTL, &[PR_GET_THP_DISABLE, 0, 0, 0, 0]),
            subreaper,
            keys: KeyQuestions::ask(script),
            settings: settings::PROCESS.ask(script),
        }
    }

    /// Lets the remaining times of periodic timers count from `now_ns` of the process's clock, without the delay of the last
    /// move. That clock is `offset_ns` ahead of this daemon's.
    pub fn keep_phases(
        &self,
        answers: &Answers<'_>,
        signals: &mut Signals,
        host: i32,
        (now_ns, offset_ns): (i64, i64),
    ) {
        // Linux rounds the remaining time down to its unit.
        let correct = |left: &mut u64, interval: u64, unit_ns: u64| {
            if let Some(period) = Period::monotonic(host, interval * unit_ns).filter(|_| *left > 0)
                && let Some((earliest, latest)) = self.stopwatch.expiration(answers, offset_ns, *left * unit_ns)
            {
                let due_ns = period.correct_between((earliest, latest.saturating_add_unsigned(unit_ns)));
                *left = (due_ns.saturating_sub(now_ns - offset_ns).max(1) as u64).div_ceil(unit_ns);
            }
        };
        let [interval, left] = &mut signals.interval_timers[0];
        correct(left, *interval, 1000);
        for timer in signals.timers.iter_mut().filter(|it| !is_cpu_clock(it.clock)) {
            correct(&mut timer.remaining_ns, timer.interval_ns, 1);
        }
    }

    /// When the alarm (ITIMER_REAL) expires by this daemon's clock, if it is set.
    pub fn alarm_ns(&self, answers: &Answers<'_>, signals: &Signals, offset_ns: i64) -> Option<i64> {
        let left_us = Some(signals.interval_timers[0][1]).filter(|it| *it > 0)?;
        let bounds = self
            .stopwatch
            .expiration(answers, offset_ns, left_us.saturating_mul(1000));
        bounds.map(|(_, latest)| latest)
    }

    /// Reads the results after the script has run.
    pub fn read(&self, answers: &Answers<'_>) -> ProcessAnswers {
        let actions = words(&answers.bytes(self.actions));
        let interval = words(&answers.bytes(self.interval));
        let timers = self.timers.iter().filter(|(_, time, ..)| answers.of(*time) == 0);
        let read_timer = |(timer, _, spec, overrun): &(PosixTimer, Call, Buffer, Call)| {
            let spec = words(&answers.bytes(*spec));
            Timer {
                id: timer.id,
                clock: timer.clock,
                notify: timer.notify,
                signal: timer.signal,
                value: timer.value,
                thread: None,
                interval_ns: spec[0] * 1_000_000_000 + spec[1],
                remaining_ns: spec[2] * 1_000_000_000 + spec[3],
                overrun: answers.of(*overrun).max(0) as i32,
            }
        };
        ProcessAnswers {
            signals: Signals {
                actions: actions
                    .as_chunks::<4>()
                    .0
                    .iter()
                    .map(|a| [a[0], a[1], a[2], a[3]])
                    .collect(),
                pending: Vec::new(),
                interval_timers: [0, 1, 2].map(|which| {
                    let t = &interval[which * 4..which * 4 + 4];
                    [t[0] * 1_000_000 + t[1], t[2] * 1_000_000 + t[3]]
                }),
                timers: timers.clone().map(read_timer).collect(),
            },
            timer_threads: timers
                .map(|(timer, ..)| if timer.notify & 4 != 0 { timer.target } else { 0 })
                .collect(),
            brk: answers.of(self.brk) as u64,
            dumpable: answers.of(self.dumpable).max(0) as u32,
            securebits: answers.of(self.securebits).max(0) as u32,
            thp_disable: answers.of(self.thp) == 1,
            subreaper: answers.bytes(self.subreaper)[0] != 0,
            protection_keys: self.keys.read(answers),
            settings: self.settings.read(answers),
        }
    }
}

/// The calls in a script that ask about the thread that runs it.
pub struct ThreadQuestions {
    name: Buffer,
    slack: Call,
    alt_stack: Buffer,
    clear_tid: Buffer,
    death: Buffer,
    securebits: Call,
    settings: Asked,
    comparison: Option<Call>,
}

/// The answers about one thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ThreadAnswers {
    /// The result of PR_GET_NAME.
    pub comm: Vec<u8>,
    /// The result of PR_GET_TIMERSLACK.
    pub timer_slack_ns: u64,
    /// The signal stack as a `stack_t`: pointer, flags and size.
    pub alt_stack: [u64; 3],
    /// The address that set_tid_address(2) has set.
    pub clear_tid: u64,
    /// The result of PR_GET_PDEATHSIG.
    pub parent_death_signal: i32,
    /// The result of PR_GET_SECUREBITS.
    pub securebits: u32,
    /// The values of [`settings::THREAD`].
    pub settings: Vec<i64>,
    /// Whether the thread is in a Landlock domain.
    pub is_confined: bool,
}

impl ThreadQuestions {
    /// Adds the calls to a script.
    pub fn ask(script: &mut Script<'_>, comparison: Option<Comparison>) -> ThreadQuestions {
        let alt_stack = script.space(24);
        let clear_tid = script.bytes(&[0; 8]);
        let death = script.bytes(&[0; 4]);
        script.call("sigaltstack", nr::SIGALTSTACK, &[0, alt_stack.address]);
        script.attempt("prctl", nr::PRCTL, &[PR_GET_TID_ADDRESS, clear_tid.address, 0, 0, 0]);
        script.attempt("prctl", nr::PRCTL, &[PR_GET_PDEATHSIG, death.address, 0, 0, 0]);
        let name = script.space(16);
        script.call("prctl", nr::PRCTL, &[PR_GET_NAME, name.address, 0, 0, 0]);
        ThreadQuestions {
            name,
            slack: script.attempt("prctl", nr::PRCTL, &[PR_GET_TIMERSLACK, 0, 0, 0, 0]),
            alt_stack,
            clear_tid,
            death,
            securebits: script.attempt("prctl", nr::PRCTL, &[PR_GET_SECUREBITS, 0, 0, 0, 0]),
            settings: settings::THREAD.ask(script),
            comparison: landlock::ask(script, comparison),
        }
    }

    /// Reads the results after the script has run.
    pub fn read(&self, answers: &Answers<'_>) -> ThreadAnswers {
        let stack = words(&answers.bytes(self.alt_stack));
        let death = answers.bytes(self.death);
        ThreadAnswers {
            comm: answers
                .bytes(self.name)
                .into_iter()
                .take_while(|byte| *byte != 0)
                .collect(),
            timer_slack_ns: answers.of(self.slack) as u64,
            // The flags are an `int`, and padding follows them.
            alt_stack: [stack[0], stack[1] & 0xffff_ffff, stack[2]],
            clear_tid: words(&answers.bytes(self.clear_tid))[0],
            parent_death_signal: i32::from_le_bytes([death[0], death[1], death[2], death[3]]),
            settings: self.settings.read(answers),
            securebits: answers.of(self.securebits).max(0) as u32,
            is_confined: landlock::is_confined(answers, self.comparison),
        }
    }
}

fn words(bytes: &[u8]) -> Vec<u64> {
    bytes
        .as_chunks::<8>()
        .0
        .iter()
        .map(|word| u64::from_le_bytes(*word))
        .collect()
}
