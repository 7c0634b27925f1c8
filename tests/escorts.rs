//! Signals that come during a notified call, and the escort that hides them.

use crate::support::{Workshop, spec_in};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;
use dunlin_sys::procfs::ProcDir;
use std::path::Path;

/// Whether the machine shows a tracer for a process of this program.
fn is_traced(program: &Path) -> bool {
    let hosts = std::fs::read_dir("/proc").unwrap().flatten();
    let mut processes = hosts.filter_map(|entry| Some(ProcDir::process(entry.file_name().to_str()?.parse().ok()?)));
    processes.any(|process| {
        process.link("exe").is_ok_and(|exe| exe == program) && process.status().is_ok_and(|status| status.tracer != 0)
    })
}

#[test]
fn no_signal_makes_a_notified_call_fail_and_the_program_sees_no_tracer() {
    let workshop = Workshop::new("escort");
    let lab = Lab::up("escort", &Options::default());
    let (program, place) = (workshop.compile("signalled.c"), workshop.subdir("place"));
    let run = lab
        .node("n1")
        .run_as(spec_in(&place, &[program.to_str().unwrap(), "go"]));
    let until_escorted = || lab.until("it has an escort", |_| is_traced(&program));
    for round in 0..2 {
        run.until_says(&format!("waits {round}"));
        until_escorted();
        if round == 1 {
            assert_eq!(lab.can_move(run.pid, Some("n2")), []);
            lab.move_process(run.pid, "n2");
            until_escorted();
        }
        std::fs::write(place.join("go"), "").unwrap();
    }
    run.until_says("waits 2");

    let until_state = |what: &str, states: &str| {
        lab.until(what, |rows| {
            rows.iter().any(|row| row.pid == run.pid && states.contains(row.state))
        });
    };
    until_escorted();
    lab.kill(run.pid, 19);
    until_state("it is stopped", "T");
    lab.kill(run.pid, 18);
    until_state("it runs again", "RS");
    until_escorted();
    lab.kill(run.pid, 15);
    assert_eq!(
        run.wait().status,
        ExitStatus::Signal {
            signal: 15,
            core: false
        }
    );
}

#[test]
fn an_escort_ends_when_the_calls_do() {
    let workshop = Workshop::new("escort-ends");
    let lab = Lab::up("escort-ends", &Options::default());
    let shell = workshop.path("sh");
    std::fs::copy("/bin/dash", &shell).unwrap();
    // `read` does not fork.
    let script = "until [ -e go ]; do (exec sleep 0.05); done; read line; echo \"$line\"";
    let place = workshop.subdir("place");
    let mut run = lab
        .node("n1")
        .run_as(spec_in(&place, &[shell.to_str().unwrap(), "-c", script]));
    lab.until("it has an escort", |_| is_traced(&shell));
    std::fs::write(place.join("go"), "").unwrap();
    lab.until("the escort has left", |_| !is_traced(&shell));
    run.type_in("unharmed\n");
    run.until_says("unharmed");
}

#[test]
fn an_escort_in_a_pid_namespace_gives_way_to_a_debugger_there() {
    let (workshop, lab) = (
        Workshop::new("escort-inner"),
        Lab::up("escort-inner", &Options::default()),
    );
    let shell = workshop.path("sh");
    std::fs::copy("/bin/dash", &shell).unwrap();
    let script = "exec 3<&0; python3 -c 'import ctypes; input(); print(\"seized\", ctypes.CDLL(None).ptrace(0x4206, 1, 0, 0))' <&3 &
        while :; do (exec sleep 0.05); done";
    let mut run = lab
        .node("n1")
        .run(&["unshare", "-pf", shell.to_str().unwrap(), "-c", script]);
    lab.until("it has an escort", |_| is_traced(&shell));
    run.type_in("\n");
    run.until_says("seized 0");
}
