//! `dunlin run --memory` and `--cpus`.

use crate::support::agent::{Agent, agent_spec};
use crate::support::commands::{events, must, rows, start};
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options, cgroup};
use dunlin_proto::control::{Limits, RunSpec};
use serde_json::json;
use std::path::PathBuf;

fn agent(lab: &Lab, workshop: &Workshop, cpu_percent: Option<u32>, memory_bytes: Option<u64>) -> Agent {
    let spec = RunSpec {
        limits: Limits {
            cpu_percent,
            memory_bytes,
            ..Limits::default()
        },
        ..agent_spec(workshop, "limited")
    };
    Agent::attach(workshop, "limited", lab.node("n1").run_detached_as(spec))
}

/// The groups of the runs with limits on a node, that of the unified hierarchy first.
pub fn groups(lab: &Lab, node: &str) -> Vec<PathBuf> {
    let unified = cgroup::of_lab(&cgroup::mount().unwrap(), lab.name());
    let all = [unified].into_iter().chain(cgroup::limits_of_lab(lab.name()));
    let entries = all.flat_map(|lab| lab.join(node).read_dir()).flatten().flatten();
    let limited = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("limited-"));
    limited.map(|entry| entry.path()).collect()
}

#[track_caller]
fn fails(lab: &Lab, words: &[&str], part: &str) -> Option<i32> {
    let output = lab.dunlin(words);
    let has_part = [&output.stdout, &output.stderr]
        .iter()
        .any(|it| String::from_utf8_lossy(it).contains(part));
    assert!(!output.status.success() && has_part, "{words:?}: {output:?}");
    output.status.code()
}

#[test]
fn the_memory_limit_follows_a_program_and_no_move_exceeds_it() {
    let (lab, workshop) = (Lab::up("lim-mem", &Options::default()), Workshop::new("lim-mem"));
    let mut program = agent(&lab, &workshop, None, Some(64 << 20));
    program.ask("data = b'x' * (40 << 20)");
    // It returns while its old memory is still there.
    let pid = program.pid.to_string();
    for to in ["n2", "n1", "n2", "n1"] {
        must(&lab, &["move", &pid, to, "--mode", "demand", "--wait", "resumed"]);
    }
    assert_eq!(program.ask("data.count(b'x') >> 20"), "40");

    let mut child = program.fork("child");
    assert_eq!(
        fails(&lab, &["move", &pid, "n3", "--tree"], "the limit of 64 MiB"),
        Some(4)
    );
    must(&lab, &["move", &pid, "n3", "--mode", "demand", "--wait", "drained"]);
    assert_eq!(child.ask("len(data) >> 20"), "40");
    assert_eq!(lab.can_move(child.pid, Some("n3"))[0].kind, "memory");
    child.send("more = b'y' * (80 << 20)");
    until("the kill is told", || events(&lab, "out-of-memory").len() == 1);

    lab.signal_daemon("n3", 9);
    lab.start_daemon("n3");
    let row = || {
        rows(&lab, &["ps", "-a"])
            .into_iter()
            .find(|row| row["pid"] == program.pid.0)
            .unwrap()
    };
    assert_eq!(row()["limits"], json!({"cpus": null, "memory_bytes": 64 << 20}));
    program.send("more = b'y' * (40 << 20)");
    fails(&lab, &["wait", &pid], "memory limit of 64 MiB");
    assert!(must(&lab, &["ps", "-a"]).contains("out of memory"));
    until("the groups are removed", || {
        ["n1", "n2", "n3"].iter().all(|node| groups(&lab, node).is_empty())
    });
    assert_eq!(events(&lab, "out-of-memory").len(), 2);
}

#[test]
fn the_cpu_limit_follows_a_program_and_so_does_the_fence() {
    let (lab, workshop) = (
        Lab::up("lim-cpu", &Options::with_shared_files()),
        Workshop::new("lim-cpu"),
    );
    let mut program = agent(&lab, &workshop, Some(10), None);
    // Other load can only lower the share.
    let pid = program.pid;
    let mut is_limited = || {
        program.ask("import time; began, used = time.monotonic(), time.process_time()");
        program.ask("while time.process_time() < used + 0.08: pass");
        let share: f64 = program
            .ask("(time.process_time() - used) / (time.monotonic() - began)")
            .parse()
            .unwrap();
        assert!(share < 0.15, "{share}");
    };
    is_limited();
    lab.move_process(pid, "n3");
    is_limited();

    let fence = groups(&lab, "n3")[0].join("entangled/cgroup.events");
    let unmoved = start(&lab, "n3", &["--cpus", "0.03"], "exec sleep 1000");
    must(&lab, &["lab", "cut", "n3"]);
    until("the moved one is frozen", || {
        std::fs::read_to_string(&fence).unwrap() == "populated 1\nfrozen 1\n"
    });
    let frozen = |pid| lab.node("n3").ps().iter().find(|row| row.pid == pid).unwrap().state == 'F';
    assert_eq!([pid, unmoved].map(frozen), [true, false]);
}

#[test]
fn each_start_has_its_limits_and_only_their_kills_are_told_as_such() {
    const GREEDY: &str = "exec dd if=/dev/zero of=/dev/null bs=64M count=1";
    let lab = Lab::up("lim-run", &Options::default());
    for (flag, value, part) in [
        ("--memory", "512", "between 4M"),
        ("--memory", "-1G", "a size is"),
        ("--cpus", "0", "between 0.01"),
        ("--cpus", "nan", "between 0.01"),
    ] {
        fails(&lab, &["run", flag, value, "true"], part);
    }
    fails(
        &lab,
        &["run", "--on", "n2", "--memory", "16M", "sh", "-c", GREEDY],
        "memory limit of 16 MiB",
    );
    must(&lab, &["run", "--on", "n2", "sh", "-c", GREEDY]);

    start(&lab, "n1", &["--name", "killed", "--memory", "16M"], "kill -9 $$");
    let flags = [
        "--name",
        "greedy",
        "--restart",
        "on-failure",
        "--memory",
        "16M",
        "--cpus",
        "1.5",
    ];
    start(&lab, "n1", &flags, GREEDY);
    let ends = |name: &str, is_by_limit: bool| {
        let all = rows(&lab, &["ps", "-a"]).into_iter();
        all.filter(|row| row["name"] == name && row["exit"]["out_of_memory"] == is_by_limit)
            .count()
    };
    until("the second start has ended", || ends("greedy", true) >= 2);
    assert_eq!((ends("greedy", false), ends("killed", false)), (0, 1));
}

#[test]
fn a_descriptor_moves_whose_number_is_above_the_nests_soft_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    // The nests inherit it, as from an ordinary shell.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(1024);
    setrlimit(Resource::Nofile, limit).unwrap();
    let lab = Lab::up("high-number", &Options::default());
    let workshop = Workshop::new("high-number");
    let mut agent = Agent::start_detached(&lab, &workshop, "agent");
    agent.ask("import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (4000, 4000))");
    assert_eq!(agent.ask("os.dup2(os.open('/dev/null', 0), 3000)"), "3000");
    for node in ["n2", "n1"] {
        lab.move_process(agent.pid, node);
        assert_eq!(agent.ask("os.read(3000, 1)"), "b''");
    }
}
