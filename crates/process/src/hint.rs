//! [`Hint`], the advice of an obstacle. Its finder does not know whether the user has asked to move a tree already.

use dunlin_proto::control::Obstacle;

/// If a whole tree moves, the other process is outside of it.
const LARGER_TREE: &str = "move an ancestor of all the processes concerned";

/// What the user can do about an obstacle.
#[derive(Debug, Clone)]
pub enum Hint {
    /// A text, and another for the move of a tree if the first does not fit that.
    Texts(String, Option<String>),
    /// The advice to use `--tree`.
    Tree(&'static str),
    /// That advice, and a second choice.
    TreeOr(&'static str, &'static str),
    /// A first choice, and that advice.
    OrTree(&'static str, &'static str),
}

impl Hint {
    /// The hint of an obstacle, for another one.
    pub fn of(obstacle: &Obstacle) -> Hint {
        Hint::Texts(obstacle.hint.clone(), obstacle.tree_hint.clone())
    }

    /// [`Obstacle::hint`] and [`Obstacle::tree_hint`].
    pub(crate) fn into_texts(self) -> (String, Option<String>) {
        let either = |first: &str, second: &str| format!("{first}, or {second}");
        match self {
            Hint::Texts(text, for_tree) => (text, for_tree),
            Hint::Tree(tree) => (tree.into(), Some(LARGER_TREE.into())),
            Hint::TreeOr(tree, other) => (either(tree, other), Some(either(LARGER_TREE, other))),
            Hint::OrTree(other, tree) => (either(other, tree), Some(either(other, LARGER_TREE))),
        }
    }
}

impl<T: Into<String>> From<T> for Hint {
    fn from(text: T) -> Hint {
        Hint::Texts(text.into(), None)
    }
}

/// Leaves each obstacle the one hint that fits the request.
pub fn fit(mut obstacles: Vec<Obstacle>, is_tree: bool) -> Vec<Obstacle> {
    for obstacle in &mut obstacles {
        if let Some(hint) = obstacle.tree_hint.take().filter(|_| is_tree) {
            obstacle.hint = hint;
        }
    }
    obstacles
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::obstacle::obstacle;
    use dunlin_proto::ids::Pid;

    #[test]
    fn a_tree_gets_no_advice_to_move_the_tree() {
        let told = |hint: &Hint, is_tree| {
            let found = obstacle(Pid(2), "file", "/a", "it is shared", hint.clone());
            fit(vec![found], is_tree).remove(0).hint
        };
        let hint = Hint::TreeOr("move both (--tree)", "close it");
        assert_eq!(told(&hint, false), "move both (--tree), or close it");
        assert_eq!(told(&hint, true), format!("{LARGER_TREE}, or close it"));
        assert_eq!(told(&"move /a--tree away".into(), true), "move /a--tree away");
    }
}
