//! The timer that follows the services of the register.

use super::failover::start_on_mirror;
use super::{Starting, Supervisor};
use dunlin_cluster::register::Amendment;
use dunlin_cluster::services::{Fate, Verdict, place, verdicts, warden};
use dunlin_peers::events::{Program, What};
use dunlin_peers::failure::nest_failure;
use dunlin_peers::timers::{self, Next, Timer};
use dunlin_proto::control::Failure;
use dunlin_proto::ids::Pid;
use dunlin_proto::members::Members;
use dunlin_proto::register::{Instance, Restart, Service};
use dunlin_runs::locator::Place;
use dunlin_sys::mutex::lock;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long no node must have had an instance before it counts as lost. Its end may be noted a moment after it.
const LOST_AFTER: Duration = Duration::from_secs(1);
/// How long one look begins starts. The next look then sees what has ended meanwhile.
const STARTS_FOR: Duration = Duration::from_millis(500);

/// What the warden remembers of an instance, so that it need not ask all nodes each time.
struct Seen {
    since: Instant,
    pid: Option<Pid>,
    missed_since: Option<Instant>,
    /// The end of its pause.
    due: Option<Instant>,
}

impl Seen {
    fn new() -> Seen {
        Seen {
            since: Instant::now(),
            pid: None,
            missed_since: None,
            due: None,
        }
    }
}

/// A service of this warden that may not run.
struct Missed<'a> {
    name: &'a str,
    service: &'a Service,
    seen: &'a mut Seen,
}

impl Supervisor {
    /// Starts to decide. The runs of an earlier daemon must have been restored.
    pub fn begin(self: &Arc<Self>) -> io::Result<()> {
        self.begin_failover()?;
        self.begin_jobs()?;
        let (mut seen, mut tidied_for) = (BTreeMap::new(), None);
        let services = self
            .tasks
            .peers
            .members
            .when_changed_or(|it| !it.register.services.is_empty());
        Timer::new("services")
            .polls(LOOK_EVERY, services)
            .start(self, move |this| {
                this.tidy(&mut tidied_for);
                let looked = this.follow_all_files().and(this.look(&mut seen));
                let looked = looked.inspect_err(|error| tracing::debug!(error = error.message, "services wait"));
                looked.unwrap_or(Next::Idle)
            })
    }

    /// Ends what earlier instances have left on this node, once for each table.
    fn tidy(&self, tidied_for: &mut Option<u64>) {
        let table = self.tasks.peers.members.table();
        if tidied_for.replace(table.number) != Some(table.number) {
            let present = Vec::from_iter(table.register.services.values().map(|it| it.instance));
            dunlin_peers::failure::log(
                "ending what a service has left",
                self.tasks.nest.tidy_service_groups(&present),
            );
        }
    }

    fn follow_all_files(&self) -> Result<(), Failure> {
        let table = self.tasks.peers.members.table();
        let is_living = table.is_living(self.tasks.peers.own());
        let mut all = table.register.services.values().filter(|_| is_living);
        all.try_for_each(|service| self.follow_files(service))
    }

    /// A drain gives a program the files of its new node. The next instance must have those.
    fn follow_files(&self, service: &Service) -> Result<(), Failure> {
        let Some((run, true)) = self.catalog.instance(service.instance) else {
            return Ok(());
        };
        let files = self.roots.node_of(run.pid).unwrap_or(self.tasks.peers.own());
        // A process that has just ended or left shows no file root. Nor does a container that binds this node's files.
        let binds_files = || !service.is_portable && self.containers.is_first(run.pid);
        let shows_root = || self.roots.has_own_files(run.pid) == (files == self.tasks.peers.own());
        let is_here = || (shows_root() || binds_files()) && self.runs_here(run.pid);
        match files != service.files && !self.roots.shares_all() && is_here() {
            true if files == self.tasks.peers.own() => {
                self.tasks.consensus.amend(Amendment::Settle(service.instance, files))
            }
            true => self.tasks.consensus.amend(Amendment::Files(service.instance, files)),
            false => Ok(()),
        }
    }

    pub(super) fn runs_here(&self, pid: Pid) -> bool {
        self.locator.here(pid).is_ok_and(|found| found.is_some())
    }

    /// Decides about all services of this warden, with one inquiry and one vote. Says when the next look is due.
    fn look(self: &Arc<Self>, seen: &mut BTreeMap<Instance, Seen>) -> Result<Next, Failure> {
        let table = self.tasks.peers.members.table();
        let mut missed = self.missed(&table, seen);
        let instances = Vec::from_iter(missed.iter().map(|it| it.service.instance));
        let fates = self
            .inquire(&instances, &table)
            .inspect_err(|_| missed.iter_mut().for_each(|it| it.seen.missed_since = None))?;
        let each = missed.into_iter().zip(fates);
        let known = Vec::from_iter(each.filter_map(|(mut it, fate)| Some((self.settle(&mut it, fate?, &table)?, it))));
        let decided = verdicts(&table, known.iter().map(|(fate, it)| (it.service, fate)));
        // A start waits until the last one has no process left. A service that is done may leave a daemon.
        let is_followed = |verdict: &Verdict| matches!(verdict, Verdict::Start(_) | Verdict::Replace(Some(_)));
        let followed = known.iter().zip(&decided).filter(|(_, verdict)| is_followed(verdict));
        let cleared = self.cleared(&Vec::from_iter(
            followed.map(|((fate, missed), _)| (missed.service, fate)),
        ))?;
        let (mut successors, mut due, holders) = (Vec::new(), Vec::new(), OnceCell::new());
        for ((fate, it), verdict) in known.into_iter().zip(decided) {
            if is_followed(&verdict) && !cleared.contains(&it.service.instance) {
                continue;
            }
            match verdict {
                Verdict::Wait => {}
                Verdict::Replace(mut next) => {
                    if let Some(next) = &mut next {
                        self.start_near_image(it.service, next, &table, &holders);
                        // Another node may have what that one lacks.
                        if fate != Fate::Unstartable {
                            self.start_near_checkpoint(it.service, next, &table);
                            start_on_mirror(next, &table);
                        }
                    }
                    successors.push((it.service.instance, next));
                }
                Verdict::Start(pause) if it.seen.since.elapsed() < pause => it.seen.due = Some(it.seen.since + pause),
                Verdict::Start(_) => due.push(it),
            }
        }
        // The vote comes first, because any other vote would void it.
        let (has_successors, has_starts) = (!successors.is_empty(), !due.is_empty());
        self.replace(table.number, successors).and(self.start_some(due))?;
        let has_news = has_starts || has_successors && self.tasks.peers.members.table().number != table.number;
        Ok(if has_news {
            Next::After(Duration::ZERO)
        } else {
            Next::Idle
        })
    }

