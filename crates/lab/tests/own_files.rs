//! Labs in which each node has its own root file system, like separate machines.

use crate::support::{Workshop, spec_in};
use dunlin_lab::up::Files;
use dunlin_lab::{Lab, Options};
use std::path::{Path, PathBuf};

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
fn programs_leave_their_files_only_by_command_and_with_a_warning() {
    let workshop = Workshop::new("own-balance");
    let shared = workshop.subdir("shared");
    let options = Options {
        nodes: 2,
        cpu_percent: Some(20),
        files: Files::Own(vec![shared.clone()]),
        ..Options::default()
    };
    let lab = Lab::up("own-balance", &options);
    let start = |dir: &Path| {
        lab.node("n1")
            .run_detached_as(spec_in(dir, &["sh", "-c", "while :; do :; done"]))
    };
    let (bound, free) = ([start(Path::new("/usr")), start(Path::new("/usr"))], start(&shared));
    lab.dunlin(&["balance", "on"]);
    lab.until("one has left", |rows| rows.iter().any(|row| row.node == "n2"));
    for row in lab.ps() {
        assert_eq!(row.node == "n2", row.pid == free, "{row:?}");
    }
    let why = lab.dunlin(&["why", &bound[0].to_string()]).stdout;
    assert!(String::from_utf8_lossy(&why).contains("it works in /usr, which the nodes do not share"));
    lab.dunlin(&["balance", "off"]);

    let warns = |line: &str| {
        let output = lab.dunlin(&Vec::from_iter(["--node", "n1"].into_iter().chain(line.split(' '))));
        assert!(output.status.success(), "{line}: {output:?}");
        let said = String::from_utf8_lossy(&output.stderr);
        said.contains("each node has files of its own") && said.contains(shared.to_str().unwrap())
    };
    assert!(!warns("run --cwd / --on n1 true"));
    assert!(warns("run --cwd / --on n2 true"));
    assert!(warns(&format!("move {} n2", bound[0])));
    assert!(warns("drain n1"));
}
