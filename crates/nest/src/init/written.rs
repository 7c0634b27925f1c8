//! Records the names at which each run has made or written something. See docs/design/own-files.md.
//!
//! Init does this because it outlives the daemon, and knows the run of a process that has ended. A name is kept with the
//! handle of its directory, so it stays right when a directory above it is renamed. Deletions are not watched, which spares
//! the programs an event. The names that no longer exist are dropped when a record has doubled.

mod mounts;
mod starts;

use super::build::Layers;
use super::sessions::Founders;
use crate::wire::{StartFiles, Written};
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::write_watch::NameWatch;
use mounts::{Mounts, Name};
use rustix::event::{PollFd, PollFlags, poll};
use starts::Starts;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// Changes gather in the kernel for so long, so that no writer has to wake this thread.
const PAUSE: Duration = Duration::from_millis(50);
/// A smaller record is not looked through for names that no longer exist.
const PRUNE_FROM: usize = 1024;
/// The limits of names, for one run and for all.
const MAX_OF_RUN: usize = 16 << 10;
const MAX_OF_ALL: usize = 128 << 10;
/// The limits of an answer: the bytes of its paths, and the other writers of one path.
const MAX_BYTES: usize = 4 << 20;
const MAX_OTHERS: usize = 16;

#[derive(Debug)]
pub struct Recorder {
    founders: Arc<Founders>,
    /// The group, and the nest's `mountinfo`, which announces new mounts.
    sources: OnceLock<(NameWatch, File)>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    mounts: Mounts,
    /// By the first process.
    runs: BTreeMap<Pid, Record>,
    starts: Starts,
}

#[derive(Debug, Clone, Default)]
struct Record {
    names: HashSet<Name>,
    /// How many names were left by the last pruning.
    pruned_to: usize,
    has_overflowed: bool,
}

impl Recorder {
    /// Also returns the work of its thread, which waits for [`Recorder::begin`].
    pub fn new(founders: Arc<Founders>, layers: Layers) -> (Arc<Recorder>, impl FnOnce() + Send) {
        let (mounts, runs) = (Mounts::new(layers), BTreeMap::new());
        let this = Arc::new(Recorder {
            founders,
            sources: OnceLock::new(),
            state: Mutex::new(State {
                mounts,
                runs,
                starts: Starts::default(),
            }),
        });
        (this.clone(), move || this.run())
    }

    /// Watches the mounts that are not at or below these paths, and returns their device numbers.
    pub fn begin(&self, except: Vec<Vec<u8>>) -> io::Result<Vec<u64>> {
        let (watch, _) = match self.sources.get() {
            Some(sources) => sources,
            None => {
                let sources = (NameWatch::lossless()?, File::open(mounts::LIST)?);
                self.sources.get_or_init(|| sources)
            }
        };
        let mounts = &mut lock(&self.state).mounts;
        mounts.except = except.iter().map(|it| OsStr::from_bytes(it).into()).collect();
        mounts.watch(watch);
        Ok(mounts.devices())
    }

    /// The record of a run, with all changes from before this call.
    pub fn of(&self, run: Pid) -> Written {
        let state = &mut *lock(&self.state);
        self.catch_up(state);
        let Some(record) = state.runs.get_mut(&run) else {
            return Written::default();
        };
        let mut written = Written {
            has_overflowed: record.has_overflowed,
            ..Written::default()
        };
        let found = record.prune(&state.mounts);
        if found.is_empty() {
            return written;
        }
        let (mut members, mut room) = (self.members(), MAX_BYTES);
        written.members = members.remove(&run).unwrap_or_default();
        let living = Vec::from_iter(
            members
                .iter()
                .filter_map(|(run, all)| Some((state.runs.get(run)?, all))),
        );
        for (name, path) in found {
            let Some(left) = room.checked_sub(path.len()) else {
                written.has_overflowed = true;
                break;
            };
            room = left;
            let others = living.iter().filter(|(record, _)| record.names.contains(&name));
            let others = others.flat_map(|(_, all)| all.iter().copied()).take(MAX_OTHERS);
            written.paths.push((path, others.collect()));
        }
        written
    }

    /// Adds the paths that are on watched mounts.
    pub fn add(&self, run: Pid, paths: &[Vec<u8>]) {
        let state = &mut *lock(&self.state);
        self.catch_up(state);
        let name = |path: &Vec<u8>| state.mounts.name_of(Path::new(OsStr::from_bytes(path)));
        state
            .runs
            .entry(run)
            .or_default()
            .names
            .extend(paths.iter().filter_map(name));
    }

    /// A service is about to start.
    pub fn announce_start(&self, service: u64, living: &BTreeSet<u64>) {
        let state = &mut *lock(&self.state);
        state.starts.announce(service, living);
        self.follow_starts(state);
    }

