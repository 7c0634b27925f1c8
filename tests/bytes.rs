//! No byte of a pipe, a socket pair or a TCP connection is lost or doubled, whatever happens to its two ends.
//!
//! `programs/bytes.c` sends and checks the bytes. A seed chooses the moves, the stops and the steps at which daemons die.

use crate::support::agent::Agent;
use crate::support::chance::{number, rng::Rng, seed};
use crate::support::fuse::while_fused;
use crate::support::{Workshop, spec_in};
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::time::{Duration, Instant};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const NAMES: [&str; 2] = ["parent", "child"];
const CHANNELS: usize = 6;
const SIGKILL: i32 = 9;
const SIGCONT: i32 = 18;
const SIGSTOP: i32 = 19;
/// About as many steps as a daemon makes for its start and a move.
const FUSE_STEPS: u64 = 900;
/// How long the program may be silent, and how long an interrupted move may stay open.
const PATIENCE: Duration = Duration::from_secs(60);

/// The two processes of `bytes.c` and their lab.
struct Traffic {
    lab: Lab,
    workshop: Workshop,
    log: BufReader<File>,
    pids: [Pid; 2],
    rng: Rng,
    round: u64,
    /// How many blocking writes had returned early at the last check.
    short_writes: u64,
}

impl Traffic {
    fn start(name: &str, seed: u64) -> Traffic {
        let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
        let (program, log) = (workshop.compile("bytes.c"), workshop.file("log", ""));
        let inside = lab.layout().inside().0.to_string();
        let argv = [program.to_str().unwrap(), "stop", &seed.to_string(), &inside];
        let parent = lab.node("n1").run_detached_as(spec_in(&workshop.path(""), &argv));
        let mut traffic = Traffic {
            lab,
            workshop,
            log: BufReader::new(File::open(log).unwrap()),
            pids: [parent; 2],
            rng: Rng::new(seed),
            round: 0,
            short_writes: 0,
        };
        for _ in NAMES {
            let (who, numbers) = traffic.next_line("pid");
            traffic.pids[who] = Pid(numbers[0] as i32);
        }
        traffic
    }

    /// The next line of the log, which must be of this kind: the process that wrote it, and its numbers.
    fn next_line(&mut self, kind: &str) -> (usize, Vec<u64>) {
        let (mut line, deadline) = (String::new(), Instant::now() + PATIENCE);
        while self.log.read_line(&mut line).is_ok() && !line.ends_with('\n') {
            assert!(Instant::now() < deadline, "no line {kind:?}: {:#?}", self.lab.ps());
            std::thread::sleep(Duration::from_millis(5));
        }
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        assert_eq!(words[0], kind, "{line}");
        let who = NAMES.iter().position(|name| *name == words[1]).unwrap();
        (who, words[2..].iter().map(|word| word.parse().unwrap()).collect())
    }

    /// Checks that all channels bring the right bytes. Returns how many writes have been short since the last check.
    fn check(&mut self) -> u64 {
        self.round += 1;
        std::os::unix::fs::symlink(self.round.to_string(), self.workshop.path("next")).unwrap();
        std::fs::rename(self.workshop.path("next"), self.workshop.path("round")).unwrap();
        let short_writes = NAMES.iter().map(|_| self.next_line("round").1[1]).sum();
        short_writes - std::mem::replace(&mut self.short_writes, short_writes)
    }

    fn node_of(&self, pid: Pid) -> usize {
        let mut found = None;
        self.lab.until(&format!("{pid} is somewhere"), |rows| {
            let row = rows.iter().find(|row| row.pid == pid && row.state != 'Z');
            found = row.and_then(|row| NODES.iter().position(|node| *node == row.node));
            found.is_some()
        });
        found.unwrap()
    }

    /// The command for a move of one process to another node, or of both if they are together.
    fn choose_move(&mut self) -> Vec<String> {
        let (who, steps) = (self.rng.below(2) as usize, 1 + self.rng.below(2) as usize);
        let (likes_tree, wait) = (self.rng.chance(500), self.rng.pick(&["resumed", "drained"]).unwrap());
        let at = self.pids.map(|pid| self.node_of(pid));
        let is_tree = likes_tree && at[0] == at[1];
        let pid = self.pids[if is_tree { 0 } else { who }].to_string();
        let words = ["move", &pid, NODES[(at[who] + steps) % 3], "--wait", wait];
        let words = words.into_iter().chain(is_tree.then_some("--tree"));
        words.map(str::to_owned).collect()
    }

