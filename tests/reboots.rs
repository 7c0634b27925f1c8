//! Updates and rolling reboots: docs/guide/maintenance.md.

use crate::support::commands::{must, rows, start};
use crate::support::until;
use dunlin_lab::Lab;
use dunlin_lab::Options;
use serde_json::Value;
use std::process::Output;

const LIBC: &str = "/usr/lib/x86_64-linux-gnu/libc.so.6";

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

fn shell(lab: &Lab, node: &str, script: &str) -> String {
    must(lab, &["--node", node, "run", "--cwd", "/", "--", "sh", "-ec", script])
}

/// Replaces a node's file by another version, as a package manager does.
fn update(lab: &Lab, node: &str, path: &str) {
    shell(
        lab,
        node,
        &format!("cp {path} {path}.new; echo {node} >>{path}.new; mv {path}.new {path}"),
    );
}

fn service(lab: &Lab, node: &str, name: &str, script: &str) {
    start(
        lab,
        node,
        &["--name", name, "--restart", "always", "--cwd", "/"],
        script,
    );
}

fn program(lab: &Lab, name: &str) -> Value {
    let mut all = rows(lab, &["--node", "n2", "ps", "--programs"]).into_iter();
    all.find(|row| row["name"] == name).expect("it is listed")
}

fn drain_of(lab: &Lab, node: &str) -> Value {
    let mut all = rows(lab, &["--node", "n2", "nodes"]).into_iter();
    all.find(|row| row["name"] == node).expect("it is listed")["drain"].clone()
}

fn until_well(lab: &Lab) {
    until("all is well", || {
        lab.dunlin(&["--node", "n2", "status"]).status.success()
    });
}

#[test]
fn a_program_keeps_its_replaced_code_on_nodes_with_other_versions() {
    let lab = Lab::up("old-code", &Options::default());
    service(&lab, "n1", "app", "while sleep 0.1; do echo tick; done");
    let before = program(&lab, "app");
    assert_eq!(before["replaced_code"], false, "{before}");
    for node in ["n2", "n3"] {
        update(&lab, node, LIBC);
        update(&lab, node, "/usr/bin/dash");
    }
    must(&lab, &["--node", "n2", "drain", "n1"]);
    must(&lab, &["lab", "off", "n1"]);
    let ticks = || must(&lab, &["--node", "n2", "logs", "app"]).lines().count();
    let seen = ticks();
    until("it runs on", || ticks() > seen + 2);
    let after = program(&lab, "app");
    assert_eq!(after["pid"], before["pid"]);
    assert_eq!(after["replaced_code"], true);
    assert!(said(&lab.dunlin(&["--node", "n2", "status"])).contains("until their next start: app"));

    must(&lab, &["--node", "n2", "restart", "app"]);
    assert_eq!(program(&lab, "app")["replaced_code"], false);
}

#[test]
fn all_nodes_reboot_in_turn_and_get_their_programs_back() {
    let lab = Lab::up("reboot-all", &Options::default());
    let nodes = ["n1", "n2", "n3"];
    for node in nodes {
        service(&lab, node, &format!("of-{node}"), "exec sleep 1000");
    }
    let places = || {
        nodes
            .map(|node| program(&lab, &format!("of-{node}")))
            .map(|row| (row["pid"].clone(), row["nodes"].clone()))
    };
    let before = places();
    assert!(!before[0].0.is_null() && !before[0].1.is_null(), "{before:?}");
    until_well(&lab);
    let command = "echo $DUNLIN_REBOOTING >>/srv/updated; sync /srv/updated /srv";
    let told = must(&lab, &["--node", "n1", "reboot", "--all", "--before", command]);
    let rebooted = Vec::from_iter(told.lines().filter_map(|line| line.strip_suffix(" has rebooted")));
    assert_eq!(rebooted, ["n2", "n3", "n1"]);
    for node in nodes {
        assert_eq!(shell(&lab, node, "cat /srv/updated"), format!("{node}\n"));
    }
    assert_eq!(places(), before);
    must(&lab, &["status"]);

    let told = must(&lab, &["reboot", "--all", "--if-needed"]);
    assert_eq!(told.matches("needs no reboot").count(), 3, "{told}");
}

