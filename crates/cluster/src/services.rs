//! Decides when and where a service starts again. See docs/design/services.md.
//!
//! The register names one instance and the node that starts it. Its *warden* is that node, or its heir. Only the warden
//! has the voters name the next instance, and only when this one is over. So no two run at once.

use crate::sleep;
use crate::succession::Succession;
use dunlin_proto::control::{ExitStatus, RunRow};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_proto::register::{Instance, Register, Restart, Service};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

/// The pause after the first early end. It doubles with each one.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// An instance that has run for so long has not ended early.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// So many nodes have the image of a service that fails over.
const IMAGE_COPIES: usize = 2;

/// What one node knows of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Testimony {
    /// The number of the node's table of members.
    pub table: u64,
    /// The run, if the node has started it or has had its first process. An instance of the same service that is there takes its
    /// place: a node may forget an end in a power cut, and start that instance again while the vote on the next one goes on.
    pub run: Option<RunRow>,
    /// Whether that process is there, or is arriving or leaving.
    pub has_it: bool,
}

/// What all living nodes together know of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fate {
    /// A node has it.
    Runs(RunRow),
    /// No node has heard of it.
    Unstarted,
    /// The same, and its node has failed to start it. Only the warden knows that.
    Unstartable,
    /// It has ended. Without an [end](RunRow::end), it was lost with its node.
    Over(RunRow),
}

/// What the warden does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing.
    Wait,
    /// It starts the instance, once it has been the present one for so long.
    Start(Duration),
    /// It has the instance replaced. `None` ends the service.
    Replace(Option<Service>),
}

/// The node that decides about a service.
pub fn warden(service: &Service, table: &Members) -> Slot {
    Succession::of(table).keeper(service.node)
}

/// Whether a node lives and takes programs in.
pub fn is_open(table: &Members, node: Slot) -> bool {
    table.is_living(node) && !table.register.drained.contains(&node)
}

/// `all` has an answer of each living node. `None` if one of them has another table than the warden.
pub fn fate(table: &Members, all: &[Testimony]) -> Option<Fate> {
    all.iter().all(|it| it.table == table.number).then_some(())?;
    if let Some(run) = all.iter().filter(|it| it.has_it).find_map(|it| it.run.clone()) {
        return Some(Fate::Runs(run));
    }
    let mut runs = all.iter().filter_map(|it| it.run.as_ref());
    let Some(mut run) = runs.next().cloned() else {
        return Some(Fate::Unstarted);
    };
    runs.for_each(|other| run.merge(other));
    Some(Fate::Over(run))
}

/// The decisions of the warden about these services of `table`. Each place counts for the later ones, so that they spread.
pub fn verdicts<'a>(table: &Members, all: impl IntoIterator<Item = (&'a Service, &'a Fate)>) -> Vec<Verdict> {
    let mut planned = Cow::Borrowed(table);
    let each = all.into_iter().map(|(service, fate)| {
        let verdict = verdict(service, &planned, fate);
        if let Verdict::Replace(next) = &verdict {
            replace(&mut planned.to_mut().register, service.instance, next.as_ref());
        }
        verdict
    });
    each.collect()
}

/// Gives an instance its successor, or ends its service.
pub(crate) fn replace(register: &mut Register, old: Instance, new: Option<&Service>) {
    match new {
        None => register.services.retain(|_, it| it.instance != old),
        Some(new) => {
            let same = register.services.values_mut().filter(|it| it.instance == old);
            same.for_each(|it| it.clone_from(new));
        }
    }
}

fn verdict(service: &Service, table: &Members, fate: &Fate) -> Verdict {
    let service = &*on_last_node(service, table, fate);
    match fate {
        Fate::Runs(_) => Verdict::Wait,
        _ if sleep::node_of_instance(&table.register, service.instance).is_some() => Verdict::Wait,
        Fate::Unstarted => match place(service, table) {
            Some(place) if place == (service.node, service.files) => Verdict::Start(pause(service.failures)),
            Some(_) => Verdict::Replace(Some(successor(service, table, service.failures))),
            None => Verdict::Wait,
        },
        Fate::Unstartable => Verdict::Replace(Some(on_next_node(service, table))),
        Fate::Over(run) => Verdict::Replace(match run.end.as_ref().filter(|_| !run.is_interrupted) {
            Some(end) if is_final(end.status, service.restart) => None,
            Some(end) if end.at_ms.saturating_sub(run.started_ms) < STABLE_AFTER.as_millis() as u64 => {
                Some(after_failure(service, table))
            }
            _ => Some(successor(service, table, 0)),
        }),
    }
}

