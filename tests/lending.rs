//! `dunlin run --borrow`: programs that have more memory than their node or their limit.

use crate::support::agent::{Agent, agent_spec};
use crate::support::commands::{events, must, rows, start};
use crate::support::{Workshop, program, until};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, Lent, Limits, RunSpec};
use dunlin_proto::ids::Pid;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// An agent on n1 with the functions of borrower.py.
fn borrower(lab: &Lab, workshop: &Workshop, name: &str, memory_mib: Option<u64>, borrow_mib: u64) -> Agent {
    let spec = RunSpec {
        limits: Limits {
            memory_bytes: memory_mib.map(|it| it * MIB),
            borrow_bytes: Some(borrow_mib * MIB),
            ..Limits::default()
        },
        ..agent_spec(workshop, name)
    };
    let mut agent = Agent::attach(workshop, name, lab.node("n1").run_detached_as(spec));
    agent.ask(&format!("exec(open({:?}).read())", program("borrower.py")));
    agent
}

#[track_caller]
fn asks(agent: &mut Agent, command: &str, expected: &str) {
    agent.send(command);
    assert_eq!(
        agent.answer_within(Duration::from_secs(60)).as_deref(),
        Some(expected),
        "{command}"
    );
}

fn lent(lab: &Lab, pid: Pid) -> Lent {
    lab.process(pid).and_then(|it| it.lent).unwrap_or_default()
}

/// Waits until each lent page of a process is on each of these nodes.
#[track_caller]
fn until_held_by(lab: &Lab, pid: Pid, nodes: &[&str]) {
    until(&format!("{nodes:?} hold its pages"), || {
        let Lent { pages, holders, .. } = lent(lab, pid);
        holders.keys().eq(nodes) && holders.values().all(|it| *it == pages)
    });
}

/// What the only limited run has on n1.
fn private_bytes(lab: &Lab) -> u64 {
    let groups = crate::limits::groups(lab, "n1").into_iter();
    let stat = String::from_iter(groups.flat_map(|it| std::fs::read_to_string(it.join("memory.stat"))));
    let mut counts = stat
        .lines()
        .filter_map(|it| it.strip_prefix("anon ").or(it.strip_prefix("rss ")));
    counts.next().expect("a count of memory").parse().unwrap()
}

fn four_nodes() -> Options {
    Options {
        nodes: 4,
        ..Options::with_shared_files()
    }
}

#[test]
fn a_program_has_twice_its_limit_while_it_writes_forks_and_moves() {
    let (lab, workshop) = (Lab::up("lend", &Options::with_shared_files()), Workshop::new("lend"));
    let mut parent = borrower(&lab, &workshop, "parent", Some(160), 1024);
    asks(&mut parent, "pages = Pages(256)", "done");
    until_held_by(&lab, parent.pid, &["n2", "n3"]);
    assert!(lent(&lab, parent.pid).pages > 100 << 8);

    let mut child = parent.fork("child");
    asks(&mut parent, "pages.start()", "None");
    asks(&mut child, "pages.finish()", "0");
    for node in ["n2", "n3", "n1"] {
        must(&lab, &["move", &parent.pid.to_string(), node]);
    }
    asks(&mut parent, "pages.finish()", "0");

    let before = lab.received_bytes("n2");
    let report = must(&lab, &["move", &child.pid.to_string(), "n2", "--wait", "drained"]);
    assert!(lab.received_bytes("n2") - before < 200 * MIB, "{report}");
    asks(&mut child, "pages.finish()", "0");
    let ahead = lab.dunlin(&["move", &parent.pid.to_string(), "n3", "--mode", "precopy"]);
    assert!(
        String::from_utf8_lossy(&ahead.stderr).contains("has lent pages"),
        "{ahead:?}"
    );

    let row = rows(&lab, &["ps"])
        .into_iter()
        .find(|it| it["pid"] == parent.pid.0)
        .unwrap();
    assert_eq!(row["limits"]["borrow_bytes"], 1024 * MIB);
    assert!(row["lent"]["faults"].as_u64() > Some(100), "{row}");
    for command in [&["ps"][..], &["why", &parent.pid.to_string()], &["why", "n3"]] {
        let said = String::from_utf8(lab.dunlin(command).stderr).unwrap();
        assert!(
            said.contains(&format!("process {} on n1 borrows ", parent.pid)),
            "{command:?}: {said}"
        );
    }
    for it in [child, parent] {
        lab.kill(it.pid, 9);
    }
    until("the lenders have their memory back", || {
        ["n1", "n2", "n3"].iter().all(|it| loans_at(&lab, it) == 0)
    });
    assert_eq!(events(&lab, "out-of-memory"), [""; 0]);
}

fn loans_at(lab: &Lab, node: &str) -> usize {
    let all = std::fs::read_dir(format!("/proc/{}/fd", crate::support::fuse::init_of(lab, node))).unwrap();
    let links = all.flatten().filter_map(|it| std::fs::read_link(it.path()).ok());
    links.filter(|it| it.to_string_lossy().contains("dunlin-loan")).count()
}

