//! A tree that forks, executes and exits all the time moves at its first attempt, with its memory ahead.

use crate::support::agent::Agent;
use crate::support::chance::kill_steps;
use crate::support::commands::{must, start};
use crate::support::fuse::{cut_power_in, kill_in_moves_with};
use crate::support::{Workshop, spec_in, until, until_it_says};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, MoveMode, MoveReport, MoveRequest};
use dunlin_proto::ids::Pid;
use std::collections::BTreeSet;

/// Moves a tree with its memory ahead.
#[track_caller]
pub fn move_ahead(lab: &Lab, root: Pid, to: &str) -> Vec<MoveReport> {
    let asked = MoveRequest {
        tree: true,
        mode: MoveMode::Hybrid,
        ..request(root, to)
    };
    let reports = lab.move_as(asked).unwrap_or_else(|error| panic!("to {to}: {error:#?}"));
    let long = reports[0].steps.iter().filter(|step| step.us > 50_000.0);
    let long = Vec::from_iter(long.map(|step| (&step.name, step.us as u64 / 1000)));
    println!(
        "to {to}: prepared in {:.0} ms, the long steps in ms: {long:?}",
        reports[0].prepare_ms
    );
    reports
}

/// A member may end at a moment at which that spoils the attempt, so one move in a few may take a second one.
#[track_caller]
pub fn are_mostly_first(attempts: &[u32]) {
    let first = attempts.iter().filter(|count| **count == 1).count();
    assert!(first * 2 > attempts.len(), "{attempts:?}");
}

#[test]
fn workers_that_fork_for_each_job_move_with_their_memory_ahead() {
    let (lab, workshop) = (Lab::up("busy-forks", &Options::default()), Workshop::new("busy-forks"));
    let churn = workshop.compile("churn.c");
    let parent = lab.node("n1").run_detached(&[churn.to_str().unwrap(), "6", "20"]);
    until_it_says(&lab, parent, "up");
    let attempts = ["n2", "n3", "n1", "n3", "n2", "n1"].map(|to| move_ahead(&lab, parent, to)[0].attempts);
    lab.kill(parent, 15);
    assert_eq!(lab.wait(parent), ExitStatus::Code(0), "{}", lab.node("n1").logs(parent));
    are_mostly_first(&attempts);
}

#[test]
fn workers_that_fork_for_each_job_move_with_all_memory_before_the_commit() {
    let (lab, workshop) = (
        Lab::up("busy-precopy", &Options::default()),
        Workshop::new("busy-precopy"),
    );
    let churn = workshop.compile("churn.c");
    let parent = lab.node("n1").run_detached(&[churn.to_str().unwrap(), "6", "20"]);
    until_it_says(&lab, parent, "up");
    let attempts = ["n2", "n3", "n1"].map(|to| {
        let asked = MoveRequest {
            tree: true,
            mode: MoveMode::Precopy,
            ..request(parent, to)
        };
        let reports = lab.move_as(asked).unwrap();
        assert_eq!(reports[0].mode, MoveMode::Precopy);
        reports[0].attempts
    });
    lab.kill(parent, 15);
    assert_eq!(lab.wait(parent), ExitStatus::Code(0), "{}", lab.node("n1").logs(parent));
    are_mostly_first(&attempts);
}

#[test]
fn a_parallel_build_moves_and_gives_the_same_objects() {
    let (lab, workshop) = (Lab::up("busy-make", &Options::default()), Workshop::new("busy-make"));
    workshop.file(
        "unit.c",
        "#include <stdio.h>\nint unit(void) { return printf(\"%d\", 7); }\n",
    );
    let rules = ".PHONY: all\nall: $(addsuffix .o,$(shell seq 1000))\n%.o:\n\t@test -e done || { cc -c -o $@ unit.c && cmp $@ first; }\n";
    workshop.file("Makefile", rules);
    let script = "cc -c -o first unit.c && exec make -s -j3";
    let spec = spec_in(&workshop.path(""), &["sh", "-c", script]);
    let make = lab.node("n1").run_detached_as(spec);
    let built = || std::fs::read_dir(workshop.path("")).unwrap().count();
    let attempts = ["n2", "n3", "n1", "n2", "n1"].map(|to| {
        let before = built();
        until("it builds", || built() > before + 5);
        move_ahead(&lab, make, to)[0].attempts
    });
    workshop.file("done", "");
    assert_eq!(lab.wait(make), ExitStatus::Code(0), "{}", lab.node("n1").logs(make));
    are_mostly_first(&attempts);
}

