//! A process outside the nest that can write to a volume keeps it on its node.

use super::refusals::is_refused;
use super::{DATA, move_with_volume, shell, sleeper};
use crate::support::disks::Disks;
use crate::support::outside::{Outside, PYTHON};
use dunlin_lab::{Lab, Options};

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

/// Starts [`WRITER`] on n1.
fn hidden_writer(lab: &Lab, file: &std::path::Path) -> Outside {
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
