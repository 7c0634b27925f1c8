//! Tests commands that have one answer, against a fake daemon: their JSON, their texts and their exit codes.

mod fake;
#[path = "answers/lines.rs"]
mod lines;

use dunlin_proto::control::NodeRow;
use dunlin_proto::control::*;
use dunlin_proto::events::ClusterEvent;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::load::CpuLoad;
use fake::{Fake, failing, text};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;

fn row(pid: i32) -> ProcessRow {
    ProcessRow {
        pid: Pid(pid),
        ppid: Pid(1),
        home: "n1".into(),
        node: "n2".into(),
        state: 'R',
        threads: 2,
        cpu: Some(CpuLoad {
            used: 250,
            wanted: 1000,
            waiting: 750,
        }),
        rss_bytes: 4096,
        pages_elsewhere: [("n1".to_owned(), 12)].into(),
        lent: None,
        has_replaced_code: false,
        lost_ports: [].into(),
        segments: vec![dunlin_proto::control::SegmentRow {
            id: "01-7".into(),
            name: "/dev/shm/x".into(),
            bytes: 32,
            traffic: Default::default(),
        }],
        moves: 1,
        user: "root".into(),
        uid: Some(0),
        saved_uid: Some(0),
        depends_on: [].into(),
        limits: Default::default(),
        name: None,
        command: "sleep 9".into(),
    }
}

fn verdict(obstacles: Vec<Obstacle>) -> Reply {
    let notes = vec!["names are those of the node".into()];
    Reply::Verdict {
        obstacles,
        notes,
        forecast: None,
    }
}

fn report(pid: i32) -> MoveReport {
    MoveReport {
        tie: None,
        left_behind: Vec::new(),
        pid: Pid(pid),
        from: "n1".into(),
        to: "n2".into(),
        mode: MoveMode::Hybrid,
        mode_reason: None,
        freeze_ms: 0.5,
        pause_ms: 1.25,
        stopped_ms: 0.75,
        page_wait_ms: Some(1.5),
        file_wait_ms: None,
        essence_bytes: 8192,
        attempts: 1,
        prepare_ms: 3.0,
        resumed_ms: 4.0,
        drained_ms: None,
        pages_faulted: 3,
        pages_pushed: 97,
        faults_avoided_ratio: 0.97,
        fault_us: Quantiles { p50: 20.0, p99: 100.0 },
        verified_pages: None,
        steps: vec![Step {
            side: Side::Source,
            name: "stop".into(),
            us: 12.5,
        }],
    }
}

fn obstacle() -> Obstacle {
    Obstacle {
        is_passing: false,
        pid: Pid(129),
        kind: "descriptor".into(),
        object: "fd 5 (socket:[7])".into(),
        why: "sockets stay".into(),
        hint: "close it".into(),
        tree_hint: None,
    }
}

fn parsed(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap_or_else(|e| panic!("{e}: {}", text(bytes)))
}

#[test]
fn ps_shows_exactly_the_promised_fields() {
    let deaf = ProcessRow {
        lost_ports: [("tcp port 80".to_owned(), "n1".to_owned())].into(),
        depends_on: [("n3".into(), ["pipes".into()].into())].into(),
        ..row(129)
    };
    let fake = Fake::saying(Reply::Processes {
        rows: vec![deaf],
        silent: vec!["n3".into()],
    });
    let output = fake.dunlin(&["ps", "--json"]);
    let expected = json!([{
        "pid": 129, "ppid": 1, "home": "n1", "node": "n2", "state": "R", "threads": 2,
        "cpu": {"used": 0.25, "wanted": 1.0, "waiting": 0.75}, "rss_bytes": 4096,
        "limits": {"cpus": null, "memory_bytes": null},
        "pages_elsewhere": {"n1": 12}, "lost_ports": {"tcp port 80": "n1"},
        "segments": [{"id": "01-7", "name": "/dev/shm/x", "bytes": 32, "traffic": {"pages_per_second": 0, "contended": []}}],
        "depends_on": {"n1": ["home", "memory"], "n3": ["pipes"]},
        "moves": 1, "user": "root", "name": null, "command": "sleep 9", "exit": null, "replaced_code": false,
    }]);
    assert_eq!(parsed(&output.stdout), expected);
    assert!(
        text(&output.stderr).contains("n3 does not answer"),
        "{}",
        text(&output.stderr)
    );
    let output = fake.dunlin(&["ps"]);
    assert!(text(&output.stdout).contains("n1:12"));
    let warning = text(&output.stderr);
    assert!(
        warning.contains("nobody reaches process 129 at tcp port 80"),
        "{warning}"
    );
    let line = "process 129 depends on n1 (home, memory), n3 (pipes)";
    assert!(warning.contains(line), "{warning}");
}