    /// Makes a move, as soon as one that was interrupted has ended.
    fn make_move(&mut self) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let words = self.choose_move();
            let Err(why) = run(&self.lab, &words) else { return };
            // The interrupted move may also have taken the process away just now, or to the same node.
            let has_moved = why.contains(" is not on ") || why.trim_end().ends_with("already");
            let is_open = why.contains("is already being moved") || has_moved;
            // A stopped process does not read what a relay has fetched for it, and is refused until it has. Its writer is
            // refused while their pipe is full and cannot grow.
            let must_read =
                why.contains("has not read the bytes that it has waited for") || why.contains("nobody reads there");
            // A reader cannot leave alone while the other process has the same proxy. Another move is chosen.
            let shares_proxy = why.contains("may read it too");
            // What a killed daemon has left is removed soon after this refusal.
            let is_left_over = why.contains("it is still in use on the destination");
            assert!(
                (is_open || must_read || shares_proxy || is_left_over) && Instant::now() < deadline,
                "{words:?}: {why}"
            );
            if must_read {
                self.pids.iter().for_each(|pid| self.lab.kill(*pid, SIGCONT));
            }
        }
    }

    /// Asks for a move while a daemon dies at a random step.
    fn move_and_kill(&mut self) {
        let (node, steps) = (self.rng.pick(&NODES).unwrap(), self.rng.below(FUSE_STEPS));
        let (words, lab) = (self.choose_move(), &self.lab);
        println!("{}: {node} dies at step {steps}", lab.layout().name);
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon_with_fuse(node, steps);
        // The move may fail, or be completed by the next daemon.
        let _ = while_fused(lab, node, None, || run(lab, &words));
    }

    /// Makes so many moves, and disturbs the processes before some of them.
    fn travel(&mut self, moves: u64) {
        for done in 0..moves {
            let pid = self.rng.pick(&self.pids).unwrap();
            println!("{}: move {done}", self.lab.layout().name);
            // SIGSTOP cuts a write short on one machine, too. So does a daemon that dies just after it has stopped a thread.
            let disturbance = self.rng.below(8);
            let may_cut = disturbance < 3;
            if may_cut {
                assert_eq!(self.check(), 0, "a move or a look has cut a write short");
            }
            match disturbance {
                0 | 1 => self.move_and_kill(),
                2 => self.lab.kill(pid, SIGSTOP),
                3 => drop(self.lab.can_move(pid, None)),
                _ => {}
            }
            self.make_move();
            if may_cut {
                // A daemon's death can leave the child stopped, too (docs/design/daemon-deaths.md).
                self.pids
                    .iter()
                    .filter(|it| **it == pid || disturbance < 2)
                    .for_each(|it| self.lab.kill(*it, SIGCONT));
                self.check();
            }
        }
        assert_eq!(self.check(), 0, "a move or a look has cut a write short");
    }

    /// Ends the writers, and checks that each reader has got all.
    fn finish(mut self) {
        self.workshop.file("stop", "");
        let mut totals = [BTreeMap::new(), BTreeMap::new()];
        for _ in 0..NAMES.len() * CHANNELS {
            let (who, numbers) = self.next_line("total");
            totals[who].insert(numbers[0], numbers[1]);
        }
        println!("bytes by channel: {:?}; short writes: {}", totals[0], self.short_writes);
        assert_eq!(totals[0], totals[1]);
    }
}

/// Runs a command. The error is what it has said.
fn run(lab: &Lab, words: &[String]) -> Result<(), String> {
    let output = lab.dunlin(&words.iter().map(String::as_str).collect::<Vec<_>>());
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    println!(
        "{}: {words:?}: {}: {}",
        lab.layout().name,
        output.status,
        said.trim_end()
    );
    output.status.success().then_some(()).ok_or(said)
}

fn survives(name: &str, seed: u64, moves: u64) {
    let mut traffic = Traffic::start(name, seed);
    traffic.travel(moves);
    traffic.finish();
}

#[test]
fn no_byte_is_lost_or_doubled_by_moves_stops_and_kills() {
    survives("bytes", seed(), 16);
}

#[test]
fn spliced_bytes_move() {
    let (lab, workshop) = (Lab::up("bytes-kept", &Options::default()), Workshop::new("bytes-kept"));
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    parent.ask("r, w = os.pipe(); a, b = socket.socketpair(); data = random.randbytes(150_000); a.sendall(data)");
    // These are more bytes than the capacity of the pipe says.
    parent.ask("held = 0");
    assert_eq!(
        parent.ask("while held < 90_000: held += os.splice(b.fileno(), w, 1 << 20)"),
        "done"
    );
    lab.move_process(parent.pid, "n2");
    parent.ask("a.close()");
    assert_eq!(parent.ask("os.read(r, 1 << 20) + b.recv(1 << 20) == data"), "True");

    // A splice(2) that waits for a socket holds the lock of its pipe.
    parent.ask("import threading; a, b = socket.socketpair(); a.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)");
    parent.ask("os.write(w, data[:60_000])");
    parent.ask("def forward(left): left and forward(left - os.splice(r, a.fileno(), left))");
    parent.ask("thread = threading.Thread(target=forward, args=[60_000]); thread.start(); b.recv(1, socket.MSG_PEEK)");
    lab.move_process(parent.pid, "n1");
    assert_eq!(
        parent.ask("b.recv(60_000, socket.MSG_WAITALL) == data[:60_000]"),
        "True"
    );
}

mod soak {
    /// A lab mostly waits, so several share the moves.
    const LABS: u64 = 5;

    /// `DUNLIN_MOVES` sets the number of moves.
    #[test]
    fn no_byte_is_lost_or_doubled_in_a_long_run() {
        let (seed, moves) = (super::seed(), super::number("DUNLIN_MOVES").unwrap_or(10_000));
        std::thread::scope(|scope| {
            for lab in 0..LABS {
                scope.spawn(move || super::survives(&format!("bytes-soak{lab}"), seed + lab, moves.div_ceil(LABS)));
            }
        });
    }
}
