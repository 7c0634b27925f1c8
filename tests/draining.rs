//! A node that was drained can be switched off and on, and its programs live on.

use crate::support::agent::{Agent, STICK, agent_spec};
use crate::support::commands::{events, must, rows, shut_down, start};
use crate::support::outside::{Outside, PYTHON, addresses, hears_more, nothing_was_broken};
use crate::support::{Workshop, program, until};
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

#[test]
fn programs_keep_their_memory_and_their_output_when_a_drained_node_reboots() {
    // On such a link, memory follows for much longer than a move takes.
    let options = Options {
        rate_bits: Some(200_000_000),
        ..Options::with_shared_files()
    };
    let (lab, workshop) = (Lab::up("drain-reboot", &options), Workshop::new("drain-reboot"));
    let pid = lab.node("n2").run_detached_as(agent_spec(&workshop, "logged"));
    let mut logged = Agent::attach(&workshop, "logged", pid);
    let (mut attached, _run) = Agent::start_on(&lab, "n2", &workshop, "attached");
    attached.ask("import mmap, zlib; memory = mmap.mmap(-1, 4 << 20); memory.write(os.urandom(4 << 20))");
    let mut sharer = attached.fork("sharer");
    lab.move_process(sharer.pid, "n3");
    logged.ask("import zlib; memory = os.urandom(24 << 20); os.write(1, b'before ')");
    let sums = [&mut logged, &mut attached].map(|program| program.ask("zlib.crc32(memory)"));

    let drained = lab.dunlin(&["drain", "n2", "--mode", "demand"]);
    let said = String::from_utf8_lossy(&drained.stderr);
    assert_eq!(drained.status.code(), Some(4), "{said}");
    let names = |pid| said.contains(&format!("process {pid}: descriptor for the caller or terminal of n2"));
    assert!(names(attached.pid) && !names(pid), "{said}");
    must(&lab, &["lab", "off", "n2"]);
    logged.ask("os.write(1, b'between ')");
    // n2 manages the shared memory, and gets an heir only when it is called dead.
    lab.until("n2 is dead", |_| {
        let events = lab.dunlin(&["--node", "n1", "events"]).stdout;
        String::from_utf8_lossy(&events).contains("n2 is dead")
    });
    must(&lab, &["lab", "on", "n2"]);

    assert_eq!(
        [&mut logged, &mut attached].map(|program| program.ask("zlib.crc32(memory)")),
        sums
    );
    assert_eq!(sharer.ask("zlib.crc32(memory)"), sums[1]);
    lab.until("the log goes on", |_| lab.node("n2").logs(pid).ends_with("between "));
    // More than a relay holds, so the origin must take it.
    assert_eq!(
        attached.ask("os.write(1, bytes(1 << 20)), os.write(2, b'.'), os.read(0, 1)"),
        "(1048576, 1, b'')"
    );
    must(&lab, &["drain", "n2", "--undo"]);
    lab.move_process(pid, "n2");
    assert_eq!(logged.ask("os.write(1, b'after')"), "5");
    let log = lab.node("n2").logs(pid);
    assert!(log.starts_with("before ") && log.ends_with("between after"), "{log}");
}

#[test]
fn a_tree_that_no_node_takes_is_tried_once_for_each_node() {
    let lab = Lab::up("drain-tree", &Options::default());
    must(&lab, &["--node", "n1", "run", "mkdir", "/opt/only-here"]);
    let script = "cd /opt/only-here && sleep 1000 | sleep 1000 | sleep 1000";
    let root = start(&lab, "n1", &[], script);
    lab.until("the pipeline runs", |rows| rows.len() == 4);

    let drained = lab.dunlin(&["drain", "n1"]);
    let said = String::from_utf8_lossy(&drained.stderr);
    assert_eq!(drained.status.code(), Some(4), "{said}");
    // A slow drain also tells a refusal on its way.
    let (_, last) = said.split_once("these stay").expect(&said);
    assert_eq!(last.matches("file /opt/only-here").count(), 4, "{said}");
    let log = std::fs::read_to_string(lab.layout().daemon_log("n1")).unwrap();
    for node in ["n2", "n3"] {
        let attempt = format!("the group of {root} does not go to {node}: ");
        assert_eq!(log.matches(&attempt).count(), 1, "{log}");
    }
}

