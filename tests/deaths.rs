//! Nodes that die, or are cut off, while others depend on them.

use crate::support::outside::{Outside, PYTHON, addresses, hears_more, no_connection_was_broken, nothing_was_broken};
use crate::support::{Workshop, program};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ProcessRow;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// What no wait here may exceed. The design's bound for a death is 7 s.
const PATIENCE: Duration = Duration::from_secs(60);

/// By then, another node has taken over what a dead one did for all.
const TAKEN_OVER_WITHIN: Duration = Duration::from_secs(8);

#[track_caller]
fn said(output: &Output) -> String {
    let complained = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{complained}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[track_caller]
fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < PATIENCE, "not so after {PATIENCE:?}: {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
    println!("{:.1} s until {what}", began.elapsed().as_secs_f32());
}

/// Calls a function when it goes out of scope, also in a panic.
struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// A file of the control group with the processes of a node that others know of.
fn of_fence(lab: &Lab, node: &str, file: &str) -> String {
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    let mount = PathBuf::from(dunlin_sys::cgroup::mount_point(&mountinfo).unwrap());
    let group = mount.join("dunlin").join(lab.name()).join(node).join("entangled");
    std::fs::read_to_string(group.join(file)).unwrap()
}

/// Whether those processes are stopped.
fn is_fenced(lab: &Lab, node: &str) -> bool {
    of_fence(lab, node, "cgroup.events").contains("frozen 1")
}

fn knows(lab: &Lab, node: &str, pid: Pid) -> bool {
    lab.node(node).ps().iter().any(|row| row.pid == pid)
}

fn knows_at(lab: &Lab, pid: Pid, node: &str) -> bool {
    lab.process(pid).is_some_and(|row| row.node == node)
}

#[test]
fn parents_hear_of_children_that_died_with_their_node() {
    let lab = Lab::up("death", &Options::default());
    let parent = lab.node("n1").run(&["sh", "-c", "sleep 1001; echo ended by $?"]);
    let is_child = |row: &ProcessRow| row.command == "sleep 1001";
    lab.until("the child runs", |rows| rows.iter().any(is_child));
    let child = lab.ps().into_iter().find(is_child).unwrap().pid;
    lab.move_process(child, "n3");
    said(&lab.dunlin(&["lab", "off", "n3"]));
    let began = Instant::now();
    assert_eq!(parent.wait().stdout, "ended by 137\n");
    println!("{:.1} s until the parent knew", began.elapsed().as_secs_f32());
    // A node that comes back is let in without a word of anybody.
    said(&lab.dunlin(&["lab", "on", "n3"]));
    let pid = lab.node("n1").run_detached(&["sleep", "1002"]);
    lab.move_process(pid, "n3");
}

#[test]
fn a_node_that_was_cut_off_ends_what_was_called_dead_and_returns() {
    let lab = Lab::up("fenced", &Options::default());
    let known = lab.node("n1").run_detached(&["sleep", "1001"]);
    let own = lab.node("n3").run_detached(&["sleep", "1002"]);
    lab.move_process(known, "n3");
    said(&lab.dunlin(&["lab", "cut", "n3"]));
    until("what others know of is stopped", || is_fenced(&lab, "n3"));
    until("n3 is called dead", || !events(&lab, "dead").is_empty());
    assert!(is_fenced(&lab, "n3"));
    said(&lab.dunlin(&["lab", "join", "n3"]));
    until("the node is let in", || knows(&lab, "n1", own));
    assert!(!knows(&lab, "n3", known), "there would be two of it");
    until("the fence is open", || !is_fenced(&lab, "n3"));
    let later = lab.node("n1").run_detached(&["sleep", "1003"]);
    lab.move_process(later, "n3");
    lab.move_process(own, "n2");
    lab.move_process(own, "n3");
}

#[test]
fn a_process_whose_home_died_can_be_moved_signalled_and_waited_for() {
    let lab = Lab::up("orphan", &Options::with_shared_files());
    let script = "trap 'exit 7' USR1; while :; do sleep 0.02; done";
    let pid = lab.node("n3").run_detached(&["sh", "-c", script]);
    lab.move_process(pid, "n2");
    said(&lab.dunlin(&["lab", "off", "n3"]));
    let number = pid.to_string();
    let moves = |to| {
        lab.dunlin(&["--node", "n2", "move", "--tree", &number, to])
            .status
            .success()
    };
    until("it can be moved", || moves("n1"));
    lab.move_tree(pid, "n2");
    let waiting = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| lab.dunlin(&["--node", "n1", "wait", &number]));
        said(&lab.dunlin(&["--node", "n1", "kill", "-USR1", &number]));
        waiting.join().unwrap()
    });
    assert_eq!(waiting.status.code(), Some(7), "{waiting:?}");
    // The heir knows how it has ended.
    let ended = lab.dunlin(&["--node", "n1", "wait", &number]);
    assert_eq!(ended.status.code(), Some(7), "{ended:?}");
}

