//! One program has a name, whichever nodes are asked for it.

use crate::support::commands::{must, start};
use crate::support::until;
use dunlin_lab::{Lab, Options};
use std::path::Path;

/// The error of a run that wants the name `web`.
fn refusal(lab: &Lab, node: &str, flags: &[&str]) -> Option<String> {
    let output = lab.dunlin(
        &[
            &["--node", node, "run", "-d", "--name", "web"],
            flags,
            &["--", "sleep", "1000"],
        ]
        .concat(),
    );
    (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into())
}

/// The slot of the node that has started `web`, by the disk of n2.
fn origin(lab: &Lab) -> Option<i64> {
    let read = |path: &Path| std::fs::read_to_string(path).unwrap().parse::<toml::Table>().unwrap();
    let config = read(&lab.layout().config("n2"));
    let table = read(&Path::new(config["disk_dir"].as_str().unwrap()).join("members"));
    table.get("register")?.get("names")?.get("web")?["origin"].as_integer()
}

#[test]
fn one_of_many_callers_gets_a_name() {
    let lab = &Lab::up("name-race", &Options::default());
    let missing = lab.dunlin(&["run", "--name", "web", "--", "/no/such/program"]);
    assert_eq!(missing.status.code(), Some(127));
    for _ in 0..5 {
        let refusals = std::thread::scope(|scope| {
            let callers = ["n1", "n2", "n3", "n1", "n2", "n3"].map(|node| scope.spawn(move || refusal(lab, node, &[])));
            Vec::from_iter(callers.into_iter().filter_map(|it| it.join().unwrap()))
        });
        assert_eq!((lab.ps().len(), refusals.len()), (1, 5), "{refusals:?}");
        assert!(
            refusals.iter().all(|it| it.contains("called web already")),
            "{refusals:?}"
        );
        must(lab, &["stop", "web"]);
    }
    until("the register forgets it", || origin(lab).is_none());
}

#[test]
fn a_name_outlasts_the_daemon_of_its_program_and_ends_with_its_node() {
    let lab = Lab::up("name-death", &Options::default());
    start(&lab, "n3", &["--name", "web"], "exec sleep 1000");
    lab.signal_daemon("n3", 9);
    let said = refusal(&lab, "n1", &["--restart", "always"]).unwrap();
    assert!(said.contains("whose daemon does not answer"), "{said}");
    must(&lab, &["lab", "off", "n3"]);
    assert_eq!(refusal(&lab, "n1", &[]), None);
}

#[test]
fn a_name_that_was_given_without_a_majority_is_entered_later() {
    let lab = Lab::up("name-minority", &Options::default());
    let first = start(&lab, "n3", &["--name", "web"], "exec sleep 1000");
    ["n2", "n3"].into_iter().for_each(|node| lab.signal_daemon(node, 9));
    assert_eq!(refusal(&lab, "n1", &[]), None);
    lab.start_daemons(&["n2", "n3"]);
    let said = String::from_utf8(lab.dunlin(&["kill", "web"]).stderr).unwrap();
    assert!(said.contains("are both called web"), "{said}");
    assert_eq!(lab.ps().len(), 2);
    lab.kill(first, 9);
    until("the second has the name", || origin(&lab) == Some(1));
}
