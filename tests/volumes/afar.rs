//! A program on another node uses a volume as it uses a file root. What cannot be exact there fails, and names the owner.

use super::plain::{assert_goes_on, assert_plain, holder};
use super::{DATA, move_with_volume, run_on, shell};
use crate::file_root::does;
use crate::support::Workshop;
use crate::support::agent::Agent;
use crate::support::commands::must;
use crate::support::disks::Disks;
use crate::support::outside::PYTHON;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;

#[test]
fn what_needs_the_owner_fails_elsewhere_and_names_it() {
    let (lab, workshop) = (
        Lab::up("afar-limits", &Options::default()),
        Workshop::new("afar-limits"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = holder(&lab, &workshop);
    does(&mut it, &["os.mkfifo('pipe')"]);
    for (act, statement) in [
        (
            "map a file",
            "import sqlite3; sqlite3.connect('db').execute('select * from t')",
        ),
        (
            "watch its files",
            "import ctypes; c = ctypes.CDLL(None); assert c.inotify_add_watch(c.inotify_init(), b'.', 2) > 0",
        ),
        ("open its named pipes", "open('pipe', 'w')"),
    ] {
        let program = format!("import os; os.chdir('{DATA}'); {statement}");
        let ended = run_on(&lab, "n2", &[PYTHON, "-c", &program]).wait();
        let message = format!("the volume {DATA} is on n1, and only a program on that node can {act}");
        assert!(
            ended.stderr.contains(&message) && ended.status != ExitStatus::Code(0),
            "{ended:?}"
        );
    }
    assert_plain(&mut it);
    assert_goes_on(&mut it);
}

#[test]
fn a_command_that_names_a_volume_starts_on_its_owner() {
    let (lab, workshop) = (Lab::up("afar-start", &Options::default()), Workshop::new("afar-start"));
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = holder(&lab, &workshop);
    assert_goes_on(&mut it);
    move_with_volume(&lab, it.pid, "n2");
    let read = "import sqlite3, sys; print(*sqlite3.connect(sys.argv[1]).execute('select * from t'))";
    for node in ["n1", "n2", "n3"] {
        let words = [
            "--node",
            node,
            "run",
            "--cwd",
            "/",
            "--",
            PYTHON,
            "-c",
            read,
            &format!("{DATA}/db"),
        ];
        assert_eq!(must(&lab, &words), "(1,)\n", "{node}");
    }
}

#[test]
fn a_program_elsewhere_keeps_its_files_and_locks_while_the_volume_moves() {
    let (lab, workshop) = (Lab::up("afar-stays", &Options::default()), Workshop::new("afar-stays"));
    let _disks = Disks::new(&lab, [32; 3]);
    let it = holder(&lab, &workshop);
    let (mut other, _run) = Agent::start_on(&lab, "n3", &workshop, "other");
    let opens = format!("import fcntl; far = open('{DATA}/far', 'wb', 0); fcntl.flock(far, fcntl.LOCK_EX)");
    does(&mut other, &[&opens]);
    for (node, content) in [("n2", "x"), ("n1", "xx")] {
        move_with_volume(&lab, it.pid, node);
        does(&mut other, &["far.write(b'x')"]);
        let script = format!("cd {DATA}; cat far; flock -n far true || echo ' locked'");
        assert_eq!(shell(&lab, node, &script), format!("{content} locked\n"));
    }
}
