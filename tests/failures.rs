//! Moves that are refused, given up or interrupted by a dying daemon. Each time the process is on one node, and runs.

use crate::support::agent::{Agent, STICK};
use crate::support::{Workshop, spec_in};
use dunlin_lab::harness::{NotMoved, request};
use dunlin_lab::{Lab, Options, down};
use dunlin_proto::control::{ExitStatus, FailureKind, MovePhase, MoveRequest, Reply, Request, WaitFor};
use std::time::Duration;

/// A lab with one program on n1.
fn one(name: &str) -> (Lab, Workshop, Agent) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let (program, _) = Agent::start(&lab, &workshop, "program");
    (lab, workshop, program)
}

/// Checks that the program runs on this node and on no other.
#[track_caller]
fn runs_on(lab: &Lab, program: &mut Agent, node: &str) {
    let pid = program.pid;
    lab.until(&format!("{pid} is on {node}"), |rows| {
        rows.iter().filter(|r| r.pid == pid).map(|r| r.node.as_str()).eq([node])
    });
    assert_eq!(program.ask("os.getpid()"), pid.to_string());
}

/// Checks that a move is refused with the obstacles that can-move reports, and that the program keeps running.
#[track_caller]
fn refused(name: &str, order: &str, words: &[&str]) {
    let (lab, _workshop, mut program) = one(name);
    program.ask(order);
    lab.until_children_are_old(program.pid);
    let Err(NotMoved::Refused(obstacles)) = lab.move_as(request(program.pid, "n2")) else {
        panic!("it was not refused")
    };
    assert_eq!(lab.can_move(program.pid, Some("n2")), obstacles);
    let said = format!("{obstacles:?}");
    assert!(words.iter().all(|w| said.contains(w)), "{said}");
    runs_on(&lab, &mut program, "n1");
}

#[test]
fn a_socket_is_refused_by_its_number() {
    refused(
        "socket",
        &format!("{STICK}; os.dup2(s.fileno(), 77)"),
        &["77", "socket"],
    );
}

#[test]
fn memory_that_a_staying_process_shares_is_refused_by_its_name() {
    refused(
        "shared",
        "f = os.memfd_create('ledger'); os.truncate(f, 1 << 20); m = mmap.mmap(f, 1 << 20); os.fork() or time.sleep(1000)",
        &["ledger", "a process that stays here"],
    );
}

#[test]
fn a_file_that_is_there_already_is_refused_by_its_name() {
    let lab = Lab::up("taken", &Options::with_native_shm(&["n1", "n2"]));
    let workshop = Workshop::new("taken");
    let mut program = Agent::start_detached(&lab, &workshop, "one");
    program.ask("f = open('/dev/shm/taken', 'w+')");
    // A native nest does not see another's empty file.
    let other = spec_in(&workshop.subdir("other"), &["sh", "-c", "echo other > /dev/shm/taken"]);
    assert_eq!(lab.node("n2").run_as(other).wait().status, ExitStatus::Code(0));
    let Err(NotMoved::Refused(obstacles)) = lab.move_as(request(program.pid, "n2")) else {
        panic!("it was not refused")
    };
    assert!(format!("{obstacles:?}").contains("/dev/shm/taken"), "{obstacles:?}");
    runs_on(&lab, &mut program, "n1");
}

#[test]
fn an_obstacle_that_is_removed_is_none_any_more() {
    let (lab, _workshop, mut program) = one("removed");
    program.ask(STICK);
    assert!(matches!(
        lab.move_as(request(program.pid, "n2")),
        Err(NotMoved::Refused(_))
    ));
    program.ask("s.close()");
    lab.move_process(program.pid, "n2");
    runs_on(&lab, &mut program, "n2");
}

/// The destination's daemon is stopped before the move begins and then killed. It may have seen the proposal or not.
#[test]
fn a_destination_killed_before_the_commit_leaves_the_program_at_the_source() {
    let (lab, _workshop, mut program) = one("destination-dies");
    lab.signal_daemon("n2", 19);
    let before = lab.received_bytes("n2");
    let answer = std::thread::scope(|scope| {
        let moving = scope.spawn(|| lab.move_as(request(program.pid, "n2")));
        // Wait for more than a keepalive, so that the proposal is in the socket's buffer.
        lab.until_received("n2", before + 2048);
        lab.signal_daemon("n2", 9);
        moving.join().unwrap()
    });
    assert!(matches!(answer, Err(NotMoved::Failed(_))), "{answer:#?}");
    runs_on(&lab, &mut program, "n1");
    lab.start_daemon("n2");
    lab.move_process(program.pid, "n2");
    runs_on(&lab, &mut program, "n2");
}

