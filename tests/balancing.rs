//! A cluster that balances itself, nodes that are drained, and programs that start where they are told.

use crate::support::Workshop;
use crate::support::agent::{Agent, STICK};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ProcessRow;
use dunlin_proto::ids::Pid;
use std::collections::BTreeMap;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// How long the cluster may take to come to rest.
const PATIENCE: Duration = Duration::from_secs(60);

#[track_caller]
fn said(output: &Output) -> String {
    let (said, complained) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(output.status.success(), "{said}{complained}");
    said.into_owned()
}

/// Looks until this holds, and returns what was seen.
#[track_caller]
fn until<T: std::fmt::Debug>(what: &str, look: impl Fn() -> T, holds: impl Fn(&T) -> bool) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let seen = look();
        if holds(&seen) {
            return seen;
        }
        assert!(Instant::now() < deadline, "not {what}: {seen:#?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// How many decisions the nodes remember, with repetitions.
#[track_caller]
fn decisions(lab: &Lab) -> u64 {
    let of_node = |node: &str| {
        let verdicts = said(&lab.dunlin(&["why", node, "--json"]));
        let times = verdicts
            .lines()
            .filter_map(|line| line.trim().strip_prefix("\"times\": "));
        times
            .filter_map(|n| n.trim_end_matches(',').parse::<u64>().ok())
            .sum::<u64>()
    };
    ["n1", "n2", "n3"].into_iter().map(of_node).sum()
}

/// How many of these processes each node has.
fn spread(rows: &[ProcessRow]) -> Vec<usize> {
    let mut nodes: BTreeMap<&str, usize> = BTreeMap::new();
    rows.iter().for_each(|row| *nodes.entry(&row.node).or_default() += 1);
    let mut counts: Vec<usize> = nodes.into_values().collect();
    counts.sort_unstable();
    counts
}

#[test]
fn programs_that_wait_for_a_cpu_spread_and_then_stay() {
    let options = Options {
        cpu_percent: Some(30),
        ..Options::default()
    };
    let lab = Lab::up("spread", &options);
    for _ in 0..7 {
        lab.node("n1")
            .run_detached(&["/usr/bin/python3", "-c", "while 1: pass"]);
    }
    said(&lab.dunlin(&["balance", "on"]));
    until("spread", || lab.ps(), |rows| spread(rows) == [2, 2, 3]);
    let moves = |rows: &[ProcessRow]| rows.iter().map(|row| row.moves).sum::<u32>();
    // The last moves may still be under way.
    let decided = decisions(&lab);
    until("a few more decisions", || decisions(&lab), |now| *now >= decided + 10);
    let before = moves(&lab.ps());
    let decided = decisions(&lab);
    until("many more decisions", || decisions(&lab), |now| *now >= decided + 50);
    let after = lab.ps();
    assert_eq!(
        moves(&after),
        before,
        "nothing has changed, so nobody may move: {after:#?}"
    );
    assert!(before <= 7, "{before} moves for what four could do: {after:#?}");
    let moved = after.iter().find(|row| row.moves > 0).expect("one that has moved");
    let why = said(&lab.dunlin(&["why", &moved.pid.to_string()]));
    assert!(why.contains(&format!("moved to {}", moved.node)), "{why}");
    let of_user = |about: &str| {
        let program = dunlin_lab::harness::binary_under_test();
        let mut command = Command::new("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
        command.arg(program).args(["--lab", lab.name(), "why", about]);
        command.output().expect("setpriv")
    };
    let refused = of_user(&moved.pid.to_string());
    let complained = String::from_utf8_lossy(&refused.stderr);
    assert!(complained.contains("another user's"), "{complained}");
    assert!(
        !said(&of_user("n1")).contains("process"),
        "a user is told of root's programs"
    );
    let rest = said(&lab.dunlin(&["why", "n1"]));
    assert!(rest.contains("of the CPUs are wanted"), "{rest}");
}

#[test]
fn programs_that_talk_all_the_time_stay_together() {
    let options = Options {
        cpu_percent: Some(30),
        ..Options::default()
    };
    let lab = Lab::up("talkers", &options);
    let serve = "import socket; s = socket.create_server(('', 7100)); c = s.accept()[0]\n\
                 while 1: c.send(c.recv(9))";
    let ask = "import socket, time\n\
               while 1:\n try: c = socket.create_connection((socket.gethostname(), 7100)); break\n except OSError: time.sleep(0.1)\n\
               while 1: c.send(b'question'); c.recv(9)";
    let pair = [serve, ask].map(|code| lab.node("n1").run_detached(&["/usr/bin/python3", "-c", code]));
    said(&lab.dunlin(&["balance", "on"]));
    let about = |pid: Pid| said(&lab.dunlin(&["why", &pid.to_string(), "--json"]));
    let stays = |verdicts: &String| verdicts.contains("exchanges messages");
    pair.iter()
        .for_each(|pid| drop(until("a verdict", || about(*pid), stays)));
    let decided = decisions(&lab);
    until("more decisions", || decisions(&lab), |now| *now >= decided + 20);
    let moved: Vec<ProcessRow> = lab.ps().into_iter().filter(|row| row.moves > 0).collect();
    assert!(moved.is_empty(), "{moved:#?}");
}

#[test]
fn a_program_leaves_before_its_node_is_out_of_memory() {
    const MIB: u64 = 1 << 20;
    let options = Options {
        memory_bytes: Some(320 * MIB),
        ..Options::default()
    };
    let (lab, workshop) = (Lab::up("memory", &options), Workshop::new("memory"));
    said(&lab.dunlin(&["balance", "on"]));
    let (mut first, _run) = Agent::start(&lab, &workshop, "first");
    let (mut second, _other) = Agent::start(&lab, &workshop, "second");
    let grow = "for _ in range(90): memory.append(random.randbytes(2 << 20)); time.sleep(0.25)";
    for program in [&mut first, &mut second] {
        program.ask("memory = []");
        program.send(&format!("exec({grow:?})"));
    }
    // Together they need 360 MiB, and more than that with what Python has for itself.
    for program in [&mut first, &mut second] {
        program.answer();
        assert_eq!(program.ask("sum(map(len, memory)) >> 20"), "180");
    }
    let nodes: Vec<String> = lab.ps().into_iter().map(|row| row.node).collect();
    assert_ne!(
        nodes[0],
        nodes[1],
        "{}{}",
        said(&lab.dunlin(&["why", "n1"])),
        said(&lab.dunlin(&["nodes"]))
    );
}

#[test]
fn a_drained_node_sends_everybody_away_and_names_those_who_stay() {
    let (lab, workshop) = (Lab::up("drained", &Options::default()), Workshop::new("drained"));
    let (free, _run) = Agent::start(&lab, &workshop, "free");
    let tree = lab.node("n1").run_detached(&["sh", "-c", "sleep 1000 | cat"]);
    let (mut stuck, _other) = Agent::start(&lab, &workshop, "stuck");
    stuck.ask(STICK);
    let drained = lab.dunlin(&["drain", "n1"]);
    let complained = String::from_utf8_lossy(&drained.stderr).into_owned();
    assert_eq!(drained.status.code(), Some(4), "{complained}");
    assert!(
        complained.contains(&format!("process {}: descriptor", stuck.pid)),
        "{complained}"
    );
    let rows = lab.ps();
    let node_of = |pid: Pid| rows.iter().find(|row| row.pid == pid).map(|row| row.node.as_str());
    assert_eq!(node_of(stuck.pid), Some("n1"));
    assert_ne!(node_of(free.pid), Some("n1"));
    assert!(
        rows.iter()
            .filter(|row| row.pid != stuck.pid)
            .all(|row| row.node != "n1"),
        "{tree}: {rows:#?}"
    );

    // It takes nobody in, also after its daemon was killed.
    lab.signal_daemon("n1", 9);
    lab.start_daemon("n1");
    let started = lab.dunlin(&["--node", "n1", "run", "--", "true"]);
    assert_eq!(started.status.code(), Some(125));
    let moved = lab.dunlin(&["move", &free.pid.to_string(), "n1"]);
    assert_eq!(moved.status.code(), Some(4));
    said(&lab.dunlin(&["drain", "n1", "--undo"]));
    said(&lab.dunlin(&["move", &free.pid.to_string(), "n1"]));
}

#[test]
fn a_program_starts_where_it_is_told_and_has_a_name() {
    let lab = Lab::up("placed", &Options::default());
    let run = |more: &[&str], command: &str| {
        let words = [&["--node", "n1", "run"], more, &["--", "sh", "-c", command]].concat();
        lab.dunlin(&words)
    };
    let elsewhere = run(&["--on", "n2"], "echo here; exit 3");
    assert_eq!(
        (elsewhere.status.code(), &elsewhere.stdout[..]),
        (Some(3), &b"here\n"[..])
    );
    let pid = said(&run(
        &["-d", "--on", "n3", "--name", "sleeper", "--stay"],
        "exec sleep 1000",
    ));
    let row = lab.process(Pid(pid.trim().parse().unwrap())).expect("a row");
    assert_eq!(
        (row.node.as_str(), row.home.as_str(), row.name.as_deref()),
        ("n3", "n3", Some("sleeper"))
    );
    let again = run(&["-d", "--name", "sleeper"], "true");
    assert!(String::from_utf8_lossy(&again.stderr).contains("is called sleeper already"));
    // Three of a group are on three nodes, and there is no place for a fourth.
    for _ in 0..3 {
        said(&run(&["-d", "--apart", "group"], "exec sleep 1001"));
    }
    let is_member = |row: &&ProcessRow| row.command == "sleep 1001";
    lab.until("all three sleep", |rows| rows.iter().filter(is_member).count() == 3);
    let group: Vec<ProcessRow> = lab.ps().into_iter().filter(|row| is_member(&row)).collect();
    assert_eq!(spread(&group), [1, 1, 1]);
    assert_eq!(run(&["-d", "--apart", "group"], "true").status.code(), Some(125));
    // Draining does not move what should stay.
    assert_eq!(lab.dunlin(&["drain", "n3"]).status.code(), Some(4));
    said(&lab.dunlin(&["kill", "-KILL", "sleeper"]));
    lab.until("the name is free", |rows| rows.iter().all(|row| row.name.is_none()));
    said(&run(&["-d", "--name", "sleeper"], "true"));
}

/// `dunlin top` on a terminal of tmux.
struct Screen(String);

impl Screen {
    fn tmux(&self, words: &[&str]) -> String {
        let output = Command::new("tmux").args(["-L", &self.0]).args(words).output();
        let output = output.expect("tmux; hint: scripts/prepare installs it");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Waits until the screen shows this, and returns it.
    #[track_caller]
    fn until(&self, what: &str, holds: impl Fn(&str) -> bool) -> String {
        until(what, || self.tmux(&["capture-pane", "-p"]), |shown| holds(shown))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.tmux(&["kill-server"]);
    }
}

#[test]
fn a_program_is_moved_on_the_screen_of_top() {
    let lab = Lab::up("top", &Options::default());
    let pid = lab.node("n1").run_detached(&["sleep", "1000"]);
    let screen = Screen(format!("dunlin-{}", std::process::id()));
    let program = dunlin_lab::harness::binary_under_test();
    let command = format!("{} --lab {} top; read end", program.display(), lab.name());
    screen.tmux(&["new-session", "-d", "-x", "80", "-y", "24", &command]);
    let shown = screen.until("the process on n1", |shown| shown.contains("sleep 1000"));
    assert!(
        ["n1 ", "n2 ", "n3 "]
            .iter()
            .all(|node| shown.lines().any(|line| line.starts_with(node))),
        "{shown}"
    );
    screen.tmux(&["send-keys", "m"]);
    screen.until("both verdicts", |shown| shown.matches("yes").count() == 2);
    screen.tmux(&["send-keys", "Down", "Enter"]);
    screen.until("the report", |shown| {
        shown.contains(&format!("process {pid} runs on n3"))
    });
    assert_eq!(lab.process(pid).expect("a row").node, "n3");
    screen.tmux(&["send-keys", "q"]);
    screen.until("the end", |shown| !shown.contains("sleep 1000"));
}

/// Only the first job has the input of make. Each job works until all nodes have one.
#[test]
fn the_jobs_of_make_spread() {
    let options = Options {
        cpu_percent: Some(30),
        ..Options::default()
    };
    let lab = Lab::up("make-spread", &options);
    let script = r#"cd /var/tmp; echo 'while [ ! -e go ]; do i=0; while [ $((i += 1)) != 30000 ]; do :; done; done; cat; echo $1 >$1' >job
                    printf 'all: a b c d\n\tcat $^\na b c d:\n\tsh job $@\n' >Makefile; exec make -sj4 </dev/null"#;
    let make = lab.node("n1").run(&["sh", "-c", script]);
    said(&lab.dunlin(&["balance", "on"]));
    let jobs = || Vec::from_iter(lab.ps().into_iter().filter(|row| row.pid != make.pid));
    until("spread", jobs, |rows| spread(rows) == [1, 1, 2]);
    lab.node("n1").run(&["touch", "/var/tmp/go"]).wait();
    assert_eq!(make.wait().stdout, "a\nb\nc\nd\n");
}
