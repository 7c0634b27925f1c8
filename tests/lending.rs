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
    borrower_with(lab, workshop, name, limits(memory_mib, borrow_mib))
}

fn limits(memory_mib: Option<u64>, borrow_mib: u64) -> Limits {
    Limits {
        memory_bytes: memory_mib.map(|mib| mib * MIB),
        borrow_bytes: Some(borrow_mib * MIB),
        needs_two_holders: true,
        ..Limits::default()
    }
}

fn borrower_with(lab: &Lab, workshop: &Workshop, name: &str, limits: Limits) -> Agent {
    let spec = RunSpec {
        limits,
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
    let one_holder = Limits {
        needs_two_holders: false,
        ..limits(Some(128), 1024)
    };
    let mut program = borrower_with(&lab, &workshop, "program", one_holder);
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

/// The nodes that hold all lent pages of a process at this moment.
fn full_holders(lab: &Lab, pid: Pid) -> Vec<String> {
    let Lent { pages, mut holders, .. } = lent(lab, pid);
    holders.retain(|_, held| *held == pages);
    holders.into_keys().collect()
}

#[track_caller]
fn is_refused(lab: &Lab, arguments: &[&str], words: &str) {
    let output = lab.dunlin(arguments);
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(
        !output.status.success() && said.contains(words),
        "{arguments:?}: {said}"
    );
}

#[test]
fn a_drain_ends_only_when_each_page_has_two_holders_again() {
    let lab = Lab::up("lend-two", &four_nodes());
    let workshop = Workshop::new("lend-two");
    must(&lab, &["drain", "n4"]);
    let mut program = borrower(&lab, &workshop, "program", Some(128), 1024);
    asks(&mut program, "pages = Pages(192)", "done");
    until_held_by(&lab, program.pid, &["n2", "n3"]);

    is_refused(&lab, &["drain", "n2", "--dry-run"], "fewer than two holders");
    is_refused(&lab, &["drain", "n2"], "fewer than two holders");
    assert_eq!(full_holders(&lab, program.pid), ["n2", "n3"]);

    must(&lab, &["drain", "n4", "--undo"]);
    must(&lab, &["drain", "n2"]);
    assert_eq!(full_holders(&lab, program.pid), ["n3", "n4"]);
    assert_eq!(events(&lab, "one-holder"), [""; 0]);
    asks(&mut program, "pages.finish()", "0");
}

#[test]
fn a_program_outlives_one_of_two_lenders_and_gets_it_back() {
    let lab = Lab::up("lend-back", &Options::with_shared_files());
    let workshop = Workshop::new("lend-back");
    let mut program = borrower(&lab, &workshop, "program", Some(128), 1024);
    asks(&mut program, "pages = Pages(192)", "done");
    must(&lab, &["lab", "off", "n2"]);
    asks(&mut program, "pages.finish()", "0");
    until("an event tells of the risk", || !events(&lab, "one-holder").is_empty());

    must(&lab, &["lab", "on", "n2"]);
    until_held_by(&lab, program.pid, &["n2", "n3"]);
    asks(&mut program, "pages.finish()", "0");
}

#[test]
fn two_nodes_lend_only_to_a_run_that_accepts_one_holder() {
    let options = Options {
        nodes: 2,
        ..Options::default()
    };
    let lab = Lab::up("lend-one", &options);
    is_refused(&lab, &["run", "--borrow", "1G", "--", "true"], "--one-holder");
    let flags = ["--memory", "128M", "--borrow", "1G", "--one-holder"];
    let script = "exec python3 -c 'import time; data = bytes(range(256)) * (3 << 18); time.sleep(999)'";
    let pid = start(&lab, "n1", &flags, script);
    until("it has lent pages", || lent(&lab, pid).pages > 64 << 8);
    until_held_by(&lab, pid, &["n2"]);
    is_refused(&lab, &["drain", "n2"], "no holder");
}

#[test]
fn no_page_is_lent_to_make_room_for_cached_files() {
    let lab = Lab::up("lend-cache", &Options::with_shared_files());
    let workshop = Workshop::new("lend-cache");
    let mut program = borrower(&lab, &workshop, "program", Some(160), 1024);
    asks(&mut program, "pages = Pages(32)", "done");
    // The directory of a lab may be in memory. A page that is read again becomes active.
    let open = "fd = os.open('/var/tmp', os.O_TMPFILE | os.O_RDWR); offsets = range(0, 100 << 20, 1 << 20)";
    asks(&mut program, open, "done");
    asks(
        &mut program,
        "all(os.write(fd, bytes(1 << 20)) for _ in offsets)",
        "True",
    );
    asks(&mut program, "os.fsync(fd)", "None");
    for _ in 0..8 {
        asks(&mut program, "all(os.pread(fd, 1 << 20, at) for at in offsets)", "True");
    }
    assert_eq!(lent(&lab, program.pid), Lent::default());
    asks(&mut program, "more = Pages(160)", "done");
    assert!(lent(&lab, program.pid).pages > 0);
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
