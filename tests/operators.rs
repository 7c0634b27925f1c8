//! What an operator sees of the past and of the cluster's health.

use crate::support::commands::{events, must, rows, start, sync_and_switch_off};
use crate::support::until;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, Reply, Request};
use serde_json::{Value, json};

#[test]
fn ended_programs_keep_their_names_logs_and_statuses() {
    let lab = Lab::up("ended", &Options::default());
    let job = start(&lab, "n1", &["--name", "job"], "seq 5; exit 7");
    let sleeper = start(&lab, "n1", &["--name", "sleeper"], "exec sleep 1000");
    lab.wait(job);
    lab.move_process(sleeper, "n2");
    must(&lab, &["stop", &sleeper.to_string()]);
    lab.signal_daemon("n1", 9);
    lab.start_daemon("n1");

    let all = rows(&lab, &["ps", "-a"]);
    let ends = all
        .iter()
        .map(|row| json!([row["name"], row["node"], row["exit"]["code"], row["exit"]["signal"]]));
    assert_eq!(
        Value::from_iter(ends),
        json!([["job", "n1", 7, null], ["sleeper", "n2", null, 15]])
    );
    assert!(must(&lab, &["ps", "-a"]).contains("exit 7") && rows(&lab, &["ps"]).is_empty());
    assert_eq!(lab.dunlin(&["--node", "n3", "wait", "job"]).status.code(), Some(7));
    assert_eq!(must(&lab, &["--node", "n3", "logs", "job", "--tail", "2"]), "4\n5\n");
    assert_eq!(must(&lab, &["logs", "job", "--tail", "0"]), "");
    assert_eq!(must(&lab, &["logs", "job", "--tail", "9"]), "1\n2\n3\n4\n5\n");
    assert_eq!((events(&lab, "exited").len(), events(&lab, "moved").len()), (2, 1));

    sync_and_switch_off(&lab, "n1");
    must(&lab, &["lab", "on", "n1"]);
    assert_eq!(must(&lab, &["logs", "job", "-n", "1"]), "5\n");
    assert_eq!(lab.dunlin(&["wait", "job"]).status.code(), Some(7));
}

#[test]
fn a_program_is_listed_as_ended_when_wait_returns() {
    let lab = Lab::up("waited", &Options::default());
    for code in 1..=5 {
        // Its node passes its last output on before it notes the end.
        let script = format!("trap 'seq 100000; exit {code}' TERM; echo ready; while sleep 0.01; do :; done");
        let pid = start(&lab, "n1", &[], &script);
        until("the trap is set", || {
            !must(&lab, &["logs", &pid.to_string()]).is_empty()
        });
        lab.move_process(pid, "n2");
        let ended = std::thread::scope(|scope| {
            scope.spawn(|| lab.kill(pid, 15));
            lab.node("n2").ask(&Request::Wait { pid });
            lab.node("n2").ask(&Request::Ended)
        });
        let Reply::Ended { rows, .. } = ended else {
            panic!("{ended:?}")
        };
        let end = rows.iter().find(|row| row.pid == pid).and_then(|row| row.end.as_ref());
        assert_eq!(end.map(|end| end.status), Some(ExitStatus::Code(code)));
    }
}

#[test]
fn a_dead_node_shows_in_the_status_and_among_the_nodes() {
    let lab = Lab::up("status", &Options::default());
    until("all is well", || lab.dunlin(&["status"]).status.success());
    must(&lab, &["lab", "off", "n3"]);
    let states = || Value::from_iter(rows(&lab, &["nodes"]).iter().map(|row| row["state"].clone()));
    until("n3 is dead", || states() == json!(["up", "up", "dead"]));
    let status = lab.dunlin(&["status", "--json"]);
    let report: Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!((status.status.code(), &report["ok"]), (Some(1), &json!(false)));
    let faults = report["checks"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|check| check["ok"] == false);
    assert_eq!(
        Value::from_iter(faults.map(|check| check["topic"].clone())),
        json!(["members", "deaths"]),
        "{report}"
    );
}
