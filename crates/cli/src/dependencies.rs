//! Tells on which other nodes a process depends, and for what, for `dunlin ps` and `dunlin can-move`.

use crate::text::plain;
use dunlin_proto::control::ProcessRow;
use dunlin_proto::ids::Pid;
use std::collections::{BTreeMap, BTreeSet};

/// The names of nodes, each with the words for what it is needed. docs/reference/monitoring.md lists the words.
pub type Dependencies<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// The dependencies of each row. Its node has reported some, and the others follow from the rows. So they tell nothing
/// of processes that the caller does not see.
pub fn of_each(rows: &[ProcessRow]) -> Vec<Dependencies<'_>> {
    let mut nodes = BTreeMap::new();
    let mut children = BTreeMap::<Pid, BTreeSet<&str>>::new();
    let mut sharers = BTreeMap::<&str, BTreeSet<&str>>::new();
    for row in rows {
        nodes.insert(row.pid, &*row.node);
        children.entry(row.ppid).or_default().insert(&row.node);
        for segment in &row.segments {
            sharers.entry(&segment.id).or_default().insert(&row.node);
        }
    }
    let mut each = Vec::new();
    for row in rows {
        let mut needs = vec![(&*row.home, "home")];
        needs.extend(row.pages_elsewhere.keys().map(|node| (&**node, "memory")));
        needs.extend(nodes.get(&row.ppid).map(|node| (*node, "parent")));
        needs.extend(
            children
                .get(&row.pid)
                .into_iter()
                .flatten()
                .map(|node| (*node, "children")),
        );
        for segment in &row.segments {
            needs.extend(sharers[&*segment.id].iter().map(|node| (*node, "shared-memory")));
        }
        for (node, words) in &row.depends_on {
            needs.extend(words.iter().map(|word| (&**node, &**word)));
        }
        let mut all = Dependencies::new();
        for (node, word) in needs.into_iter().filter(|(node, _)| *node != row.node) {
            all.entry(node).or_default().insert(word);
        }
        each.push(all);
    }
    each
}

/// The dependencies of a process. With `tree`, those of its descendants on the same node are included.
pub fn of_move(rows: &[ProcessRow], pid: Pid, tree: bool) -> Option<Dependencies<'_>> {
    let root = rows.iter().find(|row| row.pid == pid)?;
    let (mut party, mut next) = (BTreeSet::from([pid]), vec![pid]);
    while let Some(parent) = next.pop().filter(|_| tree) {
        let children = rows.iter().filter(|row| row.ppid == parent && row.node == root.node);
        next.extend(children.map(|row| row.pid).filter(|child| party.insert(*child)));
    }
    let mut all = Dependencies::new();
    for (_, own) in rows
        .iter()
        .zip(of_each(rows))
        .filter(|(row, _)| party.contains(&row.pid))
    {
        for (node, words) in own {
            all.entry(node).or_default().extend(words);
        }
    }
    Some(all)
}

/// Such as `n1 (home, streams), n3 (queues)`.
pub fn in_words(all: &Dependencies<'_>) -> String {
    let mut parts = Vec::new();
    for (node, words) in all {
        parts.push(format!("{node} ({})", Vec::from_iter(words.iter().copied()).join(", ")));
    }
    plain(&parts.join(", "))
}

/// A line for all processes with the same dependencies. Those for which HOME and ELSEWHERE say everything get none.
pub fn lines(rows: &[ProcessRow]) -> Vec<String> {
    let mut groups = BTreeMap::<String, Vec<String>>::new();
    for (row, all) in rows.iter().zip(of_each(rows)) {
        if all.values().flatten().any(|word| !["home", "memory"].contains(word)) {
            groups.entry(in_words(&all)).or_default().push(row.pid.to_string());
        }
    }
    let line = |(nodes, pids): (String, Vec<String>)| match &pids[..] {
        [pid] => format!("process {pid} depends on {nodes}"),
        _ => format!("processes {} depend on {nodes}", pids.join(" ")),
    };
    groups.into_iter().map(line).collect()
}
