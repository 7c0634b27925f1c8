//! Stops all threads of some processes at once, and brings each to a state in which it can be captured.

use super::Frozen;
use crate::capture::Source;
use crate::capture::threads::FrozenThread;
use dunlin_process::confinement::{filters, rights};
use dunlin_process::error::CaptureError;
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_process::tracee::note::Note;
use dunlin_process::tracee::registers::abort_sequence;
use dunlin_process::tracee::stop::STOP_PATIENCE;
use dunlin_process::tracee::trap::Trap;
use dunlin_process::tracee::{ended, sleep, waker, writes};
use dunlin_process::traits::ThreadRights;
use dunlin_process::{parallel, steps};
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::ptrace::{Options, Running, Stop};
use dunlin_sys::script::Held;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A sleep that begins after the look at its thread counts from the stop. So an older look is repeated.
const LOOK_HOLDS: Duration = Duration::from_millis(10);
/// How long the others may take to stop, once a thread has used up its time.
const LAST_PATIENCE: Duration = Duration::from_millis(100);

/// The threads of a process that is being stopped.
#[derive(Default)]
struct Catch {
    seen: BTreeSet<i32>,
    running: Vec<Running>,
    /// Those that have stopped, and are not settled.
    caught: Vec<Borrowed>,
    /// The signal of the group-stop that the process is in.
    stopped_by: Option<i32>,
    error: Option<CaptureError>,
}

impl Catch {
    fn interrupt(&self) {
        for thread in &self.running {
            // This fails if the thread has just ended, which the wait finds out.
            let _ = thread.interrupt();
        }
    }
}

/// The result of [`Source::stop_and_settle`].
struct StoppedProcess {
    threads: Vec<FrozenThread>,
    children: Vec<i32>,
    trap: Trap,
    status: Status,
}

impl Source {
    /// Does the part of [`Source::freeze`] during which the processes still run. Call it before their input is held back.
    pub fn expect_freeze(all: &mut [Source]) {
        let mut previous = None;
        for source in all.iter_mut() {
            let threads = source.dir.threads().unwrap_or_default();
            // The records of its scripts.
            source.foothold.arena.warm((16 + threads.len() as u64) << 10);
            threads.into_iter().for_each(|tid| source.sleeps.look(source.host, tid));
            source.sleeps.prepare(previous);
            previous = Some(&source.sleeps);
        }
        let now = Instant::now();
        all.iter_mut().for_each(|source| source.expected_at = Some(now));
    }

    /// Stops all threads of these processes. If a thread does not stop, its process runs on, and is returned with the reason.
    pub fn freeze(mut all: Vec<Source>) -> Vec<Result<Frozen, (Box<Source>, CaptureError)>> {
        let claims = Vec::from_iter(all.iter().map(|source| waker::claim(source.host)));
        if all
            .iter()
            .any(|it| it.expected_at.is_none_or(|at| at.elapsed() > LOOK_HOLDS))
        {
            Source::expect_freeze(&mut all);
        }
        let mut catches = Vec::from_iter(all.iter().map(|_| Catch::default()));
        all.iter()
            .zip(&mut catches)
            .for_each(|(source, catch)| source.seize_new(catch));
        let (since, mut patience) = (Instant::now(), STOP_PATIENCE);
        steps::begin(since);
        catches.iter().for_each(Catch::interrupt);
        let mut results = Vec::with_capacity(all.len());
        for ((mut source, mut catch), claim) in all.into_iter().zip(catches).zip(claims) {
            results.push(match source.stop_and_settle(&mut catch, patience) {
                Ok(stopped) => Ok(Frozen {
                    _claim: claim,
                    source,
                    since,
                    adjusted: Vec::new(),
                    threads: stopped.threads,
                    children: stopped.children,
                    has_death_signal: true,
                    stopped_by: catch.stopped_by,
                    trap: stopped.trap,
                    status: stopped.status,
                    pending: Vec::new(),
                }),
                Err(error) => {
                    if matches!(error, CaptureError::Obstacles(_)) && since.elapsed() > STOP_PATIENCE {
                        patience = LAST_PATIENCE;
                    }
                    catch
                        .caught
                        .into_iter()
                        .for_each(|thread| source.release_thread(thread));
                    let error = error.of_process(&source.dir);
                    Err((Box::new(source), error))
                }
            });
        }
        results
    }

    fn stop_and_settle(&mut self, catch: &mut Catch, patience: Duration) -> Result<StoppedProcess, CaptureError> {
        let status = self.catch_all(catch, patience)?;
        let caught = &mut catch.caught;
        if !self.foothold.is_planted(self.host) {
            // The threads are in calls of the new program, so their buffers are in its memory.
            self.memory = std::fs::File::open(self.dir.path("mem"))?;
            return Err(CaptureError::Changed("it has executed another program"));
        }
        steps::mark("stopping");
        let (dir, tids) = (&self.dir, Vec::from_iter(caught.iter().map(|it| it.tid())));
        let mut unequal = self.unequal_threads(&tids, &status)?;
        let children = parallel::map_small(&tids, |tid| dir.children_of_thread(*tid));
        let children = children.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
        let trap = Trap::seen(&status);
        steps::mark("status");
        Note::source(trap, &self.plan.image.signals.actions).leave(&self.foothold);
        let mut threads: Vec<FrozenThread> = Vec::with_capacity(caught.len());
        let mut unsettled = std::mem::take(caught).into_iter();
        let mut slot = 0;
        while let Some(thread) = unsettled.next() {
            match self.settle(slot, thread) {
                Ok(thread) => threads.push(FrozenThread {
                    rights: unequal.remove(&thread.thread.tid()),
                    ..thread
                }),
                // The thread was killed. Either the whole process was, or the thread no longer matters.
                Err(CaptureError::Gone) => {}
                Err(error) => {
                    caught.extend(unsettled);
                    return Err(error);
                }
            }
            slot += 1;
        }
        steps::mark("settling");
        threads.sort_by_key(|t| (t.tid != self.pid, t.tid));
        if threads.first().is_none_or(|t| t.tid != self.pid) {
            return Err(CaptureError::Gone);
        }
        Ok(StoppedProcess {
            threads,
            children,
            trap,
            status,
        })
    }

