//! Records what each run does to the files of this node. See docs/design/own-files.md.
//!
//! Init does this because it outlives the daemon, and knows the run of a process that has ended. It watches the [`mounts`], and
//! keeps a [`record`] for each of the [`owners`]. Those of services are also written to a [`journal`]. During their [`starts`],
//! it notes what they open.

mod journal;
mod mounts;
mod owners;
mod record;
mod starts;

use super::build::Layers;
use super::sessions::Founders;
use crate::wire::record::{Question, RecordAnswer, RecordRequest, StartFiles, Writer, Written};
use dunlin_proto::ids::Pid;
use dunlin_proto::traces::{Marks, Trace};
use dunlin_sys::mutex::lock;
use dunlin_sys::write_watch::NameChange;
use journal::Journals;
use mounts::{Mounts, Name, Watches};
use owners::{Owner, Owners};
use rustix::event::{PollFd, PollFlags, poll};
use starts::Starts;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Changes gather in the kernel for so long, so that no writer has to wake this thread.
const PAUSE: Duration = Duration::from_millis(50);
/// The pause between two syncs of the journals doubles up to this while changes keep coming. It is the interval at which ext4
/// commits anyway.
const LONGEST_SYNC_PAUSE: Duration = Duration::from_secs(5);
/// The limits of an answer: the bytes of its paths, and the other writers of one path.
const MAX_BYTES: usize = 4 << 20;
const MAX_RIVALS: usize = 16;

#[derive(Debug)]
pub struct Recorder {
    founders: Arc<Founders>,
    watches: OnceLock<Watches>,
    /// It is locked before the state.
    journals: Mutex<Option<Journals>>,
    state: Mutex<State>,
    /// Is notified when a record may have news for its journal.
    news: Condvar,
}

#[derive(Debug)]
struct State {
    mounts: Mounts,
    owners: Owners,
    starts: Starts,
}

impl Recorder {
    /// Also returns the work of its two threads, which waits for [`RecordRequest::Begin`]. The journals have their own, because
    /// the kernel's queue would grow during a sync.
    pub fn new(founders: Arc<Founders>, layers: Layers) -> (Arc<Recorder>, impl FnOnce() + Send, impl FnOnce() + Send) {
        let this = Arc::new(Recorder {
            founders,
            watches: OnceLock::new(),
            journals: Mutex::default(),
            state: Mutex::new(State {
                mounts: Mounts::new(layers),
                owners: Owners::default(),
                starts: Starts::default(),
            }),
            news: Condvar::new(),
        });
        let recorder = this.clone();
        let keeper = this.clone();
        (this, move || recorder.run(), move || keeper.keep_journals())
    }

    /// Carries out a request of the daemon.
    pub fn answer(&self, request: RecordRequest, fds: Vec<OwnedFd>) -> io::Result<RecordAnswer> {
        let current = || {
            let mut state = lock(&self.state);
            self.catch_up(&mut state);
            state
        };
        match request {
            RecordRequest::Begin(except) => self.begin(&except, fds.into_iter().next())?,
            RecordRequest::Written(question) => {
                return Ok(RecordAnswer::Written(self.written(&mut current(), &question)));
            }
            RecordRequest::Writers => return Ok(RecordAnswer::Writers(self.writers(&mut current()))),
            RecordRequest::Add(author, traces) => {
                let state = &mut *current();
                let owner = state.owners.of(author);
                state.owners.record(owner).add(traces, &state.mounts);
            }
            RecordRequest::AddRemote(all) => {
                let state = &mut *current();
                for remote in all {
                    let record = state.owners.record(Owner::Remote(remote.user));
                    record.add(remote.traces, &state.mounts);
                }
                self.keep_limits(state);
            }
            RecordRequest::Away(run, since_ms) => {
                let owners = &mut current().owners;
                owners.record(owners.of_run(run)).note_away(since_ms);
            }
            RecordRequest::Services(services) => current().owners.follow_services(services),
            RecordRequest::Store => drop(self.store()?),
            RecordRequest::AnnounceStart(service, living) => {
                let state = &mut *lock(&self.state);
                state.starts.announce(service, &living.into_iter().collect());
                self.follow_starts(state);
            }
            RecordRequest::AddStartFiles(service, StartFiles { run, paths }) => {
                let state = &mut *current();
                state.starts.add(service, run, paths);
                run.into_iter().for_each(|run| state.owners.bind(run, service));
            }
            RecordRequest::StartFiles(service) => {
                let state = &mut *current();
                let files = self.watches.get().and_then(|_| state.starts.of(service, &state.mounts));
                return Ok(RecordAnswer::StartFiles(files));
            }
        }
        self.announce_news(&lock(&self.state));
        Ok(RecordAnswer::Done)
    }

