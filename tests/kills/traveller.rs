//! A program that moves while daemons die, and the checks after each move.
//!
//! There must be exactly one copy of each process. All of them must continue with the right memory. And when everything
//! is over, the moves must have left nothing on any node. Every wait has a limit.

use super::{assert_earlier_move_is_open, move_when_free};
use crate::support::Workshop;
use crate::support::agent::Agent;
use crate::support::fuse::{init_of, nest_of, numbers_in, while_fused};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::MoveRequest;
use dunlin_proto::ids::Pid;
use std::collections::BTreeMap;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// How long the program may take to answer, and how long a move may be refused.
const PATIENCE: Duration = Duration::from_secs(20);
/// How often to check whether a program that does not answer still exists.
const LOOK: Duration = Duration::from_millis(500);
const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// What a family shares: memory that is fetched on demand, a file in /dev/shm, a System V segment, servers' sockets
/// in a shared directory and in the file root, and the terminal of the child's session.
/// `seen` returns what a process sees of a word that another one has written everywhere, and of a call to the server.
const SHARED: &str = r#"
import ctypes, socket
libc = ctypes.CDLL(None, use_errno=True)
large = mmap.mmap(-1, 4 << 20)
large[4096:] = random.Random(4).randbytes((4 << 20) - 4096)
with open('/dev/shm/note', 'w+b') as file:
    file.truncate(8192)
    note = mmap.mmap(file.fileno(), 8192)
libc.shmat.restype = ctypes.c_void_p
segment = (ctypes.c_char * 5000).from_address(libc.shmat(libc.shmget(0x1234, 5000, 0o1600), None, 0))
doors = {path: socket.create_server(path, family=socket.AF_UNIX) for path in ('door', '/var/tmp/door')}
master, slave = os.openpty()
os.register_at_fork(after_in_child=lambda: (os.setsid(), open(os.ttyname(slave)).close()))

def write(word):
    for memory in large, note, segment: memory[:8] = word.to_bytes(8, 'little')

def seen():
    for path, door in doors.items():
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(path)
            door.accept()[0].close()
    assert os.tcgetpgrp(master) > 0
    with open('/dev/shm/note', 'rb') as file: by_name = file.read(8)
    return [int.from_bytes(memory[:8], 'little') for memory in (large, note, segment, by_name)]
"#;

/// Whether a daemon with a fuse survived a move.
#[derive(Clone, Debug, PartialEq)]
pub enum Outlived {
    /// The daemon died during the move.
    No,
    /// The move was completed before the fuse ended the daemon.
    Moved,
    /// There was no move, for this reason.
    Refused(String),
}

/// The processes under test and their lab. Each process has several threads and memory with a known digest.
pub struct Traveller {
    pub lab: Lab,
    workshop: Workshop,
    /// The name and the process. The first process is the one that is moved, and the others are its descendants.
    family: Vec<(String, Agent)>,
    digest: String,
    /// The next word that a process writes to shared memory.
    written: u64,
    /// The number of descriptors that each node's init had before the first move.
    kept: BTreeMap<&'static str, usize>,
    /// The two nodes between which the program moves. `asked` is the node that gets the requests.
    pub between: [&'static str; 2],
    pub asked: &'static str,
    pub at: String,
}

impl Traveller {
    pub fn start(name: &str, mib: u32, children: usize) -> Traveller {
        let lab = Lab::up(name, &Options::default());
        let workshop = Workshop::new(name);
        let (mut program, _) = Agent::start(&lab, &workshop, "program");
        program.ask(&format!("memory = random.Random(3).randbytes(1 << 20) * {mib}"));
        let digest = program.ask("hashlib.sha256(memory).hexdigest()");
        if children > 0 {
            program.ask(&format!("exec({SHARED:?}, globals())"));
        }
        let mut family = vec![("program".to_owned(), program)];
        for child in 0..children {
            let name = format!("child{child}");
            let forked = family[0].1.fork(&name);
            family.push((name, forked));
        }
        for (_, program) in &mut family {
            program.ask("import threading");
            program.ask("turns = [0, 0]");
            for thread in 0..2 {
                program.ask(&format!(
                    "exec('def turn():\\n while 1:\\n  turns[{thread}] += 1; time.sleep(0.001)', globals())"
                ));
                program.ask("threading.Thread(target=turn, daemon=True).start()");
            }
        }
        let kept = NODES.map(|node| (node, descriptors_of_init(&lab, node))).into();
        Traveller {
            lab,
            workshop,
            family,
            digest,
            written: 1,
            kept,
            between: ["n1", "n2"],
            asked: "n3",
            at: "n1".to_owned(),
        }
    }

