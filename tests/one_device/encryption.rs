//! Nodes that cannot encrypt the packets between them. WireGuard itself is tried on emulated machines.

use super::world::{PYTHON, Talk, lab, paths, serve};
use crate::support::until;
use dunlin_lab::Lab;
use dunlin_lab::harness::{NotMoved, request};

/// Restarts the daemon of a node with another `trusted_link`.
fn set_trust(lab: &Lab, node: &str, is_trusted: bool) {
    let file = lab.layout().config(node);
    let text = std::fs::read_to_string(&file).unwrap();
    let [old, new] = [!is_trusted, is_trusted].map(|value| format!("trusted_link = {value}"));
    std::fs::write(file, text.replace(&old, &new)).unwrap();
    lab.signal_daemon(node, 9);
    lab.start_daemon(node);
}

/// Checks that `status` and `doctor` give this reason for both paths, and that only a program without sockets moves to n2.
fn assert_blocked(lab: &Lab, server: &Talk, reason: impl Fn(&str) -> String) {
    let blocked = |from, to| format!("programs on {from} do not reach those on {to}: {}", reason(from));
    until("`status` says why", || {
        let status = lab.dunlin(&["status"]);
        let said = String::from_utf8_lossy(&status.stdout);
        !status.status.success() && said.contains(&blocked("n1", "n2")) && said.contains(&blocked("n2", "n1"))
    });
    let doctor = lab.dunlin(&["doctor", "--config", lab.layout().config("n1").to_str().unwrap()]);
    assert!(
        String::from_utf8_lossy(&doctor.stdout).contains(&blocked("n1", "n2")),
        "{doctor:?}"
    );
    let Err(NotMoved::Refused(obstacles)) = lab.move_as(request(server.program.pid, "n2")) else {
        panic!("the server was not refused");
    };
    assert_eq!(obstacles[0].why, blocked("n1", "n2"));
    assert!(obstacles[0].object.contains("8001"), "{obstacles:?}");
    lab.move_process(lab.node("n1").run_detached(&["sleep", "600"]), "n2");
}

#[test]
fn nodes_that_disagree_about_encryption_say_so_and_keep_their_sockets() {
    let lab = lab("disagree", 2, "");
    let mut talk = Talk::called(&lab, "n1", &lab.layout().address(1).to_string(), "8001");
    set_trust(&lab, "n2", false);
    assert_blocked(&lab, &talk, |_| "n1 has `trusted_link = true`, and n2 has not".into());
    talk.goes_on();
    set_trust(&lab, "n2", true);
    until("both paths pass", || {
        paths(&lab).iter().filter(|path| path.failure.is_none()).count() == 2
    });
    lab.move_process(talk.program.pid, "n2");
    talk.goes_on();
}

#[test]
fn a_kernel_without_wireguard_runs_a_node_and_is_named() {
    if dunlin_sys::wireguard::is_available() {
        return println!("NOT RUN: this kernel has WireGuard");
    }
    let lab = lab("no-wireguard", 2, "");
    for node in ["n1", "n2"] {
        set_trust(&lab, node, false);
    }
    let mut talk = Talk::called(&lab, "n1", &lab.layout().address(1).to_string(), "8001");
    assert_blocked(&lab, &talk, |node| format!("the kernel of {node} has no WireGuard"));
    talk.goes_on();

    // The packets do not fall back to plain frames.
    let _server = serve(&lab, "n2", "8002");
    let inside = lab.layout().inside().0.to_string();
    let call = format!("import socket; socket.create_connection(('{inside}', 8002), 1)");
    let ended = lab.node("n1").run(&[PYTHON, "-c", &call]).wait();
    assert!(ended.stderr.contains("timed out"), "{ended:?}");
}
