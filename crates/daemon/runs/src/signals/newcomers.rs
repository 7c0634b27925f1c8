//! Finds the processes that a group has gained between the listing of its members and their signal.
//!
//! A newcomer gets the signal together with the listed member from which it stems. Init knows that member even if the
//! newcomer's parent has ended.

use super::{Sent, Signals, WAITS_AT_MOST, send};
use dunlin_nest::tasks::{children_of, descendants_of, task};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect::is_leader;
use dunlin_sys::procfs::ProcDir;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The members that the sender of a signal to their group knows, and signals itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Listed {
    pub group: Pid,
    pub members: BTreeSet<Pid>,
}

/// Asks a node for the newcomers of a member that has ended.
#[derive(Debug, Serialize, Deserialize)]
struct ListNewcomers {
    member: Pid,
    listed: Listed,
}

request!(ListNewcomers, "list-newcomers", Vec<Pid>);

pub(super) fn serve(signals: &Arc<Signals>, handlers: &mut RequestHandlers) {
    handlers.add(signals, |signals, _, ListNewcomers { member, listed }| {
        Ok(listed.newcomers(signals, member))
    });
}

impl Listed {
    /// The newcomers here that stem from a member. Ask just before it gets the signal, because a later child may be the
    /// work of its handler.
    pub(super) fn newcomers(&self, signals: &Signals, member: Pid) -> Vec<Pid> {
        let nest = &signals.tasks.nest;
        let with_host = |pid: Pid| Some((pid, nest.host_pid(pid).ok()??));
        let is_new = |&(pid, host): &(Pid, i32)| {
            !self.members.contains(&pid)
                && signals.tasks.hidden.kind(pid).is_none()
                && is_leader(host)
                && task(host).is_some_and(|it| it.group == self.group)
        };
        let host = with_host(member).map(|it| it.1);
        let threads = host.and_then(|host| ProcDir::process(host).threads().ok());
        let makers = threads
            .into_iter()
            .flatten()
            .filter_map(|thread| Some(Pid(*ProcDir::process(thread).status().ok()?.ns_pids.get(1)?)));
        let made = nest.offspring(makers.chain([member]).collect(), self.members.clone());
        // Init remembers only the newest forks.
        let children = host.into_iter().flat_map(children_of).filter(is_new);
        let families = children.flat_map(|child| std::iter::once(child).chain(descendants_of(child.1)));
        let mut seen = BTreeSet::new();
        let all = families.chain(made.into_iter().flatten().filter_map(with_host));
        all.filter(|it| seen.insert(it.0) && is_new(it))
            .map(|it| it.0)
            .collect()
    }
}

/// Like [`send`], but the newcomers of a member get the signal even if that has ended.
pub(super) fn send_to_member(signals: &Signals, member: Pid, sent: Sent<'_>) -> Result<(), Failure> {
    let mut result = send(signals, member, sent);
    let has_ended = result.as_ref().is_err_and(|it| it.kind == FailureKind::NoProcess);
    let Some(listed) = sent.listed.filter(|_| has_ended).cloned() else {
        return result;
    };
    let mut all = BTreeSet::from_iter(listed.newcomers(signals, member));
    let replies = signals
        .tasks
        .peers
        .ask_others(&ListNewcomers { member, listed }, WAITS_AT_MOST);
    all.extend(replies.into_iter().flat_map(|(_, reply)| reply.unwrap_or_default()));
    for newcomer in all {
        result = send(signals, newcomer, Sent { listed: None, ..sent }).or(result);
    }
    result
}
