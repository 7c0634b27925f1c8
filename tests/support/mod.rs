//! Helpers for the tests in a lab: a directory for test programs, and moves around the nodes. A test waits for signs of
//! life from the program and never for a fixed time.

pub mod agent;
pub mod chance;
pub mod commands;
pub mod compiler;
pub mod disks;
pub mod fuse;
pub mod outside;
pub mod postgres;

use dunlin_lab::Lab;
use dunlin_lab::harness::{NotMoved, Run, request};
use dunlin_proto::control::{FailureKind, MoveReport, MoveRequest, RunSpec, WaitFor};
use dunlin_proto::ids::Pid;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Twice around a lab of three nodes, with home as the third stop, and one move more.
pub const JOURNEY: [&str; 7] = ["n2", "n3", "n1", "n2", "n3", "n1", "n2"];
/// With fewer moves than this, a test has shown nothing.
pub const LEAST_MOVES: usize = 5;
/// How long a program may take to end, or to move often enough. Only one that hangs takes longer.
const PATIENCE: Duration = Duration::from_secs(240);

/// A directory that all nodes see at the same path. It is removed when this is dropped.
#[derive(Debug)]
pub struct Workshop {
    dir: PathBuf,
}

impl Workshop {
    /// Creates an empty directory that every user may enter.
    pub fn new(name: &str) -> Workshop {
        let dir = std::env::temp_dir().join(format!("dunlin-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a directory for the program");
        std::fs::set_permissions(&dir, PermissionsExt::from_mode(0o755)).expect("its mode");
        Workshop { dir }
    }

    /// The path of a file in the directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Creates a subdirectory.
    pub fn subdir(&self, name: &str) -> PathBuf {
        let dir = self.path(name);
        std::fs::create_dir_all(&dir).expect("a directory in the workshop");
        dir
    }

    /// Creates a file with this content.
    pub fn file(&self, name: &str, contents: &str) -> PathBuf {
        let path = self.path(name);
        std::fs::write(&path, contents).expect("a file in the workshop");
        path
    }

    /// Compiles a source from `programs/` and returns the path of the binary.
    #[track_caller]
    pub fn compile(&self, source: &str) -> PathBuf {
        let (stem, _) = source.rsplit_once('.').expect("a source has a suffix");
        let binary = self.path(stem);
        compiler::compile(&program(source), &program(""), &binary);
        binary
    }
}

impl Drop for Workshop {
    fn drop(&mut self) {
        // This may fail if a program still writes into the directory. The rest then stays in the temporary directory.
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// The path of a source in `programs/`.
pub fn program(source: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("programs").join(source)
}

/// The specification of a run with this command and working directory.
pub fn spec_in(dir: &Path, argv: &[&str]) -> RunSpec {
    RunSpec {
        cwd: dir.as_os_str().as_encoded_bytes().to_vec(),
        ..dunlin_lab::harness::spec(argv)
    }
}

/// Looks until this holds.
#[track_caller]
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Waits until a self-checking program has finished two more rounds, which shows that it runs on its current node.
#[track_caller]
pub fn lives(run: &Run) {
    let rounds = |text: &str| text.matches("\nround ").count();
    let before = rounds(&run.stdout());
    run.until_stdout("two more rounds", |text| rounds(text) >= before + 2);
}

/// Waits until the log of a detached run on n1 contains a text, and returns the log.
#[track_caller]
pub fn until_it_says(lab: &Lab, pid: Pid, what: &str) -> String {
    let mut said = String::new();
    lab.until(&format!("{pid} says {what:?}"), |_| {
        let now = lab.node("n1").logs(pid);
        // The test runner shows this output if the test fails.
        print!("{}", now.strip_prefix(&said).unwrap_or(&now));
        said = now;
        said.contains(what)
    });
    said
}

/// Moves a process or a tree through the whole [`JOURNEY`]. After every other move it does not wait for all pages, so
/// the next move starts while some are missing.
#[track_caller]
pub fn journey(lab: &Lab, pid: Pid, tree: bool, mut between: impl FnMut()) {
    for (i, node) in JOURNEY.into_iter().enumerate() {
        between();
        let wait = if i % 2 == 0 { WaitFor::Drained } else { WaitFor::Resumed };
        let asked = MoveRequest {
            tree,
            wait,
            ..request(pid, node)
        };
        lab.move_as(asked)
            .unwrap_or_else(|e| panic!("move {i} of {pid}, to {node}: {e:#?}"));
    }
    between();
}

/// Moves a process or a tree until it ends by itself, but at most `at_most` times, because a fast machine could make a
/// thousand moves. Returns the number of moves.
#[track_caller]
pub fn until_it_ends(lab: &Lab, pid: Pid, tree: bool, at_most: usize) -> usize {
    let deadline = Instant::now() + PATIENCE;
    for (moves, node) in ["n2", "n3", "n1"].into_iter().cycle().enumerate().take(at_most) {
        assert!(Instant::now() < deadline, "it does not end: {moves} moves so far");
        let asked = MoveRequest {
            tree,
            ..request(pid, node)
        };
        let moved = lab.move_as(asked);
        // A process that has begun to exit cannot move, but `ps` lists it until it has ended.
        if matches!(&moved, Err(NotMoved::Failed(failure)) if failure.kind == FailureKind::NoProcess) {
            lab.until("the end that the move has reported", |_| gone(lab, pid));
        }
        match moved {
            Ok(_) if gone(lab, pid) => return moves + 1,
            Ok(_) => {}
            Err(why) if gone(lab, pid) => {
                println!("it ended while move {moves}, to {node}, was under way: {why:?}");
                return moves;
            }
            Err(why) => panic!("move {moves} of {pid}, to {node}: {why:#?}"),
        }
    }
    at_most
}

/// Repeats `run`, which runs a program and returns how often it moved, until there were [`LEAST_MOVES`] moves in all. So
/// a program may end early on a fast machine, and moves may be slow on a busy one.
#[track_caller]
pub fn until_moved_enough(mut run: impl FnMut() -> usize) {
    let deadline = Instant::now() + PATIENCE;
    let mut moves = 0;
    while moves < LEAST_MOVES {
        assert!(Instant::now() < deadline, "only {moves} moves");
        moves += run();
    }
}

/// Calls `move_to` for one node after another while `load` runs. Repeats the load until there were [`LEAST_MOVES`]
/// moves. Returns the result of each run of the load.
pub fn move_under_load<T: Send>(load: impl Fn() -> T + Sync, mut move_to: impl FnMut(&str)) -> Vec<T> {
    /// Ends the load, also if a move panics.
    struct Enough<'a>(&'a AtomicBool);
    impl Drop for Enough<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let has_moved_enough = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let enough = Enough(&has_moved_enough);
        let loading = scope.spawn(|| {
            let mut results = vec![load()];
            while !has_moved_enough.load(Ordering::Relaxed) {
                results.push(load());
            }
            results
        });
        for (moves, node) in ["n2", "n3", "n1"].into_iter().cycle().enumerate() {
            if loading.is_finished() {
                break;
            }
            move_to(node);
            has_moved_enough.store(moves + 1 >= LEAST_MOVES, Ordering::Relaxed);
        }
        drop(enough);
        loading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Moves a process and compares source and destination in full.
#[track_caller]
pub fn verified(lab: &Lab, pid: Pid, node: &str) -> MoveReport {
    let asked = MoveRequest {
        verify: true,
        ..request(pid, node)
    };
    let mut reports = lab
        .move_as(asked)
        .unwrap_or_else(|e| panic!("verified move of {pid}, to {node}: {e:#?}"));
    reports.remove(0)
}

fn gone(lab: &Lab, pid: Pid) -> bool {
    lab.process(pid).is_none_or(|row| row.state == 'Z')
}