    /// The threads that have rights of their own, by TID on this machine. The plan must have known of one.
    fn unequal_threads(&self, all: &[i32], leader: &Status) -> Result<BTreeMap<i32, ThreadRights>, CaptureError> {
        // Only a process with capabilities can give a thread another user.
        let (may_differ, mut found) = (self.has_unequal_threads || leader.capabilities[1] != 0, BTreeMap::new());
        let host = self.host;
        let others = Vec::from_iter(all.iter().copied().filter(|tid| may_differ && *tid != host));
        let read = |tid: &i32| {
            (
                *tid,
                ProcDir::thread(host, *tid).status().ok().filter(|it| it.state != 'X'),
            )
        };
        for (tid, status) in parallel::map_small(&others, read) {
            match status.map_or(Ok(None), |it| rights::of_its_own(&it, leader)) {
                Ok(None) => {}
                Ok(Some(own)) if self.has_unequal_threads => drop(found.insert(tid, own)),
                _ => return Err(CaptureError::Changed("one of its threads has taken rights of its own")),
            }
        }
        Ok(found)
    }

    /// Waits for the interrupted threads, and stops those that they have made meanwhile. After an error, no thread runs under
    /// trace, except one that did not stop.
    fn catch_all(&self, catch: &mut Catch, patience: Duration) -> Result<Status, CaptureError> {
        loop {
            let (deadline, is_last) = (Instant::now() + patience, catch.running.is_empty());
            for thread in catch.running.drain(..) {
                match self.stop_outside_vdso(thread, deadline) {
                    Ok((thread, stop)) => {
                        if let Stop::Group(signal) = stop {
                            catch.stopped_by = Some(signal);
                        }
                        catch.caught.push(thread);
                    }
                    Err(CaptureError::Gone) => {}
                    Err(error) => catch.error = catch.error.take().or(Some(error)),
                }
            }
            catch.error.take().map_or(Ok(()), Err)?;
            let status = self.dir.status()?;
            if is_last || status.threads as usize == catch.caught.len() {
                return Ok(status);
            }
            self.seize_new(catch);
            catch.interrupt();
        }
    }

    /// Releases a thread that was stopped but not settled.
    fn release_thread(&mut self, mut thread: Borrowed) {
        let tid = thread.tid();
        if let Err(error) = writes::continue_cut(&mut thread, self.host, &self.memory) {
            tracing::warn!(tid, %error, "a write that a stop has cut short stays short");
        }
        let Held { mask, registers, .. } = *thread.own();
        if let Some(again) = self.sleeps.again(self.host, tid, &registers)
            && !ended::is_signalled(self.host, tid, mask, 0)
        {
            thread.own_mut().registers = again;
            if self.sleeps.find_ended(self.host, tid, &again, &self.memory).is_some() {
                sleep::let_go(self.host, tid);
            }
        }
        if let Err(error) = thread.release() {
            tracing::debug!(tid, %error, "a thread that was stopped does not run on");
        }
    }

    fn seize_new(&self, catch: &mut Catch) {
        let mut seize = || -> Result<(), CaptureError> {
            for tid in self.dir.threads()?.into_iter().filter(|tid| catch.seen.insert(*tid)) {
                match Running::seize(tid, Options::default()).map_err(CaptureError::from) {
                    Ok(thread) => catch.running.push(thread),
                    Err(CaptureError::Gone) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        };
        catch.error = seize().err();
    }

    /// Brings a stopped thread to a state in which it can be captured, and finds out what it was doing. After an error,
    /// it runs on.
    fn settle(&mut self, slot: usize, mut thread: Borrowed) -> Result<FrozenThread, CaptureError> {
        let host_tid = thread.tid();
        let tid = self.nest_tid(host_tid)?;
        let dispatch = filters::dispatch(self.pid, &thread)?;
        // From here on, the thread's state changes. If this daemon dies, the next one restores it from the arena.
        self.foothold.arena.hold(slot, thread.own());
        thread.block_signals()?;
        self.step_out_of_vdso(&mut thread)?;
        let again = self.sleeps.again(self.host, host_tid, &thread.own().registers);
        if let Some(again) = again {
            thread.own_mut().registers = again;
        }
        writes::continue_held(&mut thread, self.host, &self.foothold, &self.memory)?;
        abort_sequence(&mut thread, &self.memory)?;
        self.foothold.arena.hold(slot, thread.own());
        let sleep = match &again {
            Some(again) => self.sleeps.find_ended(self.host, host_tid, again, &self.memory),
            None => self
                .sleeps
                .find(self.host, host_tid, &thread.own().registers, &self.memory),
        };
        Ok(FrozenThread {
            dispatch,
            thread,
            tid,
            sleep,
            settled_ns: monotonic_ns(),
            is_ended: again.is_some(),
            rights: None,
        })
    }

    fn nest_tid(&mut self, host_tid: i32) -> Result<Pid, CaptureError> {
        if let Some(tid) = self.tids.get(&host_tid) {
            return Ok(*tid);
        }
        let status = ProcDir::thread(self.host, host_tid).status()?;
        let tid = Pid(status.nest_pid());
        self.tids.insert(host_tid, tid);
        Ok(tid)
    }
}
