//! What has changed from one table of members to the next.

use super::What;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, Members};

/// The changes that a vote has made. None if this node has missed a vote in between: then other nodes have recorded them.
pub(super) fn changes(before: &Members, now: &Members) -> Vec<What> {
    if now.number != before.number + 1 {
        return Vec::new();
    }
    let find = |table: &Members, slot: Slot| table.nodes.iter().find(|node| node.slot == slot).cloned();
    let change = |node: &ClusterNode| {
        let name = node.name.clone();
        match find(before, node.slot).map(|old| old.is_away) {
            None => Some(What::Joined(name)),
            Some(false) if now.register.off.contains(&node.slot) => Some(What::Off(name)),
            Some(false) if node.is_away && before.register.drained.contains(&node.slot) => {
                Some(What::DrainedDead(name))
            }
            Some(false) if node.is_away => Some(What::Dead(name)),
            Some(true) if !node.is_away => Some(What::Admitted(name)),
            Some(_) => None,
        }
    };
    let gone = before.nodes.iter().filter(|node| find(now, node.slot).is_none());
    let gone = gone.map(|node| What::Removed(node.name.clone()));
    gone.chain(now.nodes.iter().filter_map(change)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::tests::table;

    #[test]
    fn each_change_of_the_members_is_an_event() {
        let before = table(7, &[1, 2, 3, 4], &[3]);
        let kinds = |number| -> Vec<String> {
            let changes = changes(&before, &table(number, &[1, 2, 3, 5], &[2, 5]));
            changes
                .iter()
                .map(|what| format!("{} {}", what.facts().kind, what.facts().about.unwrap()))
                .collect()
        };
        assert_eq!(kinds(8), ["removed n4", "dead n2", "admitted n3", "joined n5"]);
        assert!(kinds(9).is_empty());
    }

    #[test]
    fn nothing_is_called_lost_with_a_drained_node() {
        let mut before = table(7, &[1, 2, 3], &[]);
        before.register.drained.insert(Slot(2));
        let changes = changes(&before, &table(8, &[1, 2, 3], &[2, 3]));
        let told = Vec::from_iter(
            changes
                .iter()
                .map(|it| (it.facts().kind, it.to_string().contains("lost"))),
        );
        assert_eq!(told, [("dead", false), ("dead", true)]);
    }
}
