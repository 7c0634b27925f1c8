//! A copy has all that its original has, and costs only what has changed.

use super::{DATA, move_with_volume, shell, sleeper};
use crate::support::disks::Disks;
use crate::support::outside::PYTHON;
use crate::support::{JOURNEY, lives, program};
use dunlin_lab::harness::spec;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::RunSpec;
use std::process::Command;

/// What `tree.py` finds on a node's disk.
pub(super) fn on_disk(disks: &Disks<'_>, node: &str) -> String {
    let mut command = Command::new(PYTHON);
    let output = command
        .arg(program("tree.py"))
        .arg("describe")
        .arg(disks.path(node, DATA));
    let output = output.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn owners_modes_times_holes_links_and_attributes_are_kept() {
    let lab = Lab::up("volume-tree", &Options::default());
    let disks = Disks::new(&lab, [32; 3]);
    let pid = sleeper(&lab, "n1");
    // The last change meets the old copy of the first.
    for (change, from, to) in [("make", "n1", "n2"), ("change", "n2", "n1")] {
        shell(
            &lab,
            from,
            &format!("{PYTHON} {} {change} {DATA}", program("tree.py").display()),
        );
        let original = on_disk(&disks, from);
        assert!(original.lines().count() > 10, "{original}");
        move_with_volume(&lab, pid, to);
        assert_eq!(on_disk(&disks, to), original, "after {change}");
    }
}

#[test]
fn a_second_visit_sends_only_what_has_changed() {
    const SIZE: u64 = 32 << 20;
    let lab = Lab::up("volume-again", &Options::default());
    let disks = Disks::new(&lab, [64; 3]);
    let pid = sleeper(&lab, "n1");
    shell(&lab, "n1", &format!("head -c {SIZE} /dev/urandom >{DATA}/large"));
    let visit = |node| {
        let before = lab.received_bytes(node);
        move_with_volume(&lab, pid, node);
        lab.received_bytes(node) - before
    };
    assert!(visit("n2") > SIZE);
    // Neither the size nor the time tells of the change.
    let change =
        "touch -r large time; echo new | dd of=large bs=1M seek=9 conv=notrunc status=none; touch -r time large";
    shell(&lab, "n2", &format!("cd {DATA}; {change}"));
    let original = on_disk(&disks, "n2");
    let sent = visit("n1");
    assert!(sent < SIZE / 8, "{sent} bytes");
    assert_eq!(on_disk(&disks, "n1"), original);
}

#[test]
fn nothing_is_lost_that_changes_during_the_copies() {
    let lab = Lab::up("volume-busy", &Options::default());
    let _disks = Disks::new(&lab, [32; 3]);
    let run = lab.node("n1").run_as(RunSpec {
        volumes: vec![DATA.into()],
        ..spec(&[PYTHON, program("scribbler.py").to_str().unwrap(), DATA])
    });
    for node in JOURNEY {
        lives(&run);
        move_with_volume(&lab, run.pid, node);
    }
    lives(&run);
}

#[test]
fn a_return_leaves_a_backup_of_hard_links_alone() {
    let lab = Lab::up("volume-backup", &Options::default());
    let disks = Disks::new(&lab, [32; 3]);
    let pid = sleeper(&lab, "n1");
    shell(&lab, "n1", &format!("echo old >{DATA}/file"));
    let (file, backup) = (disks.path("n1", DATA).join("file"), disks.path("n1", "/disk/backup"));
    std::fs::hard_link(&file, &backup).unwrap();
    move_with_volume(&lab, pid, "n2");
    shell(&lab, "n2", &format!("cd {DATA}; rm file; echo new >file"));
    move_with_volume(&lab, pid, "n1");
    assert_eq!(
        [file, backup].map(|it| std::fs::read_to_string(it).unwrap()),
        ["new\n", "old\n"]
    );
}
