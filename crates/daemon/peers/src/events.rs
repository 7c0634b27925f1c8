//! What has happened to this node and its cluster, for `dunlin events`.
//!
//! [`Events::record`] logs an event and stores it, in memory and on the node's disk. So the events outlive the daemon, and
//! the machine's next start.

mod history;
mod kinds;
mod members;

pub use kinds::{Program, What};

use crate::config::NodeConfig;
use crate::members::Membership;
use crate::{LOOK_WITHIN, Peers, RequestHandlers, request};
use dunlin_proto::control::Reply;
use dunlin_proto::events::{ClusterEvent, Seen};
use dunlin_proto::load::Counts;
use dunlin_proto::members::Members;
use dunlin_proto::peer::Caller;
use dunlin_sys::mutex::lock;
use history::History;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

pub use history::FILES;

/// How many events of one node an answer has.
const MOST_IN_ANSWER: usize = 500;

/// How many moves, exits and restarts of users other than root are stored in an hour. More would push out the deaths.
const ROUTINE_IN_HOUR: u32 = 200;

/// The milliseconds since 1970, by this machine's clock.
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_millis() as u64
}

/// Asks a node for its next events.
#[derive(Debug, Serialize, Deserialize)]
struct GetEvents {
    seen: Seen,
    by: Caller,
}

request!(GetEvents, "events", Page);

/// Some events of one node.
#[derive(Debug, Serialize, Deserialize)]
struct Page {
    events: Vec<ClusterEvent>,
    /// The number of the last event that was looked at. The caller may not have been allowed to see it.
    last: u64,
    has_more: bool,
}

/// The events of this node.
pub struct Events {
    name: String,
    members: Arc<Membership>,
    /// The table of members whose changes were recorded last.
    followed: Mutex<Arc<Members>>,
    history: Mutex<History>,
    counts: Mutex<Counts>,
    /// An hour since 1970, and how many routine events it has had.
    routine: Mutex<(u64, u32)>,
}

impl Events {
    /// Reads the events that earlier daemons have stored, and records changes of the members from now on.
    pub fn open(config: &NodeConfig, members: &Arc<Membership>) -> Arc<Events> {
        let events = Arc::new(Events {
            name: config.name.clone(),
            members: members.clone(),
            followed: Mutex::new(members.table()),
            history: Mutex::new(History::open(&config.disk_dir)),
            counts: Mutex::default(),
            routine: Mutex::default(),
        });
        let weak = Arc::downgrade(&events);
        members.watch(move |table| {
            if let Some(events) = weak.upgrade() {
                events.follow(table);
            }
        });
        events
    }

    /// Logs that something happens now, and stores it. If the last event was the same, it is only logged.
    pub fn record(&self, what: &What) {
        self.record_at(unix_ms(), what);
    }

    /// Like [`Events::record`], for something that happened while there was no daemon. `at_ms` counts from 1970.
    pub fn record_at(&self, at_ms: u64, what: &What) {
        let facts = what.facts();
        match facts.is_warning {
            true => tracing::warn!(kind = facts.kind, "{what}"),
            false => tracing::info!(kind = facts.kind, "{what}"),
        }
        self.count(what);
        if !facts.is_warning && facts.uid.is_some_and(|uid| uid != 0) {
            let (hour, mut routine) = (at_ms / 3_600_000, lock(&self.routine));
            *routine = (
                hour,
                if routine.0 == hour {
                    routine.1.saturating_add(1)
                } else {
                    1
                },
            );
            if routine.1 > ROUTINE_IN_HOUR {
                return;
            }
        }
        lock(&self.history).add(ClusterEvent {
            number: 0,
            at_ms,
            view: self.members.table().number,
            node: self.name.clone(),
            kind: facts.kind.into(),
            about: facts.about.cloned(),
            pid: facts.program.map(|program| program.pid),
            uid: facts.uid,
            text: what.to_string(),
        });
    }

    /// What this daemon has seen since it started.
    pub fn counts(&self) -> Counts {
        *lock(&self.counts)
    }

    fn count(&self, what: &What) {
        let mut counts = lock(&self.counts);
        match what {
            What::Moved(.., freeze, _) => {
                counts.moves += 1;
                counts.freeze_us += freeze.as_micros() as u64;
            }
            // The home of an outvoted process has counted it as lost.
            What::Lost(..) | What::Incomplete(..) => counts.losses += 1,
            _ => {}
        }
    }

    fn follow(&self, table: &Members) {
        let table = Arc::new(table.clone());
        let before = std::mem::replace(&mut *lock(&self.followed), table.clone());
        members::changes(&before, &table)
            .iter()
            .for_each(|change| self.record(change));
    }

    /// Registers the requests of other nodes that this module answers.
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |events, _, GetEvents { seen, by }| Ok(events.page(&seen, by)));
    }

    /// Events about processes are told only to root and the user of the process.
    fn page(&self, seen: &Seen, by: Caller) -> Page {
        let history = lock(&self.history);
        let seen = seen.get(&self.members.own()).copied().unwrap_or(0);
        let (next, has_more) = history.after(seen, MOST_IN_ANSWER);
        let last = next.last().map_or(seen, |event| event.number);
        let may_see = |event: &&&ClusterEvent| by.privileged || event.uid.is_none_or(|uid| uid == by.uid);
        Page {
            events: next.iter().filter(may_see).map(|event| (*event).clone()).collect(),
            last,
            has_more,
        }
    }

    /// The next events of all nodes and witnesses.
    pub fn gather(&self, peers: &Peers, mut seen: Seen, by: Caller) -> Reply {
        let members = self.members.table();
        seen.retain(|slot, _| members.all().any(|member| member.slot == *slot));
        let own = self.page(&seen, by);
        let request = GetEvents { seen, by };
        let mut pages = vec![(peers.own(), own)];
        let mut silent = peers.away();
        for (slot, answer) in peers.ask_each(&self.members.others(), &request, LOOK_WITHIN) {
            match answer {
                Ok(page) => pages.push((slot, page)),
                Err(_) => silent.push(peers.name(slot)),
            }
        }
        let mut seen = request.seen;
        seen.extend(pages.iter().map(|(slot, page)| (*slot, page.last)));
        Reply::Events {
            has_more: pages.iter().any(|(_, page)| page.has_more),
            events: pages.into_iter().flat_map(|(_, page)| page.events).collect(),
            seen,
            silent,
        }
    }
}
