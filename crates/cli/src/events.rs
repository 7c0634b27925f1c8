//! `dunlin events` tells what has happened in the cluster.

use crate::Target;
use crate::exit::{self, Failed, Outcome, UNREACHABLE};
use crate::output::{self, Reader};
use crate::processes::warn_of_silent;
use crate::text::{clock, plain};
use dunlin_proto::control::{Reply, Request};
use dunlin_proto::events::{ClusterEvent, Seen};
use serde::Serialize;
use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

/// How often `--follow` asks for new events.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Changes of the members. All nodes record them, and the first record is shown.
const SEEN_BY_ALL: [&str; 5] = ["joined", "admitted", "dead", "off", "removed"];

/// An event in the output of `--json`. Scripts rely on the names.
#[derive(Debug, Serialize)]
pub struct JsonEvent<'a> {
    at_ms: u64,
    view: u64,
    node: &'a str,
    event: &'a str,
    about: Option<&'a str>,
    pid: Option<i32>,
    text: &'a str,
}

/// What the user has been told, and what comes next.
#[derive(Default)]
pub struct Story {
    seen: Seen,
    /// The view, the kind and the node of each change of the members.
    changes: BTreeSet<(u64, String, Option<String>)>,
    silent: Vec<String>,
}

/// Lists the events of all nodes. With `follow`, goes on with new ones until it is interrupted.
pub fn events(follow: bool, json: bool, target: &Target) -> Outcome {
    let mut story = Story::default();
    let mut next = story.next(target)?;
    let mut is_cut_off = false;
    loop {
        let lines: String = next.iter().map(|event| line(event, json)).collect();
        if !lines.is_empty() && output::write(1, lines.as_bytes())? == Reader::Closed || !follow {
            return Ok(0);
        }
        thread::sleep(ASK_EVERY);
        next = match story.next(target) {
            // The daemon may be replaced just now.
            Err(failed) if failed.code == UNREACHABLE => {
                if !std::mem::replace(&mut is_cut_off, true) {
                    exit::say(&format!("{}\nevents go on when it is back", failed.message));
                }
                Vec::new()
            }
            next => {
                is_cut_off = false;
                next?
            }
        };
    }
}

impl Story {
    /// The events of all nodes that were not returned yet, in order.
    pub fn next(&mut self, target: &Target) -> Result<Vec<ClusterEvent>, Failed> {
        let mut new = Vec::new();
        loop {
            let seen = self.seen.clone();
            let (events, more, silent) = match target.ask(&Request::Events { seen })? {
                Reply::Events {
                    events,
                    seen,
                    has_more,
                    silent,
                } => {
                    self.seen = seen;
                    (events, has_more, silent)
                }
                other => return Err(exit::unexpected(other)),
            };
            new.extend(events);
            if silent != self.silent {
                warn_of_silent(&silent, "what was seen there is missing from this list");
                self.silent = silent;
            }
            if !more {
                break;
            }
        }
        let mut new = in_order(new);
        new.retain(|event| {
            let change = || (event.view, event.kind.clone(), event.about.clone());
            !SEEN_BY_ALL.contains(&&*event.kind) || self.changes.insert(change())
        });
        Ok(new)
    }
}

/// Orders events by view, and then by time. Those of one node stay in their order, even if its clock was set back.
fn in_order(mut events: Vec<ClusterEvent>) -> Vec<ClusterEvent> {
    events.sort_by(|a, b| (&a.node, a.number).cmp(&(&b.node, b.number)));
    let mut latest = (String::new(), (0, 0));
    let mut keyed: Vec<((u64, u64), ClusterEvent)> = Vec::new();
    for event in events {
        let key = (event.view, event.at_ms);
        latest = match latest.0 == event.node {
            true => (latest.0, latest.1.max(key)),
            false => (event.node.clone(), key),
        };
        keyed.push((latest.1, event));
    }
    keyed.sort_by_key(|(key, _)| *key);
    keyed.into_iter().map(|(_, event)| event).collect()
}

/// The event in the form of `--json`.
pub fn json_event(event: &ClusterEvent) -> JsonEvent<'_> {
    JsonEvent {
        at_ms: event.at_ms,
        view: event.view,
        node: &event.node,
        event: &event.kind,
        about: event.about.as_deref(),
        pid: event.pid.map(|pid| pid.0),
        text: &event.text,
    }
}

fn line(event: &ClusterEvent, json: bool) -> String {
    if json {
        return exit::json_line(&json_event(event));
    }
    format!("{}  {}: {}\n", clock(event.at_ms), event.node, plain(&event.text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(node: &str, number: u64, view: u64, at_ms: u64) -> ClusterEvent {
        ClusterEvent {
            number,
            at_ms,
            view,
            node: node.into(),
            kind: "lost".into(),
            about: None,
            pid: None,
            uid: None,
            text: format!("{node}/{number}"),
        }
    }

    #[test]
    fn votes_order_events_more_than_clocks_do() {
        // The clock of n2 is late, and that of n3 was set back.
        let events = vec![
            event("n3", 1, 1, 500),
            event("n3", 2, 1, 10),
            event("n1", 1, 1, 100),
            event("n1", 2, 2, 200),
            event("n2", 1, 2, 20),
        ];
        let texts: Vec<String> = in_order(events).into_iter().map(|event| event.text).collect();
        assert_eq!(texts, ["n1/1", "n3/1", "n3/2", "n2/1", "n1/2"]);
    }
}