    /// A new start of a service takes over what the last one has written, so that a drain does not leave that behind.
    pub fn add_start(&self, service: u64, StartFiles { run, paths }: StartFiles) {
        let state = &mut *lock(&self.state);
        self.catch_up(state);
        let earlier = state.starts.add(service, run, paths);
        if let Some((run, old)) = run.zip(earlier.and_then(|it| state.runs.remove(&it))) {
            let record = state.runs.entry(run).or_default();
            record.names.extend(old.names);
            record.has_overflowed |= old.has_overflowed;
        }
    }

    /// `None` if the service has not been on this node, or nothing is recorded.
    pub fn start_files(&self, service: u64) -> Option<StartFiles> {
        let state = &mut *lock(&self.state);
        self.catch_up(state);
        self.sources.get().and_then(|_| state.starts.of(service, &state.mounts))
    }

    /// The first open(2) after the last start ends the watch of opens.
    fn follow_starts(&self, State { mounts, starts, .. }: &mut State) {
        starts.tidy(mounts);
        if let Some((watch, _)) = self
            .sources
            .get()
            .filter(|_| mounts.has_opens != starts.are_under_way())
        {
            mounts.has_opens = !mounts.has_opens;
            mounts.watch(watch);
        }
    }

    fn run(&self) {
        let (watch, mounts) = self.sources.wait();
        loop {
            let mut polled = [PollFd::new(watch, PollFlags::IN), PollFd::new(mounts, PollFlags::PRI)];
            let _ = poll(&mut polled, None);
            let mut state = lock(&self.state);
            if !polled[1].revents().is_empty() {
                state.mounts.watch(watch);
            }
            self.catch_up(&mut state);
            self.keep_limits(&mut state);
            self.follow_starts(&mut state);
            drop(state);
            std::thread::sleep(PAUSE);
        }
    }

    fn catch_up(&self, State { runs, starts, .. }: &mut State) {
        let Some((watch, _)) = self.sources.get() else { return };
        let mut last = (0, None);
        self.forget_old_runs(runs, starts);
        let is_complete = watch.drain(|change| {
            if change.pid != last.0 {
                self.forget_old_runs(runs, starts);
                last = (
                    change.pid,
                    (change.pid > 0).then(|| self.founders.of_task(change.pid)).flatten(),
                );
            }
            let Some(run) = last.1 else { return };
            let (is_change, is_of_file) = (!change.is_mere_open, !change.is_of_directory);
            let name = Name::of(change);
            if !is_change && is_of_file {
                starts.note_open(run, &name);
            }
            if let Some(record) = is_change
                .then(|| runs.entry(run).or_default())
                .filter(|it| !it.has_overflowed)
            {
                record.names.insert(name);
            }
        });
        if !is_complete {
            for run in self.members().into_keys() {
                runs.entry(run).or_default().has_overflowed = true;
            }
        }
    }

    /// Takes the records away from the numbers that new runs have got.
    fn forget_old_runs(&self, runs: &mut BTreeMap<Pid, Record>, starts: &mut Starts) {
        for (run, mut heirs) in self.founders.take_new_runs() {
            starts.forget_run(run);
            if let Some(old) = runs.remove(&run) {
                heirs.retain(|session| self.founders.of_task(session.0) == Some(*session));
                runs.extend(heirs.into_iter().map(|session| (session, old.clone())));
            }
        }
    }

    fn keep_limits(&self, State { mounts, runs, .. }: &mut State) {
        for record in runs
            .values_mut()
            .filter(|it| it.names.len() > PRUNE_FROM.max(2 * it.pruned_to))
        {
            record.prune(mounts);
            record.has_overflowed |= record.names.len() > MAX_OF_RUN;
        }
        let is_full =
            |runs: &BTreeMap<Pid, Record>| runs.values().map(|it| 1 + it.names.len()).sum::<usize>() > MAX_OF_ALL;
        // The record of a run without processes is kept until then, because the run may return.
        if is_full(runs) {
            let living = self.members();
            runs.retain(|run, _| living.contains_key(run));
        }
        while is_full(runs)
            && let Some(largest) = runs
                .values_mut()
                .filter(|it| !it.names.is_empty())
                .max_by_key(|it| it.names.len())
        {
            (largest.names, largest.has_overflowed) = (HashSet::new(), true);
        }
    }

    /// The processes of each run.
    fn members(&self) -> BTreeMap<Pid, Vec<Pid>> {
        let mut all = BTreeMap::<Pid, Vec<Pid>>::new();
        for pid in dunlin_sys::procfs::pids().into_iter().flatten() {
            if let Some(run) = self.founders.of_task(pid) {
                all.entry(run).or_default().push(Pid(pid));
            }
        }
        all
    }
}

impl Record {
    /// Drops the names that no longer exist, and returns the others with their paths.
    fn prune(&mut self, mounts: &Mounts) -> Vec<(Name, Vec<u8>)> {
        let found = mounts.paths_of(std::mem::take(&mut self.names));
        self.names = found.iter().map(|(name, _)| name.clone()).collect();
        self.pruned_to = self.names.len();
        Vec::from_iter(
            found
                .into_iter()
                .map(|(name, path)| (name, path.into_os_string().into_vec())),
        )
    }
}
