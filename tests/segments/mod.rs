//! Processes that leave others which share their memory. All go on with the same memory, on any number of nodes.

mod descriptors;
mod directory;
mod files;
mod futexes;
mod inheritance;
mod named;
mod service;
pub mod sweeps;

use crate::support::agent::Agent;
use crate::support::{Workshop, spec_in};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use std::time::Duration;

const SIGKILL: i32 = 9;

fn set_up(name: &str) -> (Lab, Workshop) {
    (Lab::up(name, &Options::default()), Workshop::new(name))
}

/// A lab in which these nodes have no shm service.
fn set_up_native(name: &str, nodes: &[&str]) -> (Lab, Workshop) {
    (Lab::up(name, &Options::with_native_shm(nodes)), Workshop::new(name))
}

/// Starts an agent that has the functions of `programs/sharing.py`. It outlives the daemons.
fn sharer(lab: &Lab, node: &str, workshop: &Workshop, name: &str) -> Agent {
    let pid = lab
        .node(node)
        .run_detached_as(crate::support::agent::agent_spec(workshop, name));
    let mut agent = Agent::attach(workshop, name, pid);
    assert_eq!(
        agent.ask(&format!("exec({:?})", include_str!("../programs/sharing.py"))),
        "None"
    );
    agent
}

/// Has an agent execute statements, which must not fail.
#[track_caller]
fn run(agent: &mut Agent, statements: &str) {
    assert_eq!(agent.ask(&format!("{statements}; pass")), "done");
}

