//! Tells lent pages from those that follow a move, for `ps`, `top`, `why` and the metrics.

use crate::text::{bytes, plain};
use dunlin_proto::control::ProcessRow;
use dunlin_sys::PAGE;
use std::collections::BTreeMap;

/// The pages that each node still has to send after a move.
pub fn following(row: &ProcessRow) -> BTreeMap<&str, u64> {
    let lent = |node| row.lent.as_ref().and_then(|it| it.holders.get(node)).unwrap_or(&0);
    let all = row.pages_elsewhere.iter();
    all.map(|(node, pages)| (node.as_str(), pages.saturating_sub(*lent(node))))
        .filter(|it| it.1 > 0)
        .collect()
}

/// A line for each process that borrows memory.
pub fn lines<'a>(rows: impl IntoIterator<Item = &'a ProcessRow>) -> Vec<String> {
    let line = |row: &ProcessRow| {
        let lent = row.lent.as_ref()?;
        let holders = Vec::from_iter(lent.holders.keys().map(String::as_str)).join(", ");
        let (pid, node, size, faults) = (row.pid, &row.node, bytes(lent.pages * PAGE), lent.faults);
        Some(plain(&format!(
            "process {pid} on {node} borrows {size} from {holders} ({faults} page faults)"
        )))
    };
    rows.into_iter().filter_map(line).collect()
}

/// Whether a node borrows or lends memory for a process.
pub fn involves(row: &ProcessRow, node: &str) -> bool {
    row.node == node || row.lent.as_ref().is_some_and(|it| it.holders.contains_key(node))
}