fn event(node: &str, kind: &str, at_ms: u64) -> ClusterEvent {
    ClusterEvent {
        number: 1,
        at_ms,
        view: 8,
        node: node.into(),
        kind: kind.into(),
        about: Some("n3".into()),
        pid: (kind == "lost").then_some(Pid(129)),
        uid: None,
        text: format!("{kind}\u{1b}"),
    }
}

#[test]
fn new_events_are_followed() {
    let fake = Fake::new(move |request, client| {
        let Request::Events { seen } = request else {
            panic!("{request:?}")
        };
        let next = seen.get(&Slot(1)).map_or(1, |last| last + 1);
        client.say(Reply::Events {
            events: vec![event("n1", "lost", next)],
            seen: [(Slot(1), next)].into(),
            has_more: false,
            silent: vec![],
        });
    });
    let mut child = fake.command(&["events", "-f", "--json"]).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().take(3);
    let times: Vec<Value> = lines
        .map(|line| parsed(line.unwrap().as_bytes())["at_ms"].clone())
        .collect();
    assert_eq!(times, [1, 2, 3]);
    // It ends by itself, because its reader has gone.
    assert_eq!(child.wait().unwrap().code(), Some(0));
}

#[test]
fn events_come_in_pages_and_are_told_once() {
    let fake = Fake::new(move |request, client| {
        let Request::Events { seen } = request else {
            panic!("{request:?}")
        };
        let has_more = seen.is_empty();
        client.say(Reply::Events {
            events: match has_more {
                true => vec![
                    event("n1", "lost", 1_750_000_000_003),
                    event("n1", "dead", 1_750_000_000_002),
                ],
                false => vec![event("n2", "dead", 1_750_000_000_001)],
            },
            seen: [(Slot(1), 2)].into(),
            has_more,
            silent: vec!["n3".into()],
        });
    });
    let output = fake.dunlin(&["events", "--json"]);
    let lines: Vec<Value> = text(&output.stdout)
        .lines()
        .map(|line| parsed(line.as_bytes()))
        .collect();
    // All nodes record a death, and the first of these records is enough.
    let dead = json!({"at_ms": 1_750_000_000_001_u64, "view": 8, "node": "n2", "event": "dead", "about": "n3", "pid": null,
        "text": "dead\u{1b}"});
    let lost = json!({"at_ms": 1_750_000_000_003_u64, "view": 8, "node": "n1", "event": "lost", "about": "n3", "pid": 129,
        "text": "lost\u{1b}"});
    assert_eq!(lines, [dead, lost]);
    let warning = text(&output.stderr);
    assert_eq!(warning.matches("n3 does not answer").count(), 1, "{warning}");
    let output = fake.command(&["events"]).env("TZ", "UTC").output().unwrap();
    let expected = "2025-06-15 15:06:40.001  n2: dead?\n2025-06-15 15:06:40.003  n1: lost?\n";
    assert_eq!(text(&output.stdout), expected);
}