#[test]
fn a_home_that_returns_knows_where_its_processes_are() {
    let lab = Lab::up("heir", &Options::with_shared_files());
    let [moved, ended] = [1001, 1002].map(|time: u32| {
        let pid = lab.node("n3").run_detached(&["sleep", &time.to_string()]);
        lab.move_process(pid, "n2");
        pid
    });
    said(&lab.dunlin(&["lab", "cut", "n3"]));
    let number = moved.to_string();
    let moves = || lab.dunlin(&["--node", "n2", "move", &number, "n1"]).status.success();
    until("its heir lets it move", moves);
    lab.kill(ended, 9);
    until("the other one has ended", || !knows(&lab, "n1", ended));
    said(&lab.dunlin(&["lab", "join", "n3"]));
    until("the home is back", || {
        lab.dunlin(&["--node", "n3", "move", &number, "n2"]).status.success()
    });
    until("it knows of the end", || {
        let signalled = lab.dunlin(&["--node", "n3", "kill", "-CONT", &ended.to_string()]);
        !signalled.status.success()
    });
    said(&lab.dunlin(&["--node", "n3", "kill", "-KILL", &number]));
    until("it has ended", || !knows(&lab, "n3", moved));
}

#[test]
fn moves_go_on_when_their_home_dies() {
    let lab = Lab::up("undecided", &Options::with_shared_files());
    let all: Vec<Pid> = (0..4)
        .map(|_| {
            let pid = lab
                .node("n3")
                .run_detached(&["sh", "-c", "while :; do sleep 0.02; done"]);
            lab.move_process(pid, "n2");
            pid
        })
        .collect();
    let is_over = AtomicBool::new(false);
    let moves: Vec<AtomicU32> = all.iter().map(|_| AtomicU32::new(0)).collect();
    let all_moved_twice = || moves.iter().all(|moves| moves.load(Ordering::Relaxed) >= 2);
    std::thread::scope(|scope| {
        for (pid, moves) in all.iter().zip(&moves) {
            let (lab, is_over) = (&lab, &is_over);
            scope.spawn(move || {
                let number = pid.to_string();
                // Some of these moves fail while the home is not known to be dead.
                for to in ["n1", "n2"].iter().cycle() {
                    let moved = lab.dunlin(&["--node", "n1", "move", "--tree", &number, to]);
                    moves.fetch_add(moved.status.success().into(), Ordering::Relaxed);
                    if is_over.load(Ordering::Relaxed) {
                        break;
                    }
                }
            });
        }
        let _ends = OnDrop(|| is_over.store(true, Ordering::Relaxed));
        until("all move", all_moved_twice);
        said(&lab.dunlin(&["lab", "off", "n3"]));
        moves.iter().for_each(|moves| moves.store(0, Ordering::Relaxed));
        until("all move without their home", all_moved_twice);
    });
    for pid in all {
        let here = lab.ps().into_iter().filter(|row| row.pid == pid).count();
        assert_eq!(here, 1, "process {pid}");
        let to = if knows_at(&lab, pid, "n1") { "n2" } else { "n1" };
        lab.move_tree(pid, to);
    }
}

#[test]
fn connections_go_on_when_the_gateway_dies() {
    let options = Options {
        gateway: "n1,n2".into(),
        ..Options::default()
    };
    let lab = Lab::up("gateway", &options);
    let script = program("stream.py").to_str().unwrap().to_owned();
    let server = lab.node("n2").run(&[PYTHON, &script, "echo", "8000"]);
    server.until_says("ready");
    let mut clients: Vec<Outside> = addresses(&lab)
        .iter()
        .map(|address| Outside::start(&lab, &[PYTHON, &script, "talk", address, "8000", "3"]))
        .collect();
    clients.iter_mut().for_each(hears_more);
    // From now on, the number of the port does not tell where the connections are.
    lab.move_process(server.pid, "n3");
    clients.iter_mut().for_each(hears_more);
    nothing_was_broken(&lab);
    said(&lab.dunlin(&["lab", "off", "n1"]));
    let (v4, _) = lab.layout().outside();
    let has_address = |node: &str| {
        let listed = lab.node(node).exec(&["ip", "addr", "show", "out0"]);
        String::from_utf8_lossy(&listed.stdout).contains(&format!("{v4}/32"))
    };
    until("n2 is the gateway", || has_address("n2"));
    clients.iter_mut().for_each(hears_more);
    // The first one takes its role back.
    said(&lab.dunlin(&["lab", "on", "n1"]));
    until("n1 is the gateway again", || has_address("n1") && !has_address("n2"));
    clients.iter_mut().for_each(hears_more);
    for client in &mut clients {
        let words = client.last_words();
        assert!(words.contains(" same,"), "{words}");
    }
    no_connection_was_broken(&lab);
}

