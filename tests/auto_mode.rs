//! `--mode auto` chooses by the link and by the program. These tests check the choice; `scripts/bench move` has the times.

use dunlin_lab::harness::{Run, request};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, MoveMode, MoveRequest};

fn slow_lab(name: &str) -> Lab {
    let options = Options {
        nodes: 2,
        rate_bits: Some(200_000_000),
        ..Options::default()
    };
    Lab::up(name, &options)
}

/// Starts a program with 16 MiB on n1, which goes on with `work`. At SIGTERM it ends, with 0 if its memory is intact.
fn program(lab: &Lab, work: &str) -> Run {
    let text = format!(
        "import os, signal, zlib\n\
         data = bytearray(os.urandom(16 << 20)); known = zlib.crc32(data)\n\
         signal.signal(signal.SIGTERM, lambda *_: os._exit(zlib.crc32(data) != known))\n\
         ready = lambda: print('ready', flush=True)\n{work}"
    );
    let run = lab.node("n1").run(&["/usr/bin/python3", "-c", &text]);
    run.until_says("ready\n");
    run
}

const BUSY: &str = "ready()\nwhile True: data[::4096]";

#[track_caller]
fn said(lab: &Lab, arguments: &[&str]) -> String {
    let output = lab.dunlin(arguments);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn is_intact(lab: &Lab, run: Run) {
    lab.kill(run.pid, 15);
    assert_eq!(run.wait().status, ExitStatus::Code(0));
}

#[test]
fn only_a_busy_program_with_memory_sends_it_ahead() {
    let lab = slow_lab("auto");
    let moved = |run: &Run| said(&lab, &["move", &run.pid.to_string(), "n2"]);
    let small = lab.node("n1").run(&["sh", "-c", "echo ready; read line"]);
    small.until_says("ready\n");
    let report = moved(&small);
    assert!(
        report.ends_with("demand because it has little private memory\n"),
        "{report}"
    );

    let idle = program(&lab, "ready()\nwhile True: signal.pause()");
    lab.until("it sleeps", |rows| {
        rows.iter().any(|row| row.pid == idle.pid && row.state == 'S')
    });
    let report = moved(&idle);
    assert!(report.ends_with("demand because it is idle\n"), "{report}");
    is_intact(&lab, idle);

    let busy = program(&lab, BUSY);
    let report = moved(&busy);
    assert!(
        report.contains("(hybrid)") && report.contains("hybrid because it uses"),
        "{report}"
    );
    is_intact(&lab, busy);
}

#[test]
fn a_drain_chooses_unless_it_is_told_a_mode() {
    let lab = slow_lab("auto-drain");
    let busy = program(&lab, BUSY);
    // Its caller is attached at n1.
    let drained = lab.dunlin(&["drain", "n1"]);
    assert_eq!(drained.status.code(), Some(4), "{drained:?}");
    let left = String::from_utf8_lossy(&drained.stdout);
    assert!(left.contains("runs on n2 now (hybrid)"), "{left}");
    said(&lab, &["drain", "n1", "--undo"]);
    let left = said(&lab, &["drain", "n2", "--mode", "demand"]);
    assert!(left.contains("runs on n1 now (demand)"), "{left}");
    is_intact(&lab, busy);
}

#[test]
fn a_tree_whose_memory_cannot_be_sent_ahead_moves_on_demand() {
    let lab = slow_lab("auto-restless");
    // It always has a living child, and replaces it long before the memory is sent.
    let work = "import time; quiet = [(os.POSIX_SPAWN_CLOSE, fd) for fd in range(3)]\n\
                spawn = lambda: os.posix_spawn('/bin/sleep', ['sleep', '1000'], {}, file_actions=quiet)\n\
                old = spawn(); ready()\n\
                while True: time.sleep(0.01); new = spawn(); os.kill(old, 9); os.waitpid(old, 0); old = new";
    let parent = program(&lab, work);
    let asked = MoveRequest {
        tree: true,
        is_auto: true,
        ..request(parent.pid, "n2")
    };
    let report = lab.move_as(asked).unwrap().remove(0);
    assert_eq!(report.mode, MoveMode::Demand, "{report:#?}");
    assert_eq!(report.mode_reason.unwrap(), "its memory could not be sent ahead");
    is_intact(&lab, parent);
}

#[test]
fn text_crosses_a_slow_link_compressed_and_intact() {
    let options = Options {
        nodes: 2,
        rate_bits: Some(30_000_000),
        ..Options::default()
    };
    let lab = Lab::up("slow-text", &options);
    let text = "data = b''.join(b'line %9d of some text .....\\n' % n * 16 for n in range(1 << 16))";
    let run = program(
        &lab,
        &format!("{text}; known = zlib.crc32(data); ready()\nwhile True: signal.pause()"),
    );
    said(
        &lab,
        &[
            "move",
            &run.pid.to_string(),
            "n2",
            "--mode",
            "demand",
            "--wait",
            "drained",
        ],
    );
    let device = lab.node("n1").exec(&["ip", "-json", "-stats", "link", "show", "eth0"]);
    let device: serde_json::Value = serde_json::from_slice(&device.stdout).unwrap();
    let sent = device[0]["stats64"]["tx"]["bytes"].as_u64().unwrap();
    assert!(sent < 24 << 20, "{sent} bytes for more than 34 MiB");
    is_intact(&lab, run);
}
