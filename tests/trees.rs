//! Trees of processes move together with what they share. Moving only one of the processes is refused.

use crate::support::agent::Agent;
use crate::support::{Workshop, journey, spec_in, until_it_ends, until_it_says, until_moved_enough};
use dunlin_lab::harness::{NotMoved, request};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;

/// A parent and its child with two pipes between them.
fn couple(lab: &Lab, workshop: &Workshop) -> (Agent, Agent) {
    let (mut parent, _) = Agent::start(lab, workshop, "parent");
    parent.ask("there = os.pipe()");
    parent.ask("back = os.pipe()");
    let child = parent.fork("child");
    (parent, child)
}

#[test]
fn a_pipe_travels_with_the_bytes_in_it() {
    let (lab, workshop) = (Lab::up("pipe-bytes", &Options::default()), Workshop::new("pipe-bytes"));
    let (mut parent, mut child) = couple(&lab, &workshop);
    parent.ask("data = random.Random(1).randbytes(60000)");
    child.ask("data = random.Random(1).randbytes(60000)");
    for node in ["n2", "n3", "n1", "n2", "n3"] {
        assert_eq!(parent.ask("os.write(there[1], data)"), "60000");
        assert_eq!(
            child.ask("os.write(back[1], b'two') + os.write(back[1], b'three')"),
            "8"
        );
        lab.move_tree(parent.pid, node);
        assert_eq!(child.ask("os.read(there[0], 60000) == data"), "True", "on {node}");
        assert_eq!(parent.ask("os.read(back[0], 100)"), "b'twothree'", "on {node}");
    }
}

#[test]
fn a_process_blocked_on_a_pipe_stays_blocked_and_is_woken() {
    let (lab, workshop) = (
        Lab::up("pipe-blocked", &Options::default()),
        Workshop::new("pipe-blocked"),
    );
    let (mut parent, mut child) = couple(&lab, &workshop);
    for one in [&mut parent, &mut child] {
        one.ask("data = random.Random(2).randbytes(300000)");
    }
    for (node, next) in [("n2", "n3"), ("n1", "n2"), ("n3", "n1")] {
        // First the child waits for data. Then the parent waits for space, because it writes more than fits into a
        // pipe.
        child.send("os.read(there[0], 100)");
        lab.move_tree(parent.pid, node);
        parent.ask("os.write(there[1], b'wake')");
        assert_eq!(child.answer(), "b'wake'", "on {node}");
        parent.send("os.write(there[1], data)");
        lab.move_tree(parent.pid, next);
        child.ask("got = b''");
        child.ask("while len(got) < 300000: got += os.read(there[0], 65536)");
        assert_eq!(parent.answer(), "300000");
        assert_eq!(child.ask("got == data"), "True", "on {next}");
    }
}

#[test]
fn the_end_of_a_pipe_is_seen_after_a_move() {
    let (lab, workshop) = (Lab::up("pipe-end", &Options::default()), Workshop::new("pipe-end"));
    let (mut parent, mut child) = couple(&lab, &workshop);
    child.ask("os.close(there[1]) or os.close(back[0])");
    parent.ask("os.close(there[0]) or os.close(back[1])");
    child.send("os.read(there[0], 10)");
    lab.move_tree(parent.pid, "n2");
    lab.move_tree(parent.pid, "n3");
    parent.ask("os.close(there[1])");
    assert_eq!(child.answer(), "b''");
    child.send("os._exit(12)");
    assert_eq!(parent.ask("os.read(back[0], 10)"), "b''");
    assert_eq!(parent.ask("os.wait()[1]"), (12 << 8).to_string());
}

