//! What ties a program to its kernel and its CPU, as far as one machine can show it. A program that changes a byte of its
//! vDSO has another one than every node.

use crate::support::{Workshop, journey, lives, spec_in, verified};
use dunlin_lab::harness::{NotMoved, Run, request};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;

fn start(lab: &Lab, workshop: &Workshop, words: &[&str], first: &str) -> Run {
    let (binary, stop) = (workshop.compile("unlike.c"), workshop.path("stop"));
    let mut argv = vec![binary.to_str().unwrap(), stop.to_str().unwrap()];
    argv.extend(words);
    let run = lab.node("n1").run_as(spec_in(&workshop.subdir("cwd"), &argv));
    run.until_says(first);
    run
}

#[track_caller]
fn ends_well(workshop: &Workshop, run: Run) {
    workshop.file("stop", "");
    let ended = run.wait();
    assert_eq!(ended.status, ExitStatus::Code(0), "{:?}", ended.stdout.lines().last());
}

#[track_caller]
fn says(lab: &Lab, node: &str, script: &str) -> String {
    let ended = lab.node(node).run(&["sh", "-c", script]).wait();
    assert_eq!(ended.status, ExitStatus::Code(0), "{script}: {}", ended.stderr);
    ended.stdout
}

#[test]
fn a_program_calls_the_vdso_of_another_kernel() {
    let (workshop, lab) = (Workshop::new("bridge"), Lab::up("bridge", &Options::default()));
    let run = start(&lab, &workshop, &["alter"], "ready\n");
    assert_eq!(lab.can_move(run.pid, Some("n2")), []);
    journey(&lab, run.pid, false, || lives(&run));
    verified(&lab, run.pid, "n3");
    lives(&run);
    let maps = says(&lab, "n3", &format!("cat /proc/{}/maps", run.pid));
    let count = |name| maps.matches(name).count();
    assert_eq!((count("dunlin-vdso"), count("[vdso]")), (1, 1), "{maps}");
    ends_well(&workshop, run);
}

#[test]
fn a_handler_that_would_return_into_the_old_vdso_holds_the_move_up() {
    let (workshop, lab) = (Workshop::new("in-vdso"), Lab::up("in-vdso", &Options::default()));
    let run = start(&lab, &workshop, &["alter", "vdso"], "held\n");
    let why = "in a signal handler that has interrupted the vDSO";
    assert!(lab.can_move(run.pid, Some("n2")).iter().any(|o| o.why.contains(why)));
    let refused: NotMoved = lab.move_as(request(run.pid, "n2")).unwrap_err();
    assert!(format!("{refused:?}").contains(why), "{refused:?}");
    lab.kill(run.pid, 10);
    run.until_says("ready\n");
    lab.move_process(run.pid, "n2");
    lives(&run);
    ends_well(&workshop, run);
}

#[test]
fn a_node_hides_features_of_the_cpu() {
    let (workshop, lab) = (Workshop::new("hiding"), Lab::up("hiding", &Options::default()));
    let flags = "grep -m1 ^flags /proc/cpuinfo | tr ' ' '\\n' | grep -x -e sse4_2 -e constant_tsc -e sse2 | xargs";
    let level = "/lib64/ld-linux-x86-64.so.2 --help | grep x86-64-v2";
    assert_eq!(says(&lab, "n1", flags), "sse2 sse4_2\n");
    assert!(says(&lab, "n1", level).contains("supported"));

    let config = lab.layout().config("n1");
    let text = std::fs::read_to_string(&config).unwrap() + "\n[cpu]\nhide = [\"sse4_2\"]\n";
    std::fs::write(&config, text).unwrap();
    lab.signal_daemon("n1", 9);
    lab.start_daemon("n1");
    assert_eq!(says(&lab, "n1", flags), "sse2\n");
    assert!(!says(&lab, "n1", level).contains("supported"));

    // What the program has seen goes with it to nodes that hide nothing.
    let run = start(&lab, &workshop, &[], "ready\n");
    for node in ["n2", "n3"] {
        verified(&lab, run.pid, node);
        let file = format!("$(grep dunlin-cpu /proc/{}/maps | cut -d' ' -f1)", run.pid);
        let record = says(
            &lab,
            node,
            &format!("tr -cd a-z0-9_ </proc/{}/map_files/{file}", run.pid),
        );
        assert!(record.contains("sse4_1") && !record.contains("sse4_2"), "{record}");
    }
    ends_well(&workshop, run);
}