#[test]
fn nodes_are_shown_with_their_load() {
    let node = NodeRow {
        name: "n1".into(),
        cpus: 2000,
        cpu: CpuLoad {
            used: 1900,
            wanted: 3500,
            waiting: 1600,
        },
        memory_bytes: 16 << 30,
        available_bytes: 1 << 30,
        processes: 7,
        is_drained: true,
        drain: Some(dunlin_proto::control::DrainState::Safe),
        counts: Default::default(),
    };
    let nodes = Reply::Nodes {
        rows: vec![node],
        silent: vec!["n2".into(), "n3".into()],
        absent: vec![],
    };
    let voting = Reply::Voting {
        witnesses: vec!["w".into()],
        deaths_are_noticed: false,
        voters: Vec::new(),
    };
    let fake = Fake::new(move |request, client| match request {
        Request::Voting => client.say(voting.clone()),
        Request::Unwatched => client.say(Reply::Unwatched(Vec::new())),
        _ => client.say(nodes.clone()),
    });
    let output = fake.dunlin(&["nodes", "--json"]);
    let expected = json!([{
        "name": "n1", "cpus": 2.0, "cpu": {"used": 1.9, "wanted": 3.5, "waiting": 1.6},
        "memory_bytes": 17_179_869_184_u64, "available_bytes": 1_073_741_824, "processes": 7, "drained": true, "state": "up",
        "drain": {"state": "safe", "remaining": null, "obstacles": []},
    }]);
    assert_eq!(parsed(&output.stdout), expected);
    let warning = text(&output.stderr);
    assert!(warning.contains("n2, n3 do not answer"), "{warning}");
    let expected =
        "NODE CPUS  CPU WANTS MEMORY FREE PROCESSES STATE\nn1      2 1.90  3.50    16G 1.0G         7 drained\n";
    let output = fake.dunlin(&["nodes"]);
    assert_eq!(text(&output.stdout), expected);
    let notes = text(&output.stderr);
    assert!(
        notes.contains("only vote: w") && notes.contains("nobody notices"),
        "{notes}"
    );
}

#[test]
fn a_reader_that_goes_away_is_no_error() {
    let fake = Fake::saying(Reply::Processes {
        rows: (101..9000).map(row).collect(),
        silent: vec![],
    });
    let mut child = fake.command(&["ps"]).spawn().unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), String::new()));
}

#[test]
fn move_shows_exactly_the_promised_fields() {
    let fake = Fake::new(|request, client| {
        let Request::Move(asked) = request else {
            panic!("{request:?}")
        };
        let (mode, wait) = (asked.mode, asked.wait);
        assert_eq!(
            (asked.pid, &*asked.to, mode, wait),
            (Pid(129), "n2", MoveMode::Hybrid, WaitFor::Resumed)
        );
        let phase = MovePhase::Drain;
        let progress = MoveProgress {
            pid: Pid(129),
            phase,
            pages_left: 5,
            pages_total: 10,
            bytes_per_second: 1,
        };
        client.say(Reply::Progress(progress));
        let reports = if asked.tree {
            vec![report(129), report(193)]
        } else {
            vec![report(129)]
        };
        client.say(Reply::Moved(reports));
    });
    let asked = ["move", "129", "n2", "--mode", "hybrid", "--wait", "resumed", "--json"];
    let output = fake.dunlin(&asked);
    assert_eq!(text(&output.stderr), "", "no progress where there is no terminal");
    let one = parsed(&output.stdout);
    let expected = json!({
        "pid": 129, "from": "n1", "to": "n2", "mode": "hybrid", "freeze_ms": 0.5, "essence_bytes": 8192,
        "prepare_ms": 3.0, "resumed_ms": 4.0, "drained_ms": null, "pages_faulted": 3, "pages_pushed": 97,
        "page_wait_ms": 1.5, "file_wait_ms": null, "attempts": 1, "pause_ms": 1.25, "stopped_ms": 0.75,
        "faults_avoided_ratio": 0.97, "fault_us": {"p50": 20.0, "p99": 100.0},
        "phases_us": [{"side": "source", "step": "stop", "us": 12.5}],
    });
    assert_eq!(one, expected);
    let tree = parsed(&fake.dunlin(&[&asked[..], &["--tree"]].concat()).stdout);
    assert_eq!(
        (tree[0]["pid"].clone(), tree[1]["pid"].clone()),
        (json!(129), json!(193))
    );
    let words = fake.dunlin(&asked[..7]);
    assert!(
        text(&words.stdout).contains("process 129 moved from n1 to n2"),
        "{}",
        text(&words.stdout)
    );
}

