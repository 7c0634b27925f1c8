//! Nodes are upgraded one after another, under a program that goes on: docs/design/versions.md.

use crate::segments::{are_exact, sweeps};
use crate::support::Workshop;
use crate::support::agent::{Agent, agent_spec};
use crate::support::commands::{must, rows, start};
use crate::support::disks::Disks;
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{RunSpec, WindowSize};
use std::path::PathBuf;
use std::process::Command;

const MEMORY: &str = "import hashlib, random; data = bytearray(random.Random(5).randbytes(24 << 20))";
const DIGEST: &str = "hashlib.sha256(data).hexdigest()";

/// A build of another version, from `scripts/build`.
pub fn other_build(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    path.unwrap_or_else(|| panic!("{variable} is not set; hint: scripts/soak upgrade"))
        .into()
}

/// The nests keep the init and the packet programs of the release.
#[test]
fn a_program_moves_while_the_nodes_are_upgraded_from_the_last_release() {
    upgrade(other_build("DUNLIN_RELEASED_BIN"), binary_under_test());
}

#[test]
fn the_last_release_refuses_the_options_that_it_lacks() {
    let lab = Lab::up("upgrade-pause", &Options::new(other_build("DUNLIN_RELEASED_BIN")));
    let pid = start(&lab, "n1", &[], "exec sleep 1000").to_string();
    lab.upgrade_daemon("n2", &binary_under_test());
    for asked in ["n1", "n2"] {
        for words in [
            &["move", &pid, "n2", "--max-pause", "9999"][..],
            &["drain", "n1", "--max-pause", "9999"],
            &["drain", "n1", "--timeout", "9999"],
            &["drain", "n1", "--dry-run"],
        ] {
            let mut command = Command::new(binary_under_test());
            command.arg("--socket").arg(lab.layout().control_socket(asked));
            let output = command.args(words).output().unwrap();
            let names_version = String::from_utf8_lossy(&output.stderr).contains("version");
            assert!(!output.status.success() && names_version, "{output:?}");
        }
    }
    assert_eq!(rows(&lab, &["ps"])[0]["node"], "n1");
}

fn upgrade(old: PathBuf, next: PathBuf) {
    let lab = Lab::up("upgrade", &Options::new(old));
    let workshop = Workshop::new("upgrade");
    let (mut program, _) = Agent::start(&lab, &workshop, "program");
    program.ask(&format!("exec({MEMORY:?})"));
    let digest = program.ask(DIGEST);
    // The client stays on n1, and keeps its connection.
    let (mut client, _) = Agent::start(&lab, &workshop, "client");
    program.ask("import socket; door = socket.create_server(('', 8000))");
    client.ask("import socket; s = socket.create_connection((socket.gethostname(), 8000))");
    program.ask("s, _ = door.accept()");
    lab.move_verified(program.pid, "n2");
    // Where its home is, where it is, and where neither is.
    for upgraded in ["n1", "n2", "n3"] {
        lab.upgrade_daemon(upgraded, &next);
        for to in ["n1", "n3", "n2"] {
            lab.move_verified(program.pid, to);
            assert_eq!(program.ask(DIGEST), digest, "on {to}, with {upgraded} upgraded");
            client.ask("s.send(b'?')");
            assert_eq!(program.ask("s.send(s.recv(9) + b'!')"), "2");
            assert_eq!(client.ask("s.recv(9)"), "b'?!'", "on {to}, with {upgraded} upgraded");
        }
    }
    for node in ["n1", "n2", "n3"] {
        let log = std::fs::read_to_string(lab.layout().daemon_log(node)).unwrap();
        assert!(!log.contains("cannot be read"), "{node}: {log}");
    }
    // What the new version has kept is taken up, too.
    lab.upgrade_daemon("n2", &next);
    assert_eq!(program.ask(DIGEST), digest);
    lab.kill(program.pid, 15);
}

