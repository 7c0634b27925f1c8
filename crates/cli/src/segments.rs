//! Describes the memory that processes on several nodes share, for `dunlin ps` and `dunlin top`.

use dunlin_proto::control::{ProcessRow, SegmentRow};
use dunlin_proto::ids::Pid;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// How many processes of a node are named.
const MAX_NAMED: usize = 3;

/// A segment, put together from what its nodes report.
pub struct Spread<'a> {
    /// What one of the nodes reports.
    pub segment: &'a SegmentRow,
    nodes: BTreeMap<&'a str, Vec<Pid>>,
    pages_per_second: u64,
    /// How often each contended page has changed nodes in a second, by its offset.
    contended: BTreeMap<u64, u64>,
}

/// The segments that processes on several nodes use, the busiest first.
pub fn spread(rows: &[ProcessRow]) -> Vec<Spread<'_>> {
    let mut all = BTreeMap::new();
    for row in rows {
        for segment in &row.segments {
            let new = || Spread {
                segment,
                nodes: BTreeMap::new(),
                pages_per_second: 0,
                contended: BTreeMap::new(),
            };
            let one = all.entry(&segment.id).or_insert_with(new);
            let pids = one.nodes.entry(&row.node).or_default();
            // All processes of a node report the traffic of that node.
            if pids.is_empty() {
                one.pages_per_second += u64::from(segment.traffic.pages_per_second);
                for (offset, times) in &segment.traffic.contended {
                    *one.contended.entry(*offset).or_default() += u64::from(*times);
                }
            }
            pids.push(row.pid);
            pids.sort_unstable();
        }
    }
    let mut all: Vec<_> = all.into_values().filter(|one| one.nodes.len() > 1).collect();
    all.sort_by_key(|one| Reverse(one.pages_per_second));
    all
}

impl Spread<'_> {
    /// The processes by node.
    pub fn sharers(&self) -> String {
        let of_node = |(node, pids): (&&str, &Vec<Pid>)| {
            let named = pids.iter().take(MAX_NAMED).map(Pid::to_string);
            let more = (pids.len() > MAX_NAMED).then(|| format!("+{}", pids.len() - MAX_NAMED));
            format!("{} on {node}", named.chain(more).collect::<Vec<_>>().join(" "))
        };
        self.nodes.iter().map(of_node).collect::<Vec<_>>().join(", ")
    }

    /// The pages that cross the network. `None` if there are none.
    pub fn traffic(&self) -> Option<String> {
        let mut contended: Vec<_> = self.contended.iter().collect();
        contended.sort_by_key(|(_, times)| Reverse(**times));
        let named: Vec<_> = contended
            .iter()
            .take(MAX_NAMED)
            .map(|(offset, times)| format!("{offset:#x} ({times}/s)"))
            .collect();
        match (self.pages_per_second, named.is_empty()) {
            (0, _) => None,
            (pages, true) => Some(format!("{pages} pages/s")),
            (pages, false) => Some(format!("{pages} pages/s; fought over: {}", named.join(", "))),
        }
    }
}