    /// The services about which the nodes must be asked. Brings `seen` in step with the register.
    fn missed<'a>(&self, table: &'a Members, seen: &'a mut BTreeMap<Instance, Seen>) -> Vec<Missed<'a>> {
        let own = self.tasks.peers.own();
        let mut all = BTreeMap::new();
        for (name, service) in &table.register.services {
            if table.is_living(own) && warden(service, table) == own {
                all.insert(service.instance, (name.as_str(), service));
                seen.entry(service.instance).or_insert_with(Seen::new);
            }
        }
        seen.retain(|instance, _| all.contains_key(instance));
        lock(&self.unstartable).retain(|instance| all.contains_key(instance));
        let lives = |pid: Pid| matches!(self.locator.find(pid), Ok(Place::Here(_) | Place::At(_)));
        all.into_values()
            .zip(seen.values_mut())
            .map(|((name, service), seen)| Missed { name, service, seen })
            .filter(|it| it.seen.due.is_none_or(|due| due <= Instant::now()) && !it.seen.pid.is_some_and(lives))
            .filter(|it| Supervisor::awaited_volume(it.service, table).is_none())
            .collect()
    }

    /// Adds what the warden remembers to what the nodes have told. `None` if it is too early to tell.
    fn settle(&self, missed: &mut Missed<'_>, fate: Fate, table: &Members) -> Option<Fate> {
        let (service, seen) = (missed.service, &mut *missed.seen);
        let missed_since = seen.missed_since.take();
        match &fate {
            Fate::Runs(run) => seen.pid = Some(run.pid),
            Fate::Over(run) if run.end.is_none() => {
                // It may have moved twice while the nodes answered.
                let is_elsewhere = matches!(self.locator.find(run.pid), Ok(Place::At(_)));
                seen.missed_since = (!is_elsewhere).then(|| missed_since.unwrap_or_else(Instant::now));
                if seen.missed_since.is_none_or(|since| since.elapsed() < LOST_AFTER) {
                    return None;
                }
            }
            Fate::Over(run) if run.labels.is_job && !run.is_interrupted => return self.settle_job(run),
            Fate::Unstarted if lock(&self.unstartable).contains(&service.instance) => return Some(Fate::Unstartable),
            Fate::Unstarted if place(service, table).is_none() => seen.due = Some(Instant::now() + LOST_AFTER),
            Fate::Over(_) | Fate::Unstarted | Fate::Unstartable => {}
        }
        Some(fate)
    }

    /// Has instances replaced that were found to be over under the table with this number.
    fn replace(&self, table: u64, successors: Vec<(Instance, Option<Service>)>) -> Result<(), Failure> {
        if successors.is_empty() {
            return Ok(());
        }
        self.tasks.consensus.amend(Amendment::ReplaceAll(table, successors))
    }

    fn start_some(self: &Arc<Self>, mut due: Vec<Missed<'_>>) -> Result<(), Failure> {
        // A service that keeps failing must not keep the others waiting.
        due.sort_by_key(|it| it.seen.since);
        let began = Instant::now();
        for Missed { name, service, .. } in due {
            self.launcher.check_open()?;
            let (starting, name, service) = (self.announce(service.instance), name.to_owned(), service.clone());
            if service.restart == Restart::OnLoss {
                // A restore reads all memory and all files of its job. The other services must not wait for that.
                let resume = move || starting.0.start_again(name, &service, &starting);
                timers::spawn("resume", resume).map_err(nest_failure)?;
            } else {
                self.start_again(name, &service, &starting);
            }
            if began.elapsed() > STARTS_FOR {
                break;
            }
        }
        Ok(())
    }

    fn start_again(&self, name: String, service: &Service, starting: &Starting) {
        let uid = service.uid;
        let started = self.resume(service).and_then(|resumed| match resumed {
            Some(_) => Ok(None),
            None => self.start(service, starting).map(Some),
        });
        match started {
            Ok(Some(pid)) => self.tasks.events.record(&What::Restarted(Program { pid, uid, name })),
            Ok(None) => {}
            Err(failure) => {
                lock(&self.unstartable).insert(service.instance);
                self.tasks.events.record(&What::Unstarted(name, uid, failure.message));
            }
        }
    }
}
