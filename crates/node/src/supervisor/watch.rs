//! The thread that follows the services of the register.

use super::Supervisor;
use crate::directory::Place;
use crate::events::{Program, What};
use crate::ticker;
use dunlin_cluster::register::Amendment;
use dunlin_cluster::services::{Fate, Verdict, after_failure, place, verdict, warden};
use dunlin_proto::control::Failure;
use dunlin_proto::ids::Pid;
use dunlin_proto::members::Members;
use dunlin_proto::register::{Instance, Service};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long no node must have had an instance before it counts as lost. Its end may be noted a moment after it.
const LOST_AFTER: Duration = Duration::from_secs(1);

/// What the warden remembers of an instance, so that it need not ask all nodes each time.
struct Seen {
    since: Instant,
    pid: Option<Pid>,
    missed_since: Option<Instant>,
    /// The end of its pause.
    due: Option<Instant>,
}

impl Supervisor {
    /// Starts to decide. The runs of an earlier daemon must have been restored.
    pub fn begin(self: &Arc<Self>) -> io::Result<()> {
        let (mut seen, mut tidied_for) = (BTreeMap::new(), None);
        ticker::repeat("services", self, Duration::ZERO, move |this| {
            this.tidy(&mut tidied_for);
            this.look(&mut seen);
            Some(LOOK_EVERY)
        })
    }

    /// Ends what earlier instances have left on this node, once for each table.
    fn tidy(&self, tidied_for: &mut Option<u64>) {
        let table = self.peers.members.table();
        if tidied_for.replace(table.number) != Some(table.number) {
            let present = Vec::from_iter(table.register.services.values().map(|it| it.instance));
            crate::failure::log(
                "ending what a service has left",
                self.nest.tidy_service_groups(&present),
            );
        }
    }

    fn look(&self, seen: &mut BTreeMap<Instance, Seen>) {
        let (first, own) = (self.peers.members.table(), self.peers.own());
        let services = &first.register.services;
        seen.retain(|instance, _| services.values().any(|it| it.instance == *instance));
        for name in services.keys() {
            // The last service may have caused a vote.
            let table = self.peers.members.table();
            let Some(service) = table.register.services.get(name).filter(|_| table.is_living(own)) else {
                continue;
            };
            let seen = seen.entry(service.instance).or_insert_with(|| Seen {
                since: Instant::now(),
                pid: None,
                missed_since: None,
                due: None,
            });
            let done = self
                .follow_files(service)
                .and_then(|()| match warden(service, &table) == own {
                    true => self.judge((name, service), &table, seen),
                    false => Ok(()),
                });
            if let Err(error) = done {
                tracing::debug!(name, error = error.message, "a service waits");
            }
        }
    }

    /// A drain gives a program the files of its new node. The next instance must have those.
    fn follow_files(&self, service: &Service) -> Result<(), Failure> {
        let Some((run, true)) = self.catalog.instance(service.instance) else {
            return Ok(());
        };
        let files = self.roots.node_of(run.pid).unwrap_or(self.peers.own());
        // A process that has just ended or left shows no file root.
        let is_here = || self.roots.has_own_files(run.pid) == (files == self.peers.own()) && self.runs_here(run.pid);
        match files != service.files && !self.roots.shares_all() && is_here() {
            true => self.admission.amend(Amendment::Files(service.instance, files)),
            false => Ok(()),
        }
    }

    fn runs_here(&self, pid: Pid) -> bool {
        self.directory.here(pid).is_ok_and(|found| found.is_some())
    }

    fn judge(&self, (name, service): (&str, &Service), table: &Members, seen: &mut Seen) -> Result<(), Failure> {
        let lives = |pid| matches!(self.directory.find(pid), Ok(Place::Here(_) | Place::At(_)));
        let is_paused = seen.due.is_some_and(|due| Instant::now() < due);
        if is_paused || seen.pid.is_some_and(lives) {
            return Ok(());
        }
        let missed_since = seen.missed_since.take();
        let Some(fate) = self.inquire(service.instance, table)? else {
            return Ok(());
        };
        match &fate {
            Fate::Runs(run) => seen.pid = Some(run.pid),
            Fate::Over(run) if run.end.is_none() => {
                // It may have moved twice while the nodes answered.
                let is_elsewhere = matches!(self.directory.find(run.pid), Ok(Place::At(_)));
                seen.missed_since = (!is_elsewhere).then(|| missed_since.unwrap_or_else(Instant::now));
                if seen.missed_since.is_none_or(|since| since.elapsed() < LOST_AFTER) {
                    return Ok(());
                }
            }
            Fate::Unstarted if place(service, table).is_none() => seen.due = Some(Instant::now() + LOST_AFTER),
            Fate::Over(_) | Fate::Unstarted => {}
        }
        let replace = |next| {
            self.admission
                .amend(Amendment::Replace(service.instance, table.number, next))
        };
        let program = |pid| Program {
            pid,
            uid: service.uid,
            name: name.into(),
        };
        match verdict(service, table, &fate) {
            Verdict::Wait => {}
            Verdict::Replace(next) => replace(next)?,
            Verdict::Start(pause) if seen.since.elapsed() < pause => seen.due = Some(seen.since + pause),
            Verdict::Start(_) => {
                self.launcher.check_open()?;
                match self.start(service, &self.announce(service.instance)) {
                    Ok(pid) => self.events.record(&What::Restarted(program(pid))),
                    Err(failure) => {
                        self.events
                            .record(&What::Unstarted(name.into(), service.uid, failure.message));
                        replace(Some(after_failure(service, table)))?;
                    }
                }
            }
        }
        Ok(())
    }
}
