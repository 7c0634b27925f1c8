//! A volume follows its program, which keeps what it holds there.

use super::{DATA, agent, listed, move_with_volume, shell, sleeper, until_on};
use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::commands::{events, must, start};
use crate::support::disks::Disks;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

#[test]
fn a_program_keeps_its_open_files_when_its_first_node_is_switched_off() {
    let (lab, workshop) = (Lab::up("volume", &Options::default()), Workshop::new("volume"));
    let mut disks = Disks::new(&lab, [32; 3]);
    let mut program = agent(&lab, "n1", &workshop, &[DATA]);
    does(
        &mut program,
        &[
            &format!("import fcntl; os.chdir('{DATA}')"),
            "log = open('log', 'ab', 0); log.write(b'before '); fcntl.flock(log, fcntl.LOCK_EX)",
            "record = open('record', 'wb'); fcntl.lockf(record, fcntl.LOCK_EX, 10, 5)",
            "gone = open('gone', 'w+b', 0); gone.write(b'deleted'); os.unlink('gone')",
            "with open('mapped', 'w+b') as file: file.truncate(4096); memory = mmap.mmap(file.fileno(), 0)",
            "memory[:3] = b'one'",
            "os.mkdir('many'); [open(f'many/{n:0200}', 'w').close() for n in range(400)]",
        ],
    );
    let inodes = "[os.stat(name).st_ino for name in ('.', 'log', 'record', 'many', gone.fileno())]";
    let before = program.ask(inodes);

    must(&lab, &["drain", "n1"]);
    disks.cut_power("n1");

    assert_eq!(program.ask(inodes), before);
    assert_eq!(
        program.ask("log.write(b'after'), os.pread(gone.fileno(), 9, 0)"),
        "(5, b'deleted')"
    );
    does(
        &mut program,
        &["memory[3:6] = b'two'; memory.flush(); names = os.listdir('many')"],
    );
    assert_eq!(program.ask("sorted(map(int, names)) == list(range(400))"), "True");
    let owner = listed(&lab)["node"].as_str().unwrap().to_owned();
    assert_eq!(
        std::fs::read(disks.path(&owner, DATA).join("log")).unwrap(),
        b"before after"
    );
    for node in ["n2", "n3"] {
        let script = format!(
            "cd {DATA}; head -c 6 mapped; flock -n log true || echo ' locked'
             /usr/bin/python3 -c 'import fcntl; fcntl.lockf(open(\"record\", \"a\"), 6, 1, 14)' 2>/dev/null || echo locked"
        );
        assert_eq!(shell(&lab, node, &script), "onetwo locked\nlocked\n", "{node}");
    }
}

#[test]
fn a_volume_is_added_to_a_running_program() {
    let (lab, workshop) = (Lab::up("volume-add", &Options::default()), Workshop::new("volume-add"));
    let mut disks = Disks::new(&lab, [32; 3]);
    let mut program = agent(&lab, "n1", &workshop, &[]);
    let opens = format!("os.mkdir('{DATA}'); os.chdir('{DATA}'); log = open('log', 'wb', 0); log.write(b'one ')");
    does(&mut program, &[&opens]);
    let inode = program.ask("os.fstat(log.fileno()).st_ino");

    must(&lab, &["volumes", "add", &program.pid.to_string(), DATA]);
    assert_eq!(program.ask("log.write(b'two ')"), "4");
    must(&lab, &["drain", "n1"]);
    disks.cut_power("n1");

    assert_eq!(
        program.ask("log.write(b'three'), open('log').read()"),
        "(5, 'one two three')"
    );
    assert_eq!(program.ask("os.stat('log').st_ino"), inode);
}

