//! A run ends whole: with all its processes, on all nodes, before anything says so or starts.

use super::next;
use crate::support::commands::{must, start};
use crate::support::{Workshop, until, until_it_says};
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use serde_json::Value;
use std::collections::BTreeSet;

/// A wrapper with a child, an orphan, and a daemon that shares nothing with it.
const FAMILY: &str = "sleep 1001 & (sleep 1002 &); setsid -f sleep 1003 <&- >&- 2>&-; wait";

/// Waits until a process has this command line.
fn find(lab: &Lab, command: &str) -> Pid {
    lab.until(command, |rows| rows.iter().any(|row| row.command == command));
    lab.ps().iter().find(|row| row.command == command).unwrap().pid
}

fn all(lab: &Lab) -> BTreeSet<Pid> {
    lab.ps().iter().map(|row| row.pid).collect()
}

/// Spreads the processes of [`FAMILY`] over the nodes, and returns all processes.
fn scatter(lab: &Lab) -> BTreeSet<Pid> {
    for (command, node) in [("sleep 1001", "n2"), ("sleep 1002", "n1"), ("sleep 1003", "n3")] {
        let pid = find(lab, command);
        if lab.process(pid).unwrap().node != node {
            lab.move_process(pid, node);
        }
    }
    all(lab)
}

#[test]
fn stop_restart_and_replace_end_all_processes_on_all_nodes() {
    let lab = Lab::up("whole", &Options::default());
    let flags = ["--name", "app", "--restart", "always", "--cwd", "/", "--replace"];
    start(&lab, "n1", &flags, FAMILY);

    let old = scatter(&lab);
    must(&lab, &["--node", "n2", "restart", "app"]);
    assert!(all(&lab).is_disjoint(&old), "{:?}", lab.ps());

    let old = scatter(&lab);
    start(&lab, "n1", &flags, FAMILY);
    assert!(all(&lab).is_disjoint(&old), "{:?}", lab.ps());

    scatter(&lab);
    let bystander = start(&lab, "n3", &[], "exec sleep 1000");
    let stopped = lab.dunlin(&["--node", "n3", "stop", "app"]);
    assert!(stopped.status.success() && stopped.stderr.is_empty(), "{stopped:?}");
    assert_eq!(all(&lab), [bystander].into());
}

#[test]
fn a_daemon_is_stopped_by_the_name_of_its_run_and_only_when_all_nodes_answer() {
    let lab = Lab::up("whole-daemon", &Options::default());
    let first = start(&lab, "n1", &["--name", "app"], "setsid -f sleep 1003 <&- >&- 2>&-");
    must(&lab, &["wait", &first.to_string()]);
    lab.move_process(find(&lab, "sleep 1003"), "n3");
    assert_eq!(lab.dunlin(&["rm", "app"]).status.code(), Some(2));

    start(&lab, "n1", &["--name", "local"], "sleep 1000; true");
    lab.signal_daemon("n3", 9);
    assert_eq!(lab.dunlin(&["--node", "n1", "stop", "app"]).status.code(), Some(5));
    must(&lab, &["--node", "n1", "stop", "local"]);
    lab.start_daemon("n3");

    assert_eq!(must(&lab, &["--node", "n2", "stop", "app"]), "app has stopped\n");
    assert_eq!(all(&lab), [].into());
    assert_eq!(lab.dunlin(&["stop", "app"]).status.code(), Some(3));
}

#[test]
fn a_run_that_forks_and_exits_without_end_is_stopped() {
    let lab = Lab::up("whole-forks", &Options::default());
    let workshop = Workshop::new("whole-forks");
    let lock = workshop.file("lock", "");
    let hops = "import os\nprint('ready', flush=True)\nwhile os.fork() == 0: os.setsid()\nos._exit(0)";
    let script = format!(
        "trap '' TERM; exec 9<{}; flock 9; /usr/bin/python3 -Sc \"{hops}\"; while :; do sleep 1000 & sleep 0.1; done",
        lock.display()
    );
    let first = start(&lab, "n1", &["--name", "app", "--stop-timeout", "1"], &script);
    until_it_says(&lab, first, "ready");

    let stopped = lab.dunlin(&["--node", "n2", "stop", "app"]);
    let said = String::from_utf8_lossy(&stopped.stderr);
    assert!(
        stopped.status.success() && said.contains("the 1 s to stop"),
        "{stopped:?}"
    );
    // `ps` could miss such a process, but each has the lock.
    must(
        &lab,
        &["--node", "n1", "run", "flock", "-n", lock.to_str().unwrap(), "true"],
    );
}

#[test]
fn the_next_start_waits_for_a_server_that_has_outlived_its_wrapper() {
    let lab = Lab::up("whole-next", &Options::with_shared_files());
    let workshop = Workshop::new("whole-next");
    let server = "import os, signal, time
def say(word): print(word, file=open('story', 'a'))
def save(*_):
    say('asked')
    while not os.path.exists('go'): time.sleep(0.02)
    say('saved'); os._exit(0)
signal.signal(signal.SIGTERM, save); say('started'); time.sleep(1000)";
    workshop.file("server.py", server);
    let story = || std::fs::read_to_string(workshop.path("story")).unwrap_or_default();
    let cwd = workshop.path("");
    let mut flags = vec!["--name", "app", "--restart", "always", "--stop-timeout", "600"];
    flags.extend(["--cwd", cwd.to_str().unwrap()]);
    let wrapper = start(&lab, "n1", &flags, "/usr/bin/python3 server.py; true");
    until("the server runs", || story() == "started\n");
    lab.move_process(find(&lab, "/usr/bin/python3 server.py"), "n3");

    lab.kill(wrapper, 9);
    until("the server is asked to end", || story().contains("asked"));
    // The same warden starts another service meanwhile.
    let other = start(
        &lab,
        "n1",
        &["--name", "other", "--restart", "always"],
        "exec sleep 1000",
    );
    lab.kill(other, 9);
    next(&lab, "other", other);
    workshop.file("go", "");
    until("it starts again", || story().matches("started").count() == 2);
    assert_eq!(story(), "started\nasked\nsaved\nstarted\n");
}

#[test]
fn the_stop_timeout_is_kept_with_the_run_and_is_longer_with_a_volume() {
    let lab = Lab::up("whole-timeout", &Options::default());
    let timeout_of = |name| {
        let found: Value = serde_json::from_str(&must(&lab, &["--node", "n2", "inspect", name])).unwrap();
        found["stop_timeout"].as_u64().unwrap()
    };
    let sleeper = |flags: &[&str]| start(&lab, "n1", &[flags, &["--cwd", "/"]].concat(), "exec sleep 1000");
    sleeper(&["--name", "plain"]);
    sleeper(&["--name", "data", "--volume", "/srv/data"]);
    sleeper(&["--name", "chosen", "--restart", "always", "--stop-timeout", "300"]);
    must(&lab, &["move", "chosen", "n3"]);
    must(&lab, &["restart", "chosen"]);
    assert_eq!(["plain", "data", "chosen"].map(timeout_of), [10, 90, 300]);

    must(&lab, &["--node", "n1", "volumes", "add", "plain", "/srv/later"]);
    assert_eq!(timeout_of("plain"), 90);
    for seconds in ["-1", "901", "soon"] {
        let refused = lab.dunlin(&["run", "--stop-timeout", seconds, "true"]);
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    }
}