#[test]
fn a_pipeline_of_compressor_and_digest_ends_as_unmoved() {
    let workshop = Workshop::new("pipeline");
    let producer = workshop.file(
        "producer.py",
        "import random, sys\nr = random.Random(9)\nfor i in range(60):\n  sys.stdout.buffer.write(bytes(r.choices(b'abcdefgh ', k=100000)))\n",
    );
    let command = format!("set -o pipefail; python3 {} | xz -1 | sha256sum", producer.display());
    let unmoved = std::process::Command::new("bash")
        .args(["-c", &command])
        .output()
        .unwrap();
    let lab = Lab::up("pipeline", &Options::default());
    let expected = String::from_utf8(unmoved.stdout).unwrap();
    until_moved_enough(|| {
        let argv = ["bash", "-c", &command];
        let run = lab.node("n1").run_as(spec_in(&workshop.path(""), &argv));
        let moves = until_it_ends(&lab, run.pid, true, 12);
        let ended = run.wait();
        assert_eq!(ended.status, ExitStatus::Code(0), "{ended:?}");
        assert_eq!(ended.stdout, expected);
        moves
    });
}

/// A child has open what its parent has, until it ends or executes a program. Usually that is soon.
#[test]
fn a_parent_moves_alone_when_its_new_child_has_ended() {
    let (lab, workshop) = (Lab::up("new-child", &Options::default()), Workshop::new("new-child"));
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    parent.ask("pipe = os.pipe()");
    for to in ["n2", "n3", "n1"] {
        parent.ask("child = os.fork() or (time.sleep(0.2), os._exit(3))");
        lab.move_process(parent.pid, to);
        assert_eq!(parent.ask("os.waitpid(child, 0)[1]"), "768");
    }
}

/// What the daemon has read of a program is not valid for the next program that the process executes.
#[test]
fn a_program_that_executes_itself_all_the_time_ends_as_unmoved() {
    let workshop = Workshop::new("restless");
    let script = workshop.file(
        "restless.sh",
        "for ((i = 0; i < 4000; i++)); do sum=$(((${2:-0} + i * $1) % 1000003)); set -- $1 $sum; done\n\
         [ $1 -lt 50 ] && exec bash $0 $(($1 + 1)) $sum\necho $sum\n",
    );
    let script = script.to_str().unwrap();
    let unmoved = std::process::Command::new("bash").args([script, "1"]).output().unwrap();
    let lab = Lab::up("restless", &Options::default());
    let expected = String::from_utf8(unmoved.stdout).unwrap();
    until_moved_enough(|| {
        let argv = ["bash", script, "1"];
        let run = lab.node("n1").run_as(spec_in(&workshop.path(""), &argv));
        let moves = until_it_ends(&lab, run.pid, true, 24);
        let ended = run.wait();
        assert_eq!(ended.status, ExitStatus::Code(0), "{ended:?}");
        assert_eq!(ended.stdout, expected);
        moves
    });
}

#[test]
fn a_tree_of_three_generations_keeps_its_relations() {
    let (lab, workshop) = (
        Lab::up("generations", &Options::default()),
        Workshop::new("generations"),
    );
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    let mut child = parent.fork("child");
    let mut grandchild = child.fork("grandchild");
    child.ask("os.setpgid(0, 0)");
    let family = "(os.getpid(), os.getppid(), os.getpgrp(), os.getsid(0))";
    let before = [&mut parent, &mut child, &mut grandchild].map(|p| p.ask(family));
    let root = parent.pid;
    journey(&lab, root, true, || {
        let now = [&mut parent, &mut child, &mut grandchild].map(|p| p.ask(family));
        assert_eq!(now, before);
    });
    grandchild.send("os._exit(1)");
    assert_eq!(child.ask("os.wait()[1]"), "256");
    child.send("os.kill(os.getpid(), 9)");
    assert_eq!(parent.ask("os.wait()[1]"), "9");
}

#[test]
fn a_shared_pipe_of_packets_is_refused_with_the_reason() {
    let (lab, workshop) = (Lab::up("alone", &Options::default()), Workshop::new("alone"));
    let (mut parent, mut child) = couple(&lab, &workshop);
    parent.ask("import fcntl; fcntl.fcntl(there[1], fcntl.F_SETFL, os.O_DIRECT)");
    let Err(NotMoved::Refused(obstacles)) = lab.move_as(request(child.pid, "n2")) else {
        panic!("it was not refused")
    };
    assert_eq!(lab.can_move(child.pid, Some("n2")), obstacles);
    let said = format!("{obstacles:?}");
    assert!(said.contains("pipe") && said.contains("--tree"), "{said}");
    assert!(
        names(&said, parent.pid),
        "it does not say who has the other end: {said}"
    );
    parent.ask("os.write(there[1], b'still here')");
    assert_eq!(child.ask("os.read(there[0], 100)"), "b'still here'");
}