#[test]
fn a_refused_move_names_every_obstacle_and_what_to_do() {
    let fake = Fake::saying(Reply::Refused(vec![obstacle(), obstacle()]));
    let output = fake.dunlin(&["move", "129", "n2", "--json"]);
    assert_eq!(output.status.code(), Some(4));
    let said = text(&output.stderr);
    assert!(
        said.contains("runs on") && said.contains("fd 5 (socket:[7]): sockets stay"),
        "{said}"
    );
    assert_eq!(said.matches("hint: close it").count(), 2);
    assert_eq!(parsed(&output.stdout)["movable"], false);
}

#[test]
fn can_move_answers_yes_or_why_not() {
    let no = Fake::saying(verdict(vec![obstacle()]));
    let output = no.dunlin(&["can-move", "129", "n2", "--json"]);
    assert_eq!(output.status.code(), Some(4));
    let expected = json!({"pid": 129, "to": "n2", "movable": false, "obstacles": [{
        "pid": 129, "kind": "descriptor", "object": "fd 5 (socket:[7])", "why": "sockets stay", "hint": "close it",
    }], "notes": ["names are those of the node"]});
    assert_eq!(parsed(&output.stdout), expected);
    let words = text(&no.dunlin(&["can-move", "129"]).stdout);
    assert!(words.starts_with("no: ") && words.contains("hint: close it"), "{words}");
    let yes = Fake::saying(verdict(vec![]));
    let output = yes.dunlin(&["can-move", "129", "--json"]);
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(
        parsed(&output.stdout),
        json!({"pid": 129, "to": null, "movable": true, "obstacles": [], "notes": ["names are those of the node"]})
    );
}

#[test]
fn can_move_names_what_a_process_or_its_tree_depends_on() {
    let fake = Fake::new(|request, client| {
        let child = ProcessRow {
            ppid: Pid(129),
            depends_on: [("n3".into(), ["queues".into()].into())].into(),
            ..row(193)
        };
        let (rows, silent) = (vec![row(129), child], vec![]);
        client.say(match request {
            Request::Ps { .. } => Reply::Processes { rows, silent },
            _ => verdict(vec![]),
        });
    });
    let alone = text(&fake.dunlin(&["can-move", "129"]).stdout);
    assert!(alone.ends_with("it depends on n1 (home, memory)\n"), "{alone}");
    let tree = parsed(&fake.dunlin(&["can-move", "129", "--tree", "--json"]).stdout);
    assert_eq!(tree["depends_on"], json!({"n1": ["home", "memory"], "n3": ["queues"]}));
}

#[test]
fn every_kind_of_failure_has_its_exit_code() {
    use FailureKind::*;
    for (kind, code, of_run) in [
        (NoProcess, 3, 125),
        (NoNode, 3, 125),
        (Unreachable, 5, 125),
        (Forbidden, 1, 125),
        (NotFound, 127, 127),
        (NotExecutable, 126, 126),
        (Invalid, 2, 125),
        (MoveFailed, 1, 125),
        (Other, 1, 125),
    ] {
        let fake = Fake::saying(failing(kind));
        let output = fake.dunlin(&["kill", "129"]);
        assert_eq!(output.status.code(), Some(code), "{kind:?}");
        assert_eq!(text(&output.stderr), "dunlin: it is so\nhint: do something\n");
        for arguments in [&["run", "x"][..], &["wait", "129"]] {
            assert_eq!(
                fake.dunlin(arguments).status.code(),
                Some(of_run),
                "{kind:?} {arguments:?}"
            );
        }
    }
}

#[test]
fn a_daemon_that_is_not_there_or_goes_away_is_unreachable() {
    let silent = Fake::new(|_, _| {});
    for arguments in [
        &["ps"][..],
        &["move", "129", "n2"],
        &["can-move", "129"],
        &["logs", "129"],
    ] {
        let output = silent.dunlin(arguments);
        assert_eq!(output.status.code(), Some(5), "{arguments:?}");
        assert!(text(&output.stderr).contains("hint:"), "{}", text(&output.stderr));
    }
    let gone = Fake {
        socket: "/nonexistent/control.sock".into(),
    };
    assert_eq!(gone.dunlin(&["ps"]).status.code(), Some(5));
}

