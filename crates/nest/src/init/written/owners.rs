//! Whose record a change belongs to, and for how long a record is kept.

use super::mounts::Mounts;
use super::record::{Record, unix_ms};
use crate::wire::record::{Author, KnownService, Title};
use dunlin_proto::ids::Pid;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The limit of names for all records together.
const MAX_OF_ALL: usize = 128 << 10;
/// How long the record of a removed service waits for a new one with its title.
const SUCCEEDED_WITHIN: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// By its first process. Only this kind has no journal.
    Run(Pid),
    /// All its starts.
    Service(u64),
    /// The programs of this user that have the files of this node on other nodes.
    Remote(u32),
}

#[derive(Debug, Default)]
pub struct Owners {
    records: BTreeMap<Owner, Record>,
    /// The last run of each service here.
    services_of_runs: BTreeMap<Pid, u64>,
    titles: BTreeMap<u64, Title>,
    /// Since when a service with a record is not in the register.
    removed_at: BTreeMap<u64, Instant>,
    /// Whether the journals are to be written anew.
    pub wants_new_journals: bool,
}

impl Owners {
    pub fn of(&self, author: Author) -> Owner {
        match author {
            Author::Run(run) => self.of_run(run),
            Author::Service(service) => Owner::Service(service),
        }
    }

    pub fn of_run(&self, run: Pid) -> Owner {
        let service = self.services_of_runs.get(&run);
        service.map_or(Owner::Run(run), |service| Owner::Service(*service))
    }

    pub fn get(&self, owner: Owner) -> Option<&Record> {
        self.records.get(&owner)
    }

    pub fn get_mut(&mut self, owner: Owner) -> Option<&mut Record> {
        self.records.get_mut(&owner)
    }

    /// Makes the record if there is none.
    pub fn record(&mut self, owner: Owner) -> &mut Record {
        self.records.entry(owner).or_default()
    }

    /// The records that have journals, each with the title of its service.
    pub fn lasting(&mut self) -> impl Iterator<Item = (Owner, Option<&Title>, &mut Record)> {
        self.records.range_mut(Owner::Service(0)..).map(|(owner, record)| {
            let title = match owner {
                Owner::Service(service) => self.titles.get(service),
                Owner::Run(_) | Owner::Remote(_) => None,
            };
            (*owner, title, record)
        })
    }

    pub fn have_news(&self) -> bool {
        let mut lasting = self.records.range(Owner::Service(0)..);
        self.wants_new_journals || lasting.any(|(_, record)| record.has_news)
    }

    pub fn renew_journals(&mut self) {
        self.wants_new_journals = true;
    }

    pub fn set_title(&mut self, service: u64, title: Title) {
        self.titles.insert(service, title);
    }

    /// This run is the present start of a service.
    pub fn bind(&mut self, run: Pid, service: u64) {
        self.services_of_runs.retain(|_, its| *its != service);
        self.services_of_runs.insert(run, service);
        if let Some(own) = self.records.remove(&Owner::Run(run)) {
            self.record(Owner::Service(service)).absorb(own);
        }
    }

    /// A new run has got this number. The sessions of the old one that go on become runs of their own.
    pub fn forget_run(&mut self, run: Pid, heirs: &[Pid]) {
        self.services_of_runs.remove(&run);
        if let Some(old) = self.records.remove(&Owner::Run(run)) {
            let inherited = heirs.iter().map(|session| (Owner::Run(*session), old.clone()));
            self.records.extend(inherited);
        }
    }

    /// Takes the services of the register.
    pub fn follow_services(&mut self, services: Vec<KnownService>) {
        let living = BTreeSet::from_iter(services.iter().map(|service| service.number));
        let successors = BTreeMap::from_iter(services.iter().map(|service| (&service.title, service.number)));
        let recorded = self.lasting().filter_map(|(owner, ..)| match owner {
            Owner::Service(number) => Some(number),
            Owner::Run(_) | Owner::Remote(_) => None,
        });
        let removed = Vec::from_iter(recorded.filter(|number| !living.contains(number)));
        for number in removed {
            let successor = self.titles.get(&number).and_then(|title| successors.get(title));
            let since = self.removed_at.entry(number).or_insert_with(Instant::now);
            if successor.is_some() || since.elapsed() > SUCCEEDED_WITHIN {
                let old = self.records.remove(&Owner::Service(number));
                if let Some((successor, old)) = successor.copied().zip(old) {
                    self.record(Owner::Service(successor)).absorb(old);
                }
                self.renew_journals();
            }
        }
        let has_record = |number: &u64| self.records.contains_key(&Owner::Service(*number));
        let is_kept = |number: &u64| living.contains(number) || has_record(number);
        self.removed_at
            .retain(|number, _| !living.contains(number) && has_record(number));
        self.services_of_runs.retain(|_, number| is_kept(number));
        self.titles.retain(|number, _| is_kept(number));
        for service in services {
            if service.is_away {
                self.record(Owner::Service(service.number)).note_away(unix_ms());
            }
            self.set_title(service.number, service.title);
        }
    }

    /// `living` lists the runs that have processes here.
    pub fn keep_limits(&mut self, mounts: &Mounts, living: impl FnOnce() -> BTreeSet<Pid>) {
        self.records.values_mut().for_each(|record| record.keep_limits(mounts));
        if self.size() <= MAX_OF_ALL {
            return;
        }
        // The record of a run without processes is kept until now, because the run may return.
        let living = living();
        let has_no_process = |owner: &Owner| matches!(owner, Owner::Run(run) if !living.contains(run));
        self.records
            .retain(|owner, record| !has_no_process(owner) || record.away_since_ms.is_some());
        let mut size = self.size();
        let mut by_need = Vec::from_iter(self.records.iter_mut().filter(|(_, record)| record.len() > 1));
        by_need.sort_by_key(|(owner, record)| (has_no_process(owner), record.len()));
        while size > MAX_OF_ALL
            && let Some((_, record)) = by_need.pop()
        {
            size -= record.len() - 1;
            record.overflow();
        }
        if size > MAX_OF_ALL {
            self.records.retain(|owner, _| !has_no_process(owner));
        }
    }

    fn size(&self) -> usize {
        self.records.values().map(|record| 1 + record.len()).sum()
    }
}
