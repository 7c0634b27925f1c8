//! Snapshots, scrubs and growth, while a program writes.

use super::{DATA, Ledger, images, listed, shell, until_paired};
use crate::support::commands::{events, must};
use crate::support::until;
use std::os::unix::fs::FileExt;

#[test]
fn a_snapshot_shows_one_instant_on_any_node_and_leaves_nothing() {
    let ledger = Ledger::start("mirror-snapshot");
    let (lab, first) = (&ledger.lab, ledger.process("n3"));
    let rewrite = format!("dd if=/dev/urandom of={DATA}/large bs=1M count=8 conv=notrunc 2>/dev/null");
    for asked in ["n1", "n3"] {
        let original = shell(lab, asked, &format!("{rewrite}; md5sum <{DATA}/large"));
        let [began, go] = ["began", "go"].map(|name| ledger.workshop.path(&format!("{name}-{asked}")));
        let script = format!(
            "before=$(wc -c <ledger); touch {}; until [ -e {} ]; do sleep 0.05; done
            [ $before = $(wc -c <ledger) ]; ! touch new 2>/dev/null; md5sum <large",
            began.display(),
            go.display()
        );
        let words = [
            "--node",
            asked,
            "run",
            "--snapshot",
            DATA,
            "--cwd",
            DATA,
            "--",
            "sh",
            "-ec",
            &script,
        ];
        let seen = std::thread::scope(|scope| {
            let command = scope.spawn(|| must(lab, &words));
            until("it has its snapshot", || began.exists() || command.is_finished());
            shell(lab, "n1", &format!("{rewrite}; sync {DATA}/large"));
            ledger.until_it_writes();
            std::fs::write(&go, "").unwrap();
            command.join().unwrap()
        });
        assert_eq!(seen, original);
    }
    // A node with a snapshot would not become the standby.
    must(lab, &["drain", "n3"]);
    must(lab, &["move", "ledger", "n2"]);
    until_paired(lab, "n2", |owner, standby| (owner, standby) == ("n2", "n1"));
    assert_eq!(ledger.process("n2").0, first.0);
    ledger.finish("n2");
}

#[test]
fn a_scrub_finds_a_damaged_block_and_nothing_else() {
    let ledger = Ledger::start("mirror-scrub");
    let lab = &ledger.lab;
    for _ in 0..3 {
        must(lab, &["--node", "n3", "volumes", "scrub", DATA]);
    }
    let image = std::fs::File::options()
        .write(true)
        .open(&images(lab, "n2")[0])
        .unwrap();
    image
        .write_all_at(b"rot", 60 << 20)
        .and_then(|()| image.sync_all())
        .unwrap();
    let scrubbed = lab.dunlin(&["volumes", "scrub", DATA]);
    assert!(
        String::from_utf8_lossy(&scrubbed.stderr).contains("differ in 64 KiB"),
        "{scrubbed:?}"
    );
    assert!(!lab.dunlin(&["status"]).status.success());
    until("an event tells of it", || events(lab, "copies-differ").len() == 1);

    for words in [&["drain", "n2"][..], &["volumes", "prune"], &["drain", "n2", "--undo"]] {
        until_paired(lab, "n1", |_, _| true);
        must(lab, words);
    }
    must(lab, &["volumes", "scrub", DATA]);
    ledger.finish("n3");
}

/// `machines` has the growth, for a lab without the capability.
#[test]
fn a_mirror_grows_or_says_why_not_and_never_shrinks() {
    let ledger = Ledger::start("mirror-grow");
    let lab = &ledger.lab;
    let grow = |size| String::from_utf8(lab.dunlin(&["volumes", "grow", DATA, size]).stderr).unwrap();
    assert!(grow("48M").contains("cannot shrink"));
    let capabilities = rustix::thread::capabilities(None).unwrap().effective;
    let can_grow = capabilities.contains(rustix::thread::CapabilitySet::SYS_RESOURCE);
    assert_eq!(grow("128M").contains("CAP_SYS_RESOURCE"), !can_grow);
    assert_eq!(listed(lab, "n1")["size"], if can_grow { 128 << 20 } else { 64 << 20 });
    ledger.finish("n3");
}