#[test]
fn a_drain_that_keeps_trying_says_why_and_ends_when_the_obstacle_has_passed() {
    let (lab, workshop) = (
        Lab::up("drain-tries", &Options::with_shared_files()),
        Workshop::new("drain-tries"),
    );
    let mut server = Agent::start_detached(&lab, &workshop, "server");
    // A descriptor that only an unaccepted connection has is an obstacle that may pass.
    server.ask("a, b = [socket.socket(socket.AF_UNIX) for _ in 'ab']; a.bind('s'); a.listen(); b.connect('s')");
    server.ask("socket.send_fds(b, [b'x'], [file := os.open('/dev/null', os.O_RDONLY)]); os.close(file)");

    let mut drain = Command::new(binary_under_test());
    drain.args(["--lab", lab.name(), "drain", "n1"]).stderr(Stdio::piped());
    let mut drain = drain.spawn().unwrap();
    let mut lines = BufReader::new(drain.stderr.take().unwrap()).lines();
    let note = lines.next().unwrap().unwrap();
    server.ask("a.close(); b.close()");
    let rest = Vec::from_iter(lines.map(Result::unwrap));
    assert!(drain.wait().unwrap().success(), "{note} {rest:?}");
    assert!(
        note.starts_with(&format!("dunlin: {} has not gone to n", server.pid)),
        "{note}"
    );
}

#[test]
fn names_logs_and_connections_leave_a_drained_gateway() {
    let options = Options {
        gateway: "n1,n2".into(),
        ..Options::with_shared_files()
    };
    let lab = Lab::up("drain-all", &options);
    let script = program("stream.py").to_str().unwrap().to_owned();
    start(
        &lab,
        "n1",
        &["--name", "echo"],
        &format!("exec {PYTHON} {script} echo 8000"),
    );
    let counter = start(
        &lab,
        "n1",
        &["--name", "counter"],
        "exec awk 'BEGIN { for (;;) { print ++n; fflush(); system(\"sleep 0.01\") } }'",
    );
    lab.wait(start(&lab, "n1", &["--name", "job"], "echo result; exit 7"));
    until("the server listens", || must(&lab, &["logs", "echo"]).contains("ready"));
    let mut clients =
        addresses(&lab).map(|address| Outside::start(&lab, &[PYTHON, &script, "talk", &address, "8000", "3"]));
    clients.iter_mut().for_each(hears_more);
    // The counters only grow. A check after each step tells which one has harmed a packet.
    nothing_was_broken(&lab);

    must(&lab, &["drain", "n1"]);
    must(&lab, &["lab", "off", "n1"]);
    clients.iter_mut().for_each(hears_more);
    nothing_was_broken(&lab);
    let ask = |words: &[&str]| must(&lab, &[&["--node", "n3"], words].concat());
    assert_eq!(ask(&["logs", "job"]), "result\n");
    assert!(ask(&["logs", "echo"]).contains("ready"));
    let lines = ask(&["logs", "counter"]).lines().count();
    until("the log grows", || {
        ask(&["logs", "counter"]).lines().count() > lines + 3
    });

    must(&lab, &["lab", "on", "n1"]);
    until("n1 is back", || lab.dunlin(&["status"]).status.success());
    assert_eq!(rows(&lab, &["nodes"])[0]["drained"], true);
    nothing_was_broken(&lab);
    must(&lab, &["drain", "n1", "--undo"]);
    must(&lab, &["move", "counter", "n1", "--tree"]);
    let lines = ask(&["logs", "counter"]).lines().count();
    until("the log grows at home", || {
        ask(&["logs", "counter"]).lines().count() > lines + 3
    });
    must(&lab, &["stop", "counter"]);
    assert!(matches!(lab.wait(counter), ExitStatus::Signal { signal: 15, .. }));
    let log = ask(&["logs", "counter"]);
    assert!(
        log.lines().zip(1..).all(|(line, number)| line.parse() == Ok(number)),
        "{log}"
    );
    let ended = rows(&lab, &["ps", "-a"])
        .into_iter()
        .find(|row| row["name"] == "counter");
    assert_eq!(ended.unwrap()["exit"]["signal"], 15);
    for client in &mut clients {
        hears_more(client);
        let words = client.last_words();
        println!("{words}");
        assert!(words.contains(" same,"), "{words}");
    }
    nothing_was_broken(&lab);
}

