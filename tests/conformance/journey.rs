//! Moves one program around the lab and checks what its header promises.

use super::output::Checked;
use super::program::{Expectation, Program};
use crate::support::Workshop;
use dunlin_lab::Lab;
use dunlin_lab::harness::{NotMoved, request};
use dunlin_proto::control::{MoveMode, MoveRequest, Obstacle, Reply, Request};
use dunlin_proto::ids::Pid;
use std::path::Path;

/// The nodes that a program moves to, with home last.
const LEGS: [&str; 3] = ["n2", "n3", "n1"];

/// How much each program travels. `DUNLIN_JOURNEYS` sets it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Extent {
    /// One move, for `scripts/test` without arguments.
    Short,
    /// Around the lab in the plain way, and one move in each other way that makes a difference for the program.
    Usual,
    /// Around the lab in every way, for `scripts/soak`.
    All,
    /// Only to sleep and back, for `scripts/soak`.
    Sleep,
}

impl Extent {
    pub fn asked() -> Extent {
        match std::env::var("DUNLIN_JOURNEYS").as_deref() {
            Ok("short") => Extent::Short,
            Ok("all") => Extent::All,
            Ok("sleep") => Extent::Sleep,
            Ok(other) => panic!("DUNLIN_JOURNEYS is {other:?}; hint: set it to short, all or sleep, or not at all"),
            Err(_) => Extent::Usual,
        }
    }

    /// How often a program is [looked at](look) before its journey. `DUNLIN_LOOKS` sets that too.
    fn looks(self, way: Way) -> usize {
        match (std::env::var("DUNLIN_LOOKS"), self, way) {
            (Ok(count), ..) => count.parse().expect("DUNLIN_LOOKS is a number"),
            (_, Extent::All, _) => 8,
            (_, Extent::Usual, Way::Plain) => 2,
            (_, Extent::Short | Extent::Usual | Extent::Sleep, _) => 0,
        }
    }

    fn legs(self, way: Way) -> &'static [&'static str] {
        match (self, way) {
            (Extent::All, _) | (Extent::Usual, Way::Plain) => &LEGS,
            (Extent::Short | Extent::Usual | Extent::Sleep, _) => &LEGS[..1],
        }
    }
}

/// How a program is started and moved. Each program makes all journeys that its header allows.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Way {
    /// As root, alone, in demand mode.
    Plain,
    /// As an ordinary user, alone, with memory sent ahead.
    UserPrecopy,
    /// As an ordinary user, together with all descendants.
    UserTree,
}

impl Way {
    pub const ALL: [Way; 3] = [Way::Plain, Way::UserPrecopy, Way::UserTree];

    /// Whether a program can make this journey.
    pub fn suits(self, program: &Program) -> bool {
        match self {
            Way::Plain => true,
            _ if Extent::asked() == Extent::Short => false,
            Way::UserPrecopy => true,
            // A sleep takes the tree in any way.
            Way::UserTree if Extent::asked() == Extent::Sleep => false,
            // If the program needs its tree, the other two journeys move the tree already.
            Way::UserTree if program.only_as_tree || program.only_alone => false,
            // A tree of one process moves much as the process alone. `scripts/soak` makes that journey, too.
            Way::UserTree => program.may_have_children || Extent::asked() == Extent::All,
        }
    }

    fn command(self, program: &Program, path: String) -> Vec<String> {
        let interpreter = program.name.ends_with(".py").then(|| "/usr/bin/python3".to_owned());
        let user = ["setpriv", "--reuid=1234", "--regid=1234", "--clear-groups"].map(str::to_owned);
        let as_user = self != Way::Plain && !program.only_root;
        let user = user.into_iter().filter(|_| as_user);
        user.chain(interpreter).chain([path]).collect()
    }

    fn request(self, program: &Program, checked: &Checked, to: &str) -> MoveRequest {
        MoveRequest {
            tree: program.only_as_tree || self == Way::UserTree,
            mode: if self == Way::UserPrecopy {
                MoveMode::Precopy
            } else {
                MoveMode::Demand
            },
            ..request(checked.pid, to)
        }
    }
}

/// The result of a journey without a failure.
#[derive(Debug, PartialEq)]
pub enum Outcome {
    Conforms,
    /// This machine does not support the state that the program needs.
    Absent(String),
}

