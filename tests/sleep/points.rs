//! A program runs on after `dunlin checkpoint`, and `dunlin restore` brings it back.

use super::{fails, spoil};
use crate::file_root::{Apart, OWN};
use crate::support::commands::{must, rows, start};
use crate::support::outside::PYTHON;
use crate::support::{program, until};
use dunlin_lab::Lab;
use dunlin_lab::harness::binary_under_test;
use dunlin_proto::ids::Pid;
use serde_json::Value;
use std::process::{Command, Output};

pub(super) const VOLUME: &str = "/srv/job";

/// `programs/job.py`, as the program `job`.
pub(super) struct Counter<'a> {
    it: &'a Apart,
    pid: Pid,
}

impl Counter<'_> {
    pub(super) fn start<'a>(it: &'a Apart, flags: &[&str]) -> Counter<'a> {
        let source = std::fs::read_to_string(program("job.py")).unwrap();
        let (file, stop) = (it.workshop.file("job.py", &source), it.workshop.path("stop"));
        let flags = [&["--name", "job", "--volume", VOLUME, "--cwd", VOLUME], flags].concat();
        let script = format!("exec {PYTHON} {} {}", file.display(), stop.display());
        let pid = start(&it.lab, "n1", &flags, &script);
        let counter = Counter { it, pid };
        counter.goes_on();
        counter
    }

    /// What it has printed since its last start or restore.
    fn steps(&self) -> Vec<u64> {
        let log = self.it.lab.dunlin(&["logs", "job"]);
        let text = String::from_utf8_lossy(&[log.stdout, log.stderr].concat()).into_owned();
        assert!(!text.contains("Traceback"), "{text}");
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    pub(super) fn first_step(&self) -> u64 {
        self.goes_on();
        self.steps()[0]
    }

    /// Returns when exactly one copy of it has made further steps.
    #[track_caller]
    pub(super) fn goes_on(&self) {
        let mut last = self.steps().pop();
        until("it counts", || {
            let now = self.steps().pop();
            std::mem::replace(&mut last, now).is_some_and(|before| now > Some(before))
        });
        let copies = self
            .it
            .lab
            .ps()
            .into_iter()
            .filter(|row| row.command.contains("job.py"));
        assert_eq!(Vec::from_iter(copies.map(|row| row.pid)), [self.pid]);
    }

    /// Has it end well. Returns its last step.
    pub(super) fn finish(&self) -> u64 {
        self.goes_on();
        self.it.workshop.file("stop", "");
        must(&self.it.lab, &["wait", "job"]);
        self.steps().pop().unwrap()
    }
}

pub(super) fn listed(lab: &Lab) -> Vec<Value> {
    rows(lab, &["checkpoints"])
}

/// What a script prints in [`VOLUME`], as a node sees that.
#[track_caller]
pub(super) fn in_volume(lab: &Lab, node: &str, script: &str) -> String {
    let script = format!("cd {VOLUME}; {script}");
    must(
        lab,
        &[
            "--node", node, "run", "--on", node, "--cwd", "/", "--", "sh", "-ec", &script,
        ],
    )
}

fn checkpoint(lab: &Lab) -> Value {
    serde_json::from_str(&must(lab, &["checkpoint", "job", "--json"])).unwrap()
}

fn id_of(row: &Value) -> &str {
    row["id"].as_str().unwrap()
}

#[test]
fn a_program_and_its_volume_come_back_as_they_were_on_any_node() {
    let it = Apart::new("point");
    let (lab, job) = (&it.lab, Counter::start(&it, &[]));
    let (first, second) = (checkpoint(lab), checkpoint(lab));
    let new_bytes = |row: &Value| row["new_bytes"].as_u64().unwrap();
    assert!(new_bytes(&second) * 20 < new_bytes(&first), "{first} {second}");
    assert_eq!(second["nodes"].as_array().unwrap().len(), 2);
    assert!(must(lab, &["ps", "--programs"]).contains("saved "));
    assert!(!lab.dunlin(&["restore", "job"]).status.success(), "it runs twice");
    job.goes_on();

    let mut starts = Vec::new();
    for (row, node) in [(&first, "n1"), (&second, "n3"), (&first, "n2")] {
        must(lab, &["stop", "job"]);
        let pid = must(lab, &["restore", id_of(row), "--on", node]);
        assert_eq!(pid.trim(), job.pid.to_string());
        starts.push(job.first_step());
        assert_eq!(lab.process(job.pid).unwrap().node, node);
    }
    assert!(starts[0] == starts[2] && starts[0] < starts[1], "{starts:?}");
    must(lab, &["move", "--tree", "--leave-files", "job", "n1"]);
    for _ in 0..3 {
        checkpoint(lab);
    }
    assert_eq!(listed(lab).len(), 4, "two of the first run, and two of the last");
    job.finish();
    assert_eq!(must(lab, &["checkpoints", "verify"]).matches("is whole").count(), 4);
    must(lab, &["checkpoints", "rm", "job"]);
    for node in ["n1", "n2", "n3"] {
        let files = std::fs::read_dir(lab.layout().lasting_dir(node).join("checkpoints"));
        assert_eq!(files.into_iter().flatten().count(), 0, "{node}");
    }
}

