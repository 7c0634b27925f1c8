//! What a command line asks of the daemon, wherever its options stand.

use crate::fake::Fake;
use dunlin_proto::control::{DrainRequest, MoveMode, MoveRequest, Reply, Request, WaitFor};
use dunlin_proto::ids::Pid;
use std::process::Command;
use std::sync::mpsc::channel;

const PID: Pid = Pid(129);

/// The requests that a line causes, and its exit code. `SOCKET` in the line stands for the option that names the daemon.
fn effect(line: &str) -> (Vec<Request>, Option<i32>) {
    let (heard, requests) = channel();
    let fake = Fake::new(move |request, client| {
        heard.send(request).unwrap();
        client.say(Reply::Done);
    });
    let line = line.replace("SOCKET", &format!("--socket {}", fake.socket.display()));
    let mut command = Command::new(env!("CARGO_BIN_EXE_dunlin"));
    // If the option were ignored, no other daemon of this machine may get the request.
    command.env("DUNLIN_SOCKET", "/nonexistent");
    let output = command.args(line.split(' ')).output().unwrap();
    (requests.try_iter().collect(), output.status.code())
}

#[test]
fn kill_sends_the_signal_that_the_line_names() {
    for (line, signal) in [
        ("SOCKET kill 129 193", 15),
        ("SOCKET kill 129 193 -s 0", 0),
        ("SOCKET kill 129 --signal USR1 193", 10),
        ("kill 129 193 --signal=sigusr1 SOCKET", 10),
        ("SOCKET kill -s 10 129 193", 10),
        ("SOCKET kill -s9 129 193", 9),
        ("SOCKET kill -0 129 193", 0),
        ("kill SOCKET -9 129 193", 9),
        ("kill -KILL 129 SOCKET 193", 9),
        ("--node kill SOCKET kill -stop -- 129 193", 19),
        ("SOCKET kill -hup 129 193", 1),
    ] {
        let sent = [PID, Pid(193)].map(|pid| Request::Kill { pid, signal });
        assert_eq!(effect(line), (sent.into(), Some(0)), "{line}");
    }
}

#[test]
fn a_line_that_makes_no_sense_asks_nothing() {
    for line in [
        "kill -9",
        "kill -NO 129",
        "kill 129 -s NO",
        "kill 129 -s",
        "kill 129 -9",
        "kill -9 129 -s 0",
        "kill 129 --dry-run",
        "kill 129 19x",
        "kill 129 0",
        "move 129 n2 --dry-run",
        "drain n2 --undo --mode demand",
        "logs 129 -9",
    ] {
        assert_eq!(effect(&format!("SOCKET {line}")), (vec![], Some(2)), "{line}");
    }
}

#[test]
fn options_mean_the_same_before_and_after_the_arguments() {
    let moving = Request::Move(MoveRequest {
        pid: PID,
        to: "n2".into(),
        tree: true,
        mode: MoveMode::Hybrid,
        is_auto: false,
        wait: WaitFor::Resumed,
        verify: false,
        leaves_files: false,
        max_pause_ms: None,
    });
    let asking = Request::CanMove {
        pid: PID,
        to: Some("n2".into()),
        tree: true,
        leaves_files: false,
    };
    let drain = Request::Drain(DrainRequest {
        node: "n2".into(),
        mode: Some(MoveMode::Precopy),
        ..DrainRequest::default()
    });
    for (verb, arguments, options, request) in [
        ("move", "129 n2", "--tree --mode hybrid --wait resumed SOCKET", moving),
        ("can-move", "129 n2", "--tree SOCKET", asking),
        ("drain", "n2", "--undo SOCKET", Request::Undrain { node: "n2".into() }),
        ("drain", "n2", "--mode precopy SOCKET", drain),
        (
            "logs",
            "129",
            "-f SOCKET",
            Request::Logs {
                pid: PID,
                follow: true,
                tail: None,
            },
        ),
        ("wait", "129", "SOCKET", Request::Wait { pid: PID }),
    ] {
        for line in [
            format!("{verb} {options} {arguments}"),
            format!("{verb} {arguments} {options}"),
        ] {
            assert_eq!(effect(&line).0, std::slice::from_ref(&request), "{line}");
        }
    }
}

#[test]
fn the_words_after_a_program_are_the_programs() {
    let (requests, _) = effect("SOCKET run -d kill -9 129 -t --name x");
    let [Request::Run(spec)] = &requests[..] else {
        panic!("{requests:?}")
    };
    assert_eq!(spec.argv.join(&b' '), b"kill -9 129 -t --name x");
    assert!(spec.detach && spec.tty.is_none() && spec.labels.name.is_none());
}
