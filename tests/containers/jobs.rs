//! A container gets checkpoints while it runs, and goes on from one with all its files as they were.

use super::{Dock, has, said};
use crate::sleep::jobs::{cut_in_saves_and_restores, kill_in_restores, until_saved};
use crate::support::commands::must;
use crate::support::outside::addresses;
use crate::support::until;

/// Counts in its memory, its root, a tmpfs and a volume. It fails as soon as they disagree.
const COUNTS: &str = "trap exit TERM; mkdir /parts; touch /parts/0; rm /bin/vi; n=0
    until [ -e /stop ]; do
        echo $n >/dev/shm/n; echo $n >/work/n; echo $n; sleep 0.05
        [ \"$(ls /parts) $(cat /dev/shm/n) $(cat /work/n) $$\" = \"$n $n $n 1\" -a ! -e /bin/vi ] || { echo wrong; exit 9; }
        mv /parts/$n /parts/$((n + 1)); n=$((n + 1))
    done";

fn start(it: &Dock, flags: &[&str]) {
    it.start(&[flags, &["-v", "work:/work", "--", "sh", "-c", COUNTS]].concat());
    first_step(it);
}

/// The first step since its last start or restore. Returns when it has made further ones.
#[track_caller]
fn first_step(it: &Dock) -> u64 {
    let steps = || {
        let log = String::from_utf8(it.lab.dunlin(&["--node", "n3", "logs", "box"]).stdout).unwrap();
        assert!(!log.contains("wrong"), "{log}");
        Vec::from_iter(log.lines().filter_map(|line| line.parse::<u64>().ok()))
    };
    let mut last = steps().pop();
    until("it counts", || {
        let now = steps().pop();
        std::mem::replace(&mut last, now).is_some_and(|before| now > Some(before))
    });
    let copies = it.lab.ps().into_iter().filter(|row| row.name.as_deref() == Some("box"));
    assert_eq!(copies.count(), 1);
    steps()[0]
}

fn finish(it: &Dock) {
    it.exec("touch /stop");
    must(&it.lab, &["wait", "box"]);
}

#[test]
fn a_container_comes_back_from_a_checkpoint_on_any_node() {
    let it = Dock::new("box-point", "shell");
    start(&it, &[]);
    let address = it.exec("hostname -i");
    must(&it.lab, &["checkpoint", "box"]);
    must(&it.lab, &["move", "box", "n3"]);
    let mut starts = Vec::new();
    for node in ["n1", "n2"] {
        first_step(&it);
        must(&it.lab, &["kill", "-9", "box"]);
        it.lab.dunlin(&["wait", "box"]);
        must(&it.lab, &["restore", "box", "--on", node]);
        starts.push(first_step(&it));
        assert_eq!(it.exec("hostname -i"), address);
    }
    assert!(starts[0] > 0 && starts[0] == starts[1], "{starts:?}");
    finish(&it);
}

#[test]
fn a_stopped_server_keeps_its_checkpoints_and_gets_its_port_again() {
    let it = Dock::new("box-server", "redis");
    let (lab, [outside, _]) = (&it.lab, addresses(&it.lab));
    let ask = |words: &[&str]| {
        let client = [
            "lab",
            "exec",
            "client",
            "--",
            "timeout",
            "5",
            "redis-cli",
            "-h",
            &outside,
        ];
        String::from_utf8(lab.dunlin(&[&client, words].concat()).stdout).unwrap()
    };
    let flags = [
        "--checkpoint",
        "1h",
        "--lose-writes",
        "--read-only",
        "--tmpfs",
        "/data:uid=999",
    ];
    it.start(&[&flags[..], &["-p", "6379:6379"]].concat());
    until("it answers", || ask(&["set", "bird", "dunlin"]) == "OK\n");
    must(lab, &["checkpoint", "box"]);
    // It exits with 0, as a job that is done would.
    must(lab, &["stop", "box"]);
    must(lab, &["rm", "box"]);

    let rival = ["-d", "--name", "rival", "-p", "6379:6379"];
    said(&it.run(&rival), 0);
    has(
        said(&lab.dunlin(&["restore", "box", "--lose-writes"]), 1),
        "6379 is taken",
    );
    must(lab, &["stop", "rival"]);
    must(lab, &["restore", "box", "--lose-writes", "--on", "n3"]);
    assert_eq!(ask(&["get", "bird"]), "dunlin\n");
}

#[test]
fn a_container_goes_on_from_its_checkpoint_when_its_node_dies() {
    let it = Dock::new("box-job", "shell");
    let lab = &it.lab;
    has(
        said(&it.run(&["-d", "--checkpoint", "1s", "-v", "/etc:/host:ro"]), 125),
        "--copy",
    );
    start(&it, &["--checkpoint", "1s"]);
    until_saved(lab);
    must(lab, &["lab", "off", "n1"]);
    until("it goes on elsewhere", || {
        let mut all = lab.node("n3").ps().into_iter();
        all.any(|row| row.name.as_deref() == Some("box") && row.node != "n1")
    });
    must(lab, &["lab", "on", "n1"]);
    until("all is well", || lab.dunlin(&["status"]).status.success());
    assert!(first_step(&it) > 0, "it has begun anew");

    must(lab, &["move", "box", "n1"]);
    until_saved(lab);
    must(lab, &["kill", "-9", "box"]);
    until_saved(lab);
    assert!(first_step(&it) > 0, "it has begun anew");
    finish(&it);
}

#[test]
fn a_container_outlives_killed_daemons_and_power_cuts_while_it_is_restored() {
    let it = Dock::new("box-sweep", "shell");
    start(&it, &["--checkpoint", "1h", "--stay"]);
    let goes_on = || _ = first_step(&it);
    kill_in_restores(&it.lab, "box", goes_on);
    cut_in_saves_and_restores(&it.lab, "box", goes_on);
    assert!(first_step(&it) > 0, "it has begun anew");
    finish(&it);
}
