//! A volume with two copies outlives its node: docs/reference/mirrors.md.

mod care;
mod commands;
mod databases;
mod failover;
mod faults;
mod kills;
mod moves;

use crate::support::commands::{must, rows, start};
use crate::support::outside::PYTHON;
use crate::support::{Workshop, program, until};
use dunlin_lab::{Lab, Options};
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;

const DATA: &str = "/srv/data";
const MIRROR: [&str; 6] = ["--volume", DATA, "--copies", "2", "--volume-size", "64M"];

fn lab(name: &str) -> Lab {
    let options = Options {
        gateway: "n1,n2,n3".into(),
        ..Options::default()
    };
    Lab::up(name, &options)
}

/// The row of [`DATA`] in `dunlin volumes`, as that node has it.
#[track_caller]
fn listed(lab: &Lab, asked: &str) -> Value {
    let mut all = rows(lab, &["--node", asked, "volumes"]).into_iter();
    all.find(|row| row["path"] == DATA).expect("the volume is listed")
}

/// Waits until a node serves the mirror, and another one has a current copy. Returns both.
#[track_caller]
fn until_paired(lab: &Lab, asked: &str, is_wanted: impl Fn(&str, &str) -> bool) -> [String; 2] {
    let mut last = Value::Null;
    until("the mirror has two copies", || {
        let row = listed(lab, asked);
        if row != last {
            println!("{row}");
        }
        last = row;
        let nodes = last["node"].as_str().zip(last["standby"].as_str());
        last["state"] == "ready" && nodes.is_some_and(|(owner, standby)| is_wanted(owner, standby))
    });
    ["node", "standby"].map(|key| last[key].as_str().unwrap().to_owned())
}

/// What a script prints. It runs on the owner if it names the volume.
#[track_caller]
fn shell(lab: &Lab, asked: &str, script: &str) -> String {
    must(lab, &["--node", asked, "run", "--cwd", "/", "--", "sh", "-ec", script])
}

/// The images that a node has.
fn images(lab: &Lab, node: &str) -> Vec<PathBuf> {
    let all = std::fs::read_dir(lab.layout().lasting_dir(node).join("mirrors"));
    Vec::from_iter(
        all.into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path().join("image")),
    )
}

/// The two processes that serve a node's image: the parent, and the server.
fn servers(lab: &Lab, node: &str) -> Vec<i32> {
    let image = images(lab, node).remove(0).canonicalize().unwrap();
    let has_image = |pid: &i32| {
        let mut open = dunlin_sys::holders::descriptors(*pid);
        open.any(|descriptor| descriptor.link().read_link().is_ok_and(|path| path == image))
    };
    let status = |pid: &i32| {
        dunlin_sys::procfs::ProcDir::process(*pid)
            .text("status")
            .unwrap_or_default()
    };
    let all = dunlin_sys::procfs::pids().unwrap();
    let mut found = Vec::from_iter(
        all.filter(|pid| status(pid).contains("dunlin-mirror"))
            .filter(has_image),
    );
    let parents = found.clone();
    found.sort_by_key(|pid| {
        parents
            .iter()
            .any(|parent| status(pid).contains(&format!("PPid:\t{parent}\n")))
    });
    found
}

/// Fails unless both copies of a mirror become equal, and e2fsck(8) finds nothing to mend. No program may be writing.
#[track_caller]
fn assert_sound(lab: &Lab, path: &str, nodes: &[String; 2]) {
    // stat(1) prints the two halves of the id in the other order.
    let halves = shell(lab, &nodes[0], &format!("sync -f {path}; stat -f -c %i {path}"));
    let id = u64::from_str_radix(halves.trim(), 16).unwrap().rotate_left(32);
    let [image, other] = nodes
        .each_ref()
        .map(|node| lab.layout().lasting_dir(node).join(format!("mirrors/{id:016x}/image")));
    let copy = lab.layout().disk_dir().join("checked.img");
    until("both images are equal", || {
        assert!(Command::new("cp").arg(&other).arg(&copy).status().unwrap().success());
        Command::new("cmp")
            .arg("-s")
            .arg(&image)
            .arg(&copy)
            .status()
            .unwrap()
            .success()
    });
    let script = "e2fsck -E journal_only -p $0; e2fsck -fn $0";
    let checked = Command::new("sh").args(["-c", script]).arg(&copy).output().unwrap();
    assert!(checked.status.success(), "{checked:?}");
    std::fs::remove_file(copy).unwrap();
}

/// The service `ledger`, which appends synced records to a file of the mirror, and counts them outside it.
struct Ledger {
    lab: Lab,
    workshop: Workshop,
}

impl Ledger {
    /// It runs on n1, and n2 has the second copy.
    fn start(name: &str) -> Ledger {
        let ledger = Ledger {
            lab: lab(name),
            workshop: Workshop::new(name),
        };
        let flags = [&["--name", "ledger", "--restart", "always", "--cwd", "/"], &MIRROR[..]].concat();
        start(&ledger.lab, "n1", &flags, &ledger.command("write"));
        assert_eq!(listed(&ledger.lab, "n1")["standby"], "n2");
        ledger.until_it_writes();
        ledger
    }

    fn command(&self, task: &str) -> String {
        let (script, count) = (program("ledger.py"), self.workshop.path("count"));
        format!("exec {PYTHON} {} {task} {DATA} {}", script.display(), count.display())
    }

    fn count(&self) -> u64 {
        let text = std::fs::read_to_string(self.workshop.path("count")).unwrap_or_default();
        text.trim().parse().unwrap_or(0)
    }

    #[track_caller]
    fn until_it_writes(&self) {
        let before = self.count();
        until("it confirms records", || self.count() > before + 2);
    }

    #[track_caller]
    fn assert_whole(&self, asked: &str) {
        assert_eq!(shell(&self.lab, asked, &self.command("check")), "[]\n");
    }

    /// The PID and the node of its process.
    #[track_caller]
    fn process(&self, asked: &str) -> (i32, String) {
        let mut all = self.lab.node(asked).ps().into_iter();
        let row = all.find(|row| row.name.is_some()).expect("the service runs");
        (row.pid.0, row.node)
    }

    /// Ends it, and checks all that it has left.
    #[track_caller]
    fn finish(&self, asked: &str) {
        let nodes = until_paired(&self.lab, asked, |_, _| true);
        self.until_it_writes();
        must(&self.lab, &["--node", asked, "stop", "ledger"]);
        self.assert_whole(asked);
        assert_sound(&self.lab, DATA, &nodes);
    }
}
