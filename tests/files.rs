//! Moves with `--leave-files` between nodes with disks of their own: equal content, and a `shared` directory that is not shared.

use dunlin_lab::harness::{NotMoved, request_without_files};
use dunlin_lab::up::Files;
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use std::path::PathBuf;

fn lab(name: &str, shared: Vec<PathBuf>) -> Lab {
    let options = Options {
        nodes: 2,
        files: Files::Own(shared),
        ..Options::default()
    };
    Lab::up(name, &options)
}

#[track_caller]
fn shell(lab: &Lab, node: &str, script: &str) {
    let script = format!("set -e; {script}; echo done");
    assert_eq!(lab.node(node).run(&["/bin/sh", "-c", &script]).wait().stdout, "done\n");
}

/// The objects and causes for which both `can-move` and `move` refuse a process.
#[track_caller]
fn refusals(lab: &Lab, pid: Pid, to: &str) -> Vec<String> {
    let foretold = lab.can_move_without_files(pid, to);
    let Err(NotMoved::Refused(obstacles)) = lab.move_as(request_without_files(pid, to)) else {
        panic!("it was not refused; can-move said {foretold:?}")
    };
    assert_eq!(foretold, obstacles);
    obstacles.iter().map(|o| format!("{}: {}", o.object, o.why)).collect()
}

#[test]
fn files_with_equal_content_are_equal_whatever_their_times() {
    const READER: &str = "import mmap, sys
opened, mapped = open('/var/tmp/opened'), open('/var/tmp/mapped')
pages = mmap.mmap(mapped.fileno(), 0, mmap.MAP_PRIVATE, mmap.PROT_READ)
print('ready', flush=True)
for line in sys.stdin: print(line.strip(), opened.read(), pages[:].decode(), flush=True)";
    let lab = lab("equal-content", Vec::new());
    for (node, year) in [("n1", 2001), ("n2", 2002)] {
        let make = "cd /var/tmp; printf one >opened; printf two >mapped; cp /usr/bin/python3 python";
        shell(
            &lab,
            node,
            &format!("{make}; touch -d {year}-01-01 opened mapped python"),
        );
    }
    let mut reader = lab.node("n1").run(&["/var/tmp/python", "-c", READER]);
    reader.until_says("ready");
    assert_eq!(lab.can_move_without_files(reader.pid, "n2"), []);

    // The verdict must not outlast a change that keeps size and modification time.
    let write = |text| format!("printf {text} >/var/tmp/mapped; touch -d 2002-01-01 /var/tmp/mapped");
    shell(&lab, "n2", &write("TWO"));
    let differs = "/var/tmp/mapped: it is not the same file on the destination (its content)";
    assert_eq!(refusals(&lab, reader.pid, "n2"), [differs]);

    shell(&lab, "n2", &write("two"));
    for node in ["n2", "n1", "n2"] {
        let mut asked = request_without_files(reader.pid, node);
        asked.verify = true;
        lab.move_as(asked).unwrap();
    }
    reader.type_in("read\n");
    reader.until_says("read one two");
}

/// A directory of the machine, which is removed when this is dropped.
struct Directory(PathBuf);

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[test]
fn a_shared_directory_that_is_not_shared_is_noticed() {
    let shared = Directory(format!("/var/tmp/dunlin-unshared-{}", std::process::id()).into());
    std::fs::create_dir(&shared.0).expect("/var/tmp can be written to");
    let (lab, path) = (lab("unshared", vec![shared.0.clone()]), shared.0.display());
    let start = |script: &str| {
        let program = lab
            .node("n1")
            .run(&["/bin/sh", "-c", &format!("{script}; echo ready; read end")]);
        program.until_says("ready");
        program
    };
    let append = format!("exec 3>>{path}/log");
    let (idle, working, first) = (start(":"), start(&format!("cd {path}")), start(&append));
    assert_eq!(lab.can_move_without_files(first.pid, "n2"), []);

    let cause = "each node has a file system of its own there";
    let directory = format!("{path}: it is not shared: {cause}");
    let file = format!("{path}/log: it is not shared: {cause}");
    // Below the mount point, each nest has a copy of the machine's files, like a cloned disk.
    shell(&lab, "n2", &format!("umount -l {path}"));
    assert_eq!(refusals(&lab, working.pid, "n2"), [directory]);
    assert_eq!(refusals(&lab, first.pid, "n2"), [&*file]);
    let said = lab.dunlin(&["can-move", &idle.pid.to_string(), "n2"]);
    let note = format!("`shared` names {path}, but it is not shared with n2: {cause}");
    assert!(said.status.success() && format!("{said:?}").contains(&note), "{said:?}");
    lab.move_process(idle.pid, "n2");

    shell(&lab, "n1", &format!("umount -l {path}"));
    let second = start(&append);
    assert_eq!(refusals(&lab, second.pid, "n2"), [file]);
}
