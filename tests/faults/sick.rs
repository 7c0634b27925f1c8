//! A machine whose disk or address fails hurts no other.

use crate::support::commands::{must, shut_down, start};
use crate::support::{Workshop, until, until_it_says};
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use rustix::fs::{FallocateFlags, fallocate, syncfs};
use std::fs::{self, File};
use std::path::PathBuf;

fn config_of(lab: &Lab, node: &str) -> toml::Table {
    toml::from_str(&fs::read_to_string(lab.layout().config(node)).unwrap()).unwrap()
}

fn disk_dir(lab: &Lab, node: &str) -> PathBuf {
    config_of(lab, node)["disk_dir"].as_str().unwrap().into()
}

fn end_daemon(lab: &Lab, node: &str) {
    let daemon = lab.daemon(node).unwrap();
    lab.signal_daemon(node, 15);
    daemon.until_ended();
}

fn log_of(lab: &Lab, node: &str) -> String {
    fs::read_to_string(lab.layout().daemon_log(node)).unwrap()
}

fn status(lab: &Lab) -> String {
    String::from_utf8_lossy(&lab.dunlin(&["--node", "n2", "status"]).stdout).into()
}

fn fill(lab: &Lab, node: &str) {
    let path = lab.layout().layers_dir(node).join("filler");
    let file = File::options().create(true).append(true).open(path).unwrap();
    syncfs(&file).unwrap();
    for bytes in [1 << 20, 1 << 12] {
        while fallocate(&file, FallocateFlags::empty(), file.metadata().unwrap().len(), bytes).is_ok() {}
    }
    syncfs(&file).unwrap();
}

fn crash_and_await_start(lab: &Lab, service: Pid) {
    lab.kill(service, 9);
    lab.until("the service runs again", |rows| {
        rows.iter()
            .any(|row| row.pid != service && row.name.as_deref() == Some("app"))
    });
}

const SERVICE: [&str; 4] = ["--name", "app", "--restart", "always"];

fn with_small_disks(name: &str) -> Lab {
    let options = Options {
        disk_bytes: Some(32 << 20),
        ..Options::default()
    };
    Lab::up(name, &options)
}

/// Its move makes directories in the volume, for its socket. Returns the path of that on the disk of n1.
fn fill_and_drain_a_server(lab: &Lab) -> PathBuf {
    let server = "exec python3 -uc 'import socket; s = socket.socket(socket.AF_UNIX); s.bind(\"/srv/data/socket\"); \
                  s.listen(); s.accept()'";
    start(lab, "n1", &["--volume", "/srv/data", "--cwd", "/"], server);
    let socket = lab.layout().layers_dir("n1").join("upper/srv/data/socket");
    until("it has its socket", || socket.exists());
    fill(lab, "n1");
    must(lab, &["drain", "n1"]);
    socket
}

#[test]
fn a_server_in_a_plain_directory_leaves_a_full_disk() {
    let lab = with_small_disks("full-plain");
    let socket = fill_and_drain_a_server(&lab);
    until("the old copy is set aside", || !socket.exists());
}

#[test]
fn a_node_with_a_full_disk_boots_votes_and_is_drained() {
    let lab = with_small_disks("full-disk");
    let run = |node, script| {
        must(
            &lab,
            &[
                "--node",
                node,
                "run",
                "--volume",
                "/srv/data",
                "--",
                "sh",
                "-ec",
                script,
            ],
        )
    };
    run("n1", "echo kept >/srv/data/file");

    let file = lab.layout().layers_dir("n1").join("upper/srv/data/file");
    assert!(file.exists());
    for verb in ["off", "on"] {
        fill(&lab, "n1");
        must(&lab, &["lab", verb, "n1"]);
    }

    until("n1 serves its volume", || status(&lab).contains("/srv/data is on n1\n"));
    let named = format!("on n1, the disk of {} is full", disk_dir(&lab, "n1").display());
    until("the disk is named", || status(&lab).contains(&named));
    fill_and_drain_a_server(&lab);
    // The reboot has given the volume's spare room to the filler.
    fs::remove_file(lab.layout().layers_dir("n1").join("filler")).unwrap();
    until("the old copy is set aside", || !file.exists());
    assert_eq!(run("n2", "cat /srv/data/file"), "kept\n");
    let log = log_of(&lab, "n1");
    assert!(!log.contains("abstains") && !log.contains("a reboot forgets"), "{log}");
}

#[test]
fn a_voter_that_cannot_write_abstains_and_holds_up_nobody() {
    let lab = Lab::up("abstention", &Options::with_shared_files());
    let service = start(&lab, "n2", &SERVICE, "exec sleep 1000");
    let disk = disk_dir(&lab, "n1");
    let twins = ["members.new", "promises.new", "drained.new"].map(|name| disk.join(name));
    end_daemon(&lab, "n1");
    for twin in &twins {
        fs::remove_file(twin).unwrap();
        fs::create_dir(twin).unwrap();
    }
    let stored = |name| fs::read_to_string(disk.join(name)).unwrap_or_default();
    let promises = stored("promises");
    lab.start_daemon("n1");

    crash_and_await_start(&lab, service);
    must(&lab, &["drain", "n1"]);
    lab.upgrade_daemon("n1", &binary_under_test());
    assert!(
        !lab.dunlin(&["--node", "n1", "run", "true"]).status.success(),
        "it is still drained"
    );
    until("the disk is named", || {
        status(&lab).contains("n1 cannot store its votes")
    });
    assert_eq!(
        log_of(&lab, "n1").matches("abstains").count(),
        2,
        "once for each daemon"
    );
    assert_eq!(stored("promises"), promises);

    twins.iter().for_each(|twin| fs::remove_dir(twin).unwrap());
    until("all is stored", || {
        stored("drained").contains("true") && log_of(&lab, "n1").contains("stores its votes again")
    });
    // This vote needs n1.
    end_daemon(&lab, "n3");
    start(&lab, "n2", &["--restart", "always"], "exec sleep 1000");
}

#[test]
fn a_node_waits_for_its_address_and_shuts_down_without_it() {
    let (lab, workshop) = (Lab::up("address", &Options::default()), Workshop::new("address"));
    let (ended, ip) = (workshop.path("ended"), lab.layout().address(2).to_string());
    let script = format!(
        "trap 'touch {}; exit' TERM; echo ready; sleep 1000 & wait",
        ended.display()
    );
    until_it_says(&lab, start(&lab, "n2", &[], &script), "ready");
    let shown = String::from_utf8(lab.node("n2").exec(&["ip", "-o", "address", "show", "to", &ip]).stdout).unwrap();
    let words = Vec::from_iter(shown.split_whitespace());
    let address = |verb| {
        let done = lab.node("n2").exec(&["ip", "address", verb, words[3], "dev", words[1]]);
        assert!(done.status.success(), "{done:?}");
    };

    address("del");
    shut_down(&lab, "n2");
    assert!(ended.exists());

    std::thread::scope(|scope| {
        scope.spawn(|| must(&lab, &["lab", "on", "n2"]));
        until("the daemon waits", || {
            log_of(&lab, "n2").contains("waiting for the address")
        });
        address("add");
    });
    until("n2 is back", || lab.dunlin(&["status"]).status.success());
}
