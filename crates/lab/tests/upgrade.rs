//! Nodes are upgraded one after another, under a program that goes on: docs/design/versions.md.

use crate::segments::{are_exact, sweeps};
use crate::support::Workshop;
use crate::support::agent::{Agent, agent_spec};
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{RunSpec, WindowSize};
use std::path::PathBuf;

const MEMORY: &str = "import hashlib, random; data = bytearray(random.Random(5).randbytes(24 << 20))";
const DIGEST: &str = "hashlib.sha256(data).hexdigest()";

/// A build of another version, from `scripts/other-build`.
pub fn other_build(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    path.unwrap_or_else(|| panic!("{variable} is not set; hint: scripts/test upgrade"))
        .into()
}

/// The nests keep the init and the packet programs of the release.
#[test]
fn a_program_moves_while_the_nodes_are_upgraded_from_the_last_release() {
    upgrade(other_build("DUNLIN_RELEASED_BIN"), binary_under_test());
}

#[test]
fn a_program_moves_while_the_nodes_are_upgraded_to_the_next_version() {
    upgrade(binary_under_test(), other_build("DUNLIN_NEXT_BIN"));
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
    // Streams of runs do not move between protocols 7 and 8.
    program.ask("[os.close(fd) for fd in (0, 1, 2)]");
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
        // The release loses what is in its memory when it ends.
        if node == "n1" && order[0] == "n1" {
            for program in &programs {
                let last = (lines - 1).to_string();
                lab.until("the output", |_| {
                    lab.node("n1").logs(program.pid).trim_end().ends_with(&last)
                });
            }
        }
        if node == order[0] && node == "n2" {
            let refused = lab.dunlin(&["move", &programs[0].pid.to_string(), "n3"]);
            let said = String::from_utf8_lossy(&refused.stderr);
            assert!(said.contains("protocol 7"), "{refused:?}");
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
fn a_daemon_or_a_nest_of_the_release_refuses_limits() {
    let program = other_build("DUNLIN_RELEASED_BIN");
    let lab = Lab::up(
        "up-limits",
        &Options {
            program,
            ..Options::default()
        },
    );
    lab.upgrade_daemon("n1", &binary_under_test());
    for (asked, on, part) in [
        (
            "n1",
            "n1",
            "node n1 cannot keep the program's limits: its nest is of an older version",
        ),
        (
            "n1",
            "n2",
            "node n2 cannot keep the program's limits: its dunlin is of an older version",
        ),
        ("n2", "n2", "node n2 knows no limits, services or volumes"),
    ] {
        let mut run = std::process::Command::new(binary_under_test());
        run.args(["--lab", lab.name(), "--node", asked, "run", "-d", "--on", on]);
        let output = run.args(["--memory", "1G", "sleep", "1000"]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(part), "{output:?}");
    }
    assert!(lab.ps().is_empty());
}

/// The release knows only single pages, in its messages and in its journal.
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
