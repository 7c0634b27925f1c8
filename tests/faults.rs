//! Nodes that lose their link or their power.

mod sick;

use crate::support::until;
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MoveRequest, ProcessRow, WaitFor};
use dunlin_proto::ids::Pid;
use std::process::{Command, Output};

#[track_caller]
fn said(output: &Output) -> String {
    let complained = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{complained}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The nodes that n1 does not reach.
fn silent(lab: &Lab) -> String {
    let nodes = lab.dunlin(&["--node", "n1", "nodes"]);
    String::from_utf8_lossy(&nodes.stderr).into_owned()
}

#[test]
fn a_node_whose_link_is_cut_runs_on() {
    let lab = Lab::up("cut", &Options::default());
    let pid = lab.node("n2").run_detached(&["sleep", "1000"]);
    said(&lab.dunlin(&["lab", "cut", "n2"]));
    assert!(silent(&lab).contains("n2 does not answer"), "{}", silent(&lab));
    let rows = lab.node("n2").ps();
    assert!(
        rows.iter().any(|row| row.pid == pid),
        "the program has ended: {rows:#?}"
    );
    said(&lab.dunlin(&["lab", "join", "n2"]));
    // If the cut was so long that n2 counts as dead, it has to be let in again.
    let moved = |_: &[ProcessRow]| {
        let moved = lab.dunlin(&["move", &pid.to_string(), "n1"]);
        let complaint = String::from_utf8_lossy(&moved.stderr).into_owned();
        assert!(!complaint.contains("there is no process"), "{complaint}");
        moved.status.success()
    };
    lab.until("the program can move", moved);
}

#[test]
fn a_node_without_power_loses_its_programs_and_starts_again() {
    let lab = Lab::up("off", &Options::default());
    lab.node("n2").run_detached(&["sleep", "1000"]);
    lab.node("n1").run_detached(&["sleep", "1001"]);
    for node in ["n2", "n1"] {
        said(&lab.dunlin(&["lab", "off", node]));
        said(&lab.dunlin(&["lab", "off", node]));
        let refused = lab.dunlin(&["--node", node, "ps"]);
        assert_eq!(refused.status.code(), Some(5), "a node without power answers");
        said(&lab.dunlin(&["lab", "on", node]));
        assert_eq!(
            said(&lab.dunlin(&["--node", node, "run", "--", "echo", "back"])),
            "back\n"
        );
    }
    lab.until("nothing is left", |rows| rows.is_empty());
    let unknown = lab.dunlin(&["lab", "off", "n9"]);
    assert_eq!(unknown.status.code(), Some(3));
}

#[test]
fn what_a_rebooted_node_had_is_lost_and_its_pids_are_not_given_out_again() {
    let lab = Lab::up("reborn", &Options::default());
    // One process of n1 lives on n2, and a child of n2 on n1.
    let away = lab.node("n1").run_detached(&["sleep", "1000"]);
    lab.move_process(away, "n2");
    let parent = lab.node("n2").run(&["sh", "-c", "sleep 1001; echo $?"]);
    let is_child = |row: &ProcessRow| row.command == "sleep 1001";
    lab.until("the child runs", |rows| rows.iter().any(is_child));
    let child = lab.ps().into_iter().find(is_child).expect("the child").pid;
    lab.move_process(child, "n1");

    said(&lab.dunlin(&["lab", "off", "n1"]));
    said(&lab.dunlin(&["lab", "on", "n1"]));
    assert_eq!(
        parent.wait().stdout,
        "137\n",
        "the parent hears that its child was lost"
    );
    let news: Vec<Pid> = (0..3)
        .map(|_| lab.node("n1").run_detached(&["sleep", "1002"]))
        .collect();
    assert!(!news.contains(&away), "{news:?}");
    let row = lab.process(away).expect("the process that was elsewhere lives");
    assert_eq!((row.node.as_str(), row.home.as_str()), ("n2", "n1"));
    for node in ["n3", "n1", "n2"] {
        lab.move_process(away, node);
    }
    lab.kill(away, 9);
    lab.until("it has ended", |rows| rows.iter().all(|row| row.pid != away));

    // The rebooted node notices the reboot of another.
    lab.move_process(news[0], "n3");
    said(&lab.dunlin(&["lab", "off", "n3"]));
    said(&lab.dunlin(&["lab", "on", "n3"]));
    let lost = format!("n1: process {} (sleep) is lost", news[0]);
    lab.until(&lost, |_| said(&lab.dunlin(&["events"])).contains(&lost));
}

#[test]
fn a_process_is_lost_although_its_node_returns_before_all_have_answered() {
    let options = Options {
        nodes: 4,
        ..Options::default()
    };
    let lab = Lab::up("early-return", &options);
    let pid = lab.node("n1").run_detached(&["sleep", "1000"]);
    lab.move_process(pid, "n3");
    until("a death would be noticed", || lab.dunlin(&["status"]).status.success());
    let log = || std::fs::read_to_string(lab.layout().daemon_log("n1")).unwrap();
    let from = log().len();
    let until_told = |text: &str| until(text, || log()[from..].contains(text));
    lab.signal_daemon("n4", 9);
    said(&lab.dunlin(&["lab", "off", "n3"]));
    until_told("n3 is dead");
    said(&lab.dunlin(&["lab", "on", "n3"]));
    until_told("n3 is let in");
    lab.start_daemon("n4");
    until_told(&format!("process {pid} (sleep) is lost"));
}

#[test]
fn a_process_whose_memory_was_on_a_dead_node_ends_by_a_bus_error_and_a_core_dump_that_says_so() {
    const SIGBUS: i32 = 7;
    let lab = Lab::up("memory", &Options::default());
    let directory = std::env::temp_dir().join(lab.name());
    std::fs::create_dir(&directory).unwrap();
    // It ignores the signal, and has more memory than is fetched before the node is off.
    let program = "import signal, time; signal.signal(signal.SIGBUS, signal.SIG_IGN); \
                   memory = bytearray(b'x') * (1 << 29); print('ready', flush=True); time.sleep(1000)";
    let script = format!(
        "cd {}; ulimit -c unlimited; python3 -c \"{program}\"; echo ended by $?",
        directory.display()
    );
    let parent = lab.node("n3").run(&["sh", "-c", &script]);
    let is_ready = |row: &ProcessRow| row.rss_bytes >= 1 << 29;
    lab.until("the program has its memory", |rows| rows.iter().any(is_ready));
    let pid = lab.ps().into_iter().find(is_ready).unwrap().pid;
    let neighbour = lab.node("n1").run_detached(&["sleep", "1000"]);
    lab.move_process(neighbour, "n2");
    lab.move_process(pid, "n1");
    let moved = MoveRequest {
        wait: WaitFor::Resumed,
        ..request(pid, "n2")
    };
    lab.move_as(moved).unwrap();
    said(&lab.dunlin(&["lab", "off", "n1"]));
    assert_eq!(parent.wait().stdout, format!("ready\nended by {}\n", 128 + SIGBUS));

    let core = directory.join("core");
    let gdb = Command::new("gdb")
        .args(["-nx", "-batch", "-ex", "info proc mappings", "-core"])
        .arg(core)
        .output()
        .unwrap();
    std::fs::remove_dir_all(directory).unwrap();
    let seen = String::from_utf8_lossy(&gdb.stdout);
    assert!(seen.contains("terminated with signal SIGBUS"), "{seen}");
    assert!(seen.contains("memory lost with node n1"), "{seen}");
    assert!(
        lab.node("n2").ps().iter().any(|row| row.pid == neighbour),
        "a process with all its memory has ended"
    );
}
