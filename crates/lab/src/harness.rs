//! Labs for tests. Each method does one step of a scenario and panics with the reason if it fails.
//!
//! A lab is created by [`Lab::up`] and removed when the value is dropped. The harness talks to the daemons directly, so
//! it returns typed answers.

mod daemons;
mod logs;
mod node;

use crate::down::down;
use crate::layout::Layout;
use crate::up::{Files, Options};
use dunlin_proto::control::{ExitStatus, Failure, MoveReport, MoveRequest, Obstacle, ProcessRow, Reply, Request};
use dunlin_proto::control::{MoveMode, WaitFor};
use dunlin_proto::ids::Pid;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

pub use crate::harness_run::{Ended, Run};
pub use logs::keep_log;
pub use node::{Node, spec};

/// How long a daemon may stay silent during a move. Without a limit, a test that hangs would not tell what it waits
/// for.
const LONGEST_MOVE: Duration = Duration::from_secs(60);

/// A lab that is removed when it is dropped.
#[derive(Debug)]
pub struct Lab {
    layout: Layout,
    program: PathBuf,
}

/// Why a process was not moved.
#[derive(Debug, Clone, PartialEq)]
pub enum NotMoved {
    /// It was refused before the freeze because of these obstacles.
    Refused(Vec<Obstacle>),
    /// The move was attempted and failed, or could not be attempted.
    Failed(Failure),
}

impl Default for Options {
    /// A lab with three nodes that run the [binary under test](binary_under_test). They share only the temporary
    /// directory, where tests keep their programs.
    fn default() -> Self {
        Options {
            files: Files::Own(vec![std::env::temp_dir()]),
            ..Options::with_shared_files()
        }
    }
}

impl Options {
    /// Like the default, but the nodes share all files. So a program can outlive its first node with all that it needs.
    pub fn with_shared_files() -> Options {
        Options::new(binary_under_test())
    }

    /// A lab in which these nodes have no shm service.
    pub fn with_native_shm(nodes: &[&str]) -> Options {
        Options {
            native_shm: nodes.iter().map(|node| node.to_string()).collect(),
            ..Options::default()
        }
    }
}

/// The `dunlin` binary to test: `DUNLIN_BIN`, or `dunlin` in the target directory of the running test.
pub fn binary_under_test() -> PathBuf {
    if let Some(path) = std::env::var_os("DUNLIN_BIN") {
        return path.into();
    }
    let test = std::env::current_exe().expect("a process has an executable");
    // target/PROFILE/deps/TEST-hash
    let found = test
        .ancestors()
        .skip(1)
        .take(2)
        .map(|dir| dir.join("dunlin"))
        .find(|path| path.is_file());
    found.unwrap_or_else(|| {
        panic!(
            "no dunlin binary beside {}\nhint: cargo build -p dunlin, or set DUNLIN_BIN",
            test.display()
        )
    })
}

