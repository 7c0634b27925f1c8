//! Records the files that each service opens in the first seconds of a start. Opens are watched only during those seconds.

use super::mounts::{Mounts, Name};
use crate::wire::record::StartFiles;
use dunlin_proto::ids::Pid;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::os::unix::ffi::OsStringExt;
use std::time::{Duration, Instant};

const START_TAKES: Duration = Duration::from_secs(30);
/// The limits for one service: the names of one start, and the bytes of all paths.
const MAX_NAMES: usize = 16 << 10;
const MAX_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub struct Starts {
    services: BTreeMap<u64, Service>,
    /// Until when the run of a start may still be unknown.
    announced: BTreeMap<u64, Instant>,
    /// The runs whose opens count, each with its service and the end of its start.
    starting: BTreeMap<Pid, (u64, Instant)>,
    opened: BTreeMap<Pid, HashSet<Name>>,
}

#[derive(Debug, Default)]
struct Service {
    /// Its last one on this node.
    run: Option<Pid>,
    paths: BTreeSet<Vec<u8>>,
    bytes: usize,
}

impl Starts {
    pub fn are_under_way(&self) -> bool {
        !self.announced.is_empty() || !self.starting.is_empty()
    }

    /// A service is about to start. All but the `living` ones are forgotten.
    pub fn announce(&mut self, service: u64, living: &BTreeSet<u64>) {
        self.services.retain(|it, _| living.contains(it));
        self.announced.insert(service, Instant::now() + START_TAKES);
    }

    /// A service has started here, has failed to, or comes from another node.
    pub fn add(&mut self, number: u64, run: Option<Pid>, paths: Vec<Vec<u8>>) {
        let service = self.services.entry(number).or_default();
        paths.into_iter().for_each(|path| service.add(path));
        service.run = run.or(service.run);
        if let Some((run, until)) = run.zip(self.announced.remove(&number)) {
            self.starting.insert(run, (number, until));
        }
    }

    pub fn note_open(&mut self, run: Pid, name: &Name) {
        if !self.announced.is_empty() || self.starting.contains_key(&run) {
            let names = self.opened.entry(run).or_default();
            names.extend((names.len() < MAX_NAMES).then(|| name.clone()));
        }
    }

    /// A new run has got this number.
    pub fn forget_run(&mut self, run: Pid) {
        self.starting.remove(&run);
        self.opened.remove(&run);
        self.services
            .values_mut()
            .for_each(|it| _ = it.run.take_if(|it| *it == run));
    }

    /// Ends the starts whose time is over.
    pub fn tidy(&mut self, mounts: &Mounts) {
        let now = Instant::now();
        self.resolve(mounts, |_, until| until <= now);
        self.announced.retain(|_, until| *until > now);
        self.starting.retain(|_, (_, until)| *until > now);
        if self.announced.is_empty() {
            self.opened.retain(|run, _| self.starting.contains_key(run));
        }
    }

    pub fn of(&mut self, number: u64, mounts: &Mounts) -> Option<StartFiles> {
        self.resolve(mounts, |it, _| it == number);
        let Service { run, paths, .. } = self.services.get(&number)?;
        Some(StartFiles {
            run: *run,
            paths: paths.iter().cloned().collect(),
        })
    }

    fn resolve(&mut self, mounts: &Mounts, which: impl Fn(u64, Instant) -> bool) {
        for (run, (number, _)) in self.starting.iter().filter(|(_, it)| which(it.0, it.1)) {
            if let Some((names, service)) = self.opened.remove(run).zip(self.services.get_mut(number)) {
                mounts
                    .paths_of(names)
                    .into_iter()
                    .for_each(|(_, path)| service.add(path.into_os_string().into_vec()));
            }
        }
    }
}

impl Service {
    fn add(&mut self, path: Vec<u8>) {
        let bytes = self.bytes + path.len();
        if bytes <= MAX_BYTES && !path.ends_with(b".pyc") && self.paths.insert(path) {
            self.bytes = bytes;
        }
    }
}
