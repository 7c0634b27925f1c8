//! What a program inherits from the caller of `dunlin run`, and what happens to background programs after its end. The
//! tests use the command line on the real kernel.

use crate::support::agent::{Agent, STICK};
use crate::support::{Workshop, spec_in};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, MoveRequest, ProcessRow, WaitFor};
use dunlin_proto::ids::Pid;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// Runs a `dunlin` command below `limits`, a command that sets limits and then executes its arguments.
fn dunlin_under(lab: &Lab, limits: &[&str], arguments: &[&str]) -> Output {
    let mut command = Command::new(limits[0]);
    command.args(&limits[1..]).arg(dunlin_lab::harness::binary_under_test());
    command
        .args(["--lab", lab.name(), "--node", "n1"])
        .args(arguments)
        .output()
        .unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// How far a background program has counted. Fails if a number is missing in the log.
fn counted(lab: &Lab, run: Pid) -> usize {
    let log = lab.node("n1").logs(run);
    let numbers: Vec<usize> = log
        .lines()
        .filter_map(|line| line.strip_prefix("at ")?.parse().ok())
        .collect();
    assert!(numbers.iter().copied().eq(1..=numbers.len()), "{log}");
    numbers.len()
}

#[test]
fn background_programs_write_to_the_output_of_their_run() {
    let lab = Lab::up("run-left", &Options::default());
    let late = "while kill -0 $$ 2>/dev/null; do sleep 0.01; done; echo late; echo oops >&2";
    let script = format!("({late}) & echo early; exit 3");
    let output = lab.dunlin(&["--node", "n1", "run", "--", "sh", "-c", &script]);
    assert_eq!(output.status.code(), Some(3));
    assert_eq!(
        (text(&output.stdout), text(&output.stderr)),
        ("early\nlate\n".into(), "oops\n".into())
    );

    // If the reader is gone, the program gets SIGPIPE as in any pipeline.
    // The second shell ends after the reader, by that signal.
    let endless = "\"$0\" --lab \"$1\" --node n1 run -- sh -c \"$2\" | head -1";
    for script in ["yes &", "yes & wait"] {
        let output = Command::new("sh")
            .args(["-c", endless])
            .arg(dunlin_lab::harness::binary_under_test())
            .args([lab.name(), script])
            .output()
            .unwrap();
        assert_eq!(text(&output.stdout), "y\n");
        lab.until("the end of `yes`", |rows| rows.iter().all(|row| row.command != "yes"));
    }
}

#[test]
fn background_programs_of_a_detached_run_are_logged_from_every_node() {
    let lab = Lab::up("run-log", &Options::default());
    let count = "i=0; while :; do i=$((i+1)); echo at $i; sleep 0.02; done";
    let script = format!("setsid sh -c '{count}' & echo pid $!");
    let run = lab.node("n1").run_detached(&["sh", "-c", &script]);
    lab.node("n1").ask(&dunlin_proto::control::Request::Wait { pid: run });
    let log = lab.node("n1").logs(run);
    let counter = Pid(log
        .lines()
        .find_map(|line| line.strip_prefix("pid ")?.parse().ok())
        .unwrap_or_else(|| panic!("{log}")));
    for node in ["n2", "n3", "n1", "n2", "n1"] {
        lab.move_process(counter, node);
        let (before, deadline) = (counted(&lab, run), Instant::now() + Duration::from_secs(60));
        while counted(&lab, run) < before + 5 {
            assert!(Instant::now() < deadline, "nothing more comes from {node}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    // `logs -f` ends when the background program ends, not before.
    let follower = Command::new(dunlin_lab::harness::binary_under_test())
        .args(["--lab", lab.name(), "--node", "n1", "logs", "-f", &run.to_string()])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    lab.kill(counter, 9);
    assert!(follower.wait_with_output().unwrap().status.success());
}

#[test]
fn a_program_inherits_the_limits_of_its_caller() {
    let lab = Lab::up("run-limits", &Options::default());
    let script =
        "ulimit -Sn; ulimit -Hn; ulimit -Hc; nice; taskset -p $$ | sed 's/.*: //'; cat /proc/self/oom_score_adj";
    let limits = "ulimit -Sn 100; ulimit -Hn 200; ulimit -c 7; echo 300 >/proc/self/oom_score_adj; exec nice -n 5 taskset 1 \"$0\" \"$@\"";
    let output = dunlin_under(&lab, &["sh", "-c", limits], &["run", "--", "sh", "-c", script]);
    // The test itself may run with another nice value than 0.
    let own = text(&Command::new("nice").output().unwrap().stdout);
    let nice = (own.trim().parse::<i32>().unwrap() + 5).min(19);
    assert_eq!(
        text(&output.stdout),
        format!("100\n200\n7\n{nice}\n1\n300\n"),
        "{}",
        text(&output.stderr)
    );
    // An ordinary user cannot raise his own hard limit.
    let user = [
        "setpriv",
        "--reuid=4321",
        "--regid=4321",
        "--clear-groups",
        "sh",
        "-c",
        limits,
    ];
    let more = "ulimit -Hn 201 2>/dev/null || ulimit -Hn";
    let output = dunlin_under(&lab, &user, &["run", "--", "sh", "-c", more]);
    assert_eq!(text(&output.stdout), "200\n", "{}", text(&output.stderr));
}

/// It may end before anybody has noted that it has come, on a node where it has been before, too.
#[test]
fn a_program_that_ends_as_it_arrives_tells_how() {
    let lab = Lab::up("newcomer", &Options::default());
    let workshop = Workshop::new("newcomer");
    let program = workshop.compile("newcomer.c");
    for journey in [&["n2"][..], &["n2", "n3", "n2", "n3"]] {
        for n in 0..4 {
            let name = format!("go-{}-{n}", journey.len());
            let argv = [program.to_str().unwrap(), &name];
            let run = lab.node("n1").run_as(spec_in(&workshop.path(""), &argv));
            run.until_says("ready\n");
            let (last, before) = journey.split_last().unwrap();
            before.iter().for_each(|to| drop(lab.move_process(run.pid, to)));
            workshop.file(&name, "");
            run.until_says("looking\n");
            lab.move_as(MoveRequest {
                wait: WaitFor::Resumed,
                ..request(run.pid, last)
            })
            .unwrap_or_else(|e| panic!("{e:#?}"));
            assert_eq!(run.wait().status, ExitStatus::Code(3), "after {journey:?}");
        }
    }
}

/// The ends are spread over the time that a move takes. So some meet the home while it prepares the arrival.
#[test]
fn a_program_that_ends_on_its_way_home_tells_how() {
    const ROUNDS: u32 = 40;
    let lab = Lab::up("homeward", &Options::default());
    for round in 0..ROUNDS {
        let mut run = lab.node("n1").run(&["sh", "-c", "echo ready; read line; exit 3"]);
        run.until_says("ready\n");
        let (pid, began) = (run.pid, Instant::now());
        lab.move_process(pid, "n2");
        let delay = began.elapsed() / 3 * round / ROUNDS;
        let moved = std::thread::scope(|scope| {
            scope.spawn(|| {
                std::thread::sleep(delay);
                run.type_in("\n");
            });
            lab.move_as(request(pid, "n1"))
        });
        assert_eq!(run.wait().status, ExitStatus::Code(3), "round {round}: {moved:?}");
    }
}

#[test]
fn a_log_has_all_that_was_written_before_it_is_read() {
    let (lab, workshop) = (
        Lab::up("run-last-lines", &Options::default()),
        Workshop::new("last-lines"),
    );
    // Such a pipe takes the last output at once, so the program ends long before the daemons have passed it on.
    let last_words =
        "import fcntl; fcntl.fcntl(1, fcntl.F_SETPIPE_SZ, 1 << 20); os.write(1, bytes(1 << 20)); os._exit(0)";
    for node in ["n1", "n2", "n3"] {
        let mut program = Agent::start_detached(&lab, &workshop, node);
        if node != "n1" {
            program.ask("0");
            lab.move_process(program.pid, node);
        }
        program.ask("os.write(1, b'first')");
        assert_eq!(lab.node("n2").logs(program.pid), "first");
        program.send(last_words);
        lab.wait(program.pid);
        assert_eq!(lab.node("n1").logs(program.pid).len(), 5 + (1 << 20), "on {node}");
    }
}

#[test]
fn a_user_sees_only_his_own_programs_on_every_node() {
    let lab = Lab::up("run-users", &Options::default());
    let as_user = |words: &[&str]| {
        let mut command = Command::new("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
        command.arg(dunlin_lab::harness::binary_under_test());
        command.args(["--lab", lab.name(), "--node", "n1"]).args(words);
        let output = command.current_dir("/").output().unwrap();
        assert!(matches!(output.status.code(), Some(0 | 4)), "{output:?}");
        text(&output.stdout)
    };
    for node in ["n1", "n2"] {
        lab.node(node).run_detached(&["sleep", "1000.1"]);
        as_user(&["run", "-d", "--on", node, "--", "sleep", "1000.2"]);
    }
    lab.until("root sees all four", |rows| {
        rows.iter().filter(|row| row.command.starts_with("sleep")).count() == 4
    });
    for words in [&["ps"][..], &["ps", "--json"]] {
        let seen = as_user(words);
        assert_eq!(
            (seen.matches("sleep").count(), seen.matches("sleep 1000.2").count()),
            (2, 2),
            "{seen}"
        );
    }

    // The user's process has a child of root, as under sudo(8).
    let workshop = Workshop::new("run-users");
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    let mut child = parent.fork("child");
    child.ask(STICK);
    parent.send("os.setresuid(65534, 65534, 65534); time.sleep(1000)");
    let is_users = |row: &ProcessRow| row.pid == parent.pid && row.uid == Some(65534);
    lab.until("it is the user's", |rows| rows.iter().any(is_users));
    let question = ["can-move", &parent.pid.to_string(), "--tree"];
    assert!(text(&lab.dunlin(&question).stdout).contains("socket"));
    let told = as_user(&question);
    assert!(told.contains("of another user") && !told.contains("socket"), "{told}");
}

#[test]
fn a_user_moves_no_tree_with_a_process_of_another_user() {
    let (lab, workshop) = (
        Lab::up("run-tree-users", &Options::default()),
        Workshop::new("tree-users"),
    );
    // The user's process has a child of root, as under sudo(8).
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    let mut child = parent.fork("child");
    child.ask("0");
    parent.send("os.setresuid(65534, 65534, 65534); time.sleep(1000)");
    let is_users = |row: &ProcessRow| row.pid == parent.pid && row.uid == Some(65534);
    lab.until("it is the user's", |rows| rows.iter().any(is_users));

    let pid = parent.pid.to_string();
    for words in [&["can-move", &pid, "--tree"][..], &["move", &pid, "n2", "--tree"]] {
        let mut command = Command::new("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
        command.arg(dunlin_lab::harness::binary_under_test());
        command.args(["--lab", lab.name(), "--node", "n1"]).args(words);
        let output = command.current_dir("/").output().unwrap();
        let told = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(4), "{told}");
        assert!(
            told.contains(&format!("process {} of another user", child.pid)),
            "{told}"
        );
    }
    lab.until("both have stayed", |rows| {
        let has_stayed = |pid: Pid| rows.iter().any(|row| row.pid == pid && row.node == "n1");
        has_stayed(parent.pid) && has_stayed(child.pid)
    });
    let by_root = lab.dunlin(&["can-move", &pid, "--tree"]);
    assert!(!text(&by_root.stdout).contains("another user"), "{by_root:?}");
}

#[test]
fn the_exit_status_outlasts_the_reader_of_the_output() {
    let lab = Lab::up("run-unread", &Options::with_shared_files());
    for node in ["n1", "n2"] {
        let mut caller = Command::new(dunlin_lab::harness::binary_under_test())
            .args(["--lab", lab.name(), "--node", "n1", "run", "--on", node, "--name", node])
            .args(["--", "sh", "-c", "head -c 400000 /dev/zero; exit 7"])
            .stdin(std::process::Stdio::null())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        crate::support::until("it has ended", || lab.dunlin(&["wait", node]).status.code() == Some(7));
        drop(caller.stdout.take());
        assert_eq!(caller.wait().unwrap().code(), Some(7), "on {node}");
    }
}
