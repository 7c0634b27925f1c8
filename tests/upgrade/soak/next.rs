//! Nodes are upgraded to the next version one after another, under programs that go on: docs/design/versions.md.

use crate::segments::{are_exact, sweeps};
use crate::support::Workshop;
use crate::support::agent::{Agent, agent_spec};
use crate::support::commands::{must, rows};
use crate::support::disks::Disks;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{RunSpec, WindowSize};
use std::path::PathBuf;
use std::process::Command;

const MEMORY: &str = "import hashlib, random; data = bytearray(random.Random(5).randbytes(24 << 20))";
const DIGEST: &str = "hashlib.sha256(data).hexdigest()";

/// This source with higher version numbers, from `scripts/build next`.
fn next_build() -> PathBuf {
    let path = std::env::var_os("DUNLIN_NEXT_BIN");
    path.expect("DUNLIN_NEXT_BIN is not set; hint: scripts/soak upgrade")
        .into()
}

#[test]
fn a_program_moves_while_the_nodes_are_upgraded() {
    let next = next_build();
    let lab = Lab::up("upgrade", &Options::default());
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

/// Prints numbered lines, and upgrades the nodes in this order. The programs were moved from n1 to n2 before.
fn output_survives(name: &str, order: [&str; 3]) {
    let lines = 100;
    let lab = Lab::up(name, &Options::default());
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
        lab.upgrade_daemon(node, &next_build());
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
fn no_output_is_lost_whether_its_origin_is_upgraded_first_or_last() {
    output_survives("upgrade-origin", ["n1", "n2", "n3"]);
    output_survives("upgrade-writer", ["n2", "n3", "n1"]);
}

#[test]
fn shared_pages_travel_while_the_nodes_are_upgraded() {
    let lab = Lab::up("segment-upgrade", &Options::default());
    let workshop = Workshop::new("segment-upgrade");
    let first = sweeps::start(&lab, &workshop);
    sweeps::go_on(&lab, first);
    for node in ["n2", "n1", "n3"] {
        lab.upgrade_daemon(node, &next_build());
        sweeps::go_on(&lab, first);
    }
    are_exact(&lab, &workshop, first);
}

/// The init, the deputy, the file service and the shm service stay as they are.
#[test]
fn a_volume_a_segment_a_relay_and_a_container_outlast_the_upgrade_of_each_node() {
    const DATA: &str = "/disk/data";
    let lab = Lab::up("upgrade-all", &Options::default());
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
        lab.upgrade_daemon(upgraded, &next_build());
        use_all(&mut child);
        move_all(to);
        use_all(&mut child);
    }
}