/// The links are so slow that a test can act while memory goes ahead.
pub fn slow_links() -> Options {
    Options {
        nodes: 2,
        rate_bits: Some(50_000_000),
        ..Options::default()
    }
}

fn slow_lab(name: &str) -> Lab {
    Lab::up(name, &slow_links())
}

/// Moves a tree with at least 12 MiB to another node, and calls `change` while that memory goes ahead.
pub fn move_while<T>(lab: &Lab, root: Pid, to: &str, change: impl FnOnce() -> T) -> (Vec<MoveReport>, T) {
    let before = lab.received_bytes(to);
    std::thread::scope(|scope| {
        let moved = scope.spawn(|| move_ahead(lab, root, to));
        lab.until_received(to, before + (2 << 20));
        let changed = change();
        (moved.join().unwrap(), changed)
    })
}

pub fn until_it_gets_a_plan(child: &mut Agent) {
    let age = "time.clock_gettime(time.CLOCK_BOOTTIME) - int(open('/proc/self/stat').read().split()[21]) / 100";
    until("the child is old enough", || {
        child.ask(&format!("{age} > 0.6")) == "True"
    });
}

#[test]
fn members_end_execute_and_begin_while_memory_goes_ahead() {
    let (lab, workshop) = (slow_lab("busy-changes"), Workshop::new("busy-changes"));
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    parent.ask("log = os.open(sys.argv[1] + '/log', os.O_WRONLY | os.O_CREAT); there = os.pipe()");
    let [mut ending, mut executing] = ["ending", "executing"].map(|name| parent.fork(name));
    parent.ask("data = os.urandom(12 << 20)");
    let digest = parent.ask("hashlib.sha256(data).hexdigest()");
    until_it_gets_a_plan(&mut executing);
    let (reports, mut late) = move_while(&lab, parent.pid, "n2", || {
        ending.send("os.write(log, b'one ') and os._exit(7)");
        executing.send("os.dup2(there[0], 0); os.dup2(log, 1); os.execlp('head', 'head', '-c', '6')");
        parent.fork("late")
    });
    let moved = Vec::from_iter(reports.iter().map(|report| report.pid));
    assert_eq!(moved, [parent.pid, executing.pid, late.pid]);
    assert_eq!(reports[0].attempts, 1);
    assert_eq!(late.ask("hashlib.sha256(data).hexdigest()"), digest);
    assert_eq!(late.ask("os.write(log, b'two ') + os.write(there[1], b'three ')"), "10");
    let status = |pid: Pid| format!("os.waitstatus_to_exitcode(os.waitpid({pid}, 0)[1])");
    assert_eq!(parent.ask(&status(ending.pid)), "7");
    assert_eq!(parent.ask(&status(executing.pid)), "0");
    assert_eq!(parent.ask("open(sys.argv[1] + '/log').read()"), "'one two three '");
    lab.move_tree(parent.pid, "n1");
    late.send("os._exit(3)");
    assert_eq!(parent.ask(&status(late.pid)), "3");
}