/// Whether a service is over when it ends this way.
fn is_final(status: ExitStatus, restart: Restart) -> bool {
    /// Lost memory ends a process by the first, and a node that returns from the dead by the second.
    const SIGBUS: i32 = 7;
    const SIGKILL: i32 = 9;
    match (restart, status) {
        (Restart::Always, _) | (Restart::OnLoss, ExitStatus::Unknown) => false,
        (Restart::OnFailure, _) => status == ExitStatus::Code(0),
        (Restart::OnLoss, ExitStatus::Code(_)) => true,
        (Restart::OnLoss, ExitStatus::Signal { signal, .. }) => ![SIGBUS, SIGKILL].contains(&signal),
    }
}

/// A service that has moved starts again where it has ended, so that a crash does not undo the move.
fn on_last_node<'a>(service: &'a Service, table: &Members, fate: &Fate) -> Cow<'a, Service> {
    if let Fate::Over(RunRow { end: Some(end), .. }) = fate
        && let Some(last) = table
            .nodes
            .iter()
            .find(|it| it.name == end.node && is_open(table, it.slot))
    {
        return Cow::Owned(Service {
            node: last.slot,
            ..service.clone()
        });
    }
    Cow::Borrowed(service)
}

/// The successor of an instance that has ended early.
fn after_failure(service: &Service, table: &Members) -> Service {
    successor(service, table, service.failures.saturating_add(1))
}

/// The successor of an instance that could not be started. Its node may lack its program, or a controller for its limits. So
/// the nodes take turns, and the pause doubles once for each round.
fn on_next_node(service: &Service, table: &Members) -> Service {
    let mut next = after_failure(service, table);
    let open = open_nodes(table).filter(|_| service.is_portable);
    if let Some(node) = open.min_by_key(|it| (*it <= service.node, *it)) {
        (next.node, next.files) = (node, node);
        if node > service.node {
            next.failures = service.failures.max(1);
        }
    } else if is_open(table, next.files) {
        next.node = next.files;
    }
    next
}

/// The node that can start a service now, and the node of its file root. Of new nodes, that with the fewest services is taken.
pub fn place(service: &Service, table: &Members) -> Option<(Slot, Slot)> {
    let Service { node, files, .. } = *service;
    let own = [(node, files), (files, files)]
        .into_iter()
        .find(|(node, files)| is_open(table, *node) && is_open(table, *files));
    let others = open_nodes(table).filter(|_| service.is_portable);
    // A drained node still serves its files, and its drain names the services that use them.
    let from_afar = (is_open(table, node) && table.is_living(files)).then_some((node, files));
    own.or_else(|| {
        others
            .min_by_key(|it| (*it != node, services_on(table, *it)))
            .map(|node| (node, node))
    })
    .or(from_afar)
}

/// The next node that is to fetch the image of a service which fails over. `holders` take programs in, and have it.
pub fn spare_for(table: &Members, holders: &BTreeSet<Slot>, refusing: &BTreeSet<Slot>) -> Option<Slot> {
    let others = open_nodes(table).filter(|it| !holders.contains(it) && !refusing.contains(it));
    let best = others.min_by_key(|it| services_on(table, *it));
    best.filter(|_| holders.len() < IMAGE_COPIES)
}

/// Gives the successor of a dead node's service to a node that has its image, so that it starts without a fetch.
pub fn prefer_holder(next: &mut Service, table: &Members, holders: &BTreeSet<Slot>) {
    let ready = open_nodes(table).filter(|it| holders.contains(it));
    if let Some(node) = ready.min_by_key(|it| (*it != next.node, services_on(table, *it))) {
        (next.node, next.files) = (node, node);
    }
}

fn services_on(table: &Members, node: Slot) -> usize {
    table.register.services.values().filter(|it| it.node == node).count()
}

fn open_nodes(table: &Members) -> impl Iterator<Item = Slot> {
    table.nodes.iter().map(|it| it.slot).filter(|it| is_open(table, *it))
}

fn successor(service: &Service, table: &Members, failures: u32) -> Service {
    let (node, files) = place(service, table).unwrap_or((service.files, service.files));
    let instance = Instance {
        number: service.instance.number + 1,
        ..service.instance
    };
    Service {
        instance,
        node,
        files,
        failures,
        ..service.clone()
    }
}

fn pause(failures: u32) -> Duration {
    let doubled = failures.checked_sub(1).map(|more| FIRST_PAUSE * (1 << more.min(16)));
    doubled.unwrap_or_default().min(LONGEST_PAUSE)
}
