//! The figures of the cluster in the OpenMetrics text format, which Prometheus reads.

mod health;

pub use health::Checks;

use crate::cluster::Cluster;
use dunlin_proto::control::Absence;
use dunlin_proto::control::NodeRow;
use dunlin_proto::load::Balancing;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry, Unit};
use std::sync::atomic::AtomicU64;

/// The media type of the text.
pub const CONTENT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

const PAGE_BYTES: f64 = dunlin_sys::PAGE as f64;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OfNode {
    node: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OfLoan {
    node: String,
    lender: String,
}

type Gauges = Family<OfNode, Gauge<f64, AtomicU64>>;

/// One figure of each node: its name, its meaning and its value.
type Figure = (&'static str, &'static str, Option<Unit>, fn(&NodeRow) -> f64);

const FIGURES: [Figure; 8] = [
    ("node_cpus", "CPUs that programs can use", None, |row| {
        thousandths(row.cpus)
    }),
    ("node_cpus_used", "CPUs in use in the last second", None, |row| {
        thousandths(row.cpu.used)
    }),
    (
        "node_cpus_wanted",
        "CPUs that programs would use if none had to wait",
        None,
        |row| thousandths(row.cpu.wanted),
    ),
    (
        "node_cpu_waiting",
        "Share of the last second in which a program waited for a CPU",
        None,
        |row| thousandths(row.cpu.waiting),
    ),
    (
        "node_memory",
        "Memory that programs can use",
        Some(Unit::Bytes),
        |row| row.memory_bytes as f64,
    ),
    (
        "node_memory_available",
        "Memory that programs can still get",
        Some(Unit::Bytes),
        |row| row.available_bytes as f64,
    ),
    ("node_processes", "Processes that run there", None, |row| {
        f64::from(row.processes)
    }),
    ("node_drained", "1 if the node takes no programs in", None, |row| {
        f64::from(u8::from(row.is_drained))
    }),
];

/// They begin at 0 with each daemon.
const COUNTS: [Figure; 3] = [
    ("node_moves", "Moves away from the node", None, |row| {
        row.counts.moves as f64
    }),
    (
        "node_freeze",
        "Time for which those moves have stopped programs",
        Some(Unit::Seconds),
        |row| row.counts.freeze_us as f64 / 1e6,
    ),
    (
        "node_losses",
        "Processes that the node has seen end because a node died",
        None,
        |row| row.counts.losses as f64,
    ),
];

/// Formats the state of the cluster. Figures of nodes that do not answer are left out, and their `node_up` is 0.
pub fn text(cluster: &Cluster, checks: &Checks) -> String {
    let mut registry = Registry::with_prefix("dunlin");
    for (name, help, unit, value) in FIGURES {
        let gauges = Gauges::default();
        for row in &cluster.nodes {
            gauges.get_or_create(&of(&row.name)).set(value(row));
        }
        register(&mut registry, name, help, unit, gauges);
    }
    for (name, help, unit, value) in COUNTS {
        let counters = Family::<OfNode, Counter<f64, AtomicU64>>::default();
        for row in &cluster.nodes {
            counters.get_or_create(&of(&row.name)).inc_by(value(row));
        }
        register(&mut registry, name, help, unit, counters);
    }
    let up = Gauges::default();
    for name in &cluster.silent {
        up.get_or_create(&of(name)).set(0.0);
    }
    for row in &cluster.absent {
        up.get_or_create(&of(&row.name))
            .set(f64::from(u8::from(row.state == Absence::Witness)));
    }
    for row in &cluster.nodes {
        up.get_or_create(&of(&row.name)).set(1.0);
    }
    register(&mut registry, "node_up", "1 if the node answers", None, up);
    let following = Gauges::default();
    for row in &cluster.nodes {
        let left = cluster
            .processes
            .iter()
            .filter_map(|it| crate::lent::following(it).remove(&*row.name));
        let bytes = left.sum::<u64>() as f64 * PAGE_BYTES;
        following.get_or_create(&of(&row.name)).set(bytes);
    }
    let help = "Memory on the node that still follows programs to other nodes";
    register(
        &mut registry,
        "node_memory_following",
        help,
        Some(Unit::Bytes),
        following,
    );
    register_loans(&mut registry, cluster);
    health::register(&mut registry, cluster, checks);
    let balancing: Gauge = Gauge::default();
    balancing.set(i64::from(cluster.balancing == Balancing::On));
    registry.register("balancing", "1 if nodes send programs away by themselves", balancing);
    let mut text = String::new();
    encode(&mut text, &registry).expect("strings grow");
    text
}

/// A cluster in which no program borrows has no such lines.
fn register_loans(registry: &mut Registry, cluster: &Cluster) {
    let (lent, faults) = (Family::<OfLoan, Gauge<f64, AtomicU64>>::default(), Gauges::default());
    let borrowers = Vec::from_iter(
        cluster
            .processes
            .iter()
            .filter_map(|it| Some((&it.node, it.lent.as_ref()?))),
    );
    for (node, its) in &borrowers {
        faults
            .get_or_create(&OfNode { node: (*node).clone() })
            .inc_by(its.faults as f64);
        for (lender, pages) in &its.holders {
            let (node, lender) = ((*node).clone(), lender.clone());
            lent.get_or_create(&OfLoan { node, lender })
                .inc_by(*pages as f64 * PAGE_BYTES);
        }
    }
    if !borrowers.is_empty() {
        let help = "Memory of the node's programs that the lender holds";
        register(registry, "node_memory_borrowed", help, Some(Unit::Bytes), lent);
        let help = "Pages for which the node's present borrowers have waited";
        register(registry, "node_borrower_faults", help, None, faults);
    }
}

fn register(registry: &mut Registry, name: &str, help: &str, unit: Option<Unit>, metric: impl Metric) {
    match unit {
        Some(unit) => registry.register_with_unit(name, help, unit, metric),
        None => registry.register(name, help, metric),
    }
}

fn of(node: &str) -> OfNode {
    OfNode { node: node.into() }
}

fn thousandths(value: u32) -> f64 {
    f64::from(value) / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::control::AbsentRow;
    use dunlin_proto::load::{Counts, CpuLoad};

    #[test]
    fn each_node_has_its_figures() {
        let node = NodeRow {
            name: "n1".into(),
            cpus: 2000,
            cpu: CpuLoad {
                used: 500,
                ..CpuLoad::default()
            },
            memory_bytes: 1 << 30,
            available_bytes: 1 << 20,
            processes: 3,
            is_drained: true,
            drain: Some(dunlin_proto::control::DrainState::Refused(Vec::new())),
            counts: Counts {
                moves: 2,
                freeze_us: 1500,
                losses: 1,
            },
        };
        let copies = |path: &str, current| crate::volumes::Copies {
            path: path.into(),
            current,
            wanted: 2,
        };
        let cluster = Cluster {
            nodes: vec![node],
            processes: Vec::new(),
            programs: Vec::new(),
            silent: vec!["n2".into()],
            absent: vec![AbsentRow {
                name: "n3".into(),
                state: Absence::Dead,
                is_drained: false,
            }],
            balancing: Balancing::On,
            volumes: vec![copies("/srv/db", 1), copies("/a\"\\\n", 2)],
        };
        let checks = Checks {
            rows: Vec::new(),
            voters: ["n1", "n2", "n3"].map(String::from).into(),
        };
        let text = text(&cluster, &checks);
        for line in [
            "dunlin_node_cpus_used{node=\"n1\"} 0.5",
            "dunlin_node_memory_bytes{node=\"n1\"} 1073741824.0",
            "dunlin_node_up{node=\"n2\"} 0.0",
            "dunlin_node_up{node=\"n3\"} 0.0",
            "dunlin_node_moves_total{node=\"n1\"} 2.0",
            "dunlin_node_freeze_seconds_total{node=\"n1\"} 0.0015",
            "dunlin_node_losses_total{node=\"n1\"} 1.0",
            "dunlin_balancing 1",
            "dunlin_node_drain{node=\"n1\",state=\"refused\"} 1",
            "dunlin_node_drain{node=\"n1\",state=\"safe\"} 0",
            "dunlin_quorum 0",
            "dunlin_volume_copies{path=\"/srv/db\"} 1",
            r#"dunlin_volume_copies{path="/a\"\\\n"} 2"#,
            "# EOF",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in:\n{text}");
        }
    }
}
