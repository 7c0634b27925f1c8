//! Nodes are upgraded one after another, under a program that goes on: docs/design/versions.md.

use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use std::path::PathBuf;

const MEMORY: &str = "import hashlib, random; data = bytearray(random.Random(5).randbytes(24 << 20))";
const DIGEST: &str = "hashlib.sha256(data).hexdigest()";

/// A build of another version, from `scripts/other-build`.
fn other_build(variable: &str) -> PathBuf {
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
