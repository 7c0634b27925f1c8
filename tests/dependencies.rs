//! `dunlin ps` and `dunlin can-move` name the other nodes that a program depends on, and for what.

use crate::support::agent::{Agent, agent_spec};
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use serde_json::{Value, json};

const SIGKILL: i32 = 9;

/// Waits until `dunlin ps --json` shows exactly these dependencies.
#[track_caller]
pub fn until_depends(lab: &Lab, pid: Pid, expected: &Value) {
    let mut last = Value::Null;
    until(&format!("process {pid} depends on {expected}"), || {
        let rows: Vec<Value> = serde_json::from_slice(&lab.dunlin(&["ps", "--json"]).stdout).unwrap();
        let row = rows.iter().find(|row| row["pid"] == pid.0);
        let shown = row.map_or(Value::Null, |row| row["depends_on"].clone());
        if shown != last {
            eprintln!("process {pid} depends on {shown}");
        }
        last = shown;
        last == *expected
    });
}

#[test]
fn a_process_that_leaves_its_family_depends_on_its_origin_until_it_returns() {
    let (lab, workshop) = (
        Lab::up("depends-family", &Options::default()),
        Workshop::new("depends-family"),
    );
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    assert_eq!(parent.ask("r, w = os.pipe(); a, b = socket.socketpair()"), "done");
    let mut child = parent.fork("child");
    child.ask("os.close(r); a.close()");
    until_depends(&lab, child.pid, &json!({}));

    lab.move_process(child.pid, "n2");
    lab.move_process(child.pid, "n3");
    until_depends(
        &lab,
        child.pid,
        &json!({"n1": ["files", "home", "parent", "pipes", "sockets", "streams"]}),
    );
    until_depends(&lab, parent.pid, &json!({"n3": ["children"]}));
    let words = "depends on n1 (files, home, parent, pipes, sockets, streams)";
    let said = String::from_utf8(lab.dunlin(&["ps"]).stderr).unwrap();
    assert!(said.contains(&format!("process {} {words}", child.pid)), "{said}");
    let said = String::from_utf8(lab.dunlin(&["can-move", &child.pid.to_string()]).stdout).unwrap();
    assert!(said.contains(words), "{said}");

    child.ask("os.close(w)");
    lab.signal_daemon("n3", SIGKILL);
    lab.start_daemon("n3");
    until_depends(
        &lab,
        child.pid,
        &json!({"n1": ["files", "home", "parent", "sockets", "streams"]}),
    );
    lab.move_process(child.pid, "n1");
    until_depends(&lab, child.pid, &json!({}));
}

#[test]
fn a_process_that_never_moved_depends_on_the_origins_of_its_queues_and_semaphores() {
    let (lab, workshop) = (
        Lab::up("depends-ipc", &Options::default()),
        Workshop::new("depends-ipc"),
    );
    let [mut owner, mut user] = ["n1", "n2"].map(|node| {
        let pid = lab.node(node).run_detached_as(agent_spec(&workshop, node));
        Agent::attach(&workshop, node, pid)
    });
    for agent in [&mut owner, &mut user] {
        let imports = "sys.dont_write_bytecode = True; from system_v import *; from posix_queues import *";
        let open = "s = semget(1, 1, CREAT | 0o600); p = mq_open(b'/p', O_RDWR | O_CREAT) + 0";
        assert_eq!(agent.ask(&format!("{imports}; {open}")), "done");
    }
    until_depends(&lab, user.pid, &json!({"n1": ["queues"]}));
    assert_eq!(user.ask("semop(s, 1, UNDO)"), "0");
    // The next daemon has seen no call. It learns of the adjustment from the origin.
    lab.signal_daemon("n2", SIGKILL);
    lab.start_daemon("n2");
    until_depends(&lab, user.pid, &json!({"n1": ["queues", "system-v"]}));
    until_depends(&lab, owner.pid, &json!({}));
}