#[test]
fn pages_outlive_one_lender_after_the_other_but_not_the_last() {
    const SIGBUS: i32 = 7;
    let options = Options {
        nodes: 5,
        ..four_nodes()
    };
    let (lab, workshop) = (Lab::up("lend-off", &options), Workshop::new("lend-off"));
    let mut program = borrower(&lab, &workshop, "program", Some(128), 1024);
    let neighbour = start(&lab, "n1", &["--borrow", "1G"], "exec sleep 1000");
    asks(&mut program, "pages = Pages(192)", "done");
    must(&lab, &["drain", "n5"]);
    assert_eq!(loans_at(&lab, "n5"), 0);
    must(&lab, &["drain", "n4"]);
    until_held_by(&lab, program.pid, &["n2", "n3"]);
    must(&lab, &["drain", "n4", "--undo"]);

    asks(&mut program, "pages.start()", "None");
    must(&lab, &["lab", "off", "n2"]);
    until_held_by(&lab, program.pid, &["n3", "n4"]);
    asks(&mut program, "pages.finish()", "0");

    must(&lab, &["drain", "n4"]);
    until_held_by(&lab, program.pid, &["n3"]);
    must(&lab, &["lab", "off", "n3"]);
    assert!(matches!(
        lab.wait(program.pid),
        ExitStatus::Signal { signal: SIGBUS, .. }
    ));
    assert!(lab.process(neighbour).is_some());
}

#[test]
fn a_program_outgrows_its_node_and_is_slowed_by_the_link() {
    let options = Options {
        memory_bytes: Some(320 * MIB),
        rate_bits: Some(400_000_000),
        ..four_nodes()
    };
    let (lab, workshop) = (Lab::up("lend-node", &options), Workshop::new("lend-node"));
    let mut program = borrower(&lab, &workshop, "program", None, 1024);
    asks(&mut program, "data = b'x' * (380 << 20)", "done");
    asks(&mut program, "data.count(b'x', 0, 20 << 20) >> 20", "20");
}

#[test]
fn the_balancer_moves_a_borrower_to_a_node_where_it_fits() {
    let options = Options {
        memory_bytes: Some(400 * MIB),
        ..Options::with_shared_files()
    };
    let (lab, workshop) = (Lab::up("lend-fit", &options), Workshop::new("lend-fit"));
    must(&lab, &["balance", "off"]);
    let hog = "exec python3 -c 'import time; data = bytes(range(256)) * (1 << 20); time.sleep(999)'";
    let hog = start(&lab, "n1", &["--stay"], hog);
    until("the node is half full", || {
        lab.process(hog).unwrap().rss_bytes > 256 * MIB
    });
    let mut program = borrower(&lab, &workshop, "program", None, 1024);
    asks(&mut program, "pages = Pages(140)", "done");
    assert!(lent(&lab, program.pid).pages > 0);
    must(&lab, &["balance", "on"]);
    until("it has left", || {
        lab.process(program.pid).is_some_and(|it| it.node != "n1")
    });
    asks(&mut program, "pages.finish()", "0");
    until("it lends nothing", || lent(&lab, program.pid).pages == 0);
}

#[test]
fn a_program_that_cannot_borrow_ends_as_it_would_alone_and_events_say_why() {
    let (lab, workshop) = (Lab::up("lend-no", &Options::default()), Workshop::new("lend-no"));
    let ends = |name, borrow_mib, first: &str, why: &str| {
        let mut program = borrower(&lab, &workshop, name, Some(128), borrow_mib);
        asks(&mut program, first, "0");
        program.send("pages = Pages(256)");
        assert!(matches!(lab.wait(program.pid), ExitStatus::Signal { signal: 9, .. }));
        let told = events(&lab, "cannot-borrow");
        assert!(told.last().is_some_and(|it| it.contains(why)), "{told:?}");
    };
    ends("small", 32, "0", "all 32 MiB");
    ends("aio", 1024, "start_aio()", "it uses AIO");
    for node in ["n2", "n3"] {
        must(&lab, &["drain", node]);
    }
    ends("alone", 1024, "0", "no other node has memory");
}

#[test]
fn no_direct_read_is_lost() {
    let (lab, workshop) = (
        Lab::up("lend-dio", &Options::with_shared_files()),
        Workshop::new("lend-dio"),
    );
    let mut program = borrower(&lab, &workshop, "program", Some(128), 1024);
    // The directory of a lab may be in memory.
    let open = "fd = os.open('/var/tmp', os.O_TMPFILE | os.O_RDWR); os.write(fd, bytes(PAGE)); os.fsync(fd); \
                fd = os.open(f'/proc/self/fd/{fd}', os.O_DIRECT)";
    asks(&mut program, open, "done");
    asks(&mut program, "pages = Pages(160); pages.start(fd)", "done");
    until("many pages have come back", || lent(&lab, program.pid).faults > 20_000);
    asks(&mut program, "pages.finish()", "0");
}

#[test]
fn no_page_is_lost_with_a_daemon() {
    let (lab, workshop) = (
        Lab::up("lend-kill", &Options::with_shared_files()),
        Workshop::new("lend-kill"),
    );
    let mut program = borrower(&lab, &workshop, "program", Some(192), 1024);
    asks(&mut program, "pages = Pages(224)", "done");
    let mut child = program.fork("child");
    asks(&mut child, "pages.start()", "None");
    let (mut steps, stride) = crate::support::chance::kill_steps(13);
    // So many steps are those of a daemon's start, and of two evictions.
    while steps < 400 {
        lab.signal_daemon("n1", 9);
        lab.start_daemon_with_fuse("n1", steps);
        crate::support::fuse::while_fused(&lab, "n1", None, || std::thread::sleep(Duration::from_millis(400)));
        // No page leaves without a daemon, so daemons that keep dying would use the reserve up.
        until("the run has its reserve again", || private_bytes(&lab) < 150 * MIB);
        steps += stride;
    }
    for node in ["n1", "n2", "n3"] {
        lab.signal_daemon(node, 9);
        lab.start_daemon(node);
    }
    asks(&mut child, "pages.finish()", "0");
    asks(&mut program, "pages.finish()", "0");
    must(&lab, &["move", &child.pid.to_string(), "n3"]);
    asks(&mut child, "pages.finish()", "0");
}
