//! A program moves with its mirror.

use super::{DATA, Ledger, MIRROR, listed, shell, until_paired};
use crate::support::commands::{must, start};
use crate::support::outside::PYTHON;
use crate::support::until;

#[test]
fn a_drain_goes_to_the_standby_without_its_files() {
    let ledger = Ledger::start("mirror-drain");
    let (lab, (pid, _)) = (&ledger.lab, ledger.process("n3"));
    shell(lab, "n1", &format!("head -c 32M /dev/urandom >{DATA}/large"));
    let sum = format!("sync {DATA}/large; md5sum {DATA}/large");
    let (original, before) = (shell(lab, "n1", &sum), lab.received_bytes("n2"));
    must(lab, &["drain", "n1"]);
    assert!(lab.received_bytes("n2") - before < 16 << 20);
    until_paired(lab, "n3", |owner, standby| (owner, standby) == ("n2", "n3"));
    assert_eq!(ledger.process("n3"), (pid, "n2".into()));
    must(lab, &["lab", "off", "n1"]);
    assert_eq!(shell(lab, "n3", &sum), original);
    ledger.finish("n3");
}

#[test]
fn a_move_to_the_standby_reads_only_what_was_cached_and_misses_no_write() {
    let lab = super::lab("mirror-cached");
    // Neither the size nor the times tell of these writes.
    let overwrites = "import os, random, time
file = os.open('busy', os.O_RDWR)
while True:
    os.pwrite(file, os.urandom(100), random.randrange(8 << 20)); os.utime(file, (0, 0)); time.sleep(0.005)";
    let script = format!(
        "for name in busy hot cold; do head -c 9M /dev/urandom >$name; done; sync -f .
        dd if=cold iflag=nocache count=0; dd if=hot iflag=nocache skip=4 bs=1M count=0
        echo ready; exec {PYTHON} -c \"{overwrites}\""
    );
    let pid = start(&lab, "n1", &[&MIRROR[..], &["--cwd", DATA]].concat(), &script);
    until("it writes", || lab.node("n1").logs(pid).contains("ready"));
    let cached = |node| shell(&lab, node, &format!("fincore -bnro RES {DATA}/hot {DATA}/cold"));
    let expected = format!("{}\n0\n", 4 << 20);
    assert_eq!(cached("n1"), expected);
    must(&lab, &["move", &pid.to_string(), "n2"]);
    until("the same pages are cached", || cached("n2") == expected);

    for _ in 0..2 {
        let [_, standby] = until_paired(&lab, "n3", |owner, _| {
            lab.process(pid).is_some_and(|row| row.node == owner)
        });
        must(&lab, &["move", "--verify", &pid.to_string(), &standby]);
    }
}

#[test]
fn a_mirror_goes_to_any_node_and_its_last_owner_becomes_the_standby() {
    let ledger = Ledger::start("mirror-round");
    for (node, standbys) in [("n2", "n1"), ("n3", "n1 n2"), ("n1", "n2 n3")] {
        must(&ledger.lab, &["move", "--verify", "ledger", node]);
        let [_, standby] = until_paired(&ledger.lab, "n3", |owner, _| owner == node);
        assert!(standbys.contains(&standby), "{standby}");
        ledger.until_it_writes();
    }
    ledger.finish("n3");
}

#[test]
fn a_program_on_another_node_keeps_its_files_of_a_mirror() {
    let ledger = Ledger::start("mirror-afar");
    let lab = &ledger.lab;
    let script = format!("exec 3>{DATA}/afar; while echo >&3; do echo written; sleep 0.05; done");
    let writer = start(lab, "n3", &["--cwd", "/"], &script);
    let goes_on = || {
        let before = lab.node("n3").logs(writer).len();
        until("it writes", || lab.node("n3").logs(writer).len() > before);
    };
    goes_on();
    let refused = lab.dunlin(&["move", "ledger", "n3"]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("from afar"),
        "{refused:?}"
    );
    assert_eq!(listed(lab, "n3")["standby"], "n2");
    must(lab, &["move", "ledger", "n2"]);
    until_paired(lab, "n3", |owner, _| owner == "n2");
    goes_on();
}