fn names(said: &str, pid: Pid) -> bool {
    said.contains(&pid.to_string())
}

/// No message of a move grows with all processes, and the time for each process does not grow with their number.
#[test]
fn three_hundred_processes_move_and_return() {
    a_crowd_moves_and_returns(300);
}

mod soak {
    #[test]
    fn a_thousand_processes_move_and_return() {
        super::a_crowd_moves_and_returns(1000);
    }
}

fn a_crowd_moves_and_returns(children: usize) {
    let (lab, workshop) = (Lab::up("crowd", &Options::default()), Workshop::new("crowd"));
    let crowd = workshop.compile("crowd.c");
    let parent = lab
        .node("n1")
        .run_detached(&[crowd.to_str().unwrap(), &children.to_string()]);
    until_it_says(&lab, parent, "up");
    for node in ["n2", "n1"] {
        assert_eq!(lab.move_tree(parent, node).len(), children + 1, "to {node}");
    }
    lab.kill(parent, 10);
    assert_eq!(lab.wait(parent), ExitStatus::Code(0), "{}", lab.node("n1").logs(parent));
}

#[test]
fn a_chain_of_three_hundred_sessions_moves_and_returns() {
    let (lab, workshop) = (Lab::up("chain", &Options::default()), Workshop::new("chain"));
    let chain = workshop.compile("chain.c");
    let first = lab.node("n1").run_detached(&[chain.to_str().unwrap(), "300"]);
    let last = until_it_says(&lab, first, "\n");
    for node in ["n2", "n1"] {
        assert_eq!(lab.move_tree(first, node).len(), 300, "to {node}");
    }
    lab.kill(Pid(last.trim().parse().unwrap()), 15);
    assert_eq!(lab.wait(first), ExitStatus::Code(7));
}

/// The state of one process is larger than the largest message.
#[test]
fn a_process_of_many_mappings_and_written_file_pages_moves() {
    let (lab, workshop) = (Lab::up("patchwork", &Options::default()), Workshop::new("patchwork"));
    let (mut one, _run) = Agent::start(&lab, &workshop, "one");
    one.ask("file = open('patches', 'w+b')");
    one.ask("file.truncate(80 << 20)");
    one.ask("size = os.path.getsize('patches')");
    one.ask("copy = mmap.mmap(file.fileno(), size, flags=mmap.MAP_PRIVATE)");
    one.ask("for at in range(0, size, 4096): copy[at] = at >> 12 & 255");
    one.ask("holes = mmap.mmap(-1, 20000 * 4096)");
    one.ask("first = ctypes.addressof(ctypes.c_char.from_buffer(holes))");
    one.ask("protect = ctypes.CDLL(None).mprotect");
    one.ask("for page in range(0, 20000, 2): protect(ctypes.c_void_p(first + page * 4096), 4096, 1)");
    lab.move_tree(one.pid, "n2");
    assert_eq!(
        one.ask("all(copy[at] == at >> 12 & 255 for at in range(0, size, 4096))"),
        "True"
    );
}

/// Processes start and end while the daemon looks at the tree.
#[test]
fn a_tree_in_which_processes_come_and_go_all_the_time_moves() {
    let (lab, workshop) = (Lab::up("churn", &Options::default()), Workshop::new("churn"));
    let churn = workshop.compile("churn.c");
    let parent = lab.node("n1").run_detached(&[churn.to_str().unwrap(), "20"]);
    until_it_says(&lab, parent, "up");
    for node in ["n2", "n3", "n1"] {
        lab.move_tree(parent, node);
    }
    lab.kill(parent, 15);
    assert_eq!(lab.wait(parent), ExitStatus::Code(0), "{}", lab.node("n1").logs(parent));
}