/// Starts a program on n1 for a journey.
pub fn start<'a>(lab: &'a Lab, workshop: &Workshop, program: &Program, way: Way) -> Checked<'a> {
    let path = workshop.path("programs").join(program.name.trim_end_matches(".c"));
    let argv = way.command(program, path.to_str().expect("a plain path").to_owned());
    let directory = format!("{}.{way:?}", program.name.replace('/', "."));
    let cwd = match way == Way::UserPrecopy && !program.only_own || program.only_shared {
        true => workshop.path(&directory),
        false => Path::new("/var/tmp").join(directory),
    };
    Checked::start(lab, workshop, cwd, &argv)
}

/// Makes one journey. The error tells what was wrong and where.
pub fn make(lab: &Lab, workshop: &Workshop, program: &Program, way: Way) -> Result<Outcome, String> {
    let mut checked = start(lab, workshop, program, way);
    if let Err(why) = checked.says_ok(2) {
        return match checked.absent() {
            Some(what) if program.needs.is_some() => Ok(Outcome::Absent(what.to_owned())),
            _ => Err(format!("before any move: {why}")),
        };
    }
    for turn in 0..Extent::asked().looks(way) {
        look(lab, checked.pid, turn)?;
    }
    checked
        .catch_up()
        .map_err(|why| format!("while it was looked at: {why}"))?;
    match &program.expect {
        _ if Extent::asked() == Extent::Sleep => super::sleep::sleeps(lab, program, &mut checked)?,
        Expectation::Moves | Expectation::StartsAnew | Expectation::Forbidden => {
            for to in Extent::asked().legs(way) {
                moves(lab, program, way, to, &mut checked).map_err(|why| format!("to {to}: {why}"))?;
            }
        }
        Expectation::Refused(words) => {
            is_refused(lab, program, way, words, &checked)?;
            checked.catch_up()?;
            checked
                .says_ok(3)
                .map_err(|why| format!("after it was refused: {why}"))?;
        }
    }
    Ok(Outcome::Conforms)
}

fn moves(lab: &Lab, program: &Program, way: Way, to: &str, checked: &mut Checked) -> Result<(), String> {
    let moved = lab.move_as(way.request(program, checked, to));
    moved.map_err(|why| match why {
        NotMoved::Refused(obstacles) => format!("refused: {}", in_words(&obstacles)),
        NotMoved::Failed(failure) => format!("failed: {}", failure.message),
    })?;
    checked.catch_up()?;
    // The first "ok" may have been printed before the move was complete.
    checked.says_ok(3)
}

/// Checks that both can-move and the move itself report the expected obstacle.
fn is_refused(lab: &Lab, program: &Program, way: Way, words: &str, checked: &Checked) -> Result<(), String> {
    let request = way.request(program, checked, "n2");
    let question = Request::CanMove {
        pid: checked.pid,
        to: Some(request.to.clone()),
        tree: request.tree,
        leaves_files: false,
    };
    match lab.node("n1").ask(&question) {
        Reply::Verdict { obstacles, .. } if in_words(&obstacles).contains(words) => {}
        other => return Err(format!("can-move does not say {words:?} but {other:?}")),
    }
    match lab.move_as(request) {
        Err(NotMoved::Refused(obstacles)) if in_words(&obstacles).contains(words) => Ok(()),
        Err(NotMoved::Refused(obstacles)) => Err(format!("move does not say {words:?} but {:?}", in_words(&obstacles))),
        Err(NotMoved::Failed(failure)) => Err(format!("not refused, but failed: {}", failure.message)),
        Ok(_) => Err(format!("it moved, and was to be refused with {words:?}")),
    }
}

fn in_words(obstacles: &[Obstacle]) -> String {
    let each = obstacles.iter().map(|o| format!("{} {}: {}", o.kind, o.object, o.why));
    each.collect::<Vec<_>>().join("; ")
}

/// Looks at a process of n1 in the way whose turn it is. The verdict does not matter.
pub fn look(lab: &Lab, pid: Pid, turn: usize) -> Result<(), String> {
    const WAYS: [&[&str]; 4] = [&[], &["--trial"], &["--tree"], &["--tree", "--trial"]];
    let pid = pid.to_string();
    let words = [&["can-move", &pid, "n2"], WAYS[turn % WAYS.len()]].concat();
    answers(lab, &words)
}

/// Fails unless a command ends with a yes or a no.
pub fn answers(lab: &Lab, words: &[&str]) -> Result<(), String> {
    let output = lab.dunlin(words);
    match output.status.code() {
        Some(0 | 4) => Ok(()),
        _ => Err(format!("{words:?}: {output:?}")),
    }
}