impl Lab {
    /// Creates a lab. The test's PID becomes part of the name, so that several tests can run at the same time.
    #[track_caller]
    pub fn up(name: &str, options: &Options) -> Lab {
        let name = format!("t-{}-{}", name.chars().take(24).collect::<String>(), std::process::id());
        let layout = Layout::new(name.parse().unwrap_or_else(|e| panic!("{e}")));
        let lab = Lab {
            layout,
            program: options.program.clone(),
        };
        let nodes = options.nodes.to_string();
        let modulus = options.modulus.to_string();
        let mut arguments = vec!["lab", "up", "--nodes", &nodes, "--modulus", &modulus];
        arguments.extend(["--gateway", &options.gateway]);
        arguments.extend(options.native_shm.iter().flat_map(|node| ["--native-shm", node]));
        if options.single_device {
            arguments.push("--single-device");
        }
        if options.trusted_link {
            arguments.push("--trusted-link");
        }
        let limit = options.pid_limit.map(|l| l.to_string());
        if let Some(limit) = &limit {
            arguments.extend(["--pid-limit", limit]);
        }
        if let Files::Own(shared) = &options.files {
            arguments.push("--own-files");
            for path in shared {
                arguments.extend(["--shared", path.to_str().expect("a test's path is text")]);
            }
        }
        let disk = options.disk_bytes.map(|bytes| bytes.to_string());
        if let Some(disk) = &disk {
            arguments.extend(["--disk", disk]);
        }
        let cpus = options
            .cpu_percent
            .map(|percent| (f64::from(percent) / 100.0).to_string());
        if let Some(cpus) = &cpus {
            arguments.extend(["--cpus", cpus]);
        }
        let memory = options.memory_bytes.map(|bytes| bytes.to_string());
        if let Some(memory) = &memory {
            arguments.extend(["--memory", memory]);
        }
        let rate = options.rate_bits.map(|bits| format!("{bits}bit"));
        if let Some(rate) = &rate {
            arguments.extend(["--rate", rate]);
        }
        let output = lab.dunlin(&arguments);
        assert!(
            output.status.success(),
            "lab up: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        lab
    }

    /// The paths, names and addresses of the lab.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The lab's name, including the part that makes it unique.
    pub fn name(&self) -> &str {
        self.layout.name.as_str()
    }

    /// One node of the lab, such as `n1`.
    pub fn node<'a>(&'a self, name: &'a str) -> Node<'a> {
        Node { lab: self, name }
    }

    /// Runs a `dunlin` command for this lab and returns its output.
    #[track_caller]
    pub fn dunlin(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(&self.program);
        command.args(["--lab", self.name()]).args(arguments);
        command
            .output()
            .unwrap_or_else(|e| panic!("{}: {e}", self.program.display()))
    }

    /// All processes of the cluster, as n1 reports them.
    #[track_caller]
    pub fn ps(&self) -> Vec<ProcessRow> {
        self.node("n1").ps()
    }

    /// One process of the cluster, if it exists.
    #[track_caller]
    pub fn process(&self, pid: Pid) -> Option<ProcessRow> {
        self.ps().into_iter().find(|row| row.pid == pid)
    }

    /// Waits until the processes of the cluster satisfy `holds`, for at most 20 seconds.
    #[track_caller]
    pub fn until(&self, what: &str, mut holds: impl FnMut(&[ProcessRow]) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let rows = self.ps();
            if holds(&rows) {
                return;
            }
            assert!(Instant::now() < deadline, "not within 20 s: {what}; {rows:#?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Moves a process in demand mode and waits until all its pages have arrived.
    #[track_caller]
    pub fn move_process(&self, pid: Pid, to: &str) -> MoveReport {
        let mut reports = self
            .move_as(request(pid, to))
            .unwrap_or_else(|e| panic!("move {pid} to {to}: {e:#?}"));
        assert_eq!(reports.len(), 1, "{reports:#?}");
        reports.remove(0)
    }

    /// Like [`Lab::move_process`], and compares source and destination in full.
    #[track_caller]
    pub fn move_verified(&self, pid: Pid, to: &str) -> MoveReport {
        let asked = MoveRequest {
            verify: true,
            ..request(pid, to)
        };
        self.move_as(asked)
            .unwrap_or_else(|e| panic!("move {pid} to {to}: {e:#?}"))
            .remove(0)
    }

    /// Moves a process with all its descendants.
    #[track_caller]
    pub fn move_tree(&self, root: Pid, to: &str) -> Vec<MoveReport> {
        let asked = MoveRequest {
            tree: true,
            ..request(root, to)
        };
        self.move_as(asked)
            .unwrap_or_else(|e| panic!("move the tree of {root} to {to}: {e:#?}"))
    }

    /// Moves a process as the request says.
    #[track_caller]
    pub fn move_as(&self, asked: MoveRequest) -> Result<Vec<MoveReport>, NotMoved> {
        let node = self.node("n1");
        let mut connection = node.connect();
        connection.set_timeout(LONGEST_MOVE).expect("a socket has timeouts");
        connection
            .send(&Request::Move(asked))
            .expect("the daemon takes the request");
        loop {
            return match node.receive(&mut connection) {
                Reply::Progress(_) => continue,
                Reply::Moved(reports) => Ok(reports),
                Reply::Refused(obstacles) => Err(NotMoved::Refused(obstacles)),
                Reply::Error(failure) => Err(NotMoved::Failed(failure)),
                other => panic!("{other:?} is no answer to a move"),
            };
        }
    }

    /// The obstacles to a move of this process.
    #[track_caller]
    pub fn can_move(&self, pid: Pid, to: Option<&str>) -> Vec<Obstacle> {
        self.obstacles(pid, to, false)
    }

    /// Waits until no child of this process counts as new. Until then, the words of its obstacles change with time.
    #[track_caller]
    pub fn until_children_are_old(&self, pid: Pid) {
        let is_new = |obstacle: &Obstacle| obstacle.why.contains("was just forked");
        self.until("no child is new", |_| !self.can_move(pid, None).iter().any(is_new));
    }

    /// The obstacles to a move of this process with `--leave-files`.
    #[track_caller]
    pub fn can_move_without_files(&self, pid: Pid, to: &str) -> Vec<Obstacle> {
        self.obstacles(pid, Some(to), true)
    }

    #[track_caller]
    fn obstacles(&self, pid: Pid, to: Option<&str>, leaves_files: bool) -> Vec<Obstacle> {
        match self.node("n1").ask(&Request::CanMove {
            pid,
            to: to.map(str::to_owned),
            tree: false,
            leaves_files,
        }) {
            Reply::Verdict { obstacles, .. } => obstacles,
            other => panic!("can-move {pid}: {other:?}"),
        }
    }

    /// The number of bytes that a node's network devices have received.
    #[track_caller]
    pub fn received_bytes(&self, node: &str) -> u64 {
        let daemon = self.daemon(node).unwrap_or_else(|| panic!("{node} has no daemon"));
        let text = std::fs::read_to_string(format!("/proc/{}/net/dev", daemon.pid)).unwrap_or_default();
        let received = |line: &str| {
            line.split_once(':')?
                .1
                .split_ascii_whitespace()
                .next()?
                .parse::<u64>()
                .ok()
        };
        text.lines().filter_map(received).sum()
    }

    /// Waits until [`Lab::received_bytes`] of a node reaches `bytes`.
    #[track_caller]
    pub fn until_received(&self, node: &str, bytes: u64) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while self.received_bytes(node) < bytes {
            assert!(Instant::now() < deadline, "{node} does not receive {bytes} bytes");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Sends a signal to a process on whichever node it runs.
    #[track_caller]
    pub fn kill(&self, pid: Pid, signal: i32) {
        let reply = self.node("n1").ask(&Request::Kill { pid, signal });
        assert_eq!(reply, Reply::Done, "kill {pid}");
    }

    /// Waits until a process ends, on whichever node that is.
    #[track_caller]
    pub fn wait(&self, pid: Pid) -> ExitStatus {
        match self.node("n1").ask(&Request::Wait { pid }) {
            Reply::Exited(status) => status,
            other => panic!("wait {pid}: {other:?}"),
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.keep_logs();
        }
        if let Err(e) = down(&self.layout)
            && !std::thread::panicking()
        {
            panic!("lab down: {e}");
        }
    }
}

/// A request for a move in demand mode that waits until all pages have arrived.
pub fn request(pid: Pid, to: &str) -> MoveRequest {
    MoveRequest {
        pid,
        to: to.into(),
        tree: false,
        mode: MoveMode::Demand,
        is_auto: false,
        wait: WaitFor::Drained,
        verify: false,
        leaves_files: false,
        max_pause_ms: None,
    }
}

/// Like [`request`], with `--leave-files`.
pub fn request_without_files(pid: Pid, to: &str) -> MoveRequest {
    MoveRequest {
        leaves_files: true,
        ..request(pid, to)
    }
}
