//! Answers kill(2) for a process group, and for all processes. Also brings the signals of terminals to all members.
//!
//! The kernel carries the call out if this node has each member or its surrogate. Otherwise the daemon signals the members one
//! after the other. Parents are first, so that none sees the end of its child before it has the signal itself.

use super::newcomers::{Listed, send_to_member};
use super::{LAST_SIGNAL, Sent, Signals, number};
use dunlin_nest::Response;
use dunlin_nest::tasks::{Task, task};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::siginfo;
use dunlin_tasks::calls::{Call, fail};
use dunlin_tasks::processes::census;
use dunlin_tasks::surrogates::registry::HiddenKind;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// How often SIGKILL looks for members that were forked meanwhile.
const MAX_ROUNDS: usize = 16;

/// Asks a node for its members of a group, or for all its processes. Each comes with its parent.
#[derive(Debug, Serialize, Deserialize)]
struct ListGroup {
    group: Option<Pid>,
}

request!(ListGroup, "list-group", Vec<(Pid, Pid)>);

pub(super) fn serve(signals: &Arc<Signals>, handlers: &mut RequestHandlers) {
    handlers.add(signals, |signals, _, ListGroup { group }| {
        Ok(members_here(signals, group))
    });
}

/// Tells the maker of sentries about the members on other nodes, from now on.
pub(crate) fn start(signals: &Arc<Signals>) {
    let weak = Arc::downgrade(signals);
    let ask = move |group| weak.upgrade().map(|it| survey(&it, Some(group)));
    signals
        .tasks
        .surrogates
        .ask_for_members_by(move |group| ask(group).unwrap_or_default());
}

/// `target` is the call's first argument, which is 0 or less.
pub(super) fn answer(signals: &Signals, call: &Call, target: Pid) -> Option<Response> {
    const SI_USER: i32 = 0;
    let (sender, signal) = (call.sender().ok()?, call.number(1) as i32);
    let group = match target.0 {
        _ if !(0..=LAST_SIGNAL).contains(&signal) => return None,
        0 => Some(task(signals.tasks.nest.host_pid(sender.process).ok()??)?.group),
        -1 => None,
        other => Some(Pid(other.checked_neg()?)),
    };
    let (mut members, here) = (members_elsewhere(signals, group), tasks(signals, group));
    if members.keys().all(|pid| here.contains_key(pid)) {
        for surrogate in members.keys().filter(|_| signal != 0) {
            signals.senders.add(sender.process, *surrogate);
        }
        return None;
    }
    let info = siginfo::new(signal, SI_USER, sender.process.0, sender.who.uid, 0);
    let sent = Sent {
        info: Some(&info),
        ..Sent::bare(signal, sender.who)
    };
    // kill(-1) spares its caller, and is content with processes that it may not signal.
    let mut done = BTreeSet::from_iter(group.is_none().then_some(sender.process));
    let mut result = group.map_or(Ok(()), |_| Err(Errno::SRCH));
    for _ in 0..MAX_ROUNDS {
        members.extend(members_here(signals, group));
        members.retain(|pid, _| done.insert(*pid));
        let listed = group
            .filter(|_| ![0, number::KILL].contains(&signal))
            .map(|group| Listed {
                group,
                members: members.keys().copied().collect(),
            });
        let listed = listed.as_ref();
        for pid in parents_first(&members) {
            match send_to_member(signals, pid, Sent { listed, ..sent }) {
                Ok(()) => result = Ok(()),
                Err(failure) if failure.kind == FailureKind::Forbidden => result = result.or(Err(Errno::PERM)),
                Err(failure) if failure.kind == FailureKind::NoProcess => {}
                Err(failure) => tracing::warn!("signal {signal} to process {pid} is lost: {}", failure.message),
            }
        }
        // After another signal, a new member may be the work of a handler.
        if members.is_empty() || signal != number::KILL {
            break;
        }
        members = members_elsewhere(signals, group);
    }
    Some(result.map_or_else(fail, |()| Response::Value(0)))
}

/// Which surrogates have reported the last key of a terminal, by group and signal. Each reports each key once.
#[derive(Default)]
pub(super) struct KeyReports(Mutex<BTreeMap<(Pid, i32), KeyReport>>);

struct KeyReport {
    at: Instant,
    by: BTreeSet<Pid>,
    listing: Listing,
}

/// The members of a group with their parents, as they were before any surrogate has passed the signal on. First
/// come the tasks that the terminal has reached here, then the members elsewhere.
type Listing = Arc<OnceLock<(BTreeSet<Pid>, BTreeMap<Pid, Pid>)>>;