    /// Watches the mounts that are not at or below these paths, and reads the journals of the last boot.
    fn begin(&self, except: &[Vec<u8>], directory: Option<OwnedFd>) -> io::Result<()> {
        let watches = match self.watches.get() {
            Some(watches) => watches,
            None => {
                let watches = Watches::new()?;
                self.watches.get_or_init(|| watches)
            }
        };
        let mut journals = lock(&self.journals);
        let state = &mut *lock(&self.state);
        state.mounts.except = except.iter().map(|path| OsStr::from_bytes(path).into()).collect();
        state.mounts.watch(watches);
        if let Some(directory) = directory.filter(|_| journals.is_none()) {
            journals.insert(Journals::new(directory)).read(&mut state.owners)?;
        }
        Ok(())
    }

    fn written(&self, State { mounts, owners, .. }: &mut State, question: &Question) -> Written {
        let owner = owners.of(question.author);
        let mut written = Written::default();
        if self.watches.get().is_none() || mounts.lacks_root {
            written.traces.push(Trace::new("/", Marks::UNRECORDED));
        }
        let Some(record) = owners.get_mut(owner) else {
            return written;
        };
        let mut found = record.prune(mounts);
        written.forgettings = record.forgettings;
        if let Some(since_ms) = record.away_since_ms {
            for user in &question.users {
                if let Some(remote) = owners.get_mut(Owner::Remote(*user)) {
                    found.extend(remote.prune(mounts).into_iter().filter(|found| found.at_ms >= since_ms));
                }
            }
        }
        let is_present = |marks: Marks| marks.has(Marks::WRITTEN | Marks::ENTERED);
        let has_members = found.iter().any(|found| !question.is_urgent || is_present(found.marks));
        let mut others = Vec::new();
        for (run, members) in has_members.then(|| self.members()).into_iter().flatten() {
            match owners.of_run(run) {
                its if its == owner => written.members = members,
                its => others.extend(owners.get(its).map(|record| (record, members))),
            }
        }
        let mut room = MAX_BYTES;
        for found in found {
            let trace = Trace::new(found.path, found.marks);
            let Some(left) = room.checked_sub(trace.path.len()) else {
                written.traces.push(Trace::new("/", Marks::CROWDED));
                break;
            };
            room = left;
            if let Some(name) = found.name.filter(|_| is_present(found.marks)) {
                let rivals = others.iter().filter(|(record, _)| is_present(record.marks_of(&name)));
                let rivals = Vec::from_iter(rivals.flat_map(|(_, members)| members).copied().take(MAX_RIVALS));
                written
                    .rivals
                    .extend((!rivals.is_empty()).then(|| (trace.path.clone(), rivals)));
            }
            written.traces.push(trace);
        }
        written
    }

    fn writers(&self, State { mounts, owners, .. }: &mut State) -> Vec<Writer> {
        let writer = |(run, members): (Pid, Vec<Pid>)| {
            let directories = owners.get_mut(owners.of_run(run))?.directories(mounts).into_iter();
            let directories = directories.map(|path| path.into_os_string().into_vec()).collect();
            Some(Writer {
                run,
                members,
                directories,
            })
        };
        self.members().into_iter().filter_map(writer).collect()
    }

    /// The first open(2) after the last start ends the watch of opens.
    fn follow_starts(&self, State { mounts, starts, .. }: &mut State) {
        starts.tidy(mounts);
        let is_outdated = mounts.has_opens != starts.are_under_way();
        if let Some(watches) = self.watches.get().filter(|_| is_outdated) {
            mounts.has_opens = !mounts.has_opens;
            mounts.watch(watches);
        }
    }