/// Prints numbered lines, and upgrades the nodes in this order. The programs were moved from n1 to n2 by the release.
fn output_survives(name: &str, order: [&str; 3]) {
    let lines = 100;
    let lab = Lab::up(
        name,
        &Options {
            program: other_build("DUNLIN_RELEASED_BIN"),
            ..Options::default()
        },
    );
    let workshop = Workshop::new(name);
    let tty = Some(WindowSize { rows: 24, cols: 80 });
    let on_terminal = lab.node("n1").run_as(RunSpec {
        tty,
        ..agent_spec(&workshop, "terminal")
    });
    let (piped, caller) = Agent::start(&lab, &workshop, "pipes");
    let mut programs = [
        Agent::start_detached(&lab, &workshop, "detached"),
        piped,
        Agent::attach(&workshop, "terminal", on_terminal.pid),
    ];
    for program in &mut programs {
        program.ask("import itertools; numbers = itertools.count()");
        lab.move_process(program.pid, "n2");
    }
    let print = format!("sum(os.write(1, b'%d\\n' % next(numbers)) > 0 for _ in range({lines}))");
    let mut printed = 0;
    let mut print_all = |programs: &mut [Agent; 3]| {
        printed += lines;
        programs
            .iter_mut()
            .for_each(|program| assert_eq!(program.ask(&print), lines.to_string()));
    };
    for node in order {
        lab.upgrade_daemon(node, &binary_under_test());
        print_all(&mut programs);
        for to in ["n3", "n2"] {
            lab.move_process(programs[0].pid, to);
        }
    }
    for to in ["n3", "n1", "n2"] {
        for program in &programs {
            lab.move_process(program.pid, to);
        }
        print_all(&mut programs);
    }
    // The callers were lost with the first daemon of n1, and the logs have the rest.
    for (program, seen) in programs
        .iter()
        .zip([String::new(), caller.stdout(), on_terminal.stdout()])
    {
        let all = seen + &lab.node("n1").logs(program.pid);
        let numbers = all.lines().map(|line| line.parse::<u32>().unwrap());
        assert!(numbers.eq(0..printed), "{program:?}: {all}");
    }
}

#[test]
fn no_output_is_lost_if_its_origin_is_upgraded_first() {
    output_survives("upgrade-origin", ["n1", "n2", "n3"]);
}

#[test]
fn no_output_is_lost_if_its_origin_is_upgraded_last() {
    output_survives("upgrade-writer", ["n2", "n3", "n1"]);
}

mod soak {
    #[test]
    fn a_program_moves_while_the_nodes_are_upgraded_to_the_next_version() {
        super::upgrade(super::binary_under_test(), super::other_build("DUNLIN_NEXT_BIN"));
    }

    #[test]
    fn no_output_is_lost_in_the_other_orders() {
        for order in [
            ["n1", "n3", "n2"],
            ["n2", "n1", "n3"],
            ["n3", "n1", "n2"],
            ["n3", "n2", "n1"],
        ] {
            super::output_survives(&format!("upgrade-{}", order.concat()), order);
        }
    }
}

#[test]
fn shared_pages_travel_while_the_nodes_are_upgraded_from_the_last_release() {
    let lab = Lab::up("segment-upgrade", &Options::new(other_build("DUNLIN_RELEASED_BIN")));
    let workshop = Workshop::new("segment-upgrade");
    let first = sweeps::start(&lab, &workshop);
    sweeps::go_on(&lab, first);
    for node in ["n2", "n1", "n3"] {
        lab.upgrade_daemon(node, &binary_under_test());
        sweeps::go_on(&lab, first);
    }
    are_exact(&lab, &workshop, first);
}