#[test]
fn ports_are_kept_apart_when_nodes_die() {
    let lab = Lab::up("port", &Options::default());
    let binds = |node: &str, port: u16| {
        let code = format!("import socket; socket.create_server(('', {port}))");
        lab.dunlin(&["--node", node, "run", PYTHON, "-c", &code])
            .status
            .success()
    };
    let code = "import socket, time; s = socket.create_server(('', 8000)); print('open', flush=True); time.sleep(1000)";
    lab.node("n3").run(&[PYTHON, "-c", code]).until_says("open");
    // n1 decides about ports. Whoever does it without n1 knows what is taken.
    said(&lab.dunlin(&["lab", "off", "n1"]));
    let began = Instant::now();
    while began.elapsed() < TAKEN_OVER_WITHIN {
        assert!(!binds("n2", 8000) && binds("n2", 8001));
    }
    said(&lab.dunlin(&["lab", "on", "n1"]));
    said(&lab.dunlin(&["lab", "off", "n3"]));
    until("the port of the dead node is free", || binds("n2", 8000));
}

#[test]
fn a_port_that_was_bound_on_both_sides_of_a_cut_belongs_to_the_later_program() {
    let lab = Lab::up("both", &Options::default());
    let serve = |node: &str| {
        let code = format!(
            "import socket\ns = socket.create_server(('', 8000)); print('open', flush=True)\n\
             while c := s.accept()[0]: c.sendall(b'{node}'); c.close()"
        );
        lab.node(node).run(&[PYTHON, "-c", &code])
    };
    let [address, _] = addresses(&lab);
    let code = format!("import socket; print(socket.create_connection(('{address}', 8000), 5).recv(9).decode())");
    let answers = || {
        let answer = lab.node("client").exec(&[PYTHON, "-c", &code]);
        String::from_utf8_lossy(&answer.stdout).trim().to_owned()
    };
    let deaf = serve("n3");
    deaf.until_says("open");
    until("n3 answers", || answers() == "n3");
    said(&lab.dunlin(&["lab", "cut", "n3"]));
    let free = "import socket; socket.create_server(('', 8000))";
    until("the port is free", || {
        lab.dunlin(&["--node", "n2", "run", PYTHON, "-c", free])
            .status
            .success()
    });
    let heard = serve("n2");
    heard.until_says("open");
    until("n2 answers", || answers() == "n2");
    let own = lab.node("n3").run_detached(&["sleep", "1001"]);
    said(&lab.dunlin(&["lab", "join", "n3"]));
    until("n3 is back", || knows(&lab, "n1", own));
    // The arbiter learns it by the next report of the node.
    let is_deaf = || {
        lab.process(deaf.pid)
            .is_some_and(|row| row.lost_ports.get("tcp port 8000").is_some_and(|node| node == "n2"))
    };
    until("the deaf program is named", is_deaf);
    let told = events(&lab, "deaf");
    assert_eq!(told.len(), 1, "{told:?}");
    assert!(told[0].contains(&format!("process {} ", deaf.pid)), "{told:?}");
    assert!(told[0].contains(&format!("process {} ", heard.pid)), "{told:?}");
    assert_eq!(answers(), "n2");
}

/// The texts of all events of this kind, each with the node that saw it.
fn events(lab: &Lab, kind: &str) -> Vec<String> {
    texts(&said(&lab.dunlin(&["events", "--json"])), kind)
}

fn texts(lines: &str, kind: &str) -> Vec<String> {
    let events = lines
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let of_kind = events.filter(|event| event["event"] == kind);
    let text = |event: serde_json::Value| {
        let [node, text] = ["node", "text"].map(|field| event[field].as_str().unwrap().to_owned());
        format!("{node}: {text}")
    };
    of_kind.map(text).collect()
}

