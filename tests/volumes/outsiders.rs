//! A process outside the nest loses no write when a volume changes its owner.

use super::refusals::is_refused;
use super::{DATA, move_with_volume, shell, sleeper};
use crate::support::disks::Disks;
use crate::support::outside::{Outside, PYTHON};
use dunlin_lab::{Lab, Options};

/// Keeps a descriptor in flight until it gets a line. Then it appends until that fails, and prints how often it has.
const WRITER: &str = "
import contextlib, os, socket, sys, time
pair, count = socket.socketpair(), 0
with open(sys.argv[1], 'a') as file:
    socket.send_fds(pair[0], [b'x'], [file.fileno()])
print(flush=True)
input()
del pair
with contextlib.suppress(OSError):
    while True:
        fd = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND)
        count += os.write(fd, b'x')
        os.close(fd)
        time.sleep(0.3)
print(count)";

/// Starts [`WRITER`] on n1.
fn hidden_writer(lab: &Lab, file: &std::path::Path) -> Outside {
    let mut writer = Outside::on(lab, "n1", &[PYTHON, "-c", WRITER, file.to_str().unwrap()]);
    writer.line();
    writer
}

#[test]
fn a_hidden_writer_keeps_the_volume_and_a_late_one_gets_an_error() {
    let lab = Lab::up("volume-outsider", &Options::default());
    let disks = Disks::new(&lab, [32; 3]);
    let (pid, log) = (sleeper(&lab, "n1"), disks.path("n1", DATA).join("log"));
    let mut writer = hidden_writer(&lab, &log);
    is_refused(&lab.dunlin(&["move", &pid.to_string(), "n2"]), "log has a writer");
    writer.say("");
    move_with_volume(&lab, pid, "n2");
    assert_eq!(
        shell(&lab, "n2", &format!("wc -c <{DATA}/log")).trim(),
        writer.line().trim()
    );
}
