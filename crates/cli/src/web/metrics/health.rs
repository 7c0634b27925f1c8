//! The metrics for alerts: those of `dunlin status`, the quorum, the drains, the services and the volumes.

use crate::Target;
use crate::cluster::Cluster;
use crate::exit::{self, Failed};
use crate::listing::Program;
use dunlin_proto::control::{Absence, DrainState, HealthRow, HealthState, Reply, Request};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;

type Labels = Vec<(&'static str, String)>;

/// What the metrics need beside the state of the cluster.
pub struct Checks {
    pub rows: Vec<HealthRow>,
    /// The names of the members that vote.
    pub voters: Vec<String>,
}

impl Checks {
    pub fn ask(target: &Target) -> Result<Checks, Failed> {
        match (target.ask(&Request::Health)?, target.ask(&Request::Voting)?) {
            (Reply::Health(rows), Reply::Voting { voters, .. }) => Ok(Checks { rows, voters }),
            (Reply::Health(_), other) | (other, _) => Err(exit::unexpected(other)),
        }
    }
}

fn label(name: &'static str, value: &str) -> Labels {
    vec![(name, value.into())]
}

fn add<T: Into<i64>>(registry: &mut Registry, name: &str, help: &str, values: impl IntoIterator<Item = (Labels, T)>) {
    let gauges = Family::<Labels, Gauge>::default();
    for (labels, value) in values {
        gauges.get_or_create(&labels).set(value.into());
    }
    registry.register(name, help, gauges);
}

fn add_one(registry: &mut Registry, name: &str, help: &str, value: impl Into<i64>) {
    let gauge: Gauge = Gauge::default();
    gauge.set(value.into());
    registry.register(name, help, gauge);
}

pub(super) fn register(registry: &mut Registry, cluster: &Cluster, checks: &Checks) {
    register_status(registry, &checks.rows);
    register_quorum(registry, cluster, &checks.voters);
    register_drains(registry, cluster);
    register_services(registry, cluster);
    register_checkpoints(registry, cluster);
    let volumes = cluster
        .volumes
        .iter()
        .map(|volume| (label("path", &volume.path), volume));
    let current = volumes.clone().map(|(path, volume)| (path, volume.current));
    add(
        registry,
        "volume_copies",
        "Current copies of the volume on nodes that live",
        current,
    );
    let wanted = volumes.map(|(path, volume)| (path, volume.wanted));
    add(
        registry,
        "volume_copies_wanted",
        "2 for a mirror, and 1 for a plain volume",
        wanted,
    );
}

fn register_status(registry: &mut Registry, rows: &[HealthRow]) {
    let mut topics = BTreeMap::new();
    for row in rows {
        *topics.entry(&row.topic).or_insert(true) &= row.hint.is_none();
    }
    add_one(
        registry,
        "status_ok",
        "1 if `dunlin status` has no fault",
        topics.values().all(|is_ok| *is_ok),
    );
    let each = topics.into_iter().map(|(topic, is_ok)| (label("topic", topic), is_ok));
    add(
        registry,
        "check_ok",
        "1 if that topic of `dunlin status` has no fault",
        each,
    );
}

fn register_quorum(registry: &mut Registry, cluster: &Cluster, voters: &[String]) {
    let witnesses = cluster
        .absent
        .iter()
        .filter(|row| row.state == Absence::Witness)
        .map(|row| &row.name);
    let answering = cluster.nodes.iter().map(|row| &row.name).chain(witnesses);
    let answering = answering.filter(|name| voters.contains(name)).count();
    add_one(registry, "voters", "Members that vote", voters.len() as i64);
    add_one(registry, "voters_answering", "Voters that answer", answering as i64);
    add_one(
        registry,
        "quorum",
        "1 if a majority of the voters answers",
        2 * answering > voters.len(),
    );
}

fn register_drains(registry: &mut Registry, cluster: &Cluster) {
    let words = [
        DrainState::Draining(0),
        DrainState::Refused(Vec::new()),
        DrainState::Safe,
    ]
    .map(|state| state.word());
    let each = cluster.nodes.iter().flat_map(|row| {
        let present = row.drain.as_ref().map(DrainState::word);
        words.map(|word| {
            (
                [label("node", &row.name), label("state", word)].concat(),
                present == Some(word),
            )
        })
    });
    add(
        registry,
        "node_drain",
        "1 if the drain of the node is in that state",
        each,
    );
}

fn register_checkpoints(registry: &mut Registry, cluster: &Cluster) {
    let ages = cluster.programs.iter().filter_map(|program| {
        let word = program
            .about
            .name
            .clone()
            .or(program.pid().map(|pid| pid.to_string()))?;
        Some((
            label("program", &word),
            program.about.checkpoint_age_seconds?.cast_signed(),
        ))
    });
    add(
        registry,
        "checkpoint_age_seconds",
        "The age of the program's last checkpoint",
        ages,
    );
}

fn register_services(registry: &mut Registry, cluster: &Cluster) {
    let services = cluster.programs.iter().filter_map(|program| {
        program.about.restarts?;
        Some((label("service", program.about.name.as_deref()?), program))
    });
    let of_each = |value: fn(&Program) -> Option<bool>| {
        services
            .clone()
            .filter_map(move |(name, program)| Some((name, value(program)?)))
    };
    let is_up = |program: &Program| {
        Some(
            program
                .processes
                .iter()
                .any(|process| !matches!(process.state, 'F' | 'H')),
        )
    };
    add(
        registry,
        "service_up",
        "1 if the service runs, and is neither frozen nor asleep",
        of_each(is_up),
    );
    let is_healthy = |program: &Program| Some(program.about.health? != HealthState::Unhealthy);
    add(
        registry,
        "service_healthy",
        "0 if the service fails its health check",
        of_each(is_healthy),
    );
    let is_outdated = |program: &Program| Some(program.has_replaced_code());
    add(
        registry,
        "service_replaced_code",
        "1 if the service runs code that an update has replaced",
        of_each(is_outdated),
    );

    let restarts = Family::<Labels, Counter>::default();
    for (name, program) in services {
        restarts
            .get_or_create(&name)
            .inc_by(program.about.restarts.unwrap_or(0));
    }
    registry.register("service_restarts", "Starts of the service after its first", restarts);
}
