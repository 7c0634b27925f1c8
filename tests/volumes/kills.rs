//! A daemon is killed, or its node loses power, at each step of a move with a volume. One node has the volume afterwards, with
//! every synced write, and the program runs there or has died with its node.

use super::{DATA, listed, shell, until_on};
use crate::support::chance::kill_steps;
use crate::support::commands::start;
use crate::support::disks::Disks;
use crate::support::fuse::{cut_power_in, kill_in_moves};
use crate::support::outside::PYTHON;
use crate::support::{Workshop, program, until};
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use std::path::PathBuf;

/// A program that appends synced records to a ledger in the volume, and counts them outside it.
struct Bookkeeper<'a> {
    lab: &'a Lab,
    count: PathBuf,
}

impl Bookkeeper<'_> {
    fn command(&self, task: &str) -> String {
        let script = program("ledger.py");
        format!(
            "exec {PYTHON} {} {task} {DATA} {}",
            script.display(),
            self.count.display()
        )
    }

    fn start(&self, node: &str) -> Pid {
        let pid = start(
            self.lab,
            node,
            &["--volume", DATA, "--cwd", "/"],
            &self.command("write"),
        );
        self.until_it_writes();
        pid
    }

    fn until_it_writes(&self) {
        let count = || std::fs::read(&self.count).unwrap_or_default();
        let before = count();
        until("it confirms a record", || ![&before[..], b""].contains(&&count()[..]));
    }

    #[track_caller]
    fn assert_whole_on(&self, disks: &Disks<'_>, node: &str, when: &str) {
        until_on(self.lab, node);
        assert_eq!(shell(self.lab, node, &self.command("check")), "[]\n", "{when}");
        let has_files = |node: &&str| disks.path(node, DATA).join("ledger").exists();
        until("only the owner has the files", || {
            Vec::from_iter(["n1", "n2"].into_iter().filter(has_files)) == [node]
        });
    }
}

fn daemon_killed(name: &str, of_source: bool, stride: u64) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let disks = Disks::new(&lab, [64; 3]);
    let keeper = Bookkeeper {
        lab: &lab,
        count: workshop.path("count"),
    };
    let pid = keeper.start("n1");
    kill_in_moves(&lab, pid, of_source, stride, |when, make_move| {
        make_move();
        keeper.until_it_writes();
        until("it runs on the owner", || {
            lab.process(pid).is_some_and(|row| listed(&lab)["node"] == *row.node)
        });
        keeper.assert_whole_on(&disks, &lab.process(pid).unwrap().node, when);
    });
}

fn power_cut(name: &str, of_source: bool, stride: u64) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let mut disks = Disks::new(&lab, [64; 3]);
    let keeper = Bookkeeper {
        lab: &lab,
        count: workshop.path("count"),
    };
    let (first, stride) = kill_steps(stride);
    let mut at = "n1".to_owned();
    for steps in (first..).step_by(stride as usize) {
        let to = if at == "n1" { "n2" } else { "n1" };
        let cut = if of_source { at.as_str() } else { to };
        let when = format!("{cut} lost power at step {steps} of a move from {at} to {to}");
        println!("{when}");
        let pid = keeper.start(&at);
        let cycle = || {
            disks.cut_power(cut);
            disks.restore_power(cut);
        };
        let words = ["--node", "n3", "move", &pid.to_string(), to];
        let is_over = cut_power_in(&lab, cut, steps, cycle, || lab.dunlin(&words).status.success());
        until("the volume is ready", || listed(&lab)["state"] == "ready");
        if let Some(row) = lab.process(pid) {
            keeper.until_it_writes();
            keeper.assert_whole_on(&disks, &row.node, &when);
            shell(&lab, "n3", &format!("kill -9 {pid}"));
        }
        until("no program has it", || {
            listed(&lab)["programs"] == serde_json::json!([])
        });
        at = listed(&lab)["node"].as_str().unwrap().to_owned();
        keeper.assert_whole_on(&disks, &at, &when);
        if is_over {
            break;
        }
    }
}

#[test]
fn a_source_killed_at_any_step_loses_no_write() {
    daemon_killed("volume-source", true, 97);
}

#[test]
fn a_destination_killed_at_any_step_loses_no_write() {
    daemon_killed("volume-target", false, 59);
}

#[test]
fn a_power_cut_of_the_source_at_any_step_loses_no_synced_write() {
    power_cut("volume-source-off", true, 127);
}

#[test]
fn a_power_cut_of_the_destination_at_any_step_loses_no_synced_write() {
    power_cut("volume-target-off", false, 79);
}
