//! Makes [`Obstacle`]s, the reasons why a process cannot move. `move` and `can-move` report the same ones.

use crate::hint::Hint;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use std::fmt::Display;

/// For processes that use one mapped file.
pub const SHARE_BY_VOLUME: Hint = Hint::TreeOr(
    "move both (--tree)",
    "start them with its directory as a volume (--volume), so that they move together",
);
/// For a process that needs the plain directory of a volume.
pub const MOVE_WITH_VOLUME: &str = "move the program that has the volume (--volume), which takes its users along";

/// An obstacle that travels within an [`std::io::Error`], because its finder does not know the process.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {why}; hint: {hint}")]
pub(crate) struct FileObstacle {
    pub path: String,
    pub why: &'static str,
    pub hint: &'static str,
}

/// An obstacle about any object of the process.
pub fn obstacle(pid: Pid, kind: &str, object: impl Display, why: impl Into<String>, hint: impl Into<Hint>) -> Obstacle {
    let (hint, tree_hint) = hint.into().into_texts();
    Obstacle {
        pid,
        kind: kind.into(),
        object: object.to_string(),
        why: why.into(),
        hint,
        tree_hint,
        is_passing: false,
    }
}

/// Marks an obstacle as temporary: the next attempt may not find it.
pub fn passing(obstacle: Obstacle) -> Obstacle {
    Obstacle {
        is_passing: true,
        ..obstacle
    }
}

/// An obstacle about a descriptor. `what` is the target of its link in /proc. A negative number stands for none.
pub fn descriptor(pid: Pid, number: i32, what: impl Display, why: &str, hint: impl Into<Hint>) -> Obstacle {
    match number {
        0.. => obstacle(pid, "descriptor", format_args!("fd {number} ({what})"), why, hint),
        _ => obstacle(pid, "descriptor", what, why, hint),
    }
}

/// An obstacle about a mapping. `what` is its name in /proc.
pub fn mapping(pid: Pid, range: (u64, u64), what: &[u8], why: impl Into<String>, hint: impl Into<Hint>) -> Obstacle {
    let what = String::from_utf8_lossy(what);
    obstacle(
        pid,
        "mapping",
        format_args!("mapping {:x}-{:x} {what}", range.0, range.1),
        why,
        hint,
    )
}

/// All obstacles in one line, for a log or an error.
pub fn summary(obstacles: &[Obstacle]) -> String {
    let each: Vec<String> = obstacles.iter().map(|o| format!("{}: {}", o.object, o.why)).collect();
    each.join("; ")
}
