//! No fault of a mirror gives a program an error, or hangs its node.

use super::{DATA, Ledger, MIRROR, lab, listed, servers, shell, until_paired};
use crate::support::commands::must;
use crate::support::until;
use dunlin_lab::Lab;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{Seek, SeekFrom, Write};
use std::os::fd::AsFd;

fn kill(pid: i32) {
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
}

/// Each further write to the node's disk fails, and so does each read.
fn break_disk(lab: &Lab, node: &str) {
    let disk = std::fs::File::open(lab.layout().lasting_dir(node)).unwrap();
    dunlin_sys::disk::shut_down(disk.as_fd()).unwrap();
}

#[test]
fn a_killed_server_or_daemon_only_delays_the_writer() {
    let ledger = Ledger::start("mirror-killed");
    let (lab, first) = (&ledger.lab, ledger.process("n3"));
    for _ in 0..10 {
        until("it has a server", || servers(lab, "n1").len() == 2);
        kill(servers(lab, "n1")[1]);
        ledger.until_it_writes();
    }
    for node in ["n1", "n2"] {
        until_paired(lab, "n3", |_, _| true);
        lab.signal_daemon(node, 9);
        ledger.until_it_writes();
        lab.start_daemon(node);
    }
    until_paired(lab, "n3", |_, _| true);
    assert_eq!(ledger.process("n3"), first);
    ledger.finish("n3");
}

#[test]
fn a_service_starts_again_if_both_processes_of_its_mirror_are_killed() {
    let ledger = Ledger::start("mirror-orphan");
    servers(&ledger.lab, "n1").into_iter().for_each(kill);
    ledger.until_it_writes();
    ledger.finish("n3");
}

#[test]
fn a_standby_that_is_silent_or_off_is_replaced_and_gets_only_what_it_has_missed() {
    let ledger = Ledger::start("mirror-silent");
    let (lab, first) = (&ledger.lab, ledger.process("n3"));
    shell(
        lab,
        "n1",
        &format!("head -c 24M /dev/urandom >{DATA}/large; sync {DATA}/large"),
    );
    lab.signal_daemon("n2", 19);
    until("the standby is stale", || {
        must(lab, &["--node", "n1", "events"]).contains("only one current copy")
    });
    ledger.until_it_writes();
    lab.signal_daemon("n2", 18);
    let [_, standby] = until_paired(lab, "n1", |_, _| true);

    must(lab, &["lab", "off", &standby]);
    let [_, third] = until_paired(lab, "n1", |_, other| other != standby);
    must(lab, &["lab", "on", &standby]);
    until("all is well", || {
        lab.dunlin(&["--node", "n1", "status"]).status.success()
    });
    let before = lab.received_bytes(&standby);
    must(lab, &["--node", "n1", "drain", &third]);
    until_paired(lab, "n1", |_, other| other == standby);
    assert!(lab.received_bytes(&standby) - before < 12 << 20);
    assert_eq!(ledger.process("n1"), first);
    ledger.finish("n1");
}

#[test]
fn a_broken_disk_moves_the_service_to_the_other_copy() {
    let ledger = Ledger::start("mirror-broken");
    break_disk(&ledger.lab, "n1");
    until_paired(&ledger.lab, "n3", |owner, standby| (owner, standby) == ("n2", "n3"));
    ledger.until_it_writes();
    assert_eq!(ledger.process("n3").1, "n2");
    ledger.assert_whole("n3");
}

#[test]
fn a_standby_with_a_broken_disk_is_replaced() {
    let ledger = Ledger::start("mirror-broken-standby");
    let first = ledger.process("n3");
    break_disk(&ledger.lab, "n2");
    until_paired(&ledger.lab, "n3", |owner, standby| (owner, standby) == ("n1", "n3"));
    assert_eq!(ledger.process("n3"), first);
    ledger.finish("n3");
}

#[test]
fn a_standby_with_a_full_disk_takes_over() {
    let ledger = Ledger::start("mirror-full-standby");
    let filler = ledger.lab.layout().lasting_dir("n2").join("filler");
    let mut filler = std::fs::File::create(filler).unwrap();
    let space = rustix::fs::fstatvfs(&filler).unwrap();
    let most = space.f_bavail * space.f_frsize - (8 << 20);
    rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), 0, most).unwrap();
    filler.seek(SeekFrom::End(0)).unwrap();
    while filler.write_all(&[1; 4096]).is_ok() {}
    must(&ledger.lab, &["lab", "off", "n1"]);
    until_paired(&ledger.lab, "n3", |owner, _| owner != "n1");
    ledger.until_it_writes();
    ledger.assert_whole("n3");
}

#[test]
fn a_full_mirror_gives_enospc_and_a_full_disk_gives_nothing() {
    let lab = lab("mirror-full");
    must(
        &lab,
        &[&["--node", "n1", "run", "--cwd", "/"], &MIRROR[..], &["--", "true"]].concat(),
    );
    // A discard would give the reserved blocks back.
    shell(&lab, "n1", &format!("fstrim {DATA} 2>/dev/null || :"));
    let fillers = ["n1", "n2"].map(|node| lab.layout().lasting_dir(node).join("filler"));
    for filler in &fillers {
        let file = std::fs::File::create(filler).unwrap();
        let space = rustix::fs::fstatvfs(&file).unwrap();
        let bytes = space.f_bavail * space.f_frsize - (8 << 20);
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    }
    let script = format!("dd if=/dev/urandom of={DATA}/large bs=1M 2>&1 || sync {DATA}/large");
    assert!(shell(&lab, "n1", &script).contains("No space left"));
    assert_eq!(listed(&lab, "n1")["standby"], "n2");
}
