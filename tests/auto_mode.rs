//! `--mode auto` and `--max-pause` go by the link and the program. These tests check the choices; `scripts/bench move` has the times.

use crate::support::commands::{events, start};
use dunlin_lab::harness::{Run, request};
use dunlin_lab::up::Files;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, MoveMode, MoveRequest};
use serde_json::Value;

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
fn memory_goes_ahead_beside_a_volume_and_in_a_view() {
    let options = Options {
        nodes: 2,
        rate_bits: Some(200_000_000),
        files: Files::Own(Vec::new()),
        ..Options::default()
    };
    let lab = Lab::up("auto-volume", &options);
    assert_eq!(lab.node("n1").run(&["mkdir", "/var/tmp/volume"]).wait().stderr, "");
    start(
        &lab,
        "n1",
        &["--volume", "/var/tmp/volume", "--cwd", "/"],
        "exec sleep 1000",
    );
    let work = "fd = os.open('/var/tmp/file', os.O_RDWR | os.O_CREAT); os.write(fd, data[:9000]); ready()\n\
                while os.pread(fd, 9000, 0) == data[:9000]: pass\nos._exit(2)";
    let busy = program(&lab, work);
    let moved = |words: &[&str]| -> Value {
        serde_json::from_str(&said(
            &lab,
            &[&["move", "--json", &busy.pid.to_string()], words].concat(),
        ))
        .unwrap()
    };
    for to in ["n2", "n1"] {
        let report = moved(&[to]);
        assert_eq!(report["mode"], "hybrid", "{report}");
        assert!(
            report["pages_pushed"].as_u64().unwrap() < 2048,
            "of more than 4,096: {report}"
        );
    }
    let report = moved(&["n2", "--mode", "demand"]);
    for field in ["page_wait_ms", "file_wait_ms"] {
        assert!(report[field].as_f64().unwrap() > 0.0, "{report}");
    }
    let told = events(&lab, "moved");
    assert!(
        told.last().unwrap().contains("ms for files (longest pause "),
        "{told:?}"
    );
    is_intact(&lab, busy);
}

#[test]
fn a_program_that_writes_faster_than_the_link_moves_unless_its_pause_is_limited() {
    let lab = slow_lab("auto-writer");
    let writer = program(
        &lab,
        "del data[6 << 20:]; known = zlib.crc32(data); ready()\nwhile True: data[::4096] = data[::4096]",
    );
    let pid = writer.pid.to_string();
    let refused = |words: &[&str], why: &str| {
        let output = lab.dunlin(words);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(4) && text.contains(why) && text.contains("hint: give a --max-pause"),
            "{output:?}"
        );
    };
    let forecast = || {
        let verdict: Value = serde_json::from_str(&said(&lab, &["can-move", &pid, "n2", "--json"])).unwrap();
        assert!(verdict["forecast"]["pause_ms"].as_f64().unwrap() > 0.0, "{verdict}");
        verdict["forecast"]["earlier_moves"].clone()
    };
    assert!(said(&lab, &["can-move", &pid]).contains("pause: about"));
    assert_eq!(forecast(), 0);
    refused(
        &["--node", "n2", "move", &pid, "n2", "--max-pause", "0"],
        "the forecast is about",
    );
    refused(
        &["--node", "n2", "drain", "n1", "--max-pause", "0"],
        "the forecast is about",
    );
    said(&lab, &["drain", "n1", "--undo"]);
    // Its pages take 250 ms on this link. Only a round shows that it writes them all.
    refused(
        &["move", &pid, "n2", "--mode", "hybrid", "--max-pause", "150"],
        "pause of at most 150 ms",
    );
    assert_eq!(events(&lab, "moved"), [""; 0]);

    for (to, mode) in [("n2", "auto"), ("n1", "precopy"), ("n2", "hybrid"), ("n1", "demand")] {
        let before = lab.received_bytes(to);
        said(&lab, &["move", &pid, to, "--mode", mode, "--max-pause", "600000"]);
        let sent = lab.received_bytes(to) - before;
        assert!(sent < 8 * (10 << 20), "{mode}: {sent} bytes for 10 MiB");
    }
    assert_eq!(forecast(), 2);
    is_intact(&lab, writer);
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
    // It always has a fork with more than an eighth of its limit, and replaces it long before the memory is sent.
    let text = "import os, time\n\
                data = os.urandom(16 << 20)\n\
                def spawn(): return os.fork() or time.sleep(1000)\n\
                old = spawn()\n\
                while True: time.sleep(0.2); new = spawn(); os.kill(old, 9); os.waitpid(old, 0); old = new";
    let pid = start(
        &lab,
        "n1",
        &["--memory", "128M"],
        &format!("exec /usr/bin/python3 -c '{text}'"),
    );
    lab.until("it has forked", |rows| rows.iter().any(|row| row.ppid == pid));
    let asked = MoveRequest {
        tree: true,
        is_auto: true,
        ..request(pid, "n2")
    };
    let report = lab.move_as(asked).unwrap().remove(0);
    assert_eq!(report.mode, MoveMode::Demand, "{report:#?}");
    assert_eq!(report.mode_reason.unwrap(), "its memory could not be sent ahead");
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
    let device: Value = serde_json::from_slice(&device.stdout).unwrap();
    let sent = device[0]["stats64"]["tx"]["bytes"].as_u64().unwrap();
    assert!(sent < 24 << 20, "{sent} bytes for more than 34 MiB");
    is_intact(&lab, run);
}
