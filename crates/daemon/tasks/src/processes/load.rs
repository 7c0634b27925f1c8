//! Measures how much CPU the programs of this node use, want and wait for, and this machine as a whole.
//!
//! The kernel counts for each thread how long it ran and how long it waited for a CPU: `/proc/PID/task/TID/schedstat`, see
//! sched-stats.rst in the kernel's documentation. Two samples give the load between them. A thread that waited half of the
//! time would have run twice as long on an idle machine: that is what it wants.
//!
//! The kernel counts a wait only when it ends. With a small CPU limit, a wait lasts for much of a second, and these counters
//! alone would have a busy loop want anything from 0.3 to 1 CPU. So a thread that waits is also asked whether it has slept.
//!
//! A node measures only when somebody asks. So an idle cluster pays nothing, and who asks once a second sees that second.

use super::NestProc;
use dunlin_proto::ids::Pid;
use dunlin_proto::load::CpuLoad;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::parse_schedstat;
use dunlin_sys::procfs::status::Status;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

pub use dunlin_sys::procfs::machine::busy_time;

/// Until when a result is given to others who ask.
const FRESH: Duration = Duration::from_millis(250);
/// The age at which a sample no longer tells the present load.
const STALE: Duration = Duration::from_secs(5);
/// The time between two samples if there was none before.
const SHORTEST: Duration = Duration::from_millis(100);

/// The loads that were measured last.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Loads {
    /// The load of each program of this node.
    pub programs: BTreeMap<Pid, CpuLoad>,
    /// The load of this machine: of these programs, and of all that runs beside them.
    pub machine: CpuLoad,
}

impl Loads {
    /// The load of all programs of this node together.
    pub fn nest(&self) -> CpuLoad {
        let mut nest = CpuLoad::default();
        self.programs.values().for_each(|load| nest += *load);
        nest
    }
}

/// The share of the time for which a thread waits, as a divisor, from which on it is asked whether it has slept.
const WAITS: u64 = 20;

/// The times of a thread since it began, in nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Times {
    ran: u64,
    waited: u64,
    /// How often it had gone to sleep, if it was not asleep when this was read. Only known of threads that wait.
    sleeps: Option<u64>,
}

/// The times of all threads, each with its process, and of all CPUs together.
#[derive(Debug)]
struct Sample {
    taken: Instant,
    threads: BTreeMap<Pid, (Pid, Times)>,
    /// The time that the CPUs were not idle, in nanoseconds.
    busy: u64,
}

#[derive(Debug, Default)]
struct State {
    sample: Option<Sample>,
    loads: Arc<Loads>,
}

/// Measures the load, at most a few times a second.
#[derive(Debug, Default)]
pub struct Meter(Mutex<State>);

impl Meter {
    /// The loads of these processes since the last call, or in the last tenth of a second if that was long ago. In the
    /// latter case, this call takes as long.
    pub fn measure(&self, proc: &NestProc, pids: &[Pid]) -> io::Result<Arc<Loads>> {
        let mut state = lock(&self.0);
        let age = state.sample.as_ref().map(|sample| sample.taken.elapsed());
        if age.is_some_and(|age| age < FRESH) {
            return Ok(state.loads.clone());
        }
        let before = match state.sample.take().filter(|_| age < Some(STALE)) {
            Some(sample) => sample,
            None => {
                let first = sample(proc, pids, None)?;
                thread::sleep(SHORTEST);
                first
            }
        };
        let now = sample(proc, pids, Some(&before))?;
        state.loads = Arc::new(loads(&before, &now));
        state.sample = Some(now);
        Ok(state.loads.clone())
    }
}

fn sample(proc: &NestProc, pids: &[Pid], before: Option<&Sample>) -> io::Result<Sample> {
    let mut threads = BTreeMap::new();
    let taken = Instant::now();
    let busy = busy_time(&std::fs::read_to_string("/proc/stat")?).unwrap_or(0);
    for pid in pids {
        for tid in proc.threads(*pid)? {
            let text = proc.read(*pid, &format!("task/{tid}/schedstat"))?;
            let Some((ran, waited)) = text.and_then(|text| parse_schedstat(&text)) else {
                continue;
            };
            let mut times = Times {
                ran,
                waited,
                sleeps: None,
            };
            let earlier = before.map(|before| (taken - before.taken, before.times_of(*pid, tid)));
            if earlier.is_some_and(|(elapsed, earlier)| times.may_be_waiting(earlier, elapsed)) {
                let status = proc.read(*pid, &format!("task/{tid}/status"))?;
                times.sleeps = status.and_then(|text| sleeps_if_awake(&text));
            }
            threads.insert(tid, (*pid, times));
        }
    }
    Ok(Sample { taken, threads, busy })
}

/// How often a thread has gone to sleep, by the text of its `status` file. `None` if it is asleep now. See
/// proc_pid_status(5).
fn sleeps_if_awake(status: &[u8]) -> Option<u64> {
    let status = Status::parse(&String::from_utf8_lossy(status)).ok()?;
    (status.state == 'R').then_some(status.switches[0])
}