/// Their blanks are their surrogates, which the home would end meanwhile.
#[test]
fn members_end_while_their_tree_returns_home() {
    let (lab, workshop) = (slow_lab("busy-home"), Workshop::new("busy-home"));
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    let [mut reaped, mut unreaped, mut middle] = ["reaped", "unreaped", "middle"].map(|name| parent.fork(name));
    let mut grandchild = middle.fork("grandchild");
    lab.move_tree(parent.pid, "n2");
    parent.ask("data = os.urandom(12 << 20)");
    let status = |pid: Pid| format!("os.waitstatus_to_exitcode(os.waitpid({pid}, 0)[1])");
    let (reports, ()) = move_while(&lab, parent.pid, "n1", || {
        for (child, code) in [(&mut reaped, 5), (&mut unreaped, 6), (&mut grandchild, 7)] {
            child.send(&format!("os._exit({code})"));
        }
        middle.send(&format!("os._exit({} + 1)", status(grandchild.pid)));
        assert_eq!(parent.ask(&status(reaped.pid)), "5");
        assert_eq!(parent.ask(&status(middle.pid)), "8");
    });
    // On a busy machine, the ends may come before the home has made the blanks. That costs an attempt.
    assert!(reports.len() == 1 && reports[0].attempts <= 2, "{reports:#?}");
    assert_eq!(parent.ask("os.wait()"), format!("({}, {})", unreaped.pid, 6 << 8));
    assert!(
        parent
            .ask("os.waitpid(-1, os.WNOHANG)")
            .starts_with("ChildProcessError")
    );
    lab.until("only the parent is left", |rows| rows.len() == 1);
}

#[test]
fn a_pidfd_of_a_child_that_has_ended_moves() {
    let (lab, workshop) = (Lab::up("busy-pidfd", &Options::default()), Workshop::new("busy-pidfd"));
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    let mut child = parent.fork("child");
    parent.ask(&format!(
        "import select; handle = os.pidfd_open({}); ends = select.epoll()",
        child.pid
    ));
    parent.ask("ends.register(handle, select.EPOLLIN)");
    child.send("os._exit(7)");
    assert_eq!(parent.ask("len(ends.poll())"), "1");
    for to in ["n2", "n3"] {
        lab.move_tree(parent.pid, to);
        assert_eq!(parent.ask("len(ends.poll(0))"), "1", "on {to}");
    }
    assert_eq!(parent.ask("os.waitid(os.P_PIDFD, handle, os.WEXITED).si_status"), "7");
}

#[test]
fn a_child_stays_connected_to_the_log_of_its_parent() {
    let (lab, workshop) = (
        Lab::up("busy-logger", &Options::default()),
        Workshop::new("busy-logger"),
    );
    let flags = ["--volume", "/srv/logs", "--cwd", "/srv/logs"];
    let script = workshop.file(
        "logs.py",
        "import os, signal, socket\n\
         new = lambda: socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n\
         log, writer = new(), new()\n\
         log.bind('log'), writer.connect('log'), writer.send(b'before')\n\
         signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])\n\
         print('up', flush=True), signal.sigwait([signal.SIGUSR1]), writer.send(b'after')\n\
         print(log.recv(9), log.recv(9), writer.getpeername())\n",
    );
    let pid = start(&lab, "n1", &flags, &format!("exec python3 {}", script.display()));
    until_it_says(&lab, pid, "up");
    for to in ["n2", "n3", "n1"] {
        lab.move_tree(pid, to);
    }
    lab.kill(pid, 10);
    until_it_says(&lab, pid, "b'before' b'after' log");
}

#[test]
fn a_freeze_that_outlasts_its_limit_is_aborted() {
    let (lab, workshop) = (slow_lab("busy-limit"), Workshop::new("busy-limit"));
    let mut program = Agent::start_detached(&lab, &workshop, "program");
    let pid = program.pid.to_string();
    program.ask("data = os.urandom(12 << 20)");
    let before = lab.received_bytes("n2");
    let output = std::thread::scope(|scope| {
        let moved = scope.spawn(|| lab.dunlin(&["move", &pid, "n2", "--mode", "hybrid", "--max-pause", "1000"]));
        lab.until_received("n2", before + (2 << 20));
        // No forecast knows of this file. It travels in the freeze, for 2 s.
        program.ask("os.write(os.memfd_create('late'), data)");
        moved.join().unwrap()
    });
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(4) && said.contains("has outlasted"),
        "{output:?}"
    );
    assert_eq!(program.ask("6 * 7"), "42");
    assert_eq!(lab.process(program.pid).unwrap().node, "n1");
}