#[test]
fn a_failed_command_stops_the_reboots_and_the_next_ones_go_on_there() {
    let lab = Lab::up("reboot-stops", &Options::default());
    service(&lab, "n3", "app", "exec sleep 1000");
    let before = program(&lab, "app");
    until_well(&lab);
    let failed = lab.dunlin(&[
        "--node",
        "n1",
        "reboot",
        "n3",
        "n2",
        "--before",
        "echo no mirror; exit 7",
    ]);
    let told = said(&failed);
    assert!(!failed.status.success(), "{told}");
    assert!(
        told.contains("no mirror") && told.contains("n3 has not rebooted"),
        "{told}"
    );
    assert!(drain_of(&lab, "n2").is_null() && !drain_of(&lab, "n3").is_null());
    assert!(!lab.dunlin(&["status"]).status.success());

    let told = must(&lab, &["--node", "n1", "reboot", "n3"]);
    assert!(told.contains("n3 has rebooted"), "{told}");
    assert!(drain_of(&lab, "n3").is_null());
    let after = program(&lab, "app");
    assert_eq!((&after["pid"], &after["nodes"]), (&before["pid"], &before["nodes"]));
    must(&lab, &["status"]);
}

#[test]
fn a_refused_drain_never_looks_safe_and_its_plan_says_the_same() {
    let lab = Lab::up("drain-state", &Options::default());
    shell(&lab, "n1", "echo mine >/etc/app.conf");
    shell(&lab, "n2", "echo other >/etc/app.conf");
    shell(&lab, "n3", "echo other >/etc/app.conf");
    service(&lab, "n1", "app", "exec sleep 1000 </etc/app.conf");
    let plan = lab.dunlin(&["--node", "n2", "drain", "n1", "--dry-run"]);
    assert!(drain_of(&lab, "n1").is_null());
    let drain = lab.dunlin(&["--node", "n2", "drain", "n1"]);
    assert_eq!((plan.status.code(), drain.status.code()), (Some(4), Some(4)));
    assert!(
        [plan, drain]
            .iter()
            .all(|output| said(output).contains("/etc/app.conf"))
    );
    assert!(drain_of(&lab, "n1").to_string().contains("refused"));
    assert!(!lab.dunlin(&["status"]).status.success());

    must(&lab, &["stop", "app"]);
    must(&lab, &["--node", "n2", "drain", "n1"]);
    assert!(drain_of(&lab, "n1").to_string().contains("safe"));
    must(&lab, &["status"]);
}

#[test]
fn a_service_starts_with_its_files_after_a_drain_and_a_power_cut_of_all_nodes() {
    let lab = Lab::up("settled", &Options::default());
    service(&lab, "n1", "app", "exec sleep 1000");
    must(&lab, &["--node", "n2", "drain", "n1"]);
    must(&lab, &["--node", "n2", "drain", "n1", "--undo"]);
    let before = program(&lab, "app");
    for state in ["off", "on"] {
        std::thread::scope(|scope| {
            for node in ["n1", "n2", "n3"] {
                let lab = &lab;
                scope.spawn(move || must(lab, &["lab", state, node]));
            }
        });
    }
    until_well(&lab);
    assert_eq!(program(&lab, "app")["nodes"], before["nodes"]);
}

#[test]
fn a_removed_node_that_is_switched_on_takes_no_address_and_says_why() {
    let options = Options {
        gateway: "n1,n2,n3".into(),
        ..Options::default()
    };
    let lab = Lab::up("removed-on", &options);
    must(&lab, &["lab", "off", "n1"]);
    until("it is removed", || {
        lab.dunlin(&["--node", "n2", "cluster", "remove", "n1"])
            .status
            .success()
    });
    lab.dunlin(&["lab", "on", "n1"]);
    until("it knows", || {
        said(&lab.dunlin(&["--node", "n1", "status"])).contains("was removed")
    });
    let addresses = lab.node("n1").exec(&["ip", "-brief", "address"]);
    assert!(
        !said(&addresses).contains(&format!("{}/", lab.layout().outside().0)),
        "{addresses:?}"
    );
}