#[test]
fn the_story_of_a_death_is_told_to_those_whom_it_concerns() {
    let lab = Lab::up("story", &Options::default());
    let as_user = |arguments: &[&str]| {
        let mut command = Command::new("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
        command.arg(dunlin_lab::harness::binary_under_test());
        command.args(["--lab", lab.name(), "--node", "n1"]).args(arguments);
        said(&command.output().unwrap())
    };
    let of_user = Pid(as_user(&["run", "-d", "--", "sleep", "1001"]).trim().parse().unwrap());
    let of_root = lab.node("n1").run_detached(&["sleep", "1002"]);
    for pid in [of_user, of_root] {
        lab.move_process(pid, "n3");
    }
    said(&lab.dunlin(&["lab", "off", "n3"]));
    until("both are lost", || events(&lab, "lost").len() == 2);
    let lost = |pid: Pid| format!("n1: process {pid} (sleep) is lost: it was on n3");
    let all = events(&lab, "lost");
    assert!(all.contains(&lost(of_user)) && all.contains(&lost(of_root)), "{all:?}");
    assert_eq!(texts(&as_user(&["events", "--json"]), "lost"), [lost(of_user)]);
    // Whoever has seen it first tells it.
    let [silent, dead] = ["silent", "dead"].map(|kind| events(&lab, kind));
    assert!(silent.len() == 1 && silent[0].contains("n3 is silent"), "{silent:?}");
    assert!(dead.len() == 1 && dead[0].contains("n3 is dead"), "{dead:?}");
    // The next one above n3 is the first.
    until("the heir is ready", || !events(&lab, "heir").is_empty());
    let heir = events(&lab, "heir");
    assert!(heir[0].starts_with("n1: this node is the heir of n3"), "{heir:?}");
    let output = lab.dunlin(&["events"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("n3 does not answer"),
        "{output:?}"
    );
    said(&lab.dunlin(&["lab", "on", "n3"]));
    until("n3 tells what it knows", || {
        events(&lab, "rebooted").iter().any(|text| text.starts_with("n3: "))
    });
    assert_eq!(events(&lab, "lost").len(), 2);
}

#[test]
fn a_daemon_tells_what_happened_without_it() {
    let lab = Lab::up("untold", &Options::default());
    let pid = lab.node("n1").run_detached(&["sleep", "1001"]);
    lab.move_process(pid, "n3");
    lab.signal_daemon("n3", 9);
    said(&lab.dunlin(&["lab", "cut", "n3"]));
    until("the process is stopped", || is_fenced(&lab, "n3"));
    said(&lab.dunlin(&["lab", "join", "n3"]));
    lab.start_daemon("n3");
    until("n3 tells that it was cut off", || events(&lab, "stopped").len() == 1);
    until("the process goes on, or was ended", || {
        events(&lab, "resumed").len() == 1
    });
}

#[test]
fn a_short_cut_is_not_noticed() {
    let lab = Lab::up("short", &Options::default());
    let pid = lab.node("n1").run_detached(&["sleep", "1001"]);
    lab.move_process(pid, "n3");
    said(&lab.dunlin(&["lab", "cut", "n3"]));
    std::thread::sleep(Duration::from_secs(1));
    assert!(!is_fenced(&lab, "n3"));
    said(&lab.dunlin(&["lab", "join", "n3"]));
    until("n1 sees the program", || knows(&lab, "n1", pid));
    lab.move_process(pid, "n2");
}

#[test]
fn blocked_calls_go_on_after_a_node_was_cut_off() {
    let workshop = Workshop::new("thawed");
    let lab = Lab::up("thawed", &Options::default());
    let mut run = lab.node("n1").run(&[workshop.compile("frozen.c")]);
    run.until_says("ready");
    lab.move_process(run.pid, "n3");
    run.type_in("1");
    run.until_says("waits");
    // With all three apart, no majority can call n3 dead.
    for node in ["n1", "n2"] {
        said(&lab.dunlin(&["lab", "cut", node]));
    }
    until("the writer is held", || {
        let is_held = |tid: &str| {
            ProcDir::process(tid.parse().unwrap())
                .status()
                .is_ok_and(|it| it.state == 't')
        };
        is_fenced(&lab, "n3") && of_fence(&lab, "n3", "cgroup.threads").lines().any(is_held)
    });
    said(&lab.dunlin(&["lab", "join", "n1"]));
    until("the fence is open", || !is_fenced(&lab, "n3"));
    run.type_in("2");
    run.until_says("ok");
}
