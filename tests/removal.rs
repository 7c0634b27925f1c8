//! `dunlin node --end` removes a node from its machine.

use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use std::process::Output;

#[test]
fn a_node_is_removed_completely_and_only_if_no_program_needs_it() {
    let lab = Lab::up("removal", &Options::with_shared_files());
    let program = binary_under_test();
    let config = lab.layout().config("n1");
    let end = |more: &[&str]| -> Output {
        let mut command = vec![
            program.to_str().unwrap(),
            "node",
            "--end",
            "--config",
            config.to_str().unwrap(),
        ];
        command.extend(more);
        lab.node("n1").exec(&command)
    };
    let refused = |output: Output, pid: i32| {
        let words = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(4), "{words}");
        assert!(words.contains(&pid.to_string()) && words.contains("--kill"), "{words}");
    };
    let devices = || String::from_utf8_lossy(&lab.node("n1").exec(&["ip", "-brief", "link"]).stdout).into_owned();

    let pid = lab.node("n1").run_detached(&["sleep", "1000"]);
    refused(end(&[]), pid.0);
    // The program runs elsewhere, but it would lose its home.
    lab.move_process(pid, "n2");
    refused(end(&[]), pid.0);
    assert!(devices().contains("dunli"), "{}", devices());

    let output = end(&["--kill"]);
    assert!(output.status.success(), "{output:?}");
    assert!(!devices().contains("dunli"), "{}", devices());
    let left = std::fs::read_dir(lab.layout().node_dir("n1")).unwrap();
    let mut left: Vec<_> = left.map(|entry| entry.unwrap().file_name()).collect();
    left.sort();
    // These files belong to the lab.
    assert_eq!(left, ["daemon.log", "node.toml"]);
    assert!(end(&[]).status.success(), "it may be said again");
}
