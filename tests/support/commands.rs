//! The command line, as a user's script calls it.

use dunlin_lab::Lab;
use dunlin_lab::harness::binary_under_test;
use dunlin_proto::ids::Pid;
use serde_json::Value;

/// The output of a command that must succeed.
#[track_caller]
pub fn must(lab: &Lab, arguments: &[&str]) -> String {
    let output = lab.dunlin(arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The rows of a command that prints an array with `--json`.
#[track_caller]
pub fn rows(lab: &Lab, arguments: &[&str]) -> Vec<Value> {
    serde_json::from_str(&must(lab, &[arguments, &["--json"]].concat())).expect("an array")
}

/// The texts of the events of this kind.
#[track_caller]
pub fn events(lab: &Lab, kind: &str) -> Vec<String> {
    let lines = must(lab, &["events", "--json"]);
    let all = lines
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect("an event"));
    let found = all.filter(|event| event["event"] == kind);
    found
        .map(|event| event["text"].as_str().expect("a text").into())
        .collect()
}

/// Starts a script on a node by `run -d`, with further flags.
#[track_caller]
pub fn start(lab: &Lab, node: &str, flags: &[&str], script: &str) -> Pid {
    let words = [&["--node", node, "run", "-d"], flags, &["--", "sh", "-c", script]].concat();
    Pid(must(lab, &words).trim().parse().expect("a PID"))
}

/// Shuts a node down in order, and switches it off.
pub fn shut_down(lab: &Lab, node: &str) {
    // As systemd does: the daemon first, then the nest.
    let daemon = lab.daemon(node).unwrap();
    lab.signal_daemon(node, 15);
    daemon.until_ended();
    let (binary, config) = (binary_under_test(), lab.layout().config(node));
    let words = [
        binary.to_str().unwrap(),
        "node",
        "--config",
        config.to_str().unwrap(),
        "--shut-down",
        "10",
    ];
    let output = lab.node(node).exec(&words);
    assert!(output.status.success(), "{output:?}");
    println!("{output:?}");
    sync_and_switch_off(lab, node);
}

/// Switches a node off whose disk has all that was written.
pub fn sync_and_switch_off(lab: &Lab, node: &str) {
    if let Ok(disk) = std::fs::File::open(lab.layout().layers_dir(node)) {
        rustix::fs::syncfs(disk).expect("the disk is synced");
    }
    must(lab, &["lab", "off", node]);
}