#[test]
fn the_report_counts_the_earlier_stops_and_the_waits_for_pages() {
    let (lab, workshop) = (slow_lab("busy-pause"), Workshop::new("busy-pause"));
    let mut program = Agent::start_detached(&lab, &workshop, "program");
    program.ask("import threading; data = os.urandom(2 << 20)");
    program.ask("threading.Thread(target=lambda: any(not data[::4096] for _ in iter(int, 1))).start()");
    let report = lab.move_process(program.pid, "n2");
    assert!(report.stopped_ms > report.freeze_ms, "{report:#?}");
    assert!(
        report.pages_faulted > 0 && report.pause_ms > report.freeze_ms,
        "{report:#?}"
    );
}

/// The children live for 150 to 600 ms. So each move has latecomers, and in many a planned process ends.
fn killed_at_every_step(name: &str, of_source: bool, stride: u64) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let churn = workshop.compile("churn.c");
    let parent = lab.node("n1").run_detached(&[churn.to_str().unwrap(), "4", "150"]);
    until_it_says(&lab, parent, "up");
    let flags = ["--tree", "--mode", "hybrid"];
    kill_in_moves_with(&lab, (parent, &flags), of_source, stride, |when, make_move| {
        make_move();
        let earlier = BTreeSet::from_iter(lab.ps().iter().map(|row| row.pid));
        lab.until(&format!("each worker has a new child, on one node: {when}"), |rows| {
            let workers = rows.iter().filter(|row| row.ppid == parent);
            let goes_on = |worker: Pid| rows.iter().any(|row| row.ppid == worker && !earlier.contains(&row.pid));
            let nodes = BTreeSet::from_iter(rows.iter().map(|row| &row.node));
            workers.filter(|row| goes_on(row.pid)).count() == 4 && nodes.len() == 1 && rows.len() <= 9
        });
    });
    lab.kill(parent, 15);
    assert_eq!(lab.wait(parent), ExitStatus::Code(0), "{}", lab.node("n1").logs(parent));
}

#[test]
fn a_source_killed_at_any_step_leaves_one_forking_tree() {
    killed_at_every_step("busy-source", true, 397);
}

#[test]
fn a_destination_killed_at_any_step_leaves_one_forking_tree() {
    killed_at_every_step("busy-destination", false, 397);
}

/// The tree lives on one node afterwards, or has died with the node that had it.
fn cut_off_at_every_step(name: &str, of_source: bool, stride: u64) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let churn = workshop.compile("churn.c");
    let cut = if of_source { "n1" } else { "n2" };
    let (first, stride) = kill_steps(stride);
    for steps in (first..).step_by(stride as usize) {
        println!("{cut} loses power at step {steps}");
        let parent = lab.node("n1").run_detached(&[churn.to_str().unwrap(), "4", "150"]);
        until_it_says(&lab, parent, "up");
        let words = [
            "--node",
            "n3",
            "move",
            &parent.to_string(),
            "n2",
            "--tree",
            "--mode",
            "hybrid",
        ];
        let cycle = || {
            ["off", "on"]
                .into_iter()
                .for_each(|verb| drop(must(&lab, &["lab", verb, cut])))
        };
        let is_over = cut_power_in(&lab, cut, steps, cycle, || lab.dunlin(&words).status.success());
        let earlier = BTreeSet::from_iter(lab.ps().iter().map(|row| row.pid));
        lab.until("it is gone, or forks on one node", |rows| {
            let nodes = BTreeSet::from_iter(rows.iter().map(|row| &row.node));
            let workers = rows.iter().filter(|row| row.ppid == parent).count();
            rows.is_empty() || nodes.len() == 1 && workers == 4 && rows.iter().any(|row| !earlier.contains(&row.pid))
        });
        if lab.process(parent).is_some() {
            lab.kill(parent, 15);
            lab.until("it has ended", |rows| rows.is_empty());
        }
        if is_over {
            break;
        }
    }
}

#[test]
fn a_power_cut_of_the_source_at_any_step_leaves_no_second_forking_tree() {
    cut_off_at_every_step("busy-source-off", true, 397);
}

#[test]
fn a_power_cut_of_the_destination_at_any_step_leaves_no_second_forking_tree() {
    cut_off_at_every_step("busy-target-off", false, 397);
}
