//! The standard input of a run that moves, or whose processes are on several nodes. As on one machine, it is one pipe
//! for all of them.

use crate::support::{Workshop, spec_in};
use dunlin_lab::harness::Run;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use std::thread::{self, JoinHandle};

/// More than a pipe and the window between two nodes can hold, so the rest waits at the caller.
const LENGTH: usize = 1_500_000;

/// Numbered lines, so that a missing or repeated part is noticed.
fn lines() -> String {
    (0..LENGTH / 10).map(|n| format!("{n:09}\n")).collect()
}

/// Gives a program these lines in the background, and then the end of its input.
fn type_lines(mut run: Run) -> JoinHandle<Run> {
    thread::spawn(move || {
        run.type_in(&lines());
        run.end_input();
        run
    })
}

#[track_caller]
fn has_all_lines(output: &str) {
    let wanted = lines();
    let at = output.bytes().zip(wanted.bytes()).take_while(|(a, b)| a == b).count();
    let next = output.bytes().skip(at).take(40).map(char::from).collect::<String>();
    assert!(output == wanted, "{} bytes; from {at} on: {next:?}", output.len());
}

#[test]
fn input_is_read_once_after_moves_back_and_forth() {
    let lab = Lab::up("input-moves", &Options::default());
    let workshop = Workshop::new("input-moves");
    let script = "head -c 5000; while ! [ -e go ]; do sleep 0.05; done; exec cat";
    let run = lab
        .node("n1")
        .run_as(spec_in(&workshop.path(""), &["sh", "-c", script]));
    let pid = run.pid;
    let typist = type_lines(run);
    for to in ["n2", "n1", "n3", "n2", "n1", "n2"] {
        lab.move_tree(pid, to);
    }
    workshop.file("go", "");
    let ended = typist.join().unwrap().wait();
    assert_eq!(ended.status, ExitStatus::Code(0));
    has_all_lines(&ended.stdout);
}

#[test]
fn children_on_other_nodes_and_their_shell_read_the_same_input() {
    share_input("input-shared", "n1", ["n2", "n3"]);
}

/// The shell's node has copies of the first bytes when each child leaves it.
#[test]
fn children_leave_a_moved_shell_and_read_the_same_input() {
    share_input("input-left", "n2", ["n3", "n1"]);
}

fn share_input(name: &str, of_shell: &str, of_children: [&str; 2]) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let child = |n| format!("sh -c 'echo $$ > pid{n}; while ! [ -e go{n} ]; do sleep 0.05; done; exec head -c 500000'");
    let script = format!(
        "while ! [ -e go ]; do sleep 0.05; done; head -c 100; {}; {}; exec cat",
        child(1),
        child(2)
    );
    let run = lab
        .node("n1")
        .run_as(spec_in(&workshop.path(""), &["sh", "-c", &script]));
    if of_shell != "n1" {
        lab.move_tree(run.pid, of_shell);
    }
    let typist = type_lines(run);
    workshop.file("go", "");
    for (n, to) in (1..).zip(of_children) {
        let mut pid = None;
        lab.until("the child", |_| {
            let written = std::fs::read_to_string(workshop.path(&format!("pid{n}"))).unwrap_or_default();
            pid = written.strip_suffix('\n').map(|pid| Pid(pid.parse().unwrap()));
            pid.is_some()
        });
        lab.move_tree(pid.unwrap(), to);
        workshop.file(&format!("go{n}"), "");
    }
    let ended = typist.join().unwrap().wait();
    assert_eq!(ended.status, ExitStatus::Code(0));
    has_all_lines(&ended.stdout);
}