    pub fn pid(&self) -> Pid {
        self.family[0].1.pid
    }

    /// The process that is moved.
    pub fn program(&mut self) -> &mut Agent {
        &mut self.family[0].1
    }

    fn pids(&self) -> Vec<Pid> {
        self.family.iter().map(|(_, program)| program.pid).collect()
    }

    /// The node of `between` where the program is not.
    pub fn other(&self) -> &'static str {
        let [one, other] = self.between;
        if self.at == one { other } else { one }
    }

    /// Requests a move and waits until the program runs on the other node. The error is the reason for a failure.
    pub fn move_to(&self, to: &str) -> Result<(), String> {
        let number = self.pid().to_string();
        let mut words = vec!["--node", self.asked, "move", &number, to, "--wait", "resumed"];
        if self.family.len() > 1 {
            words.push("--tree");
        }
        let answer = self.lab.dunlin(&words);
        let reason = String::from_utf8_lossy(&answer.stderr).into_owned();
        // The test runner shows this output if the test fails.
        print!("{reason}");
        answer.status.success().then_some(()).ok_or(reason)
    }

    /// Moves the program, and waits if an earlier move must end first.
    pub fn moves_on_to(&mut self, to: &str) {
        let deadline = Instant::now() + PATIENCE;
        while let Err(why) = self.move_to(to) {
            assert_earlier_move_is_open(&why, deadline);
        }
        self.check(&format!("moved on to {to}"));
    }

    /// Checks that there is one copy of each process, all on one node, and that all threads run.
    pub fn check(&mut self, when: &str) {
        // New daemons may still commit the move. Until they have decided, `ps` shows the frozen processes at the source.
        for which in 0..self.family.len() {
            self.ask(which, "'it runs'", when);
        }
        let pids = self.pids();
        let mut found = Vec::new();
        self.lab.until(&format!("{pids:?} are in one place: {when}"), |rows| {
            let rows = rows.iter().filter(|row| pids.contains(&row.pid));
            found = rows.map(|row| row.node.clone()).collect();
            found.len() == pids.len() && found.iter().all(|node| *node == found[0])
        });
        self.at = found.remove(0);
        // Wherever the processes are, each has an entry at home.
        let entries = nest_of(&self.lab, NODES[0]);
        assert!(
            pids.iter().all(|pid| entries.contains(pid)),
            "of {pids:?} {} has only {entries:?}: {when}",
            NODES[0]
        );
        for pid in &pids {
            let deadline = Instant::now() + PATIENCE;
            // A daemon may still be working on the process, with its signals blocked.
            loop {
                let masks = blocked_signals(&self.lab, &self.at, *pid);
                if masks.iter().all(|mask| mask == "0000000000000000") {
                    break;
                }
                assert!(Instant::now() < deadline, "{pid} blocks {masks:?}: {when}");
            }
        }
        if self.family.len() > 1 {
            self.check_shared(when);
        }
        for i in 0..self.family.len() {
            let digest = self.ask(i, "hashlib.sha256(memory).hexdigest()", when);
            let name = self.family[i].0.clone();
            assert_eq!(digest, self.digest, "{name}: {when}");
            assert_eq!(
                self.ask(i, "turns.__setitem__(slice(2), [0, 0])", when),
                "None",
                "{when}"
            );
            let deadline = Instant::now() + PATIENCE;
            while self.ask(i, "all(turns)", when) != "True" {
                assert!(Instant::now() < deadline, "a thread of {name} stands still: {when}");
            }
            // Two copies would answer twice.
            let lines = |what: &str| {
                let text = std::fs::read_to_string(self.workshop.path(&format!("{name}.{what}"))).unwrap();
                text.lines().count()
            };
            assert_eq!(lines("answers"), lines("commands"), "{name}: {when}");
        }
    }

    /// Checks that all processes still see the same in what they share.
    fn check_shared(&mut self, when: &str) {
        const DIGEST: &str = "hashlib.sha256(large[4096:]).hexdigest() == \
                              hashlib.sha256(random.Random(4).randbytes((4 << 20) - 4096)).hexdigest()";
        for writer in 0..self.family.len() {
            let word = self.written;
            self.written += 1;
            assert_eq!(self.ask(writer, &format!("write({word})"), when), "None", "{when}");
            for reader in 0..self.family.len() {
                let seen = self.ask(reader, "seen()", when);
                assert_eq!(seen, format!("{:?}", [word; 4]), "{writer} to {reader}: {when}");
            }
        }
        assert_eq!(self.ask(1, DIGEST, when), "True", "{when}");
    }

