//! Test suites for file systems that others have written: pjdfstest and fsx. `scripts/prepare` installs them.

use super::{Apart, OWN};
use crate::support::commands::{must, rows, start};
use crate::support::{spec_in, until};
use dunlin_proto::control::ExitStatus;
use std::collections::BTreeSet;
use std::path::Path;

const VOLUME: &str = "/var/tmp/volume";
/// A volume that changes its owner all the while.
const MOVING: &str = "/var/tmp/moving";

/// All operations of fsx, on a file that has several reads and writes of FUSE.
const FSX: &str = "flen = 4194304
[opsize]
max = 300000
[weights]
close_open = 1
invalidate = 1
fsync = 1
fdatasync = 1
posix_fallocate = 1
punch_hole = 1
sendfile = 1
posix_fadvise = 1
copy_file_range = 1
";

const PJDFSTEST: &str = "[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}
[settings]
naptime = 0.02
allow_remount = false
expected_failures = []
[dummy_auth]
entries = [['nobody', 'nogroup'], ['daemon', 'daemon']]
";

#[test]
fn pjdfstest_fails_nowhere_that_the_home_does_not() {
    let it = Apart::new("root-pjdfstest");
    let settings = it.workshop.file("settings.toml", PJDFSTEST);
    let passed = |node: &str, directory: &str| -> BTreeSet<String> {
        it.at_home(&format!("mkdir {directory}/{node}"));
        let words = [
            "--node",
            "n1",
            "run",
            "--on",
            node,
            "--cwd",
            OWN,
            "pjdfstest",
            "-c",
            settings.to_str().unwrap(),
        ];
        let output = it
            .lab
            .dunlin(&[&words[..], &["-p", &format!("{directory}/{node}")]].concat());
        let said = String::from_utf8_lossy(&output.stdout);
        println!(
            "{node}: {}{}",
            String::from_utf8_lossy(&output.stderr),
            said.lines()
                .filter(|line| !line.ends_with(" ok"))
                .collect::<Vec<_>>()
                .join("\n")
        );
        let names = said.lines().filter_map(|line| line.strip_suffix(" ok"));
        names.map(|name| name.trim().to_owned()).collect()
    };
    must(
        &it.lab,
        &["--node", "n1", "run", "--cwd", "/", "--volume", VOLUME, "true"],
    );
    let owner = start(&it.lab, "n1", &["--cwd", "/", "--volume", MOVING], "exec sleep 1000").to_string();
    let places = [
        ("n1", OWN),
        ("n2", OWN),
        ("n3", "/dev/shm"),
        ("n1", VOLUME),
        ("n1", MOVING),
    ];
    let all = std::thread::scope(|scope| {
        let runs = places.map(|(node, directory)| scope.spawn(move || passed(node, directory)));
        let is_on = |node: &str| {
            rows(&it.lab, &["volumes"])
                .iter()
                .any(|it| it["path"] == MOVING && it["node"] == node)
        };
        for node in ["n2", "n3", "n1"]
            .into_iter()
            .cycle()
            .take_while(|_| !runs[4].is_finished())
        {
            must(&it.lab, &["move", &owner, node]);
            until("the volume has followed", || is_on(node));
            println!("{MOVING} is on {node}");
        }
        runs.map(|run| run.join().unwrap())
    });
    assert!(all[0].len() > 300, "only {} tests pass at home", all[0].len());
    for (place, there) in places.iter().zip(&all) {
        assert_eq!(
            Vec::from_iter(all[0].difference(there)),
            Vec::<&String>::new(),
            "{place:?}"
        );
    }
}

/// Runs fsx while it makes so many moves, with a second between two. `between` gets the number of each move.
fn fsx(name: &str, file: &str, moves: usize, between: impl Fn(&Apart, usize)) {
    const SIGTERM: i32 = 15;
    let it = Apart::new(name);
    let settings = it.workshop.file("settings.toml", FSX);
    let argv = ["fsx", "-S", "29", "-f", settings.to_str().unwrap(), file];
    if file.starts_with("/dev/shm") {
        // These keep the file a segment.
        let holds = format!("exec sleep 3600 3>>{file}");
        for node in ["n2", "n3"] {
            it.lab
                .node(node)
                .run_detached_as(spec_in(Path::new("/"), &["sh", "-c", &holds]));
        }
    }
    let mut spec = spec_in(Path::new(OWN), &argv);
    spec.volumes.extend(file.starts_with(VOLUME).then(|| VOLUME.into()));
    let pid = it.lab.node("n1").run_detached_as(spec);
    let changed = || it.at_home(&format!("stat -c %z {file} 2>&1 || true"));
    for (step, node) in ["n2", "n3", "n1"].into_iter().cycle().take(moves).enumerate() {
        let moved = it.lab.move_as(dunlin_proto::control::MoveRequest {
            verify: file.starts_with(VOLUME),
            ..dunlin_lab::harness::request(pid, node)
        });
        assert!(moved.is_ok(), "move {step}: {moved:?}\n{}", it.lab.node("n1").logs(pid));
        between(&it, step);
        let before = changed();
        std::thread::sleep(std::time::Duration::from_secs(1));
        it.lab.until("it writes", |rows| {
            rows.iter().all(|row| row.pid != pid) || changed() != before
        });
    }
    assert_eq!(it.lab.node("n1").logs(pid), "");
    it.lab.kill(pid, SIGTERM);
    assert_eq!(
        it.lab.wait(pid),
        ExitStatus::Signal {
            signal: SIGTERM,
            core: false
        }
    );
}

#[test]
fn fsx_finds_no_fault_while_it_moves() {
    fsx("root-fsx", "file", 9, |_, _| {});
}

#[test]
fn fsx_finds_no_fault_in_a_segment() {
    fsx("shm-fsx", "/dev/shm/file", 4, |_, _| {});
}

#[test]
fn fsx_finds_no_fault_in_a_volume_that_moves_with_it() {
    fsx("volume-fsx", &format!("{VOLUME}/file"), 12, |_, _| {});
}

mod soak {
    #[test]
    fn fsx_finds_no_fault_through_a_hundred_daemon_kills() {
        super::fsx("root-fsx-kills", "file", 100, |it, step| {
            let node = ["n1", "n2", "n3"][step / 3 % 3];
            it.lab.signal_daemon(node, 9);
            it.lab.start_daemon(node);
        });
    }
}