#[test]
fn old_copies_are_listed_and_removed() {
    let lab = Lab::up("volume-prune", &Options::default());
    let disks = Disks::new(&lab, [32; 3]);
    let pid = sleeper(&lab, "n1");
    shell(&lab, "n1", &format!("echo kept >{DATA}/file"));
    move_with_volume(&lab, pid, "n2");
    move_with_volume(&lab, pid, "n3");
    let has = |node, name| disks.path(node, DATA).join(name).exists();
    crate::support::until("n2 has set its copy aside", || !has("n2", "file"));
    let row = listed(&lab);
    assert_eq!(
        (&row["old_copies"], &row["programs"]),
        (&["n1", "n2"].into(), &[pid.0].into())
    );
    assert!(has("n1", ".dunlin-volume/copy/file") && !has("n1", "file") && has("n3", "file"));
    assert_eq!(events(&lab, "volume").len(), 2);
    let table = must(&lab, &["volumes"]);
    let cells = Vec::from_iter(table.lines().nth(1).unwrap().split_whitespace());
    assert_eq!(
        cells,
        ["n3", "-", "-", "ready", "root", &pid.to_string(), "n1,n2", DATA]
    );

    must(&lab, &["volumes", "prune"]);
    assert_eq!(listed(&lab)["old_copies"], serde_json::json!([]));
    assert!(!has("n1", ".dunlin-volume/copy") && !has("n2", ".dunlin-volume/copy"));

    assert!(
        !lab.dunlin(&["volumes", "release", DATA]).status.success(),
        "a program has it"
    );
    must(&lab, &["stop", &pid.to_string()]);
    // A volume without a program leaves a drained node, too.
    must(&lab, &["drain", "n2"]);
    must(&lab, &["drain", "n3"]);
    until_on(&lab, "n1");
    must(&lab, &["volumes", "release", DATA]);
    let everything = format!("ls -A {DATA}; cat {DATA}/file");
    crate::support::until("it is a plain directory", || !has("n1", ".dunlin-volume"));
    assert_eq!(shell(&lab, "n1", &everything), "file\nkept\n");
    assert!(!has("n3", ".dunlin-volume/copy"));
}

/// The owner's kernel keeps sizes while no other node uses the volume.
#[test]
fn the_owner_sees_at_once_what_another_node_has_appended() {
    let (lab, workshop) = (
        Lab::up("volume-size", &Options::default()),
        Workshop::new("volume-size"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut program = agent(&lab, "n1", &workshop, &[DATA]);
    move_with_volume(&lab, program.pid, "n2");
    let (mut other, _run) = Agent::start_on(&lab, "n3", &workshop, "other");
    for one in [&mut program, &mut other] {
        does(one, &[&format!("log = open('{DATA}/log', 'a+b', 0)")]);
    }
    for size in 1..=3 {
        does(&mut program, &["time.sleep(1.1), log.seek(0, os.SEEK_END)"]);
        does(&mut other, &["log.write(b'x')"]);
        assert_eq!(program.ask("log.seek(0, os.SEEK_END)"), size.to_string());
    }
    assert_eq!(listed(&lab)["node"], "n2");
}

#[test]
fn the_path_of_a_volume_begins_no_line() {
    let lab = Lab::up("volume-lines", &Options::default());
    must(&lab, &["--node", "n1", "run", "--volume", "/srv/a\nforged", "true"]);
    for words in [&["drain", "n1"][..], &["status"], &["volumes"], &["events"]] {
        let output = lab.dunlin(words);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            text.contains("forged") && !text.contains("\nforged"),
            "{words:?}: {text}"
        );
    }
}

#[test]
fn a_service_starts_when_the_disk_of_its_volume_comes_late() {
    let (lab, workshop) = (Lab::up("late-disk", &Options::default()), Workshop::new("late-disk"));
    // A directory of the lab's machine is another file system than the node's own, and outlasts the power cut.
    let attach = format!("mount --mkdir --bind {} /srv/disk", workshop.subdir("disk").display());
    shell(&lab, "n1", &attach);
    let flags = [
        "--name",
        "app",
        "--restart",
        "always",
        "--cwd",
        "/",
        "--volume",
        "/srv/disk/data",
    ];
    start(&lab, "n1", &flags, "echo start >>/srv/disk/data/log; exec sleep 1000");
    let starts = || {
        std::fs::read_to_string(workshop.path("disk/data/log"))
            .unwrap_or_default()
            .lines()
            .count()
    };
    until("it has started", || starts() == 1);
    must(&lab, &["lab", "off", "n1"]);
    must(&lab, &["lab", "on", "n1"]);
    until("the files are missed", || !events(&lab, "unstarted").is_empty());
    shell(&lab, "n1", &attach);
    until("it has started again", || starts() == 2);
}
