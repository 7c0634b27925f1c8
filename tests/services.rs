//! Programs that are started again: `dunlin run -d --restart`, and `dunlin stop`.

mod refusals;
mod servers;
mod whole;

use crate::support::commands::{events, must, rows, start};
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ProcessRow;
use dunlin_proto::ids::Pid;
use std::path::Path;

/// Waits for a process with this name, other than `old`.
#[track_caller]
pub fn next(lab: &Lab, name: &str, old: Pid) -> ProcessRow {
    let mut found = None;
    lab.until("the service runs again", |rows| {
        found = rows
            .iter()
            .find(|row| row.name.as_deref() == Some(name) && row.pid != old)
            .cloned();
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn a_service_starts_again_until_it_succeeds_or_is_stopped() {
    let (lab, workshop) = (Lab::up("service", &Options::default()), Workshop::new("service"));
    let (tries, cwd) = (workshop.path("tries"), workshop.path(""));
    let flags = [
        "--name",
        "job",
        "--restart",
        "on-failure",
        "--env",
        "WORD=try",
        "--cwd",
        cwd.to_str().unwrap(),
    ];
    start(&lab, "n1", &flags, "echo $WORD >>tries; [ $(wc -l <tries) = 3 ]");
    let codes = || {
        let all = rows(&lab, &["ps", "-a"]);
        Vec::from_iter(
            all.iter()
                .filter(|row| row["name"] == "job")
                .map(|row| row["exit"]["code"].as_i64()),
        )
    };
    until("the third try", || codes() == [Some(1), Some(1), Some(0)]);
    until("the job is no service any more", || !must_tell(&lab).contains("job"));
    assert_eq!(std::fs::read_to_string(tries).unwrap(), "try\ntry\ntry\n");

    let flags = ["--name", "web", "--restart", "always"];
    let first = start(&lab, "n2", &flags, "trap '' TERM; exec sleep 1000");
    let twin = lab.dunlin(&[&["--node", "n3", "run", "-d"], &flags[..], &["true"]].concat());
    assert_eq!(twin.status.code(), Some(125), "{twin:?}");
    lab.move_process(first, "n3");
    lab.signal_daemon("n2", 9);
    lab.start_daemon("n2");
    lab.kill(first, 9);
    let second = next(&lab, "web", first).pid;
    assert!(must_tell(&lab).contains(&format!("web runs as process {second}")));
    lab.until("it ignores SIGTERM", |rows| {
        rows.iter().any(|row| row.command == "sleep 1000")
    });
    assert_eq!(events(&lab, "restarted").len(), 3);
    lab.signal_daemon("n3", 9);
    for (verb, code) in [("kill", 5), ("logs", 5), ("wait", 125)] {
        let output = lab.dunlin(&["--node", "n1", verb, "web"]);
        assert_eq!(output.status.code(), Some(code), "its daemon is away: {output:?}");
    }
    lab.start_daemon("n3");
    assert_eq!(must(&lab, &["stop", "web", "--timeout", "1"]), "web has stopped\n");
    assert!(lab.ps().is_empty() && !must_tell(&lab).contains("web"));
    assert_eq!(lab.dunlin(&["stop", "web"]).status.code(), Some(3));
}

#[test]
fn what_a_service_has_left_on_any_node_ends_with_its_next_start() {
    let lab = Lab::up("service-rest", &Options::default());
    let first = start(
        &lab,
        "n1",
        &["--name", "web", "--restart", "always"],
        "sleep 1001 & sleep 1002 & wait",
    );
    let workers = || {
        Vec::from_iter(
            lab.ps()
                .iter()
                .filter(|row| row.command.starts_with("sleep"))
                .map(|row| row.pid),
        )
    };
    until("both workers run", || workers().len() == 2);
    let old = workers();
    lab.move_tree(first, "n2");
    lab.move_process(old[0], "n3");
    lab.kill(first, 9);
    next(&lab, "web", first);
    until("only the new workers run", || {
        let now = workers();
        now.len() == 2 && now.iter().all(|pid| !old.contains(pid))
    });
}

fn must_tell(lab: &Lab) -> String {
    String::from_utf8_lossy(&lab.dunlin(&["status"]).stdout).into_owned()
}

#[test]
fn a_service_outlives_its_node_and_the_whole_cluster() {
    let lab = Lab::up("service-death", &Options::with_shared_files());
    let first = start(
        &lab,
        "n3",
        &["--name", "web", "--restart", "on-failure"],
        "exec sleep 1000",
    );
    must(&lab, &["lab", "off", "n3"]);
    let second = next(&lab, "web", first);
    assert_ne!(second.node, "n3");
    must(&lab, &["lab", "on", "n3"]);
    until("all is well", || lab.dunlin(&["status"]).status.success());
    assert_eq!(Vec::from_iter(lab.ps().iter().map(|row| row.pid)), [second.pid]);

    let nodes = ["n1", "n2", "n3"];
    nodes.iter().for_each(|node| drop(must(&lab, &["lab", "off", node])));
    std::thread::scope(|scope| {
        nodes
            .iter()
            .for_each(|node| drop(scope.spawn(|| must(&lab, &["lab", "on", node]))))
    });
    next(&lab, "web", Pid(0));
    until("all is well again", || lab.dunlin(&["status"]).status.success());
    assert_eq!(lab.ps().len(), 1);
}

#[test]
fn a_service_waits_for_the_node_that_has_its_files() {
    let lab = Lab::up("service-files", &Options::default());
    start(
        &lab,
        "n3",
        &["--name", "web", "--restart", "always", "--cwd", "/"],
        "exec sleep 1000",
    );
    let flags = ["--name", "moved", "--restart", "on-failure", "--cwd", "/"];
    lab.move_process(start(&lab, "n3", &flags, "exec sleep 1000"), "n1");
    must(&lab, &["lab", "off", "n3"]);
    for name in ["web", "moved"] {
        until("status tells", || {
            must_tell(&lab).contains(&format!("{name} waits for n3"))
        });
    }
    lab.until("neither runs", |rows| rows.is_empty());
    must(&lab, &["lab", "on", "n3"]);
    assert_eq!(next(&lab, "web", Pid(0)).node, "n3");
    assert_eq!(next(&lab, "moved", Pid(0)).node, "n3");
}

#[test]
fn the_services_of_a_dead_node_spread_by_one_vote() {
    const COUNT: usize = 20;
    let lab = Lab::up("service-many", &Options::with_shared_files());
    let read = |path: &Path| std::fs::read_to_string(path).unwrap().parse::<toml::Table>().unwrap();
    let members = Path::new(read(&lab.layout().config("n1"))["disk_dir"].as_str().unwrap()).join("members");
    let votes = || read(&members)["number"].as_integer().unwrap();
    for _ in 0..COUNT {
        start(&lab, "n3", &["--restart", "always"], "exec sleep 1000");
    }
    let before = votes();
    must(&lab, &["lab", "off", "n3"]);
    lab.until("all run again", |rows| rows.len() == COUNT);
    let count = |node: &str| lab.ps().iter().filter(|row| row.node == node).count();
    assert_eq!(["n1", "n2"].map(count), [COUNT / 2; 2]);
    // The death takes votes too.
    assert!(votes() - before < COUNT as i64 / 4, "from {before} to {}", votes());
}