    fn run(&self) {
        let watches = self.watches.wait();
        loop {
            let mut polled = [
                PollFd::new(&watches.list, PollFlags::PRI),
                PollFd::new(&watches.names, PollFlags::IN),
                PollFd::new(&watches.writes, PollFlags::IN),
            ];
            let _ = poll(&mut polled, None);
            let mut state = lock(&self.state);
            if !polled[0].revents().is_empty() {
                state.mounts.watch(watches);
            }
            self.catch_up(&mut state);
            self.keep_limits(&mut state);
            self.follow_starts(&mut state);
            self.announce_news(&state);
            drop(state);
            // A new mount ends the pause, because nothing reports what is written there until it is watched.
            if dunlin_sys::poll::until(&watches.list, PollFlags::PRI, Instant::now() + PAUSE).unwrap_or(true) {
                lock(&self.state).mounts.watch(watches);
            }
        }
    }

    fn announce_news(&self, state: &State) {
        if state.owners.have_news() {
            self.news.notify_one();
        }
    }

    /// Syncs a change at once after a quiet time. A journal that cannot be written keeps its news, and is tried again.
    fn keep_journals(&self) {
        let mut pause = Duration::ZERO;
        loop {
            let began = Instant::now();
            let waited = self
                .news
                .wait_while(lock(&self.state), |state| !state.owners.have_news());
            drop(waited.unwrap_or_else(PoisonError::into_inner));
            if began.elapsed() > pause {
                pause = Duration::ZERO;
            }
            let has_worked = match self.store() {
                Ok(files) => files.iter().inspect(|file| drop(file.sync_all())).count() > 0,
                Err(_) => true,
            };
            if has_worked {
                pause = (2 * pause).clamp(PAUSE, LONGEST_SYNC_PAUSE);
                std::thread::sleep(pause);
            }
        }
    }

    /// Writes the news to the journals, and returns what is to be synced.
    fn store(&self) -> io::Result<Vec<std::fs::File>> {
        let mut journals = lock(&self.journals);
        let journals = journals.as_mut().ok_or(io::ErrorKind::NotFound)?;
        let updates = {
            let state = &mut *lock(&self.state);
            self.catch_up(state);
            journals.updates(&mut state.owners, &state.mounts)
        };
        let written = journals.write(updates);
        written.inspect_err(|_| lock(&self.state).owners.renew_journals())
    }

    fn catch_up(&self, State { owners, starts, .. }: &mut State) {
        let Some(watches) = self.watches.get() else { return };
        let run_of = |pid: i32| (pid > 0).then(|| self.founders.of_task(pid)).flatten();
        let mut last = (0, None);
        self.forget_old_runs(owners, starts);
        let has_all_names = watches.names.drain(|change| {
            if change.pid != last.0 {
                self.forget_old_runs(owners, starts);
                last = (change.pid, run_of(change.pid));
            }
            let Some(run) = last.1 else { return };
            let marks = marks_of(&change);
            if !change.is_mere_open {
                owners.record(owners.of_run(run)).note(Name::of(change), marks);
            } else if !change.is_of_directory {
                starts.note_open(run, &Name::of(change));
            }
        });
        let has_all_writes = watches.writes.drain(|write| {
            let run = run_of(write.pid).filter(|_| write.pid.cast_unsigned() != std::process::id());
            if let Some((run, directory)) = run.zip(mounts::directory_of(&write.file)) {
                owners
                    .record(owners.of_run(run))
                    .note_path(directory, Marks::UNRECORDED);
            }
        });
        if !has_all_names || !has_all_writes {
            for run in self.members().into_keys() {
                owners.record(owners.of_run(run)).overflow();
            }
        }
    }

    /// Takes the records away from the numbers that new runs have got.
    fn forget_old_runs(&self, owners: &mut Owners, starts: &mut Starts) {
        for (run, mut heirs) in self.founders.take_new_runs() {
            starts.forget_run(run);
            heirs.retain(|session| self.founders.of_task(session.0) == Some(*session));
            owners.forget_run(run, &heirs);
        }
    }

    fn keep_limits(&self, State { mounts, owners, .. }: &mut State) {
        owners.keep_limits(mounts, || self.members().into_keys().collect());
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

/// The kernel merges the changes of one name and process, so their order is not known.
fn marks_of(change: &NameChange<'_>) -> Marks {
    let kinds = [
        (change.is_written, Marks::WRITTEN),
        (change.is_altered, Marks::ALTERED),
        (change.is_created || change.is_renamed_to, Marks::ENTERED | Marks::NEW),
        (change.is_renamed_to && change.is_of_directory, Marks::RENAMED),
        (change.is_removed, Marks::REMOVED),
    ];
    let given = kinds.into_iter().filter(|(is_given, _)| *is_given);
    given.fold(Marks::default(), |all, (_, marks)| all | marks)
}