/// A node gets a new file service when it is started anew. That puts many entries in place before the vote.
#[test]
fn a_wide_volume_goes_between_old_and_new_file_services() {
    const DATA: &str = "/srv/wide";
    let options = Options {
        program: other_build("DUNLIN_RELEASED_BIN"),
        ..Options::default()
    };
    let lab = Lab::up("upgrade-wide", &options);
    for node in ["n2", "n3"] {
        must(&lab, &["lab", "off", node]);
        let mut new = Command::new(binary_under_test());
        let started = new.args(["--lab", lab.name(), "lab", "on", node]).output().unwrap();
        assert!(started.status.success(), "{started:?}");
    }
    let on_old = |script: &str| must(&lab, &["--node", "n1", "run", "--cwd", "/", "--", "sh", "-ec", script]);
    let original = on_old(&format!("mkdir -p {DATA}; cd {DATA}; seq 300 | split -l 1; seq 300"));
    let pid = start(&lab, "n1", &["--volume", DATA, "--cwd", "/"], "exec sleep 1000").to_string();
    for to in ["n2", "n3", "n1"] {
        must(&lab, &["move", &pid, to]);
        lab.until("the volume follows", |_| {
            rows(&lab, &["volumes"])
                .iter()
                .any(|row| row["node"] == to && row["state"] == "ready")
        });
        assert_eq!(on_old(&format!("export LC_ALL=C; cat {DATA}/x*")), original);
    }
}

/// The init, the deputy, the file service and the shm service stay those of the release.
#[test]
fn a_volume_a_segment_a_relay_and_a_container_outlast_the_upgrade_of_each_node() {
    const DATA: &str = "/disk/data";
    let options = Options {
        program: other_build("DUNLIN_RELEASED_BIN"),
        ..Options::default()
    };
    let lab = Lab::up("upgrade-all", &options);
    let (workshop, _disks) = (Workshop::new("upgrade-all"), Disks::new(&lab, [64; 3]));

    let mut make = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/make-image"));
    let made = make.arg(workshop.path("layout")).arg("shell").output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let image = format!("oci:{}:shell", workshop.path("layout").display());
    must(
        &lab,
        &[
            "--node", "n1", "run", "--image", &image, "-d", "--name", "box", "sleep", "1000",
        ],
    );

    let pid = lab.node("n1").run_detached_as(RunSpec {
        volumes: vec![DATA.into()],
        ..agent_spec(&workshop, "writer")
    });
    let mut writer = Agent::attach(&workshop, "writer", pid);
    writer.ask(&format!("note = os.open('{DATA}/note', os.O_RDWR | os.O_CREAT)"));

    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    parent.ask("import ctypes, mmap; shared = mmap.mmap(-1, 4096); r, w = os.pipe()");
    parent.ask("libc = ctypes.CDLL(None); semaphore = libc.semget(0, 1, 0o600)");
    let mut child = parent.fork("child");

    let mut round = 0;
    let mut use_all = |child: &mut Agent| {
        round += 1;
        let count = round.to_string();
        child.ask("shared[0] += 1; os.write(w, shared[:1]); open('/dev/shm/note', 'ab', 0).write(b'x')");
        assert_eq!(
            child.ask("libc.semop(semaphore, (ctypes.c_short * 3)(0, 1, 0), 1)"),
            "0"
        );
        // 12 is GETVAL.
        for seen in [
            "os.read(r, 9)[0]",
            "shared[0]",
            "len(open('/dev/shm/note').read())",
            "libc.semctl(semaphore, 0, 12)",
        ] {
            assert_eq!(parent.ask(seen), count, "{seen}");
        }
        assert_eq!(writer.ask("os.write(note, b'x') and len(os.pread(note, 99, 0))"), count);
        let lines = must(&lab, &["exec", "box", "sh", "-ec", "echo >>/note; wc -l </note"]);
        assert_eq!(lines.trim(), count);
    };
    let movers = [child.pid.to_string(), pid.to_string(), "box".into()];
    let move_all = |to: &str| {
        for program in &movers {
            must(&lab, &["move", program, to]);
        }
        lab.until("both volumes follow", |_| {
            let all = rows(&lab, &["volumes"]).into_iter();
            all.filter(|row| row["node"] == to && row["state"] == "ready").count() == 2
        });
    };
    move_all("n2");
    use_all(&mut child);
    // The moves go from new to old, from old to new, and from new to new.
    for (upgraded, to) in [("n2", "n3"), ("n1", "n2"), ("n3", "n1")] {
        lab.upgrade_daemon(upgraded, &binary_under_test());
        use_all(&mut child);
        move_all(to);
        use_all(&mut child);
    }
}