#[test]
fn a_node_that_shuts_down_drains_first_and_takes_programs_when_it_is_back() {
    let (lab, workshop) = (
        Lab::up("shut-down", &Options::with_shared_files()),
        Workshop::new("shut-down"),
    );
    let leaver = start(&lab, "n2", &["--name", "leaver"], "echo here; exec sleep 1000");
    let pid = lab.node("n2").run_detached_as(agent_spec(&workshop, "sitter"));
    let mut sitter = Agent::attach(&workshop, "sitter", pid);
    sitter.ask(STICK);
    // No surrogate stays for these children, so init reaps their keepers.
    let guest = start(&lab, "n3", &[], "sleep 1001 | sleep 1001");
    let children = || Vec::from_iter(lab.ps().into_iter().filter(|row| row.command == "sleep 1001"));
    until("it has its children", || children().len() == 2);
    lab.move_tree(guest, "n2");

    shut_down(&lab, "n2");
    children().iter().for_each(|child| lab.kill(child.pid, 9));
    lab.until("the guests have ended", |rows| rows.len() == 1);

    assert_eq!(rows(&lab, &["nodes"])[2]["state"], "off");
    assert_eq!(Vec::from_iter(lab.ps().iter().map(|row| row.pid)), [leaver]);
    assert_eq!(must(&lab, &["logs", "leaver"]), "here\n");
    must(&lab, &["lab", "on", "n2"]);
    until("n2 is back", || lab.dunlin(&["status"]).status.success());
    until("n2 is open", || rows(&lab, &["nodes"])[1]["drained"] == false);
    lab.move_process(leaver, "n2");
    let terminated = events(&lab, "terminated");
    assert!(
        terminated.len() == 1 && terminated[0].contains("netlink"),
        "{terminated:?}"
    );
    assert_eq!(events(&lab, "dead"), [""; 0]);
}

#[test]
fn objects_that_no_program_uses_leave_or_are_named() {
    let lab = Lab::up("drain-ipc", &Options::with_shared_files());
    let on = |node, script: &str| must(&lab, &["--node", node, "run", "sh", "-ec", script]);
    let python = |node, code| {
        let setup = "from ctypes import *; c = CDLL(None); c.shmat.restype = POINTER(c_int)";
        on(node, &format!("{PYTHON} -c \"{setup}; {code}\""))
    };
    python("n1", "c.mq_send(c.mq_open(b'/jobs', 0o102, 0o600, None), b'job', 3, 0)");
    python("n1", "c.shmat(c.shmget(5, 4096, 0o1600), None, 0)[9] = 77");
    on("n2", "echo other >/dev/shm/other");
    on(
        "n1",
        "ipcmk -S 1 -Q; cd /dev/shm; seq 500000 >own; chown 7:8 own; mkdir -p tree/a tree/b; : >tree/a/empty; ln -s a tree/link; ln own tree/same; mkfifo tree/pipe",
    );
    until("n1 shows the file of n2", || on("n1", "ls /dev/shm").contains("other"));
    let state = "ipcs; cd /dev/shm; stat -c '%u %g %a %s' own; cksum own tree/same; find tree ! -type p -printf '%p %y %m %l\\n' | sort";
    let before = on("n1", state);

    let drained = lab.dunlin(&["drain", "n1"]);
    let said = String::from_utf8_lossy(&drained.stderr);
    assert_eq!(
        (drained.status.code(), said.matches("\nipc ").count()),
        (Some(4), 1),
        "{said}"
    );
    assert!(said.contains("ipc /dev/shm/tree/pipe"), "{said}");
    must(&lab, &["lab", "off", "n1"]);
    until("n1 is dead", || {
        must(&lab, &["--node", "n3", "events"]).contains("n1 is dead")
    });
    assert_eq!(on("n3", state), before);
    assert_eq!(python("n3", "print(c.shmat(c.shmget(5, 0, 0), None, 0)[9])"), "77\n");
    let receive = "print(c.mq_receive(c.mq_open(b'/jobs', 0), create_string_buffer(8192), 8192, None))";
    assert_eq!(python("n3", receive), "3\n");
}

#[test]
fn memory_that_two_other_nodes_share_gets_another_manager() {
    let (lab, workshop) = (
        Lab::up("drain-shm", &Options::with_shared_files()),
        Workshop::new("drain-shm"),
    );
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    parent.ask("import mmap; memory = mmap.mmap(-1, 4096); memory[0] = 7");
    // The pipe spares the first drain the wait for the segment's end.
    parent.ask("os.mkfifo('/dev/shm/stays')");
    let mut child = parent.fork("child");
    lab.move_process(child.pid, "n3");
    lab.move_process(parent.pid, "n2");
    let drained = lab.dunlin(&["drain", "n1"]);
    let named = format!("process {}: memory in the shared memory of n1", child.pid);
    assert!(String::from_utf8_lossy(&drained.stderr).contains(&named), "{drained:?}");
    must(&lab, &["drain", "n1", "--undo"]);
    must(&lab, &["--node", "n1", "run", "rm", "/dev/shm/stays"]);
    must(&lab, &["drain", "n1"]);
    assert_eq!(
        [parent.pid, child.pid].map(|pid| lab.process(pid).unwrap().node),
        ["n2", "n3"]
    );
    must(&lab, &["lab", "off", "n1"]);
    child.ask("memory[0] += 1");
    assert_eq!(parent.ask("memory[0]"), "8");
}
