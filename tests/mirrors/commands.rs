//! A directory becomes a mirror, and a directory again.

use super::{DATA, MIRROR, images, lab, listed, shell, until_paired};
use crate::support::commands::{must, rows, start};
use dunlin_lab::{Lab, Options};

const FILL: &str = "mkdir -p $0/below; cd $0; head -c 20M /dev/urandom >below/large; ln below/large hard; ln -s nowhere soft
    mkfifo pipe; truncate -s 1G sparse; echo end >>sparse; touch -d 2001-02-03T04:05:06.7 old; chown 12:34 . old; chmod 2750 . below
    python3 -c 'import os, socket; os.setxattr(\"old\", \"user.a\", b\"b\"); socket.socket(socket.AF_UNIX).bind(\"socket\")'";
const DESCRIBE: &str = "cd $0; stat -c '%a %u %g' .; md5sum hard; find . -mindepth 1 ! -type d -printf '%p %y %m %U %G %n %s %T@ %l\\n' | sort
    python3 -c 'import os; print(os.getxattr(\"old\", \"user.a\"))'";

#[track_caller]
fn is_refused(lab: &Lab, words: &[&str], why: &str) {
    let output = lab.dunlin(&[&["--node", "n1"], words].concat());
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains(why), "{words:?}: {output:?}");
}

#[test]
fn a_plain_volume_becomes_a_mirror_and_a_directory_with_all_its_files() {
    let lab = lab("mirror-convert");
    let describe = |node| shell(&lab, node, &DESCRIBE.replace("$0", DATA));
    shell(&lab, "n1", &FILL.replace("$0", DATA));
    let original = describe("n1");
    let pid = start(&lab, "n1", &["--volume", DATA, "--cwd", "/"], "exec sleep 1000").to_string();
    is_refused(
        &lab,
        &[&["run"], &MIRROR[..], &["--", "true"]].concat(),
        "dunlin volumes mirror",
    );
    is_refused(&lab, &["volumes", "mirror", DATA], "uses it");
    must(&lab, &["stop", &pid]);
    is_refused(&lab, &["volumes", "mirror", DATA, "--size", "32M"], "do not fit");
    assert_eq!(listed(&lab, "n3")["wanted_copies"], 1);

    let said = must(&lab, &["--node", "n3", "volumes", "mirror", DATA, "--size", "64M"]);
    assert!(said.contains("on n1 and n2"), "{said}");
    assert_eq!(describe("n3"), original);
    must(&lab, &["drain", "n1"]);
    until_paired(&lab, "n3", |owner, _| owner == "n2");
    must(&lab, &["drain", "n1", "--undo"]);
    must(&lab, &["--node", "n3", "volumes", "release", DATA]);
    assert_eq!(describe("n2"), original);
    for node in ["n1", "n2", "n3"] {
        assert_eq!(images(&lab, node).len(), 0, "{node}");
    }
    assert_eq!(shell(&lab, "n1", &format!("ls -A {DATA}")), "");
    must(&lab, &["--node", "n2", "volumes", "mirror", DATA]);
    assert_eq!(describe("n1"), original);
}

#[test]
fn a_mirror_is_refused_before_anything_is_made() {
    let lab = lab("mirror-refused");
    let run = |flags: &[&'static str]| [&["run", "--cwd", "/", "--volume", DATA], flags, &["--", "true"]].concat();
    is_refused(
        &lab,
        &run(&["--copies", "2", "--volume-size", "1T"]),
        "no two have room",
    );
    is_refused(
        &lab,
        &run(&["--copies", "2", "--volume-size", "1M"]),
        "between 32M and 4T",
    );
    is_refused(&lab, &run(&["--copies", "1", "--volume-size", "1G"]), "add --copies 2");
    is_refused(&lab, &run(&["--copies", "3"]), "--copies");
    shell(
        &lab,
        "n1",
        &format!("test ! -e {DATA}; mkdir {DATA}; echo kept >{DATA}/file"),
    );
    start(
        &lab,
        "n1",
        &["--cwd", "/"],
        &format!("exec 3>>{DATA}/file; echo opened; exec sleep 1000"),
    );
    lab.until("it has the file", |all| {
        all.iter().any(|row| row.command.starts_with("sleep"))
    });
    is_refused(&lab, &run(&["--copies", "2"]), "sleep (PID");
    assert_eq!(shell(&lab, "n1", &format!("cat {DATA}/file")), "kept\n");
    assert_eq!((rows(&lab, &["volumes"]).len(), images(&lab, "n1").len()), (0, 0));

    let options = Options {
        nodes: 2,
        ..Options::default()
    };
    is_refused(
        &Lab::up("mirror-pair", &options),
        &run(&["--copies", "2"]),
        "a third voter",
    );
}
