//! A drain moves a run in one piece or leaves it untouched, tells its plan beforehand, and keeps to its time.

mod shutdown;

use crate::support::agent::Agent;
use crate::support::commands::{events, must, start};
use crate::support::{Workshop, until, until_it_says};
use dunlin_lab::{Lab, Options};
use serde_json::Value;
use std::collections::BTreeSet;

/// A child, and a daemon that shares nothing with its run.
const RELATIVES: [&str; 2] = [
    "os.system('setsid -f sleep 601 <&- >&- 2>&-')",
    "child = __import__('subprocess').Popen(['sleep', '602'])",
];

fn run_of_three(lab: &Lab, workshop: &Workshop) -> Agent {
    let mut agent = Agent::start_detached(lab, workshop, "agent");
    RELATIVES.iter().for_each(|it| drop(agent.ask(it)));
    lab.until("both sleep", |rows| {
        rows.iter().filter(|it| it.command.starts_with("sleep 60")).count() == 2
    });
    agent
}

/// The exit code and the output of a dry run.
fn plan(lab: &Lab, more: &[&str]) -> (Option<i32>, Value) {
    let planned = lab.dunlin(&[&["--node", "n2", "drain", "n1", "--dry-run", "--json"], more].concat());
    let plan = serde_json::from_slice(&planned.stdout).unwrap_or_else(|_| panic!("{planned:?}"));
    (planned.status.code(), plan)
}

#[test]
fn a_run_stays_untouched_while_one_of_its_processes_cannot_leave() {
    let (lab, workshop) = (Lab::up("whole-run", &Options::default()), Workshop::new("whole-run"));
    let mut agent = run_of_three(&lab, &workshop);
    let other = start(&lab, "n1", &[], "exec sleep 700");
    agent.ask("stuck = open('/proc/self/ns/time')");

    let drained = lab.dunlin(&["drain", "n1"]);
    assert_eq!(drained.status.code(), Some(4), "{drained:?}");
    let rows = lab.ps();
    assert!(rows.iter().all(|it| (it.node == "n1") == (it.pid != other)), "{rows:?}");

    agent.ask("stuck.close()");
    must(&lab, &["drain", "n1"]);
    let (rows, moves) = (lab.ps(), events(&lab, "moved"));
    let nodes = BTreeSet::from_iter(rows.iter().filter(|it| it.pid != other).map(|it| &it.node));
    assert!(rows.len() == 4 && nodes.len() == 1, "{rows:?}");
    assert!(moves.len() == 2 && moves[1].contains("with 2 more"), "{moves:?}");
}

#[test]
fn a_run_with_two_sandboxes_leaves_in_parts_if_all_of_them_can() {
    let (lab, workshop) = (
        Lab::up("two-sandboxes", &Options::default()),
        Workshop::new("two-sandboxes"),
    );
    let mut agent = Agent::start_detached(&lab, &workshop, "agent");
    let mounts = "--ro-bind /usr /usr --symlink usr/lib /lib --symlink usr/lib64 /lib64";
    let sandbox = format!("bwrap --unshare-pid {mounts} /usr/bin/sleep 600");
    agent.ask(&format!(
        "children = [__import__('subprocess').Popen('{sandbox}'.split()) for _ in 'ab']"
    ));
    lab.until("both sleep", |rows| {
        rows.iter()
            .filter(|it| it.command.starts_with("/usr/bin/sleep"))
            .count()
            == 2
    });
    agent.ask("stuck = open('/proc/self/ns/time')");
    assert_eq!(lab.dunlin(&["drain", "n1"]).status.code(), Some(4));
    let before = lab.ps();
    assert!(before.iter().all(|it| it.node == "n1"), "{before:?}");

    agent.ask("stuck.close()");
    must(&lab, &["drain", "n1"]);
    let rows = lab.ps();
    assert!(
        rows.len() == before.len() && rows.iter().all(|it| it.node != "n1"),
        "{rows:?}"
    );
}

#[test]
fn a_dry_run_tells_the_groups_and_their_obstacles_and_changes_nothing() {
    let (lab, workshop) = (Lab::up("dry-run", &Options::default()), Workshop::new("dry-run"));
    let mut agent = run_of_three(&lab, &workshop);
    agent.ask("memory = os.urandom(40 << 20); stuck = open('/proc/self/ns/time')");
    let fill = "head -c 3M /dev/urandom >/srv/data/file; exec sleep 700";
    let keeper = start(&lab, "n1", &["--name", "keeper", "--volume", "/srv/data"], fill);
    lab.until("it has written", |rows| rows.iter().any(|it| it.command == "sleep 700"));

    let (code, found) = plan(&lab, &[]);
    let group = |plan: &Value, pid: i32| {
        let mut all = plan["groups"].as_array().unwrap().iter();
        all.find(|it| it["pid"] == pid).unwrap().clone()
    };
    let (of_agent, of_keeper) = (group(&found, agent.pid.0), group(&found, keeper.0));
    assert!(
        code == Some(4) && found["groups"].as_array().unwrap().len() == 2,
        "{found}"
    );
    assert!(of_agent["processes"] == 3 && of_agent["to"].is_null(), "{found}");
    assert!(of_agent["memory_bytes"].as_u64() > Some(40 << 20), "{found}");
    assert!(of_keeper["name"] == "keeper" && of_keeper["to"].is_string(), "{found}");
    assert!(
        (3 << 20..4 << 20).contains(&of_keeper["volume_bytes"].as_u64().unwrap()),
        "{found}"
    );
    assert!(of_keeper["pause_ms"].as_f64() > Some(0.0), "{found}");
    let [obstacle] = &found["obstacles"].as_array().unwrap()[..] else {
        panic!("{found}");
    };
    assert!(
        obstacle["pid"] == agent.pid.0 && obstacle.to_string().contains("time:["),
        "{found}"
    );

    agent.ask("stuck.close()");
    let table = must(&lab, &["drain", "n1", "--dry-run"]);
    assert!(table.lines().count() == 4 && table.contains("keeper\n"), "{table}");
    let (code, limited) = plan(&lab, &["--max-pause", "0"]);
    assert!(
        code == Some(4) && limited["obstacles"][0]["kind"] == "pause",
        "{limited}"
    );
    assert!(lab.ps().iter().all(|it| it.node == "n1") && events(&lab, "moved").is_empty());

    // The node is still open. This run would leave, but its caller would stay.
    let (attached, _run) = Agent::start(&lab, &workshop, "attached");
    let (code, found) = plan(&lab, &[]);
    assert!(
        code == Some(4) && found["obstacles"][0]["pid"] == attached.pid.0,
        "{found}"
    );
    let drained = lab.dunlin(&["drain", "n1"]);
    let said = String::from_utf8_lossy(&drained.stderr);
    assert!(
        said.contains(found["obstacles"][0]["object"].as_str().unwrap()),
        "{said}"
    );
    assert!(lab.ps().iter().all(|it| it.node != "n1"));
}