/// The loads between two samples.
fn loads(before: &Sample, now: &Sample) -> Loads {
    let elapsed = now.taken.duration_since(before.taken).as_nanos() as u64;
    let mut programs: BTreeMap<Pid, CpuLoad> = BTreeMap::new();
    for (tid, (pid, times)) in &now.threads {
        *programs.entry(*pid).or_default() += times.load_since(before.times_of(*pid, *tid), elapsed);
    }
    let mut loads = Loads {
        programs,
        ..Loads::default()
    };
    let mut machine = loads.nest();
    let busy = now.busy.saturating_sub(before.busy) as f64 / elapsed as f64;
    let beside = ((busy * 1000.0).round() as u32).saturating_sub(machine.used);
    machine += CpuLoad {
        used: beside,
        wanted: beside,
        waiting: 0,
    };
    loads.machine = machine;
    loads
}

impl Sample {
    /// The times of a thread. They are 0 if it has begun since then, or has come from another node.
    fn times_of(&self, pid: Pid, tid: Pid) -> Times {
        let known = self.threads.get(&tid).filter(|(process, _)| *process == pid);
        known.map_or(Times::default(), |(_, times)| *times)
    }
}

impl Times {
    /// Whether a thread waits so much that its sleeps matter. `earlier` was read `elapsed` ago.
    fn may_be_waiting(self, earlier: Times, elapsed: Duration) -> bool {
        let waited = self.waited.saturating_sub(earlier.waited);
        earlier.sleeps.is_some() || u128::from(waited) * u128::from(WAITS) > elapsed.as_nanos()
    }

    /// The load of a thread that had the times `earlier` before a period of `elapsed` nanoseconds.
    fn load_since(self, earlier: Times, elapsed: u64) -> CpuLoad {
        let share = |now: u64, before: u64| (now.saturating_sub(before) as f64 / elapsed as f64).clamp(0.0, 1.0);
        let used = share(self.ran, earlier.ran);
        let never_slept = self.sleeps.is_some() && self.sleeps == earlier.sleeps;
        let waited = match never_slept {
            true => 1.0 - used,
            false => share(self.waited, earlier.waited),
        };
        // A thread that always waited would divide by zero. It wants a whole CPU, as does one that never slept.
        let wanted = match never_slept || waited >= 1.0 {
            true => 1.0,
            false => (used / (1.0 - waited)).min(1.0),
        };
        let thousandths = |share: f64| (share * 1000.0).round() as u32;
        CpuLoad {
            used: thousandths(used),
            wanted: thousandths(wanted),
            waiting: thousandths(waited),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(millis: u64, busy: u64, threads: &[(i32, i32, u64, u64)]) -> Sample {
        static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
        let ms = |ms: &u64| ms * 1_000_000;
        let threads = threads.iter().map(|(tid, pid, ran, waited)| {
            let times = Times {
                ran: ms(ran),
                waited: ms(waited),
                sleeps: None,
            };
            (Pid(*tid), (Pid(*pid), times))
        });
        Sample {
            taken: *START.get_or_init(Instant::now) + Duration::from_millis(millis),
            threads: threads.collect(),
            busy: ms(&busy),
        }
    }

    #[test]
    fn who_waits_wants_more_than_it_uses() {
        // 129 never sleeps and gets a fifth of a CPU; 193 has two threads, of which one began just now; 257 sleeps.
        let before = sample(
            0,
            5000,
            &[
                (129, 129, 5000, 100),
                (193, 193, 0, 0),
                (257, 257, 7, 7),
                (321, 321, 9, 9),
            ],
        );
        let now = sample(
            1000,
            6000,
            &[
                (129, 129, 5200, 900),
                (193, 193, 250, 0),
                (194, 193, 200, 200),
                (257, 257, 7, 7),
            ],
        );
        let load = |used, wanted, waiting| CpuLoad { used, wanted, waiting };
        let expected = [
            (Pid(129), load(200, 1000, 800)),
            (Pid(193), load(450, 500, 200)),
            (Pid(257), load(0, 0, 0)),
        ];
        let loads = loads(&before, &now);
        assert_eq!(loads.programs, expected.into());
        // Something else has used 350 ms.
        assert_eq!(loads.machine, load(1000, 1850, 1000));
    }

    #[test]
    fn a_thread_that_only_waits_wants_one_cpu() {
        let (before, now) = (
            sample(0, 0, &[(129, 129, 0, 0)]),
            sample(1000, 0, &[(129, 129, 0, 1200)]),
        );
        assert_eq!(loads(&before, &now).programs[&Pid(129)].wanted, 1000);
    }

    #[test]
    fn a_thread_that_never_slept_wants_one_cpu_although_its_last_wait_is_not_counted_yet() {
        let at = |sleeps| move |ran, waited| Times { ran, waited, sleeps };
        let (awake, unknown) = (at(Some(7)), at(None));
        let wanted = |now: Times, earlier| now.load_since(earlier, 1000).wanted;
        assert_eq!(wanted(awake(40, 800), awake(0, 0)), 1000);
        assert_eq!(wanted(awake(0, 0), awake(0, 0)), 1000);
        assert_eq!(wanted(unknown(40, 800), awake(0, 0)), 200);
        assert_eq!(wanted(at(Some(8))(40, 800), awake(0, 0)), 200);
        let status = "Name:\tloop\nState:\tR (running)\nvoluntary_ctxt_switches:\t7\nnonvoluntary_ctxt_switches:\t9\n";
        assert_eq!(sleeps_if_awake(status.as_bytes()), Some(7));
        assert_eq!(sleeps_if_awake(status.replace("\tR", "\tS").as_bytes()), None);
    }
}
