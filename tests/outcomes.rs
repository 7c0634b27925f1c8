//! How moves and moved processes end: late refusals, `--verify`, and what a parent learns of its child's end.

use crate::support::agent::Agent;
use crate::support::commands::start;
use crate::support::outside::PYTHON;
use crate::support::{Workshop, until};
use dunlin_lab::harness::{NotMoved, request};
use dunlin_lab::{Lab, Options};

#[test]
fn an_obstacle_in_the_freeze_is_a_refusal() {
    let workshop = Workshop::new("late-obstacle");
    let lab = Lab::up("late-obstacle", &Options::default());
    let (mut program, _run) = Agent::start(&lab, &workshop, "program");
    // Messages in a socket are read in the freeze only.
    program.ask("import select; near, far = socket.socketpair(); events = select.epoll()");
    program.ask("socket.send_fds(near, [b'.'], [events.fileno()]), events.close()");
    match lab.move_as(request(program.pid, "n2")) {
        Err(NotMoved::Refused(obstacles)) => assert!(obstacles[0].why.contains("epoll"), "{obstacles:?}"),
        other => panic!("not refused: {other:?}"),
    }
    assert_eq!(program.ask("socket.recv_fds(far, 1, 1)[0]"), "b'.'");
}

#[test]
fn a_program_that_sleeps_equals_its_copy() {
    let lab = Lab::up("verified-sleep", &Options::default());
    let run = lab.node("n1").run(&["sleep", "999"]);
    lab.until("it sleeps", |rows| {
        rows.iter().any(|row| row.pid == run.pid && row.state == 'S')
    });
    for node in ["n2", "n1"] {
        assert!(lab.move_verified(run.pid, node).verified_pages > Some(0));
    }
}

/// The copy repeats the call while its socket does not listen yet.
#[test]
fn a_server_that_polls_equals_its_copy() {
    let lab = Lab::up("verified-poll", &Options::default());
    let script = "import select, socket
server = socket.socket(socket.AF_UNIX); server.bind(''); server.listen()
events = select.poll(); events.register(server); print(flush=True); events.poll()";
    let pid = start(&lab, "n1", &[], &format!("exec {PYTHON} -c \"{script}\""));
    until("it polls", || !lab.node("n1").logs(pid).is_empty());
    for node in ["n2", "n1"] {
        assert!(lab.move_verified(pid, node).verified_pages > Some(0));
    }
}

#[test]
fn a_parent_has_the_last_signal_and_the_core_flag_of_a_child_elsewhere() {
    let workshop = Workshop::new("last-words");
    let lab = Lab::up("last-words", &Options::default());
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    // A surrogate takes SIGCHLD after the first of these, and before the second.
    let signals = [10, 40];
    parent.ask(&format!("signal.pthread_sigmask(signal.SIG_BLOCK, {signals:?})"));
    for (round, signal) in signals.repeat(3).into_iter().enumerate() {
        let mut child = parent.fork(&format!("child-{round}"));
        lab.move_process(child.pid, "n2");
        parent.send(&format!("os.wait()[1], signal.sigtimedwait([{signal}], 0).si_pid"));
        child.send(&format!("os.kill(os.getppid(), {signal}), os._exit(0)"));
        assert_eq!(parent.answer(), format!("(0, {})", child.pid));
    }

    let pattern = std::fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap();
    if pattern.starts_with(['|', '@']) || pattern.contains('/') {
        return println!("NOT RUN, the core flag: kernel.core_pattern is {pattern}");
    }
    for user in [0, 1234] {
        let place = workshop.subdir(&format!("dump-{user}"));
        let mut child = parent.fork(&format!("dumper-{user}"));
        child.ask(&format!(
            "import resource; os.chmod({place:?}, 0o777); os.chdir({place:?})"
        ));
        child.ask(&format!(
            "os.chmod('../dumper-{user}.answers', 0o666), os.setuid({user})"
        ));
        lab.move_process(child.pid, "n2");
        child.send("ctypes.CDLL(None).prctl(4, 1), resource.setrlimit(4, (1 << 20, 1 << 20)), os.abort()");
        assert_eq!(parent.ask("os.wait()[1]"), (0x80 | 6).to_string());
        let dumps = std::fs::read_dir(&place).unwrap().flatten();
        let sizes: Vec<u64> = dumps.map(|dump| dump.metadata().unwrap().len()).collect();
        assert!(
            matches!(sizes[..], [bytes] if bytes > 1 << 16),
            "not the real dump: {sizes:?}"
        );
    }
}
