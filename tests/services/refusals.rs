//! Commands that would lose a service, or could mean two things, change nothing.

use crate::support::commands::{must, start};
use crate::support::until;
use dunlin_lab::{Lab, Options};

/// Checks that a command fails with these words.
#[track_caller]
fn refused(lab: &Lab, line: &str, words: &[&str]) {
    let output = lab.dunlin(&Vec::from_iter(line.split(' ')));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{line}: {output:?}");
    assert!(words.iter().all(|word| said.contains(word)), "{line}: {said}");
}

#[test]
fn a_command_that_cannot_start_a_service_again_does_not_stop_it() {
    let lab = Lab::up("unstartable", &Options::default());
    let shell = |script| must(&lab, &["--node", "n1", "run", "--cwd", "/", "sh", "-ec", script]);
    shell("mkdir -p /srv/app; cp /usr/bin/sleep /srv/app/server; : >/srv/app/text");
    let run = "--node n1 run -d --name app --restart always --stay --replace";
    let line = format!("{run} --cwd / /srv/app/server 1000");
    must(&lab, &Vec::from_iter(line.split(' ')));
    let processes = || Vec::from_iter(lab.ps().iter().map(|row| row.pid));
    let before = processes();

    for (rest, why) in [
        ("--cwd / nothing", "nothing: not found"),
        ("--cwd / --on n2 nothing", "nothing: not found"),
        ("--cwd / --on n2 --leave-files /srv/app/server 1", "not found"),
        ("--cwd / /srv/app/text", "permission denied"),
        ("--cwd /nowhere true", "the directory /nowhere"),
        ("--cwd / --apart 7 true", "cannot be the name"),
    ] {
        refused(&lab, &format!("{run} {rest}"), &[why, "app runs on"]);
    }
    refused(&lab, &format!("{run} --volume /srv/app/text true"), &["/srv/app/text"]);
    shell("mv /srv/app/server /srv/app/aside");
    refused(&lab, "restart app", &["not found", "app runs on"]);
    shell("mv /srv/app/aside /srv/app/server");

    assert_eq!(lab.dunlin(&["drain", "n1"]).status.code(), Some(4));
    refused(&lab, "--node n3 restart app", &["n1, which is drained", "--undo"]);
    refused(&lab, &line, &["drained"]);
    must(&lab, &["drain", "n1", "--undo"]);

    lab.signal_daemon("n3", 9);
    refused(&lab, "--node n1 restart app", &["n3", "app runs on"]);
    refused(&lab, &line, &["n3", "app runs on"]);
    lab.start_daemon("n3");
    assert_eq!(processes(), before);
}

#[test]
fn a_service_runs_again_if_its_successor_fails_all_the_same() {
    let lab = Lab::up("reinstated", &Options::default());
    let flags = ["--name", "app", "--restart", "on-failure", "--cwd", "/"];
    let script = "printf '#!/nowhere\\n' >/srv/bad; chmod +x /srv/bad; trap 'exit 0' TERM; sleep 1001 & wait";
    let first = start(&lab, "n1", &flags, script);
    lab.until("it waits", |rows| rows.iter().any(|row| row.command == "sleep 1001"));
    let line = "--node n1 run -d --name app --replace --cwd / /srv/bad";
    refused(&lab, line, &["app starts again as it was"]);
    super::next(&lab, "app", first);
}

#[test]
fn a_node_is_removed_with_its_services_only_by_force() {
    let lab = Lab::up("remove-force", &Options::default());
    let flags = ["--name", "app", "--restart", "always", "--cwd", "/", "-e", "KEY=secret"];
    start(&lab, "n1", &flags, "exec sleep 1000");
    must(&lab, &["lab", "off", "n1"]);
    refused(&lab, "--node n2 cluster remove n1", &[": app", "drain it", "--force"]);
    until("the environment can be saved", || {
        let shown = lab.dunlin(&["--node", "n2", "inspect", "app", "--show-secrets"]).stdout;
        String::from_utf8_lossy(&shown).contains("KEY=secret")
    });
    must(&lab, &["--node", "n2", "cluster", "remove", "n1", "--force"]);
    refused(&lab, "--node n2 inspect app", &["there is no program app"]);
}

#[test]
fn the_name_of_a_node_and_of_a_program_is_refused_with_both_meanings() {
    let lab = Lab::up("two-meanings", &Options::default());
    let pid = start(&lab, "n1", &["--name", "n2"], "exec sleep 1000").to_string();
    refused(&lab, "why n2", &["a node", &format!("process {pid}"), "node/n2"]);
    for word in ["node/n2", "n3", &pid] {
        must(&lab, &["why", word]);
    }
}
