//! Fits the hints of obstacles to the request. Those who find an obstacle do not know what the user has asked for.

use dunlin_proto::control::Obstacle;

const TREE: &str = "--tree";
/// If a whole tree moves, the other process is outside of it.
const LARGER_TREE: &str = "move an ancestor of all the processes concerned";

/// Replaces the advice to move the tree, if the user has asked for that already.
pub(super) fn fit(mut obstacles: Vec<Obstacle>, is_tree: bool) -> Vec<Obstacle> {
    for obstacle in obstacles.iter_mut().filter(|o| is_tree && o.hint.contains(TREE)) {
        obstacle.hint = for_tree(&obstacle.hint);
    }
    obstacles
}

fn for_tree(hint: &str) -> String {
    let choices = hint.split(", or ").flat_map(|choice| choice.split("; otherwise "));
    let fitted = choices.map(|choice| match choice.starts_with("move ") && choice.contains(TREE) {
        true => LARGER_TREE.to_owned(),
        false => choice.replace(" (--tree)", ""),
    });
    fitted.collect::<Vec<_>>().join(", or ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_gets_no_advice_to_move_the_tree() {
        assert_eq!(
            for_tree("move the tree (--tree), or close the descriptor"),
            format!("{LARGER_TREE}, or close the descriptor")
        );
        assert_eq!(
            for_tree("use a socketpair(2) inside a tree that moves as a whole (--tree), or TCP"),
            "use a socketpair(2) inside a tree that moves as a whole, or TCP"
        );
    }
}
