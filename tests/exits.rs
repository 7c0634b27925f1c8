//! A parent hears of the end of a child on another node with the right status, and only after the child's output.

use crate::support::agent::Agent;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, ProgramRequest, Reply, Request};
use std::time::Duration;

const SIGKILL: i32 = 9;
const WAIT: &str = "os.waitstatus_to_exitcode(os.wait()[1])";

/// A program on n1 that has the pipe `r, w`.
fn with_pipe(name: &str, options: &Options) -> (Lab, Workshop, Agent) {
    let (lab, workshop) = (Lab::up(name, options), Workshop::new(name));
    let mut first = Agent::start_detached(&lab, &workshop, "first");
    first.ask("import fcntl; r, w = os.pipe(); fcntl.fcntl(w, fcntl.F_SETPIPE_SZ, 1 << 20)");
    (lab, workshop, first)
}

/// Has a process exit with 7, and waits until it is reaped. That needs no daemon.
fn exit(agent: &mut Agent) {
    let process = agent.on_machine();
    agent.send("os._exit(7)");
    until("the process is reaped", || process.stat().is_err());
}

#[test]
fn the_output_of_a_child_arrives_before_its_end() {
    let options = Options {
        rate_bits: Some(100_000_000),
        ..Options::default()
    };
    let (lab, _workshop, mut parent) = with_pipe("exit-output", &options);
    for round in 0..3 {
        let mut child = parent.fork(&format!("child{round}"));
        lab.move_process(child.pid, "n2");
        child.ask("fcntl.fcntl(w, fcntl.F_SETPIPE_SZ, 1 << 20)");
        parent.send(&format!("{WAIT}, len(os.read(r, 1 << 20))"));
        child.send("os.write(w, bytes(500000)); os._exit(7)");
        assert_eq!(parent.answer(), "(7, 500000)");
    }
}

#[test]
fn an_end_waits_for_the_daemon_of_the_pipe_and_outlives_its_own() {
    let (lab, _workshop, mut first) = with_pipe("exit-waits", &Options::default());
    let mut second = first.fork("second");
    second.ask("os.close(r)");
    lab.move_process(second.pid, "n2");
    let mut parent = second.fork("parent");
    let mut child = parent.fork("child");
    lab.move_process(parent.pid, "n3");
    lab.signal_daemon("n1", SIGKILL);
    parent.send(&format!("{WAIT}, os.write(w, b'2')"));
    child.ask("os.write(w, b'1')");
    exit(&mut child);
    // Within this time, n3 also asks for the child by itself.
    assert_eq!(parent.answer_within(Duration::from_secs(4)), None);
    lab.signal_daemon("n2", SIGKILL);
    lab.start_daemons(&["n1", "n2"]);
    assert_eq!(parent.answer(), "(7, 1)");
    assert_eq!(first.ask("os.read(r, 1) + os.read(r, 1)"), "b'12'");
}

#[test]
fn processes_that_end_without_a_daemon_keep_their_status() {
    let (lab, workshop, mut parent) = with_pipe("exit-unseen", &Options::default());
    let (mut child, mut run) = (parent.fork("child"), Agent::start_detached(&lab, &workshop, "run"));
    run.ask("0");
    lab.move_process(child.pid, "n2");
    lab.move_process(run.pid, "n2");
    lab.signal_daemon("n2", SIGKILL);
    parent.send(&format!("{WAIT}, os.write(w, b'2'), os.read(r, 2)"));
    child.ask("os.write(w, b'1')");
    exit(&mut child);
    exit(&mut run);
    lab.start_daemon("n2");
    assert_eq!(
        (&*parent.answer(), lab.wait(run.pid)),
        ("(7, 1, b'12')", ExitStatus::Code(7))
    );
}

#[test]
fn a_parent_without_a_daemon_gets_the_status_later() {
    let (lab, _workshop, mut parent) = with_pipe("exit-later", &Options::default());
    let mut child = parent.fork("child");
    lab.move_process(parent.pid, "n2");
    lab.signal_daemon("n2", SIGKILL);
    parent.send(WAIT);
    exit(&mut child);
    assert_eq!(parent.answer_within(Duration::from_secs(1)), None);
    lab.start_daemon("n2");
    assert_eq!(parent.answer(), "7");
}

