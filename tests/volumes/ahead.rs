//! A volume is copied before its program moves.

use super::content::on_disk;
use super::refusals::is_refused;
use super::{DATA, listed, shell, sleeper, until_on};
use crate::support::commands::{events, must, start};
use crate::support::disks::Disks;
use crate::support::outside::{Outside, PYTHON};
use crate::support::until;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{Reply, Request};
use std::process::Command;

const SIGCONT: i32 = 18;
const SIGSTOP: i32 = 19;
/// The link takes more than a second for it.
const BALLAST: u64 = 16 << 20;

fn slow_lab(name: &str) -> Lab {
    let options = Options {
        rate_bits: Some(100_000_000),
        ..Options::default()
    };
    Lab::up(name, &options)
}

#[test]
fn a_copy_goes_ahead_follows_all_changes_and_is_discarded_with_its_move() {
    let lab = slow_lab("volume-ahead");
    let disks = Disks::new(&lab, [64; 3]);
    let pid = sleeper(&lab, "n1").to_string();
    let fills = format!("cd {DATA}; mkdir -p a/b c; echo 1 >a/b/f; echo 2 >c/g; head -c {BALLAST} /dev/urandom >z");
    shell(&lab, "n1", &fills);
    let copy = |node, name| disks.path(node, DATA).join(name);

    std::thread::scope(|scope| {
        let moving = scope.spawn(|| must(&lab, &["move", &pid, "n2"]));
        until("the copy has begun", || copy("n2", "z").exists());
        // The file service goes on, and the move does not.
        lab.signal_daemon("n1", SIGSTOP);
        let changes =
            "mv a c/moved; ln c/g h; chmod 600 h; chmod 700 c; mkdir -p a/new; ln -s h a/new/link; touch last";
        let mut outside = Command::new("sh");
        let changed = outside
            .args(["-ec", changes])
            .current_dir(disks.path("n1", DATA))
            .status();
        let original = on_disk(&disks, "n1");
        lab.signal_daemon("n1", SIGCONT);
        assert!(changed.unwrap().success());
        moving.join().unwrap();
        assert!(lab.received_bytes("n2") > BALLAST);
        until_on(&lab, "n2");
        assert_eq!(on_disk(&disks, "n2"), original);
    });

    std::thread::scope(|scope| {
        let moving = scope.spawn(|| lab.dunlin(&["move", &pid, "n3"]));
        until("the copy has begun", || copy("n3", "z").exists());
        shell(&lab, "n2", &format!("kill -9 {pid}"));
        assert!(!moving.join().unwrap().status.success());
    });
    until("the copy is gone", || !copy("n3", "z").exists());
    until_on(&lab, "n2");
}

/// The root of a node is an overlay, where the kernel counts no writer for such a mapping.
#[test]
fn a_mapping_that_an_outsider_makes_during_the_copy_keeps_the_volume() {
    const MAPPER: &str = "
import ctypes, os, sys
directory = os.open(sys.argv[1], os.O_PATH)
print(flush=True)
input()
fd = os.open('z', os.O_RDWR, dir_fd=directory)
assert ctypes.CDLL(None).mmap(None, ctypes.c_long(4096), 3, 1, fd, ctypes.c_long(0)) != -1
os.close(fd)
print(flush=True)
input()";
    let (lab, path) = (slow_lab("volume-mapper"), "/srv/mapped");
    shell(
        &lab,
        "n1",
        &format!("mkdir -p {path}; head -c {BALLAST} /dev/urandom >{path}/z"),
    );
    let Reply::Status(status) = lab.node("n1").ask(&Request::Status) else {
        panic!("n1 has no status")
    };
    let plain = format!("/proc/{}/root{path}", status.init_pid);
    let mut mapper = Outside::on(&lab, "n1", &[PYTHON, "-c", MAPPER, &plain]);
    mapper.line();
    let pid = start(&lab, "n1", &["--volume", path, "--cwd", "/"], "exec sleep 1000").to_string();
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| lab.dunlin(&["move", &pid, "n2"]));
        lab.until_received("n2", BALLAST / 8);
        lab.signal_daemon("n1", SIGSTOP);
        mapper.say("");
        mapper.line();
        lab.signal_daemon("n1", SIGCONT);
        is_refused(&moving.join().unwrap(), "/z, and does not move along");
    });
}

#[test]
fn a_drain_takes_a_tree_at_once_and_compresses_its_volume() {
    let lab = slow_lab("volume-packed");
    let disks = Disks::new(&lab, [64; 3]);
    let script = "seq -f '%0999g' 40000 >text; sleep 1000 & : >ready; wait";
    start(&lab, "n1", &["--volume", DATA, "--cwd", DATA], script);
    until("it is written", || disks.path("n1", DATA).join("ready").exists());
    let original = on_disk(&disks, "n1");
    must(&lab, &["drain", "n1"]);
    let row = listed(&lab);
    let owner = row["node"].as_str().unwrap();
    until_on(&lab, owner);
    assert_eq!(events(&lab, "moved").len(), 1);
    assert_eq!(on_disk(&disks, owner), original);
    assert!(lab.received_bytes(owner) < 20 << 20, "{}", lab.received_bytes(owner));
}
