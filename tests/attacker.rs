//! An ordinary user gains nothing by moving a program.
//!
//! The user's program has a file open in a directory that the nodes do not share. On another node he puts something
//! else in its place, and then he moves the program there. The tests cover everything that a restore opens, creates or
//! compares.

use crate::support::Workshop;
use dunlin_lab::harness::{NotMoved, Run, request, spec};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

const USER: &[&str] = &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];

/// What the user's program has open, and what must not happen.
const PROMISES: &[(&str, &str)] = &[
    ("file", "a link to another one's file is not read"),
    ("lock", "nor locked"),
    ("mapping", "nor mapped"),
    ("program", "nor executed"),
    ("directory", "a link to another one's directory is not opened"),
    ("cwd", "nor entered"),
    ("path", "nor found again as a path"),
    ("path-of-file", "which goes for files, too"),
    ("pipe", "nobody waits for a pipe that was put in a file's place"),
];

/// Creates files of root in a directory that nobody else may enter. Each file could be read by anyone who got into the
/// directory.
fn secrets(workshop: &Workshop) -> String {
    let secrets = workshop.subdir("secrets");
    std::fs::create_dir(secrets.join("directory")).unwrap();
    let python = std::fs::read(std::fs::canonicalize("/usr/bin/python3").unwrap()).unwrap();
    for (name, contents) in [
        ("file", b"secret".to_vec()),
        ("directory/file", b"secret".to_vec()),
        ("program", [python, b"secret".to_vec()].concat()),
    ] {
        let path = secrets.join(name);
        std::fs::write(&path, contents).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        std::fs::File::open(&path).unwrap().set_modified(time).unwrap();
    }
    std::fs::set_permissions(&secrets, PermissionsExt::from_mode(0o700)).unwrap();
    secrets.to_str().unwrap().to_owned()
}

fn as_user(lab: &Lab, node: &str, program: &Path, arguments: &[&str]) -> Run {
    let argv = [USER, &["/usr/bin/python3", program.to_str().unwrap()], arguments].concat();
    lab.node(node).run_as(spec(&argv))
}

#[test]
fn files_planted_on_another_node_gain_a_user_nothing() {
    let workshop = Workshop::new("attacker");
    let program = workshop.file(
        "planted.py",
        &std::fs::read_to_string(crate::support::program("planted.py")).unwrap(),
    );
    let secrets = secrets(&workshop);
    let lab = Lab::up("attacker", &Options::with_native_shm(&["n1", "n2"]));
    let mut broken = Vec::new();
    for (thing, promise) in PROMISES {
        // A directory in a native /dev/shm belongs to one node.
        let place = ["/dev/shm/attacker", &secrets];
        let planted = as_user(&lab, "n2", &program, &["plant", thing, place[0], place[1]]).wait();
        assert_eq!(planted.status, ExitStatus::Code(0), "{planted:?}");
        let kept = as_user(&lab, "n1", &program, &["keep", thing, place[0], place[1]]);
        kept.until_says("ready\n");
        let asked = lab.can_move(kept.pid, Some("n2"));
        let named = |why: &str| why.contains("/dev/shm/attacker");
        if !asked.iter().any(|obstacle| named(&obstacle.object)) {
            broken.push(format!("{thing}: can-move says {asked:?}"));
        }
        match lab.move_as(request(kept.pid, "n2")) {
            Err(NotMoved::Refused(obstacles)) if obstacles.iter().any(|o| named(&o.object)) => {}
            Err(NotMoved::Failed(failure)) if named(&failure.message) => {}
            other => broken.push(format!("{thing}: {promise}, but the move says {other:?}")),
        }
        let before = kept.stdout().len();
        kept.until_stdout("two more tries", |said| said[before..].matches('\n').count() > 2);
        if kept.stdout().contains("GAINED") {
            broken.push(format!("{thing}: {promise}, but it was"));
        }
        lab.kill(kept.pid, 9);
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
fn objects_recreated_for_a_user_are_his_and_give_him_no_rights() {
    let workshop = Workshop::new("remade");
    let program = workshop.file(
        "remade.py",
        &std::fs::read_to_string(crate::support::program("remade.py")).unwrap(),
    );
    let lab = Lab::up("remade", &Options::with_shared_files());
    let kept = as_user(&lab, "n1", &program, &[]);
    kept.until_says("ready\n");
    lab.move_as(request(kept.pid, "n2")).unwrap();
    let ended = kept.wait();
    assert_eq!(ended.stdout, "ready\ndone\n", "{}", ended.stderr);
}
