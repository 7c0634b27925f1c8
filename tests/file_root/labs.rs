//! Labs in which each node has its own root file system, like separate machines, and how programs leave their files.

use crate::support::commands::must;
use crate::support::{Workshop, spec_in, until};
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::up::Files;
use dunlin_lab::{Lab, Options};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A directory of the machine, which is removed when this is dropped.
struct Shared(PathBuf);

impl Drop for Shared {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[test]
fn only_shared_directories_show_what_another_node_has_written() {
    let shared = Shared(PathBuf::from(format!("/var/tmp/dunlin-shared-{}", std::process::id())));
    std::fs::create_dir(&shared.0).expect("/var/tmp can be written to");
    let options = Options {
        nodes: 2,
        files: Files::Own(vec![shared.0.clone()]),
        ..Options::default()
    };
    let lab = Lab::up("own-files", &options);
    let own = format!("/var/tmp/dunlin-own-{}", std::process::id());
    let write = format!(
        "umask 022; echo n1 >{own}; echo n1 >{}/both; cat {own}",
        shared.0.display()
    );
    let read = format!("cat {own} 2>/dev/null; cat {}/both", shared.0.display());
    let said = |node: &str, script: &str| lab.node(node).run(&["/bin/sh", "-c", script]).wait().stdout;
    assert_eq!(said("n1", &write), "n1\n");
    assert_eq!(said("n2", &read), "n1\n", "the shared file, and no other");
    assert!(
        !PathBuf::from(&own).exists(),
        "the machine's own files are as they were"
    );
    drop(lab);
    assert!(shared.0.join("both").exists());
}

#[test]
fn a_node_keeps_what_it_has_synced_and_its_disk_ends_with_the_lab() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    let lab = Lab::up("own-disk", &options);
    let said = |script: &str| must(&lab, &["run", "--cwd", "/etc", "--", "sh", "-ec", script]);
    said("echo synced >kept; rm debian_version; sync kept .");
    // Each sync(2) on the machine reaches this disk too.
    until("a write is lost", || {
        said("rm -f lost; echo unsynced >lost");
        must(&lab, &["lab", "off", "n1"]);
        must(&lab, &["lab", "on", "n1"]);
        assert_eq!(said("test ! -e debian_version; cat kept"), "synced\n");
        said("cat lost || true").is_empty()
    });

    let image = lab.layout().image("n1").canonicalize().unwrap().display().to_string();
    let has_device = || {
        let devices = std::fs::read_dir("/sys/block").unwrap().flatten();
        let mut files = devices.flat_map(|device| std::fs::read_to_string(device.path().join("loop/backing_file")));
        files.any(|file| file.starts_with(&image))
    };
    assert!(has_device());
    drop(lab);
    until("its loop devices are free", || !has_device());
}

#[test]
fn a_machine_that_can_make_no_disk_says_so() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    let (lab, workshop) = (Lab::up("no-disk", &options), Workshop::new("no-disk"));
    must(&lab, &["lab", "down"]);
    std::os::unix::fs::symlink("/bin/false", workshop.path("mke2fs")).unwrap();
    let path = format!("{}:{}", workshop.path("").display(), std::env::var("PATH").unwrap());
    let comes_up = |flags: &[&str]| {
        let mut up = Command::new(binary_under_test());
        up.args(["lab", "up", "--name", lab.name(), "--nodes", "1", "--own-files"]);
        let output = up.args(flags).env("PATH", &path).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains("node n1 has no disk: `mke2fs` failed"), "{said}");
        output.status.success()
    };
    assert!(!comes_up(&["--disk", "1G"]));
    assert!(comes_up(&[]));
    must(&lab, &["run", "touch", "/in-memory"]);
    assert!(!Path::new("/in-memory").exists());
}

#[test]
fn a_program_moves_between_equal_installations() {
    let options = Options {
        nodes: 2,
        files: Files::Own(Vec::new()),
        ..Options::default()
    };
    let lab = Lab::up("own-moves", &options);
    let program = lab.node("n1").run(&[
        "/usr/bin/python3",
        "-c",
        "import json, time\nwhile True: print(json.dumps([1]), flush=True); time.sleep(0.02)",
    ]);
    program.until_says("[1]");
    lab.move_process(program.pid, "n2");
    let said = program.stdout().len();
    program.until_stdout("more", |stdout| stdout.len() > said);
}

#[test]
fn the_balancer_takes_files_along_and_a_drain_does_not() {
    let options = Options {
        nodes: 2,
        cpu_percent: Some(20),
        files: Files::Own(Vec::new()),
        ..Options::default()
    };
    let lab = Lab::up("own-balance", &options);
    let start = || {
        lab.node("n1")
            .run_detached_as(spec_in(Path::new("/usr"), &["sh", "-c", "while :; do :; done"]))
    };
    let pids = [start(), start()];
    lab.dunlin(&["balance", "on"]);
    lab.until("one has left", |rows| rows.iter().any(|row| row.node == "n2"));
    lab.dunlin(&["balance", "off"]);
    let needs_files = |pid| super::needs_files(&lab, pid);
    let (away, home): (Vec<_>, Vec<_>) = pids.into_iter().partition(|pid| needs_files(*pid));
    let ([away], [home]) = (&away[..], &home[..]) else {
        panic!("{:?}", lab.ps())
    };

    let drained = lab.dunlin(&["drain", "n1"]);
    let said = String::from_utf8_lossy(&drained.stderr);
    assert_eq!(drained.status.code(), Some(4), "{said}");
    assert!(!said.contains("does not record"), "{said}");
    assert!(said.contains(&format!("process {away}: file root of n1")), "{said}");
    assert!(lab.process(*home).unwrap().node == "n2" && !needs_files(*home));

    for line in ["drain n1 --undo", &format!("move {away} n1 --tree"), "drain n1"] {
        let output = lab.dunlin(&Vec::from_iter(line.split(' ')));
        assert!(output.status.success(), "{line}: {output:?}");
    }
    assert!(!needs_files(*away));
}