#[test]
fn wait_ends_as_the_process_did() {
    let code = Fake::saying(Reply::Exited(ExitStatus::Code(7)));
    assert_eq!(code.dunlin(&["wait", "129"]).status.code(), Some(7));
    for signal in [9, 15, 11, 2] {
        let fake = Fake::saying(Reply::Exited(ExitStatus::Signal { signal, core: true }));
        let status = fake.dunlin(&["wait", "129"]).status;
        assert_eq!((status.signal(), status.core_dumped()), (Some(signal), false));
    }
    let unknown = Fake::saying(Reply::Exited(ExitStatus::Unknown));
    assert_eq!(unknown.dunlin(&["wait", "129"]).status.code(), Some(125));
}

#[test]
fn logs_go_to_the_streams_they_came_from() {
    let fake = Fake::new(|request, client| {
        assert_eq!(
            request,
            Request::Logs {
                pid: Pid(129),
                follow: true,
                tail: None
            }
        );
        client.say(Reply::Output {
            stream: 1,
            bytes: b"out".to_vec(),
        });
        client.say(Reply::Output {
            stream: 2,
            bytes: b"err".to_vec(),
        });
        client.say(Reply::Done);
    });
    let output = fake.dunlin(&["logs", "129", "-f"]);
    assert_eq!(
        (text(&output.stdout), text(&output.stderr)),
        ("out".into(), "err".into())
    );
    assert_eq!(output.status.code(), Some(0));
}

#[test]
fn version_needs_no_daemon() {
    let gone = Fake {
        socket: "/nonexistent".into(),
    };
    let output = gone.dunlin(&["version"]);
    assert_eq!(text(&output.stdout), format!("dunlin {}\n", env!("CARGO_PKG_VERSION")));
}

#[test]
fn names_that_users_have_chosen_stay_text_in_every_verb() {
    const NAME: &str = "a\u{1b}[2J\u{9b}\r\nforged\u{202e}\u{2066}z";
    let fake = Fake::new(|request, client| {
        let obstacles = vec![Obstacle {
            object: NAME.into(),
            why: NAME.into(),
            hint: NAME.into(),
            ..obstacle()
        }];
        client.say(match request {
            Request::Move(_) | Request::Drain(_) => Reply::Refused(obstacles),
            Request::CanMove { to: Some(_), .. } => verdict(obstacles),
            Request::CanMove { .. } => Reply::Verdict {
                obstacles: vec![],
                notes: vec![NAME.into()],
                forecast: None,
            },
            Request::Ps { .. } => Reply::Processes {
                rows: vec![ProcessRow {
                    command: NAME.into(),
                    depends_on: [(NAME.into(), [NAME.into()].into())].into(),
                    ..row(129)
                }],
                silent: vec![],
            },
            Request::Events { seen } => Reply::Events {
                events: vec![event("n1", NAME, 1)],
                seen,
                has_more: false,
                silent: vec![],
            },
            _ => Reply::Error(Failure {
                kind: FailureKind::Other,
                message: NAME.into(),
                hint: Some(NAME.into()),
                is_passing: false,
            }),
        });
    });
    let verbs = ["move 129 n2", "can-move 129 n2", "can-move 129", "ps", "events"];
    let with_json = verbs.map(|verb| format!("{verb} --json"));
    let others = ["drain n1", "kill 129", "why 129"];
    for line in verbs
        .into_iter()
        .chain(others)
        .chain(with_json.iter().map(String::as_str))
    {
        let output = fake.dunlin(&Vec::from_iter(line.split(' ')));
        let said = text(&[output.stdout, output.stderr].concat());
        let is_text = said.chars().all(|c| c == '\n' || (' '..='~').contains(&c));
        assert!(
            is_text && said.contains("forged") && !said.contains("\nforged"),
            "{line}: {said:?}"
        );
    }
    assert_eq!(parsed(&fake.dunlin(&["ps", "--json"]).stdout)[0]["command"], NAME);
}