#[test]
fn a_damaged_copy_harms_no_volume_and_a_job_takes_the_other_one() {
    let it = Apart::new("point-rot");
    let (lab, job) = (&it.lab, Counter::start(&it, &["--checkpoint", "1h"]));
    let row = checkpoint(lab);
    let shelf = lab.layout().lasting_dir("n1").join("checkpoints");
    spoil(&shelf.join(format!("{}.pack", id_of(&row))));
    fails(lab, &["checkpoints", "verify", id_of(&row)], 1, "damaged");
    must(lab, &["restart", "job"]);
    assert!(job.first_step() > 1, "it has begun anew");
    must(lab, &["checkpoints", "verify", id_of(&row)]);

    must(lab, &["stop", "job"]);
    let before = in_volume(lab, "n1", "ls parts");
    spoil(&shelf.join(format!("{}.pack", id_of(&row))));
    fails(lab, &["restore", id_of(&row), "--on", "n1"], 1, "damaged");
    assert_eq!(in_volume(lab, "n1", "ls parts"), before);
}

#[test]
fn a_restore_needs_a_flag_for_what_it_cannot_take_back() {
    let it = Apart::new("point-flags");
    let lab = &it.lab;
    let serve = format!("exec {PYTHON} -u -m http.server 4711");
    start(lab, "n1", &["--name", "job", "--cwd", OWN], &serve);
    until("it listens", || must(lab, &["logs", "job"]).contains("Serving"));
    checkpoint(lab);
    must(lab, &["stop", "job"]);
    fails(lab, &["restore", "job", "--lose-writes"], 4, "--repeat-writes");
    fails(lab, &["restore", "job", "--repeat-writes"], 4, "--lose-writes");
    must(
        lab,
        &["restore", "job", "--repeat-writes", "--lose-writes", "--on", "n1"],
    );

    let writer = start(lab, "n1", &["--cwd", OWN], "exec 7<>data; echo open; exec sleep 999");
    crate::support::until_it_says(lab, writer, "open");
    fails(
        lab,
        &["checkpoint", &writer.to_string()],
        4,
        "keep the file in a --volume",
    );
}

/// Runs a line of the shell in a workshop, in which `d` is dunlin for its lab.
pub(super) fn in_shell(it: &Apart, line: &str) -> Output {
    let (binary, name) = (binary_under_test(), it.lab.name());
    let script = format!("d() {{ {} --lab {name} \"$@\"; }}; {line}", binary.display());
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &script])
        .current_dir(it.workshop.path(""))
        .output()
        .unwrap()
}

#[test]
fn an_export_goes_on_in_another_cluster() {
    let mut it = Apart::new("point-export");
    let pid = Counter::start(&it, &[]).pid;
    checkpoint(&it.lab);
    it.workshop.file("right", "a long phrase\n");
    it.workshop.file("retyped", "\u{feff}a long phrase\r\n");
    it.workshop.file("wrong", "another phrase\n");
    let exported = in_shell(
        &it,
        "d --node n3 checkpoints export job --passphrase-file right >export",
    );
    assert!(exported.status.success(), "{exported:?}");

    let files = dunlin_lab::up::Files::Own(vec![it.workshop.path("").components().collect()]);
    it.lab = Lab::up(
        "point-import",
        &dunlin_lab::Options {
            files,
            ..Default::default()
        },
    );
    let (lab, import) = (&it.lab, "d checkpoints import --passphrase-file");
    let changed = "cp export changed; printf spoilt | dd of=changed bs=1M seek=9 conv=notrunc";
    for (line, why) in [
        (format!("{import} wrong <export"), "passphrase"),
        (format!("head -c 9M export | {import} right"), "cut off"),
        (format!("{changed}; {import} right <changed"), "damaged"),
        (format!("{import} right </bin/sh"), "no checkpoint"),
    ] {
        let output = in_shell(&it, &line);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(why), "{line}: {said}");
        assert_eq!(listed(lab).len(), 0, "{line}");
    }
    let imported = in_shell(&it, &format!("{import} retyped <export"));
    assert!(imported.status.success(), "{imported:?}");
    must(lab, &["restore", "job"]);
    let job = Counter { it: &it, pid };
    assert!(job.first_step() > 1);
    job.finish();
}