/// The daemon is killed at various moments. Before the commit the program is at the source, and after it at the
/// destination.
#[test]
fn a_destination_killed_at_any_time_leaves_one_program() {
    let (lab, _workshop, mut program) = one("dies-any-time");
    program.ask("memory = random.Random(3).randbytes(32 << 20)");
    let digest = program.ask("hashlib.sha256(memory).hexdigest()");
    for (attempt, kib) in [1u64, 4, 8, 32, 64, 128, 1024, 8192].into_iter().enumerate() {
        let asked = MoveRequest {
            wait: WaitFor::Resumed,
            ..request(program.pid, "n2")
        };
        let before = lab.received_bytes("n2");
        let answer = std::thread::scope(|scope| {
            let moving = scope.spawn(|| lab.move_as(asked));
            lab.until_received("n2", before + (kib << 10));
            lab.signal_daemon("n2", 9);
            moving.join().unwrap()
        });
        lab.start_daemon("n2");
        let pid = program.pid;
        let mut found = Vec::new();
        lab.until(&format!("{pid} is in one place ({answer:?})"), |rows| {
            found = rows.iter().filter(|r| r.pid == pid).map(|r| r.node.clone()).collect();
            found.len() == 1
        });
        assert_eq!(
            program.ask("hashlib.sha256(memory).hexdigest()"),
            digest,
            "attempt {attempt}: {answer:?}"
        );
        if found != ["n1"] {
            lab.move_process(pid, "n1");
        }
    }
}

/// The destination's daemon dies after the commit, and nobody restarts it while the client waits for the last page.
#[test]
fn a_move_whose_destination_stays_silent_is_answered() {
    let (lab, _workshop, mut program) = one("stays-silent");
    program.ask("memory = random.Random(5).randbytes(1 << 20) * 512");
    let digest = program.ask("hashlib.sha256(memory).hexdigest()");
    let node = lab.node("n1");
    let mut connection = node.connect();
    connection.set_timeout(Duration::from_secs(60)).unwrap();
    connection.send(&Request::Move(request(program.pid, "n2"))).unwrap();
    let answer = loop {
        match connection.receive().expect("an answer") {
            Reply::Progress(progress) if progress.phase == MovePhase::Resume => lab.signal_daemon("n2", 9),
            Reply::Progress(_) => {}
            answer => break answer,
        }
    };
    let Reply::Error(failure) = answer else {
        panic!("nobody could know this: {answer:?}")
    };
    assert_eq!(failure.kind, FailureKind::Unreachable, "{failure:?}");
    assert!(failure.message.contains("n2") && failure.hint.is_some(), "{failure:?}");
    lab.start_daemon("n2");
    runs_on(&lab, &mut program, "n2");
    assert_eq!(program.ask("hashlib.sha256(memory).hexdigest()"), digest);
}

#[test]
fn a_daemon_that_was_killed_comes_back_and_everything_goes_on() {
    let (lab, _workshop, mut parent) = one("daemon-back");
    let mut child = parent.fork("child");
    let mut stays = parent.fork("stays");
    lab.move_process(child.pid, "n2");
    for node in ["n1", "n2"] {
        lab.signal_daemon(node, 9);
        // Programs run, fork and wait while the daemon is dead.
        let of_child = if node == "n1" { &mut stays } else { &mut child };
        assert_eq!(of_child.ask("os.waitpid(fork_leaving(3), 0)[1]"), "768");
        lab.start_daemon(node);
    }
    runs_on(&lab, &mut child, "n2");
    runs_on(&lab, &mut parent, "n1");
    let pid = child.pid;
    parent.ask(&format!("os.kill({pid}, signal.SIGSTOP)"));
    assert_eq!(
        parent.ask(&format!("os.waitpid({pid}, os.WUNTRACED)[1]")),
        (19 << 8 | 0x7f).to_string()
    );
    parent.ask(&format!("os.kill({pid}, signal.SIGCONT)"));
    lab.move_process(pid, "n3");
    lab.move_process(pid, "n1");
    lab.move_process(pid, "n2");
    child.send("os._exit(8)");
    assert_eq!(parent.ask("os.wait()"), format!("({pid}, 2048)"));
}

#[test]
fn a_program_whose_pages_are_elsewhere_waits_for_a_killed_daemon() {
    let (lab, _workshop, mut program) = one("pages-wait");
    program.ask("memory = random.Random(4).randbytes(1 << 20) * 256");
    let digest = program.ask("hashlib.sha256(memory).hexdigest()");
    for (to, killed) in [("n2", "n2"), ("n3", "n2"), ("n1", "n3"), ("n2", "n1")] {
        let asked = MoveRequest {
            wait: WaitFor::Resumed,
            ..request(program.pid, to)
        };
        lab.move_as(asked).unwrap_or_else(|e| panic!("to {to}: {e:#?}"));
        lab.signal_daemon(killed, 9);
        program.send("hashlib.sha256(memory).hexdigest()");
        lab.start_daemon(killed);
        assert_eq!(program.answer(), digest, "{killed} was killed after the move to {to}");
    }
}

#[test]
fn what_is_left_of_killed_daemons_goes_with_the_lab() {
    let (lab, _workshop, mut parent) = one("killed-all");
    let child = parent.fork("child");
    lab.move_process(child.pid, "n2");
    for node in ["n1", "n2", "n3"] {
        lab.signal_daemon(node, 9);
    }
    let layout = lab.layout().clone();
    let nest = |name: &str| std::fs::read_to_string(layout.node_dir(name).join("daemon.pid")).is_ok();
    assert!(nest("n1"), "the state directory is there until the lab is taken down");
    drop(lab);
    assert_eq!(down::traces(&layout), Vec::<String>::new());
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(!mounts.contains(&layout.dir().display().to_string()), "{mounts}");
}