impl KeyReports {
    /// Also returns whether this is the first report of the key.
    fn add(&self, key: (Pid, i32), surrogate: Pid) -> (Listing, bool) {
        let mut all = lock(&self.0);
        all.retain(|of, it| it.at.elapsed() < ANSWER_WITHIN && !(*of == key && it.by.contains(&surrogate)));
        let report = all.entry(key).or_insert_with(|| KeyReport {
            at: Instant::now(),
            by: BTreeSet::new(),
            listing: Listing::default(),
        });
        report.by.insert(surrogate);
        (report.listing.clone(), report.by.len() == 1)
    }
}

/// A terminal has signalled the group of a surrogate. Returns who gets the signal by this report: the surrogate's process,
/// and with the first report also the members that the terminal has missed. `None` if the surrogate is gone.
pub(super) fn receivers_of_terminal(signals: &Signals, surrogate: Pid, signal: i32) -> Option<(Vec<Pid>, Listed)> {
    let group = task(signals.tasks.nest.host_pid(surrogate).ok()??)?.group;
    let (listing, is_first) = signals.key_reports.add((group, signal), surrogate);
    let (here, members) = listing.get_or_init(|| {
        let here = tasks(signals, Some(group)).into_keys().collect();
        (here, members_elsewhere(signals, Some(group)))
    });
    let mut receivers = vec![surrogate];
    if is_first {
        let passes_on = |pid: Pid| signal != number::HUP || follows_terminal(signals, pid);
        receivers.extend(
            parents_first(members)
                .into_iter()
                .filter(|pid| !(here.contains(pid) && passes_on(*pid))),
        );
    }
    let members = members.keys().chain(here).copied().collect();
    Some((receivers, Listed { group, members }))
}

/// Whether a surrogate passes on the hang-ups and changes of its terminal.
///
/// Away from its home, a process has a terminal only while it is there, and that the terminal is closed afterwards is no news.
/// But the end of its session's leader is.
pub(super) fn follows_terminal(signals: &Signals, surrogate: Pid) -> bool {
    let host_of = |pid| signals.tasks.nest.host_pid(pid).ok().flatten();
    let is_home = |pid| signals.modulus.home(pid) == Some(signals.tasks.peers.own());
    let has_ended_here = |leader: Pid| {
        signals.tasks.hidden.kind(leader).is_none()
            && (is_home(leader) || signals.tasks.residents.get(leader).is_some())
            && host_of(leader).is_none_or(|host| ProcDir::process(host).is_ending())
    };
    is_home(surrogate)
        || host_of(surrogate)
            .and_then(task)
            .is_some_and(|it| has_ended_here(it.session))
}

/// This node's tasks in a group, surrogates included.
fn tasks(signals: &Signals, group: Option<Pid>) -> BTreeMap<Pid, Task> {
    let all = census::all(&signals.tasks.nest)
        .into_iter()
        .filter(|(_, pid)| pid.0 > LAST_OWN_PID);
    let all = all.filter_map(|(host, pid)| Some((pid, task(host)?)));
    all.filter(|(_, task)| group.is_none_or(|group| group == task.group))
        .collect()
}

/// A blank counts, so that some node names a process at each step of its move.
fn members_here(signals: &Signals, group: Option<Pid>) -> Vec<(Pid, Pid)> {
    let all = tasks(signals, group).into_iter().map(|(pid, task)| (pid, task.parent));
    all.filter(|(pid, _)| matches!(signals.tasks.hidden.acts_as(*pid), None | Some(HiddenKind::Blank)))
        .collect()
}

/// Only the surrogates here tell of the members on a node that does not answer.
fn members_elsewhere(signals: &Signals, group: Option<Pid>) -> BTreeMap<Pid, Pid> {
    survey(signals, group).0
}

/// The same, and whether all nodes have answered.
fn survey(signals: &Signals, group: Option<Pid>) -> (BTreeMap<Pid, Pid>, bool) {
    let replies = signals.tasks.peers.ask_others(&ListGroup { group }, ANSWER_WITHIN);
    let (mut known, is_complete) = (BTreeMap::new(), replies.iter().all(|(_, reply)| reply.is_ok()));
    if !is_complete {
        let surrogates = tasks(signals, group)
            .into_iter()
            .filter(|(pid, _)| signals.tasks.hidden.is_surrogate(*pid));
        known.extend(surrogates.map(|(pid, task)| (pid, task.parent)));
    }
    known.extend(replies.into_iter().flat_map(|(_, reply)| reply.unwrap_or_default()));
    (known, is_complete)
}

fn parents_first(members: &BTreeMap<Pid, Pid>) -> Vec<Pid> {
    /// A peer may name a circle.
    const MAX_DEPTH: usize = 256;
    let mut all = Vec::from_iter(members.keys().copied());
    all.sort_by_cached_key(|pid| {
        std::iter::successors(Some(pid), |it| members.get(it))
            .take(MAX_DEPTH)
            .count()
    });
    all
}
