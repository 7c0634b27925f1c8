//! A process outside the nest that can write to a volume keeps it on its node.

use super::refusals::is_refused;
use super::{DATA, move_with_volume, shell, sleeper};
use crate::support::commands::start;
use crate::support::disks::Disks;
use crate::support::outside::{Outside, PYTHON};
use crate::support::until;
use dunlin_lab::{Lab, Options};
use std::path::Path;

/// Keeps a descriptor in flight until it gets a line. Then it appends a byte, and prints a line.
const WRITER: &str = "
import socket, sys
pair = socket.socketpair()
with open(sys.argv[1], 'a') as file:
    socket.send_fds(pair[0], [b'x'], [file.fileno()])
print(flush=True)
input()
del pair
with open(sys.argv[1], 'a') as file:
    file.write('x')
print(flush=True)";

/// Waits until the copy in the second directory is whole. Then it appends bytes to a file of the first one for as long as that has
/// its name, and prints how many.
const LATECOMER: &str = "
import os, sys
print(flush=True)
while os.getxattr(sys.argv[2], 'trusted.dunlin.volume').split()[2] in (b'old', b'early'):
    pass
written = 0
while True:
    try:
        written += os.write(file := os.open(sys.argv[1] + '/below/log', os.O_WRONLY | os.O_APPEND), b'x')
        os.close(file)
    except PermissionError:
        continue
    except FileNotFoundError:
        break
print(written, flush=True)";

/// Starts [`WRITER`] on n1.
fn hidden_writer(lab: &Lab, file: &Path) -> Outside {
    let mut writer = Outside::on(lab, "n1", &[PYTHON, "-c", WRITER, file.to_str().unwrap()]);
    writer.line();
    writer
}

#[test]
fn a_hidden_writer_keeps_the_volume_and_its_last_write_is_copied() {
    let lab = Lab::up("volume-outsider", &Options::default());
    let disks = Disks::new(&lab, [32; 3]);
    let (pid, log) = (sleeper(&lab, "n1"), disks.path("n1", DATA).join("log"));
    let mut writer = hidden_writer(&lab, &log);
    is_refused(&lab.dunlin(&["move", &pid.to_string(), "n2"]), "log has a writer");
    writer.say("");
    writer.line();
    move_with_volume(&lab, pid, "n2");
    assert_eq!(shell(&lab, "n2", &format!("cat {DATA}/log")), "x");
}

/// Only the freeze can count the writers of such a tree.
#[test]
fn a_hidden_writer_keeps_the_volume_of_a_tree_that_forks() {
    let lab = Lab::up("volume-forking", &Options::default());
    let disks = Disks::new(&lab, [32; 3]);
    let script = format!("while :; do sleep 0.1 >>{DATA}/log; done");
    let pid = start(&lab, "n1", &["--volume", DATA, "--cwd", "/"], &script).to_string();
    let mut writer = hidden_writer(&lab, &disks.path("n1", DATA).join("log"));
    is_refused(&lab.dunlin(&["move", "--tree", &pid, "n2"]), "log has a writer");
    writer.say("");
    writer.line();
    let moved = lab.dunlin(&["move", "--tree", &pid, "n2"]);
    assert!(moved.status.success(), "{moved:?}");
}

/// The test's own mount of a disk gets no read-only mount on top.
#[test]
fn a_write_through_a_private_mount_after_the_last_round_is_not_lost() {
    let lab = Lab::up("volume-latecomer", &Options::default());
    let disks = Disks::new(&lab, [32; 3]);
    let pid = sleeper(&lab, "n1");
    shell(&lab, "n1", &format!("mkdir {DATA}/below; touch {DATA}/below/log"));
    for node in ["n2", "n1"] {
        move_with_volume(&lab, pid, node);
    }
    let [original, copy] = ["n1", "n2"].map(|node| disks.path(node, DATA).display().to_string());
    until("n2 has an old copy", || !Path::new(&copy).join("below").exists());
    let mut writer = Outside::on(&lab, "n1", &[PYTHON, "-c", LATECOMER, &original, &copy]);
    writer.line();
    move_with_volume(&lab, pid, "n2");
    let copied = shell(&lab, "n2", &format!("cat {DATA}/below/log"));
    assert_eq!(copied.len().to_string(), writer.line());
}