/// The filter does not see these signals, because the parent has its home on the child's node.
#[test]
fn the_last_signals_of_a_moved_child_arrive_before_its_end() {
    let (lab, _workshop, mut parent) = with_pipe("exit-signal", &Options::default());
    parent.ask("os.close(r); os.close(w); signal.pthread_sigmask(signal.SIG_BLOCK, [40])");
    parent.ask("[os.dup2(os.open(os.devnull, os.O_RDWR), fd) for fd in (0, 1, 2)]");
    lab.move_process(parent.pid, "n2");
    for round in 0..3 {
        let mut child = parent.fork(&format!("child{round}"));
        lab.move_process(child.pid, "n1");
        parent.send(&format!(
            "{WAIT}, len(list(iter(lambda: signal.sigtimedwait([40], 0), None)))"
        ));
        child.send("[os.kill(os.getppid(), 40) for _ in range(50)]; os._exit(7)");
        assert_eq!(parent.answer(), "(7, 50)");
    }
}

#[test]
fn only_the_end_of_a_writer_waits_for_a_pipe_that_cannot_grow() {
    let (lab, _workshop, mut parent) = with_pipe("exit-full", &Options::default());
    let [mut writer, mut killed, mut other] = ["writer", "killed", "other"].map(|name| parent.fork(name));
    other.ask("os.close(w)");
    for child in [&mut writer, &mut killed, &mut other] {
        child.ask("os.close(r)");
    }
    // Each move of a writer enlarges the pipe for its output, and the parent fills the rest.
    parent.ask("os.set_blocking(r, False); filler = os.open(f'/proc/self/fd/{w}', os.O_WRONLY | os.O_NONBLOCK)");
    let fill = "os.write(filler, bytes(16 << 20))";
    for node in ["n2", "n3", "n2", "n3"] {
        lab.move_process(writer.pid, node);
        parent.ask(fill);
        writer.ask("os.write(w, bytes(4096))");
    }
    for child in [&writer, &killed, &other] {
        lab.move_process(child.pid, "n2");
    }
    parent.ask(fill);
    assert_eq!(parent.ask("fcntl.fcntl(r, fcntl.F_GETPIPE_SZ) >> 20"), "16");
    writer.ask("os.write(w, b'last')");
    exit(&mut writer);
    exit(&mut other);
    lab.kill(killed.pid, SIGKILL);
    let wait = |pid, flags| format!("os.waitid(os.P_PID, {pid}, os.WEXITED | {flags})");
    assert_eq!(parent.ask(&format!("{}.si_status", wait(other.pid, "0"))), "7");
    assert_eq!(parent.ask(&format!("{}.si_status", wait(killed.pid, "0"))), "9");
    assert_eq!(parent.ask(&wait(writer.pid, "os.WNOHANG")), "None");
    lab.signal_daemon("n2", SIGKILL);
    lab.start_daemon("n2");
    parent.send(&format!(
        "import threading; waiter = threading.Thread(target=lambda: {}); waiter.start()",
        wait(writer.pid, "0")
    ));
    assert_eq!(parent.ask("waiter.join(4), waiter.is_alive()"), "(None, True)");
    assert_eq!(
        parent.ask("len(os.read(r, 4096)), waiter.join(), os.read(r, 32 << 20)[-4:]"),
        "(4096, None, b'last')"
    );
}

/// `compose up` decides by this whether a job has completed.
#[test]
fn inspect_never_shows_an_end_without_its_status() {
    let lab = Lab::up("inspect-end", &Options::default());
    for _ in 0..20 {
        let word = lab.node("n1").run_detached(&["sleep", "0.02"]).to_string();
        let found = loop {
            match lab
                .node("n2")
                .ask(&Request::Programs(ProgramRequest::Inspect(word.clone())))
            {
                Reply::Inspected(found) if found.node.is_none() => break found,
                Reply::Inspected(_) => {}
                other => panic!("{other:?}"),
            }
        };
        assert!(found.run.is_some_and(|run| run.end.is_some()), "process {word}");
    }
}