/// All that a command of dunlin prints.
fn printed(lab: &Lab, arguments: &[&str]) -> String {
    let output = lab.dunlin(arguments);
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// Starts processes that count in the same memory. Returns the PID of the first one. They outlive the daemons.
fn start_counters(lab: &Lab, workshop: &Workshop, processes: usize) -> Pid {
    let program = workshop.compile("counters.c");
    let argv = [program.to_str().unwrap(), &processes.to_string()];
    lab.node("n1").run_detached_as(spec_in(&workshop.path(""), &argv))
}

/// The PID of one of the counting processes.
fn counter(lab: &Lab, first: Pid, number: usize) -> Pid {
    let mut found = None;
    lab.until("the processes", |_| {
        found = pid_after(&lab.node("n1").logs(first), &format!("process {number} "));
        found.is_some()
    });
    found.unwrap()
}

/// The PID that a program has written at the end of a line.
fn pid_after(text: &str, words: &str) -> Option<Pid> {
    let mut complete = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    complete
        .find_map(|line| line.strip_prefix(words)?.parse().ok())
        .map(Pid)
}

/// Has the counting processes end, and checks that nothing was lost.
pub fn are_exact(lab: &Lab, workshop: &Workshop, first: Pid) {
    workshop.file("stop", "");
    lab.until("the end", |rows| rows.iter().all(|row| row.pid != first));
    let log = lab.node("n1").logs(first);
    assert!(log.ends_with("exact\n"), "{log}");
}

#[test]
fn processes_count_exactly_wherever_they_move() {
    let (lab, workshop) = set_up("segments");
    let first = start_counters(&lab, &workshop, 4);
    let [one, two, three] = [1, 2, 3].map(|number| counter(&lab, first, number));
    let can_move = || printed(&lab, &["can-move", &one.to_string(), "n2"]);
    lab.until("a warning", |_| can_move().contains("sharing may be slow"));
    let verdict = can_move();
    assert!(verdict.starts_with("yes"), "{verdict}");
    assert!(verdict.contains("it shares memory with process"), "{verdict}");
    for (pid, to) in [
        (one, "n2"),
        (two, "n3"),
        (three, "n2"),
        (one, "n3"),
        (first, "n2"),
        (two, "n1"),
        (one, "n1"),
        (first, "n3"),
        (three, "n1"),
        (first, "n1"),
        (two, "n2"),
    ] {
        lab.move_process(pid, to);
    }
    lab.until("contended pages", |_| {
        let listed = printed(&lab, &["ps"]);
        listed.contains(&format!("{two} on n2 share memory without a name")) && listed.contains("fought over: 0x")
    });
    are_exact(&lab, &workshop, first);
}

/// Whether dunlin answers page faults of a process whose command line has the path of this workshop.
fn is_served(workshop: &Workshop) -> bool {
    let path = workshop.path("").display().to_string();
    let processes = std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    let mut of_test = processes.filter(|dir| {
        let command = std::fs::read(dir.join("cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&command).contains(&path)
    });
    of_test.any(|dir| {
        let listing = std::fs::read_to_string(dir.join("smaps")).unwrap_or_default();
        listing
            .lines()
            .any(|line| line.starts_with("VmFlags") && line.contains(" um"))
    })
}

#[test]
fn memory_that_only_one_node_uses_is_ordinary_again() {
    let (lab, workshop) = set_up("segment-end");
    let first = start_counters(&lab, &workshop, 2);
    let child = counter(&lab, first, 1);
    lab.move_process(child, "n2");
    assert!(is_served(&workshop));
    lab.move_process(child, "n1");
    lab.until("an end", |_| !is_served(&workshop));
    are_exact(&lab, &workshop, first);
}

#[test]
fn the_memory_survives_the_daemons_of_all_nodes() {
    let (lab, workshop) = set_up("segment-kills");
    let first = start_counters(&lab, &workshop, 3);
    for (number, to) in [(1, "n2"), (2, "n3")] {
        lab.move_process(counter(&lab, first, number), to);
    }
    // `DUNLIN_SEGMENT_KILLS=120 DUNLIN_SEGMENT_PAUSE_MS=5000` makes this last ten minutes.
    let setting = |name, usual| std::env::var(name).map_or(usual, |value| value.parse().unwrap());
    for round in 0..setting("DUNLIN_SEGMENT_KILLS", 12usize) {
        let node = ["n1", "n2", "n3"][round % 3];
        std::thread::sleep(Duration::from_millis(
            (setting("DUNLIN_SEGMENT_PAUSE_MS", 50) + 37 * (round % 12)) as u64,
        ));
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon(node);
    }
    are_exact(&lab, &workshop, first);
}

#[test]
fn writes_to_relaxed_pages_are_merged_through_moves_and_kills() {
    let (lab, workshop) = set_up("segment-relaxed");
    let program = workshop.compile("relaxed.c");
    let first = lab
        .node("n1")
        .run_detached_as(spec_in(&workshop.path(""), &[program.to_str().unwrap()]));
    for (number, node) in [
        (1, "n2"),
        (2, "n3"),
        (1, "n1"),
        (2, "n2"),
        (1, "n3"),
        (2, "n1"),
        (2, "n2"),
    ] {
        lab.move_process(counter(&lab, first, number), node);
        let before = lab.node("n1").logs(first);
        lab.until("more rounds", |_| lab.node("n1").logs(first) != before);
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon(node);
    }
    are_exact(&lab, &workshop, first);
}

#[test]
fn locks_work_between_nodes() {
    let (lab, workshop) = set_up("segment-locks");
    const TIMES: usize = 300;
    let program = workshop.compile("locks.c");
    let argv = [program.to_str().unwrap(), &TIMES.to_string()];
    let mut run = lab.node("n1").run_as(spec_in(&workshop.path(""), &argv));
    run.until_stdout("the child", |stdout| pid_after(stdout, "child ").is_some());
    lab.move_process(pid_after(&run.stdout(), "child ").unwrap(), "n2");
    run.type_in("\n");
    let ended = run.wait();
    assert_eq!(ended.status, ExitStatus::Code(0));
    let counts = |kind: &str| -> usize {
        let line = ended.stdout.lines().find_map(|line| line.strip_prefix(kind));
        line.and_then(|rest| rest.split_whitespace().next()?.parse().ok())
            .unwrap()
    };
    let all = ["mutex", "semaphore", "condition", "barrier", "rwlock"].map(counts);
    assert_eq!(all, [2 * TIMES, TIMES, 2 * TIMES, TIMES, 2 * TIMES], "{}", ended.stdout);
}

/// A process with shared memory and its two children. Each has one of the first pages, on a node of its own.
fn family(lab: &Lab, workshop: &Workshop) -> [Agent; 3] {
    let (mut parent, _) = Agent::start(lab, workshop, "parent");
    parent.ask("m = mmap.mmap(-1, 16 << 20)");
    parent.ask("m[:] = b'.' * len(m)");
    let (one, two) = (parent.fork("one"), parent.fork("two"));
    [parent, one, two]
}

#[test]
fn memory_follows_when_all_its_processes_have_left() {
    let (lab, workshop) = set_up("segment-follows");
    let [mut parent, mut one, mut two] = family(&lab, &workshop);
    for agent in [&one, &two, &parent] {
        lab.move_process(agent.pid, "n2");
    }
    // The last move has waited for the pages.
    let output = lab.dunlin(&["lab", "off", "n1"]);
    assert!(output.status.success(), "{output:?}");
    talk(&mut [&mut parent, &mut one, &mut two], 0);
    assert_eq!(parent.ask("m[:].count(b'.') > (15 << 20)"), "True");
}

/// Each writes a word, and the others read it.
#[track_caller]
fn talk(agents: &mut [&mut Agent], round: usize) {
    for speaker in 0..agents.len() {
        let word = format!("b'{round:03}{speaker}'");
        agents[speaker].ask(&format!("m[{0} << 12: {0} << 12 | 4] = {word}", speaker));
        for listener in agents.iter_mut() {
            assert_eq!(listener.ask(&format!("m[{0} << 12: {0} << 12 | 4]", speaker)), word);
        }
    }
}

#[test]
fn a_dead_node_takes_only_the_pages_that_no_other_has() {
    let (lab, workshop) = set_up("segment-death");
    let [mut parent, mut one, mut two] = family(&lab, &workshop);
    lab.move_process(one.pid, "n2");
    lab.move_process(two.pid, "n3");
    talk(&mut [&mut parent, &mut one, &mut two], 0);
    two.ask("m[100 << 12] = 1");
    let output = lab.dunlin(&["lab", "off", "n3"]);
    assert!(output.status.success(), "{output:?}");
    lab.until("the death of n3", |rows| rows.iter().all(|row| row.pid != two.pid));
    talk(&mut [&mut parent, &mut one], 1);
    // The only copy of this page was there.
    let mut victim = parent.fork("victim");
    victim.send("m[100 << 12]");
    assert_eq!(parent.ask(&format!("os.waitpid({}, 0)[1]", victim.pid)), "7");
    talk(&mut [&mut parent, &mut one], 2);
}

#[test]
fn another_node_manages_the_memory_of_a_dead_one() {
    let (lab, workshop) = set_up("segment-heir");
    let [mut parent, mut one, mut two] = family(&lab, &workshop);
    lab.move_process(one.pid, "n2");
    lab.move_process(two.pid, "n3");
    talk(&mut [&mut parent, &mut one, &mut two], 0);
    talk(&mut [&mut one, &mut two], 1);
    let output = lab.dunlin(&["lab", "off", "n1"]);
    assert!(output.status.success(), "{output:?}");
    for round in 2..5 {
        talk(&mut [&mut one, &mut two], round);
    }
}

/// Of two nodes, none is called dead.
#[test]
fn memory_outlives_the_reboot_of_its_manager_and_of_a_member() {
    let options = Options {
        nodes: 2,
        ..Options::default()
    };
    let (lab, workshop) = (Lab::up("segment-reboot", &options), Workshop::new("segment-reboot"));
    let [mut one, mut two] = ["n1", "n2"].map(|node| sharer(&lab, node, &workshop, node));
    run(&mut one, "a = shm_create('/a', 1); a[0] = 1");
    run(
        &mut two,
        "b = shm_create('/b', 1); b[0] = 5; a = mapped(shm_open('/a'))",
    );
    run(&mut one, "b = mapped(shm_open('/b'))");
    assert_eq!([one.ask("a[0], b[0]"), two.ask("a[0], b[0]")], ["(1, 5)"; 2]);
    for verb in ["off", "on"] {
        let output = lab.dunlin(&["lab", verb, "n1"]);
        assert!(output.status.success(), "{output:?}");
    }
    run(&mut two, "a[0] += 1; b[0] += 1");
    let mut later = sharer(&lab, "n1", &workshop, "later");
    assert_eq!(later.ask("[mapped(shm_open(it))[0] for it in ('/a', '/b')]"), "[2, 6]");
}

/// The outcomes that x86 forbids must not be seen between nodes either.
#[test]
fn programs_see_the_order_that_x86_promises() {
    let (lab, workshop) = set_up("segment-order");
    let program = workshop.compile("litmus.c");
    let argv = [program.to_str().unwrap(), "100"];
    let first = lab.node("n1").run_detached_as(spec_in(&workshop.path(""), &argv));
    for (number, to) in [(1, "n2"), (2, "n3"), (3, "n2")] {
        lab.move_process(counter(&lab, first, number), to);
    }
    workshop.file("go", "");
    assert_eq!(lab.wait(first), ExitStatus::Code(0));
    let log = lab.node("n1").logs(first);
    assert!(log.ends_with("done\n") && !log.contains("FORBIDDEN"), "{log}");
    println!("{log}");
}

#[test]
fn a_child_that_its_moved_parent_has_killed_and_waited_for_writes_nothing_more() {
    let (lab, workshop) = set_up("segment-sigkill");
    let mut parent = sharer(&lab, "n1", &workshop, "parent");
    run(&mut parent, "m = memoryview(mmap.mmap(-1, 4096)).cast('Q')");
    let children: Vec<Agent> = (0..4).map(|n| parent.fork(&format!("child{n}"))).collect();
    lab.move_process(parent.pid, "n2");
    for mut child in children {
        let pid = child.pid;
        run(&mut parent, "m[0] = 0");
        child.send("while True: m[0] += 1");
        lab.until("a write", |_| parent.ask("m[0]") != "0");
        run(
            &mut parent,
            &format!("os.kill({pid}, 9); status = os.waitpid({pid}, 0)[1]; last = m[0]"),
        );
        lab.until("its end", |rows| rows.iter().all(|row| row.pid != pid));
        assert_eq!(parent.ask("status, m[0] - last"), "(9, 0)");
    }
}

/// All workers of stress-ng count in memory that they share with their parent. Those of `--futex` wake each other there.
#[test]
fn stress_ng_finds_no_fault_with_its_processes_on_three_nodes() {
    let (lab, workshop) = set_up("segment-stress");
    // Root's workers would take real-time priority.
    let command = "/usr/bin/setpriv --reuid=65534 --regid=65534 --clear-groups stress-ng --verify --temp-path /tmp \
        --shm-bytes 1m --shm-sysv-bytes 1m";
    for (stressor, workers) in [
        ("--futex", "1"),
        ("--sem", "2"),
        ("--mutex", "2"),
        ("--shm", "1"),
        ("--shm-sysv", "1"),
    ] {
        let argv: Vec<_> = command.split(' ').chain([stressor, workers]).collect();
        let first = lab.node("n1").run_detached_as(spec_in(&workshop.path(""), &argv));
        let mut worker = None;
        lab.until("the workers", |rows| {
            worker = rows.iter().find(|row| row.ppid == first).map(|row| row.pid);
            rows.len() >= 3
        });
        for (pid, node) in [(worker.unwrap(), "n2"), (first, "n3")] {
            lab.move_process(pid, node);
        }
        // stress-ng reports a failure if it is interrupted before each worker has started a thread or a child.
        lab.until("all workers are at work", |rows| {
            let all = rows.iter().filter(|row| row.ppid == first);
            let at_work = all.filter(|row| row.threads > 1 || rows.iter().any(|child| child.ppid == row.pid));
            at_work.count().to_string() == workers
        });
        assert!(lab.dunlin(&["kill", "-s", "INT", &first.to_string()]).status.success());
        let (status, log) = (lab.wait(first), lab.node("n1").logs(first));
        assert!(
            status == ExitStatus::Code(0) && log.contains(" successful run completed"),
            "{stressor}: {status:?}: {log}"
        );
        lab.until("an empty cluster", |rows| rows.is_empty());
    }
}
