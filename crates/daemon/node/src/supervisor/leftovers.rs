//! Keeps the next start of a service from meeting a process of the last one.

use super::Supervisor;
use dunlin_cluster::services::Fate;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::timers;
use dunlin_proto::control::{Failure, STOP_SECONDS_WITH_DATA};
use dunlin_proto::register::{Instance, Service};
use dunlin_proto::tags::RunTag;
use dunlin_runs::ending::Ending;
use std::collections::BTreeSet;
use std::time::Duration;

/// How an instance is ended whose row is not known. It may have data.
pub fn without_row(service: &Service) -> Ending {
    Ending {
        tag: RunTag::Service(service.instance),
        first: None,
        signal: None,
        timeout: Duration::from_secs(STOP_SECONDS_WITH_DATA.into()),
        uid: service.uid,
    }
}

impl Supervisor {
    /// Those of these instances that have no process on any node. Begins to end the others.
    pub(super) fn cleared(&self, services: &[(&Service, &Fate)]) -> Result<BTreeSet<Instance>, Failure> {
        let tags = Vec::from_iter(services.iter().map(|(service, _)| RunTag::Service(service.instance)));
        let earlier = self.endings.census(&tags).map_err(nest_failure)?;
        let census = self.endings.census(&tags).map_err(nest_failure)?;
        let mut cleared = BTreeSet::new();
        for ((service, fate), tag) in services.iter().zip(tags) {
            if census.proves_end(&earlier, tag) {
                cleared.insert(service.instance);
            } else if !census.is_claimed(tag) && census.silent_for(tag).is_empty() {
                self.end_in_background(match fate {
                    Fate::Over(row) => self.endings.of(row),
                    Fate::Runs(_) | Fate::Unstarted | Fate::Unstartable => without_row(service),
                })?;
            }
        }
        Ok(cleared)
    }

    /// The other services must not wait for this one's stop timeout.
    fn end_in_background(&self, run: Ending) -> Result<(), Failure> {
        let claim = self.endings.claim(&[run]);
        let endings = self.endings.clone();
        let work = move || {
            if let Err(why) = endings.end(&[run], &mut |warning| tracing::warn!("a service has ended: {warning}")) {
                tracing::warn!(why = why.message, "a service waits for the end of its last start");
            }
            drop(claim);
        };
        timers::spawn("leftovers", work).map_err(nest_failure)
    }
}
