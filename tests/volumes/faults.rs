//! Services wait for their volumes after a power cut.

use super::{DATA, listed, sleeper, until_on};
use crate::support::commands::{events, must, start};
use crate::support::disks::Disks;
use crate::support::until;
use dunlin_lab::{Lab, Options};

#[test]
fn a_service_waits_for_the_disk_of_its_volume() {
    let lab = Lab::up("volume-service", &Options::default());
    let mut disks = Disks::new(&lab, [32; 3]);
    let script = "echo started >>starts; sync starts .; cat starts; exec sleep 1000";
    let flags = ["--name", "kept", "--restart", "always", "--volume", DATA, "--cwd", DATA];
    start(&lab, "n1", &flags, script);
    let has_started = |times| lab.dunlin(&["--node", "n3", "logs", "kept"]).stdout == b"started\n".repeat(times);
    until("the first start", || has_started(1));

    disks.cut_power("n1");
    must(&lab, &["lab", "on", "n1"]);
    until("the missing disk is named", || {
        listed(&lab)["faults"].to_string().contains("mount their disk")
    });
    for node in ["n1", "n2"] {
        let listing = lab.node(node).run(&["ls", DATA]).wait();
        assert!(listing.stderr.contains("Input/output error"), "{node}: {listing:?}");
    }

    disks.cut_power("n1");
    disks.restore_power("n1");
    until("the second start", || has_started(2));
}

#[test]
fn a_service_starts_anew_after_a_reboot_of_the_node_with_its_files() {
    let lab = Lab::up("volume-outlived", &Options::default());
    let mut disks = Disks::new(&lab, [32; 3]);
    // It keeps the volume on n1.
    sleeper(&lab, "n1");
    until_on(&lab, "n1");
    let service = |name: &str, node: &str, more: &[&str]| {
        let flags = [&["--name", name, "--restart", "always", "--cwd", "/"], more].concat();
        start(&lab, node, &flags, "exec sleep 1000")
    };
    let by_volume = service("by-volume", "n2", &["--volume", DATA]);
    let by_root = service("by-root", "n1", &[]);
    lab.move_process(by_root, "n3");
    let spared = [service("apart", "n2", &[]), sleeper(&lab, "n2")];

    disks.cut_power("n1");
    disks.restore_power("n1");
    lab.until("both run anew", |rows| {
        let named = |name| rows.iter().find(|row| row.name.as_deref() == Some(name));
        named("by-volume").is_some_and(|row| row.pid != by_volume)
            && named("by-root").is_some_and(|row| row.pid != by_root && row.node == "n3")
    });
    let killed = events(&lab, "killed");
    assert!(
        killed.len() == 2 && killed.iter().all(|it| it.ends_with("its files were on n1")),
        "{killed:?}"
    );
    let rows = lab.ps();
    assert!(
        spared.iter().all(|pid| rows.iter().any(|row| row.pid == *pid)),
        "{rows:?}"
    );
}
