//! What an operator is told about a node's configuration, and how a witness leaves.

use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options, exec};
use std::fs;
use std::process::{Child, Command, Output, Stdio};

/// Starts a command with the configuration of a node, on its machine.
fn start(lab: &Lab, node: &str, arguments: &[&str]) -> Child {
    let mut command = Command::new(binary_under_test());
    command.args(arguments).arg("--config").arg(lab.layout().config(node));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    exec::spawn(&lab.layout().netns_path(node), &mut command).unwrap()
}

#[track_caller]
fn on(lab: &Lab, node: &str, arguments: &[&str]) -> String {
    said(start(lab, node, arguments).wait_with_output().unwrap())
}

#[track_caller]
fn said(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn lab_of(name: &str, nodes: u16) -> Lab {
    let options = Options {
        nodes,
        ..Options::with_shared_files()
    };
    Lab::up(name, &options)
}

#[test]
fn doctor_tells_which_change_needs_a_restart_and_which_a_reboot() {
    let lab = lab_of("applied", 1);
    let notes = || -> Vec<String> {
        let report = on(&lab, "n1", &["doctor"]);
        let notes = report
            .lines()
            .filter_map(|line| line.strip_prefix("note    configuration"));
        notes.map(|note| note.trim().into()).collect()
    };
    assert_eq!(notes(), [] as [&str; 0]);

    let path = lab.layout().config("n1");
    let text = fs::read_to_string(&path).unwrap();
    let rest = text.lines().filter(|line| !line.starts_with("shared ="));
    let changed = ["pid_limit = 5000", "shared = ['/', 'srv']"].into_iter().chain(rest);
    fs::write(&path, changed.collect::<Vec<_>>().join("\n")).unwrap();
    let reboot = "line 1: `pid_limit` needs a reboot: the nest was made with none";
    let relative = "line 2: the shared directory \"srv\" is relative";
    let restart = "line 2: `shared` needs a restart: the daemon has read [\"/\"]";
    assert_eq!(notes(), [reboot, relative, restart]);

    lab.upgrade_daemon("n1", &binary_under_test());
    assert_eq!(notes(), [reboot, relative]);

    said(lab.dunlin(&["lab", "off", "n1"]));
    said(lab.dunlin(&["lab", "on", "n1"]));
    assert_eq!(notes(), [relative]);
}

/// A daemon that is killed if the test fails.
struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[test]
fn a_witness_leaves() {
    let lab = lab_of("witness-leaves", 3);
    let path = lab.layout().config("n3");
    let text = fs::read_to_string(&path).unwrap();
    on(&lab, "n3", &["leave"]);
    let text = text.replace("name = \"n3\"", "name = \"w\"");
    fs::write(&path, text.replace("slot = 3", "slot = 1024")).unwrap();
    let join = said(lab.dunlin(&["--node", "n1", "cluster", "token"]));
    let words: Vec<&str> = join.split_whitespace().collect();
    on(&lab, "n3", &["witness", words[2], words[3]]);
    let mut witness = Daemon(start(&lab, "n3", &["node"]));
    let nodes = |asked| said(lab.dunlin(&["--node", asked, "nodes"]));
    lab.until("the witness votes", |_| nodes("n1").contains("which only vote: w"));
    lab.until("the witness answers", |_| {
        let refusal = lab.dunlin(&["--node", "n3", "ps"]).stderr;
        String::from_utf8_lossy(&refusal).contains("this machine is a witness")
    });

    assert!(on(&lab, "n3", &["leave"]).contains("node w has left the cluster"));
    assert!(witness.0.wait().unwrap().success());
    for asked in ["n1", "n2"] {
        let told = nodes(asked);
        assert!(
            !told.contains("which only vote") && !told.contains("does not answer"),
            "{told}"
        );
    }
}