    /// Sends a command to one process and returns the answer.
    fn ask(&mut self, which: usize, command: &str, when: &str) -> String {
        let (name, program) = &mut self.family[which];
        program.send(command);
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(answer) = program.answer_within(LOOK) {
                return answer;
            }
            let mut row = None;
            self.lab.until(&format!("{name} lives: {when}"), |rows| {
                row = rows.iter().find(|it| it.pid == program.pid && it.state != 'Z').cloned();
                row.is_some()
            });
            assert!(Instant::now() < deadline, "{name} does not answer: {row:?}: {when}");
        }
    }

    /// Moves the program to every node and home, so that all pages are fetched from everywhere. Then nothing may be
    /// left of all the moves.
    pub fn goes_round(&mut self) {
        for to in [self.other(), "n3", "n1"] {
            if self.at == to {
                continue;
            }
            let asked = MoveRequest {
                tree: self.family.len() > 1,
                ..request(self.pid(), to)
            };
            move_when_free(&self.lab, &asked);
            self.check(&format!("moved on to {to}"));
        }
        self.leaves_nothing();
    }

    /// Checks that only the home has processes in its nest, and that no init has more descriptors than before.
    fn leaves_nothing(&self) {
        for node in NODES {
            let mut left = Vec::new();
            let mut expected = if node == "n1" { self.pids() } else { Vec::new() };
            expected.sort_unstable();
            let mut descriptors = 0;
            let deadline = Instant::now() + PATIENCE;
            // Image keepers and surrogates end a moment after they are last needed.
            while left != expected || descriptors > self.kept[node] {
                assert!(
                    Instant::now() < deadline,
                    "{node} keeps {left:?} and {descriptors} descriptors; expected {expected:?} and at most {}",
                    self.kept[node]
                );
                self.lab.ps();
                left = nest_of(&self.lab, node);
                left.sort_unstable();
                descriptors = descriptors_of_init(&self.lab, node);
            }
        }
    }

    /// Moves the program while one daemon has a fuse. The daemon of `with_it` is killed when that one dies.
    pub fn move_with_fuse(&self, to: &str, killed: &str, steps: u64, with_it: Option<&str>) -> Outlived {
        let lab = &self.lab;
        lab.signal_daemon(killed, 9);
        lab.start_daemon_with_fuse(killed, steps);
        match while_fused(lab, killed, with_it, || self.move_to(to)) {
            (_, false) => Outlived::No,
            (Ok(()), true) => Outlived::Moved,
            (Err(why), true) => Outlived::Refused(why),
        }
    }

    /// Moves the program and kills a daemon after `delay`, or at the end of the move if that comes first. Returns whether
    /// the move was still under way.
    pub fn move_and_kill_after(&self, to: &str, killed: &str, delay: Duration) -> bool {
        std::thread::scope(|scope| {
            let (over, is_over) = channel();
            scope.spawn(move || {
                let _ = self.move_to(to);
                let _ = over.send(());
            });
            let is_under_way = is_over.recv_timeout(delay).is_err();
            self.lab.signal_daemon(killed, 9);
            self.lab.start_daemon(killed);
            is_under_way
        })
    }
}

/// The mask of blocked signals of each thread.
fn blocked_signals(lab: &Lab, node: &str, pid: Pid) -> Vec<String> {
    let tasks = format!("/proc/{}/root/proc/{pid}/task", init_of(lab, node));
    let masks = numbers_in(&tasks).into_iter().filter_map(|tid| {
        let status = std::fs::read_to_string(format!("{tasks}/{tid}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("SigBlk:"))?;
        Some(line.trim().to_owned())
    });
    masks.collect()
}

/// The stage of the log does not count: a pipe with O_RDWR that the run gets when its caller is gone.
fn descriptors_of_init(lab: &Lab, node: &str) -> usize {
    use std::os::unix::fs::MetadataExt;
    let init = init_of(lab, node);
    let numbers = numbers_in(&format!("/proc/{init}/fd"));
    let has_stage = numbers.iter().any(|number| {
        let link = format!("/proc/{init}/fd/{number}");
        std::fs::read_link(&link).is_ok_and(|it| it.to_string_lossy().starts_with("pipe:"))
            && std::fs::symlink_metadata(&link).is_ok_and(|it| it.mode() & 0o600 == 0o600)
    });
    numbers.len() - usize::from(has_stage)
}
