//! A stack sleeps through a reboot of its only node, and through one of its whole cluster.

use super::tally::Tally;
use crate::containers::{Dock, has, said};
use crate::support::commands::{must, rows};
use dunlin_lab::Options;

#[test]
fn a_stack_and_its_clients_outlast_a_reboot_of_the_only_node() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    let dock = Dock::with("compose-sleep", "python", &options);
    let (lab, mut tally) = (&dock.lab, Tally::start(&dock, &[]));
    let mut client = tally.connect();
    tally.ask(&mut client, "at first");

    must(lab, &["hibernate", "--all"]);
    assert!(
        rows(lab, &["ps", "--programs"])
            .iter()
            .all(|row| row["state"] == "asleep")
    );
    must(lab, &["wake", "--all"]);
    tally.ask(&mut client, "after a sleep");
    for _ in 0..2 {
        has(must(lab, &["reboot", "n1"]), "n1 has rebooted");
        tally.ask(&mut client, "after a reboot");
        tally.ask(&mut tally.connect(), "on a new connection");
    }
    has(
        said(&tally.stack.call(&["exec", "counter", "cat", "/data/ledger"]), 0),
        "xxxxxx",
    );

    must(lab, &["hibernate", "--all"]);
    said(&tally.stack.call(&["down", "--timeout", "1"]), 0);
    assert_eq!(rows(lab, &["ps"]).len(), 0);
}

#[test]
fn a_stack_with_two_copies_outlasts_a_power_cut_of_its_sleeping_cluster() {
    let options = Options {
        gateway: "n1,n2,n3".into(),
        ..Options::default()
    };
    let dock = Dock::with("compose-sleep-all", "python", &options);
    let (lab, mut tally) = (&dock.lab, Tally::start(&dock, &["--copies", "2"]));
    let mut client = tally.connect();
    tally.ask(&mut client, "at first");
    must(lab, &["reboot", "n1"]);
    tally.ask(&mut client, "after a drain and a return");

    must(lab, &["hibernate", "--cluster"]);
    for (switch, nodes) in [("off", ["n1", "n2", "n3"]), ("on", ["n3", "n2", "n1"])] {
        nodes.iter().for_each(|node| _ = must(lab, &["lab", switch, node]));
    }
    tally.ask(&mut client, "after the power cut");
    tally.ask(&mut tally.connect(), "on a new connection");
}
