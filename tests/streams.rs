//! The standard streams and the terminal of a run whose program is on another node: docs/design/relays.md.

use crate::support::agent::{Agent, agent_spec};
use crate::support::{Workshop, until_it_says};
use dunlin_lab::harness::{Run, binary_under_test, spec};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, Reply, Request, RunSpec, WindowSize};
use dunlin_proto::ids::Pid;
use std::process::Command;

const SIGKILL: i32 = 9;

fn lab(name: &str) -> (Lab, Workshop) {
    (Lab::up(name, &Options::default()), Workshop::new(name))
}

fn on_terminal(lab: &Lab, workshop: &Workshop) -> (Agent, Run) {
    let run = lab.node("n1").run_as(RunSpec {
        tty: Some(WindowSize { rows: 11, cols: 22 }),
        ..agent_spec(workshop, "program")
    });
    let mut program = Agent::attach(workshop, "program", run.pid);
    program.ask("import termios");
    (program, run)
}

/// The program prints all the time, and its daemon is killed while bytes are on their way.
#[test]
fn killed_daemons_of_a_moved_program_lose_and_double_no_output() {
    let (lab, workshop) = lab("stream-kills");
    let (mut on_tty, tty) = on_terminal(&lab, &workshop);
    let (mut piped, pipes) = Agent::start(&lab, &workshop, "piped");
    for program in [&mut on_tty, &mut piped] {
        program.ask("import itertools");
        program.send(
            "any(print(n, flush=True) or time.sleep(0.0005) or os.path.exists('stop') for n in itertools.count())",
        );
    }
    for to in ["n2", "n3", "n2"] {
        for run in [&tty, &pipes] {
            lab.move_process(run.pid, to);
        }
        lab.signal_daemon(to, SIGKILL);
        lab.start_daemon(to);
        for run in [&tty, &pipes] {
            let before = run.stdout().len();
            run.until_stdout("more output", |seen| seen.len() > before);
        }
    }
    workshop.file("stop", "");
    for (mut program, run) in [(on_tty, tty), (piped, pipes)] {
        assert_eq!(program.answer(), "True");
        program.send("os._exit(0)");
        let printed = run.wait().stdout;
        let wrong = printed.lines().zip(0..).find(|(line, n)| line.parse() != Ok(*n));
        assert_eq!(wrong, None);
    }
}

#[test]
fn a_terminal_moves_with_its_settings_its_size_and_what_was_typed_ahead() {
    let (lab, workshop) = lab("stream-terminal");
    let (mut program, mut run) = on_terminal(&lab, &workshop);
    run.type_in("one\ntwo\nthree\nfo");
    run.until_says("fo");
    program.ask("t = termios.tcgetattr(0); t[3] &= ~termios.ECHO; termios.tcsetattr(0, termios.TCSANOW, t)");
    for (rows, (to, line)) in (30..).zip([("n2", "one"), ("n3", "two"), ("n1", "three")]) {
        lab.move_process(program.pid, to);
        assert_eq!(program.ask("termios.tcgetattr(0) == t"), "True");
        assert_eq!(program.ask("os.read(0, 99)"), format!("b'{line}\\n'"));
        run.resize(WindowSize { rows, cols: 44 });
        program.ask(&format!(
            "while os.get_terminal_size(0) != (44, {rows}): time.sleep(0.01)"
        ));
    }
    lab.move_process(program.pid, "n2");
    // The next daemon goes on with the keys.
    lab.signal_daemon("n2", SIGKILL);
    run.type_in("ur\n");
    lab.start_daemon("n2");
    assert_eq!(program.ask("os.read(0, 99)"), "b'four\\n'");
    run.hang_up();
    assert_eq!(lab.wait(program.pid), ExitStatus::Signal { signal: 1, core: false });
}

#[test]
fn a_moved_program_notices_that_its_caller_is_gone() {
    let (lab, workshop) = lab("stream-gone");
    let (mut program, run) = Agent::start(&lab, &workshop, "program");
    program.ask("signal.signal(signal.SIGHUP, signal.SIG_IGN)");
    lab.move_process(program.pid, "n2");
    run.hang_up();
    // It has the same streams after another move.
    for to in ["n3", "n1"] {
        assert_eq!(program.ask("os.read(0, 1)"), "b''");
        assert_eq!(
            program.ask("while True: os.write(1, b'x')"),
            "BrokenPipeError: [Errno 32] Broken pipe"
        );
        lab.move_process(program.pid, to);
    }
}

/// A pipe that doubled in each move would reach its limit in half of these.
#[test]
fn a_program_moves_while_its_caller_does_not_read() {
    let lab = Lab::up("stream-unread", &Options::default());
    for tty in [None, Some(WindowSize { rows: 11, cols: 22 })] {
        let mut caller = lab.node("n1").connect();
        caller
            .send(&Request::Run(RunSpec {
                tty,
                ..spec(&["seq", "3000000"])
            }))
            .unwrap();
        let Ok(Reply::Started { pid }) = caller.receive() else {
            panic!("it has not started");
        };
        for to in ["n2", "n3", "n1"].into_iter().cycle().take(18) {
            lab.move_process(pid, to);
        }
        let mut printed = Vec::new();
        while let Reply::Output { bytes, .. } = caller.receive().unwrap() {
            printed.extend(bytes);
        }
        let printed = String::from_utf8(printed).unwrap();
        assert!(
            printed
                .lines()
                .map(|line| line.parse().ok())
                .eq((1..=3_000_000).map(Some))
        );
    }
}

#[test]
fn an_ordinary_user_opens_dev_stdout_on_every_node() {
    const SIGUSR1: i32 = 10;
    let lab = Lab::up("stream-owner", &Options::default());
    let script =
        "trap 'echo turn $((n += 1)) >/dev/stdout' USR1; sleep 999 & echo up >/dev/stderr; while :; do wait; done";
    let mut command = Command::new("setpriv");
    command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
    command.arg(binary_under_test()).current_dir("/");
    command.args(["--lab", lab.name(), "--node", "n1", "run", "-d", "sh", "-c", script]);
    let printed = String::from_utf8(command.output().unwrap().stdout).unwrap();
    let pid = Pid(printed.trim().parse().unwrap());
    until_it_says(&lab, pid, "up");
    for (turn, node) in (1..).zip(["n2", "n3", "n1"]) {
        lab.move_tree(pid, node);
        lab.kill(pid, SIGUSR1);
        until_it_says(&lab, pid, &format!("turn {turn}"));
    }
}
