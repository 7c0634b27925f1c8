//! Users reach only their own checkpoints, and cannot fill the disk with them.

use super::state_of;
use crate::file_root::Apart;
use crate::support::commands::{must, start};
use crate::support::until_it_says;
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use std::process::Command;

/// The exit code of a command of a user, and all that it has printed.
fn ask_as(lab: &Lab, uid: u32, words: &[&str]) -> (i32, String) {
    let mut command = Command::new("setpriv");
    command.args([&format!("--reuid={uid}"), "--regid=65534", "--clear-groups"]);
    command.arg(binary_under_test()).args(["--lab", lab.name()]).args(words);
    let output = command.current_dir("/").output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().unwrap(), text)
}

#[track_caller]
fn is_refused(lab: &Lab, uid: u32, words: &[&str], why: &str) {
    let (code, text) = ask_as(lab, uid, words);
    assert!(code != 0 && text.contains(why), "{words:?}: {code}: {text}");
}

fn start_as(lab: &Lab, uid: u32, name: &str, mebibytes: u32) -> Pid {
    let script =
        format!("import os, time; noise = os.urandom({mebibytes} << 20); print('full', flush=True); time.sleep(999)");
    let words = [
        "--node",
        "n1",
        "run",
        "-d",
        "--name",
        name,
        "--",
        "/usr/bin/python3",
        "-c",
        &script,
    ];
    let (_, text) = ask_as(lab, uid, &words);
    let pid = Pid(text.trim().parse().expect(&text));
    until_it_says(lab, pid, "full");
    pid
}

#[test]
fn a_user_puts_only_their_own_programs_to_sleep_within_a_quota() {
    let options = Options {
        disk_bytes: Some(256 << 20),
        ..Options::default()
    };
    let it = Apart::with("sleep-users", options);
    let (lab, owner, other) = (&it.lab, 1000, 1001);
    let (small, large) = (start_as(lab, owner, "small", 20), start_as(lab, owner, "large", 40));
    start(lab, "n1", &["--name", "roots"], "exec sleep 999");
    is_refused(lab, other, &["hibernate", "small"], "small");
    is_refused(lab, owner, &["hibernate", "roots"], "roots");
    is_refused(lab, owner, &["hibernate", "--cluster"], "only root");
    is_refused(lab, owner, &["checkpoint", "small"], "only root");
    assert!(lab.ps().iter().all(|row| row.state != 'H'));

    assert_eq!(ask_as(lab, owner, &["hibernate", "small"]).0, 0);
    is_refused(lab, owner, &["hibernate", "large"], "its quota has room for");
    assert_eq!(state_of(lab, large), Some('S'));
    assert!(ask_as(lab, owner, &["checkpoints"]).1.contains("small"));
    assert!(!ask_as(lab, other, &["checkpoints"]).1.contains("small"));
    is_refused(lab, other, &["wake", "small"], "small");
    is_refused(lab, other, &["checkpoints", "rm", "small"], "no checkpoint");
    assert_eq!(state_of(lab, small), Some('H'));
    assert_eq!(ask_as(lab, owner, &["wake", "small"]).0, 0);

    must(lab, &["--node", "n1", "hibernate", "--all"]);
    is_refused(lab, owner, &["wake", "small"], "sleeps for a reboot");
}