#[test]
fn a_drain_ends_at_its_timeout_and_tries_no_further_group() {
    // The volume needs half a minute on this link.
    let options = Options {
        rate_bits: Some(10_000_000),
        ..Options::default()
    };
    let lab = Lab::up("drain-timeout", &options);
    let fill = "head -c 40M /dev/urandom >/srv/data/file; exec sleep 700";
    let slow = start(&lab, "n1", &["--volume", "/srv/data"], fill);
    lab.until("it has written", |rows| rows.iter().any(|it| it.command == "sleep 700"));
    let next = start(&lab, "n1", &[], "exec sleep 701");

    let drained = lab.dunlin(&["drain", "n1", "--timeout", "3"]);
    let said = String::from_utf8_lossy(&drained.stderr);
    assert_eq!(drained.status.code(), Some(4), "{said}");
    for words in [
        &format!("process {slow}: "),
        &format!("process {next}: "),
        "its time is over",
    ] {
        assert!(said.contains(words), "{said}");
    }
    must(&lab, &["run", "--on", "n2", "--", "truncate", "-s0", "/srv/data/file"]);
    lab.until("the move has ended", |rows| {
        rows.iter().any(|it| it.pid == slow && it.node != "n1")
    });
    let again = must(&lab, &["drain", "n1", "--timeout", "100"]);
    assert!(again.contains(&format!("process {next} runs on")), "{again}");
}

#[test]
fn a_log_stays_whole_when_its_run_returns_to_a_node_that_has_lost_its_power() {
    let (lab, workshop) = (
        Lab::up("log-returns", &Options::default()),
        Workshop::new("log-returns"),
    );
    let mut agent = Agent::start_detached(&lab, &workshop, "agent");
    // The disk has the log's name, and lacks its content.
    lab.node("n1").run(&["sync", "-f", "/var"]).wait();
    agent.ask("os.write(1, b'before ')");
    must(&lab, &["drain", "n1"]);
    must(&lab, &["lab", "off", "n1"]);
    until("it is called dead", || {
        must(&lab, &["--node", "n2", "events"]).contains("is dead")
    });
    must(&lab, &["lab", "on", "n1"]);
    until("it takes programs in", || {
        lab.dunlin(&["drain", "n1", "--undo"]).status.success()
    });
    until("it has returned", || {
        lab.dunlin(&["move", &agent.pid.to_string(), "n1"]).status.success()
    });
    agent.ask("os.write(1, b'returned')");
    until_it_says(&lab, agent.pid, "before returned");
}

#[test]
fn no_line_is_lost_while_the_nodes_of_runs_are_drained_and_switched_off() {
    let (lab, mut runs) = (Lab::up("log-lines", &Options::default()), Vec::new());
    let count = |pid| {
        let log = lab.node("n3").logs(pid);
        let lines = Vec::from_iter(log.split_inclusive('\n').filter_map(|it| it.strip_suffix('\n')));
        let wrong = lines.iter().enumerate().find(|(at, line)| at.to_string() != **line);
        assert_eq!(wrong, None, "in the log of {pid}");
        lines.len()
    };
    for node in ["n1", "n2"] {
        for pause in ["0.0002", "0.003", "0.05"] {
            let script = format!("for n in range(1 << 60): os.write(1, b'%d\\n' % n); time.sleep({pause})");
            let argv = ["/usr/bin/python3", "-c", &format!("import os, time\n{script}")];
            runs.push(lab.node(node).run_detached(&argv));
        }
        until("all print", || runs.iter().all(|pid| count(*pid) > 0));
        // The disk has the beginning of each log, and lacks its end.
        lab.node(node).run(&["sync", "-f", "/var"]).wait();
        must(&lab, &["drain", node]);
        must(&lab, &["lab", "off", node]);
        must(&lab, &["lab", "on", node]);
        until("it takes programs in", || {
            lab.dunlin(&["drain", node, "--undo"]).status.success()
        });
        for pid in &runs {
            let before = count(*pid);
            until("its log goes on", || count(*pid) > before);
        }
    }
}
