//! What cannot be a volume, or cannot go to a node, is refused before anything is copied.

use super::{DATA, listed, move_with_volume, shell, sleeper};
use crate::support::commands::must;
use crate::support::disks::Disks;
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use std::process::{Command, Output};

const AS_USER: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";

/// Gives a command to n1 as a user other than root.
fn as_user(lab: &Lab, arguments: &[&str]) -> Output {
    let mut command = Command::new("setpriv");
    command.args(AS_USER.split(' ').skip(1)).arg(binary_under_test());
    command.args(["--lab", lab.name(), "--node", "n1"]).args(arguments);
    command.current_dir("/").output().expect("setpriv")
}

fn users_sleeper(lab: &Lab) -> Pid {
    let started = as_user(lab, &["run", "-d", "--volume", DATA, "--", "sleep", "1000"]);
    let pid = String::from_utf8_lossy(&started.stdout).trim().parse();
    Pid(pid.unwrap_or_else(|_| panic!("{started:?}")))
}

#[track_caller]
pub(super) fn is_refused(output: &Output, why: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains(why) && said.contains("hint:"),
        "{output:?}"
    );
}

#[track_caller]
fn stays(lab: &Lab, pid: Pid, to: &str, why: &str) {
    let moved = lab.dunlin(&["move", &pid.to_string(), to]);
    is_refused(&moved, why);
    assert_eq!(moved.status.code(), Some(4));
    let row = listed(lab);
    assert_eq!((&*lab.process(pid).unwrap().node, &row["node"]), ("n1", &"n1".into()));
    assert_eq!(row["old_copies"], serde_json::json!([]));
}

#[test]
fn no_room_other_content_and_an_overlap_are_refused() {
    let lab = Lab::up("volume-refused", &Options::default());
    let disks = Disks::new(&lab, [64, 16, 64]);
    shell(&lab, "n3", &format!("mkdir {DATA}; echo theirs >{DATA}/stranger"));
    let pid = sleeper(&lab, "n1");
    shell(&lab, "n1", &format!("head -c 20M /dev/zero >{DATA}/large"));

    stays(&lab, pid, "n2", "the volume takes 21 MiB, and the disk has room for");
    stays(&lab, pid, "n3", "other content, such as stranger");
    let status = String::from_utf8(lab.dunlin(&["status"]).stdout).unwrap();
    assert!(
        status.contains("ok    volumes   /disk/data is on n1, and cannot go to n3"),
        "{status}"
    );
    assert_eq!(lab.dunlin(&["drain", "n1"]).status.code(), Some(4));
    must(&lab, &["drain", "n1", "--undo"]);
    assert_eq!(
        shell(&lab, "n3", &format!("ls -A {DATA}; cat {DATA}/*")),
        "stranger\ntheirs\n"
    );
    assert!(!disks.path("n2", DATA).join(".dunlin-volume/copy/large").exists());
    for other in ["/disk", "/disk/data/inner", "/disk/data/../data/inner"] {
        let run = lab.dunlin(&["run", "--cwd", "/", "--volume", other, "--", "true"]);
        is_refused(&run, "overlaps the volume /disk/data");
    }

    shell(&lab, "n3", &format!("rm {DATA}/stranger"));
    move_with_volume(&lab, pid, "n3");
}

#[test]
fn a_user_gains_no_file_by_a_volume() {
    let lab = Lab::up("volume-user", &Options::default());
    let disks = Disks::new(&lab, [32; 3]);
    let run = |volume| as_user(&lab, &["run", "--volume", volume, "--", "true"]);
    for node in ["n1", "n2", "n3"] {
        let script = "mkdir /disk/roots; mkdir -m 700 /disk/closed; echo secret >/disk/closed/file";
        shell(&lab, node, script);
    }
    is_refused(&run("/disk/roots"), "the directory belongs to user 0");
    is_refused(&run("/disk/roots/new"), "Permission denied");
    is_refused(&run("/disk/closed/new"), "Permission denied");
    must(&lab, &["run", "--cwd", "/", "--volume", "/disk/taken", "--", "true"]);
    is_refused(&run("/disk/taken"), "another user's");
    is_refused(&as_user(&lab, &["volumes", "release", "/disk/taken"]), "another user's");

    shell(&lab, "n2", &format!("mkdir {DATA}"));
    shell(&lab, "n3", &format!("{AS_USER} ln -s roots {DATA}"));
    let pid = users_sleeper(&lab);
    stays(&lab, pid, "n2", "the directory belongs to user 0");
    stays(&lab, pid, "n3", "symbolic link");
    assert_eq!(shell(&lab, "n3", "ls -A /disk/roots"), "");

    // Without fs.protected_hardlinks, a user can make such a link.
    shell(&lab, "n2", &format!("rmdir {DATA}"));
    let link = disks.path("n1", DATA).join("link");
    std::fs::hard_link(disks.path("n1", "/disk/closed/file"), &link).unwrap();
    stays(&lab, pid, "n2", "./link: it belongs to user 0");
    std::fs::remove_file(link).unwrap();

    let user = |node, script| {
        shell(
            &lab,
            node,
            &format!("cd {DATA}; {AS_USER} sh -c '{script}' 2>&1 || true"),
        )
    };
    assert_eq!(user("n1", "ln -s /disk/closed way; echo >tool; chmod 6755 tool"), "");
    move_with_volume(&lab, pid, "n2");
    assert_eq!(
        user("n2", "ls -A; stat -c \"%u %g %a\" tool"),
        "tool\nway\n65534 65534 6755\n"
    );
    assert!(user("n2", "cat way/file").contains("Permission denied"));
    assert!(user("n1", "mkdir .dunlin-volume").contains("not permitted"));
    assert_eq!(user("n2", "mkdir .dunlin-volume"), "");
    is_refused(
        &lab.dunlin(&["move", &pid.to_string(), "n1"]),
        ".dunlin-volume must belong to root",
    );
}
