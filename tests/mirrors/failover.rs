//! The owner of a mirror dies, or is cut off.

use super::{DATA, Ledger, listed, shell, until_paired};
use crate::support::commands::{events, must, shut_down, start};
use crate::support::until;

#[test]
fn a_service_starts_on_the_other_copy_with_each_confirmed_write() {
    let ledger = Ledger::start("mirror-failover");
    let lab = &ledger.lab;
    must(lab, &["lab", "off", "n1"]);
    until_paired(lab, "n3", |owner, standby| (owner, standby) == ("n2", "n3"));
    ledger.until_it_writes();
    assert_eq!(ledger.process("n3").1, "n2");
    ledger.assert_whole("n3");
    assert_eq!(events(lab, "mirror-taken").len(), 1);

    must(lab, &["lab", "on", "n1"]);
    until("n1 has an old copy", || listed(lab, "n3")["old_copies"][0] == "n1");
    must(lab, &["volumes", "prune"]);
    assert_eq!(super::images(lab, "n1").len(), 0);
    ledger.finish("n3");
}

#[test]
fn an_owner_that_is_cut_off_confirms_nothing_and_becomes_a_standby() {
    let ledger = Ledger::start("mirror-partition");
    let lab = &ledger.lab;
    // No fence stops a program that is no service.
    let script = "while echo >>other && sync other; do echo synced; sleep 0.05; done";
    let other = start(lab, "n1", &["--cwd", DATA], script);
    until("it syncs", || lab.node("n1").logs(other).contains("synced"));
    must(lab, &["lab", "cut", "n1"]);
    until_paired(lab, "n3", |owner, _| owner == "n2");
    ledger.until_it_writes();
    let confirmed = lab.node("n1").logs(other).matches("synced").count();
    assert!(shell(lab, "n3", &format!("cat {DATA}/other")).len() >= confirmed);

    must(lab, &["lab", "join", "n1"]);
    until("its programs are gone", || {
        lab.node("n1").ps().iter().all(|row| row.node != "n1")
    });
    until("all is well", || {
        lab.dunlin(&["--node", "n3", "status"]).status.success()
    });
    must(lab, &["--node", "n2", "drain", "n3"]);
    until_paired(lab, "n2", |owner, standby| (owner, standby) == ("n2", "n1"));
    ledger.finish("n2");
}

#[test]
fn an_owner_that_reboots_at_once_has_each_confirmed_write() {
    let ledger = Ledger::start("mirror-reboot");
    must(&ledger.lab, &["lab", "off", "n1"]);
    must(&ledger.lab, &["lab", "on", "n1"]);
    ledger.until_it_writes();
    ledger.finish("n3");
}

#[test]
fn an_owner_that_returns_without_its_image_gives_way_to_the_standby() {
    let ledger = Ledger::start("mirror-lacking");
    let lab = &ledger.lab;
    std::fs::remove_file(&super::images(lab, "n1")[0]).unwrap();
    crate::support::commands::sync_and_switch_off(lab, "n1");
    must(lab, &["lab", "on", "n1"]);
    until_paired(lab, "n3", |owner, _| owner == "n2");
    ledger.finish("n3");
}

#[test]
fn a_mirror_outlives_a_power_cut_of_all_nodes() {
    let ledger = Ledger::start("mirror-blackout");
    for command in ["off", "on"] {
        for node in ["n1", "n2", "n3"] {
            must(&ledger.lab, &["lab", command, node]);
        }
    }
    ledger.until_it_writes();
    ledger.finish("n3");
}

#[test]
fn a_shutdown_takes_the_service_along_with_its_unsynced_writes() {
    let ledger = Ledger::start("mirror-shutdown");
    shell(&ledger.lab, "n1", &format!("echo unsynced >{DATA}/note"));
    shut_down(&ledger.lab, "n1");
    ledger.until_it_writes();
    assert_eq!(shell(&ledger.lab, "n3", &format!("cat {DATA}/note")), "unsynced\n");
    ledger.finish("n3");
}

#[test]
fn a_stale_copy_takes_over_only_by_force() {
    let ledger = Ledger::start("mirror-stale");
    let lab = &ledger.lab;
    shell(lab, "n1", &format!("echo early >{DATA}/note; sync {DATA}/note"));
    for node in ["n3", "n2"] {
        must(lab, &["drain", node]);
    }
    let status = lab.dunlin(&["status"]);
    assert!(
        String::from_utf8_lossy(&status.stdout).contains("only one current copy"),
        "{status:?}"
    );
    assert_eq!((status.status.success(), events(lab, "one-copy").len()), (false, 1));
    shell(lab, "n1", &format!("echo late >>{DATA}/note; sync {DATA}/note"));
    let force = ["--node", "n3", "volumes", "force", DATA, "n2", "--lose-writes"];
    assert!(!lab.dunlin(&force).status.success(), "the owner lives");

    must(lab, &["lab", "off", "n1"]);
    until("n1 is dead", || !events(lab, "dead").is_empty());
    for node in ["n2", "n3"] {
        must(lab, &["--node", node, "drain", node, "--undo"]);
    }
    let row = listed(lab, "n3");
    assert_eq!(
        [&row["node"], &row["state"], &row["old_copies"][0]],
        ["n1", "unavailable", "n2"]
    );
    let refused = lab.dunlin(&force[..6]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("would lose"),
        "{refused:?}"
    );
    must(lab, &force);
    assert_eq!(shell(lab, "n3", &format!("cat {DATA}/note")), "early\n");
    ledger.until_it_writes();

    must(lab, &["lab", "on", "n1"]);
    until("all is well", || {
        lab.dunlin(&["--node", "n3", "status"]).status.success()
    });
    assert_eq!(shell(lab, "n1", &format!("cat {DATA}/note")), "early\n");
}
