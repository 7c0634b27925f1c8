//! A service can start again after a move or a drain, or the drain names what it would lack.

use crate::services::next;
use crate::support::commands::{must, rows, start};
use crate::support::{until, until_it_says};
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;

const SERVICE: [&str; 6] = ["--name", "app", "--restart", "always", "--cwd", "/"];

#[track_caller]
fn on(lab: &Lab, node: &str, script: &str) -> String {
    must(lab, &["--node", node, "run", "--cwd", "/", "sh", "-c", script])
}

/// Both the plan and the drain name the configuration.
#[track_caller]
fn is_refused(lab: &Lab, node: &str, why: &str) {
    for more in [&["--dry-run"][..], &[]] {
        let drained = lab.dunlin(&[&["drain", node], more].concat());
        let said = String::from_utf8_lossy(&drained.stderr);
        let is_named = said.contains("/etc/app.conf: the service app needs it") && said.contains(why);
        assert!(drained.status.code() == Some(4) && is_named, "{drained:?}");
    }
}

#[track_caller]
fn crash(lab: &Lab, old: Pid, node: &str) -> Pid {
    lab.kill(old, 9);
    let new = next(lab, "app", old);
    assert_eq!(new.node, node);
    until_it_says(lab, new.pid, "configured");
    new.pid
}

#[test]
fn a_drain_names_the_configuration_that_the_next_start_would_lack() {
    let lab = Lab::up("start-files", &Options::default());
    on(&lab, "n1", "echo configured >/etc/app.conf; echo one >/etc/mailname");
    let pid = start(&lab, "n1", &SERVICE, "cat /etc/mailname /etc/app.*; exec sleep 600");
    until_it_says(&lab, pid, "configured");
    is_refused(&lab, "n1", "does not have it");
    on(&lab, "n2", "echo configured >/etc/app.conf");
    on(&lab, "n3", "echo CONFIGURED >/etc/app.conf");
    must(&lab, &["drain", "n1"]);
    is_refused(&lab, "n2", "n3 has another version");
    on(&lab, "n3", "echo configured >/etc/app.conf");
    must(&lab, &["drain", "n2"]);
    must(&lab, &["lab", "off", "n2"]);
    crash(&lab, pid, "n3");
}

#[test]
fn a_service_between_two_starts_gets_another_node() {
    let lab = Lab::up("pausing-service", &Options::default());
    on(&lab, "n3", "echo configured >/etc/app.conf");
    start(
        &lab,
        "n3",
        &SERVICE,
        "read x </etc/app.conf; [ -e /etc/peer ] && exec sleep 600",
    );
    until("it has failed thrice", || {
        rows(&lab, &["ps", "-a"])
            .iter()
            .filter(|it| it["exit"]["code"] == 1)
            .count()
            >= 3
    });
    // A drained node starts nothing, so the plan finds it between two starts.
    lab.dunlin(&["drain", "n3"]);
    is_refused(&lab, "n3", "does not have it");
    on(&lab, "n2", "echo configured >/etc/app.conf; touch /etc/peer");
    must(&lab, &["drain", "n3"]);
    assert_eq!(next(&lab, "app", Pid(0)).node, "n2");
}

#[test]
fn a_moved_service_starts_again_on_its_last_node() {
    let lab = Lab::up("last-node", &Options::default());
    on(&lab, "n1", "echo configured >/etc/app.conf");
    let pid = start(&lab, "n1", &SERVICE, "read x </etc/app.conf; echo $x; exec sleep 600");
    lab.move_process(pid, "n3");
    let pid = crash(&lab, pid, "n3");
    assert_eq!(lab.dunlin(&["drain", "n1"]).status.code(), Some(4));
    crash(&lab, pid, "n3");
}

#[test]
fn the_files_of_earlier_starts_follow_a_service_and_replace_their_old_copies() {
    let lab = Lab::up("earlier-starts", &Options::default());
    must(&lab, &["drain", "n3"]);
    let script = "echo $$ >>/var/log/app; echo $$ >/var/lib/app.$$; echo configured; exec sleep 600";
    let first = start(&lab, "n1", &SERVICE, script);
    until_it_says(&lab, first, "configured");
    must(&lab, &["drain", "n1"]);
    let second = crash(&lab, first, "n2");
    let third = crash(&lab, second, "n2");
    must(&lab, &["drain", "n1", "--undo"]);
    must(&lab, &["drain", "n2"]);
    let read = on(&lab, "n1", &format!("cat /var/log/app /var/lib/app.{second}"));
    assert_eq!(read, format!("{first}\n{second}\n{third}\n{second}\n"));
}
