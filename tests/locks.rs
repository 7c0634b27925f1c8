//! A move keeps the file locks of a program from the processes that want them.

use crate::support::agent::Agent;
use crate::support::fuse::kill_in_moves;
use crate::support::{Workshop, spec_in};
use dunlin_lab::harness::{NotMoved, request, request_without_files};
use dunlin_lab::up::Files;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use std::os::unix::fs::MetadataExt;

/// The kinds of locks. Each is used on a file of its name.
pub const KINDS: [&str; 3] = ["flock", "process", "description"];

/// Teaches an agent `lock(kind, mode)`, and `want(kind, mode)`, which waits in a thread and then adds the kind to `got`.
pub fn teach(agent: &mut Agent) {
    for line in [
        "import fcntl, struct, threading; files, got = {}, []",
        "file = lambda kind: files.get(kind) or files.setdefault(kind, os.open(kind, os.O_RDWR | os.O_CREAT))",
        "record = lambda mode: struct.pack('hhqqq', ['SH', 'EX', 'UN'].index(mode), 0, 5, 10, 0)",
        "commands = dict(process=(fcntl.F_SETLK, fcntl.F_SETLKW), description=(fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW))",
        "def whole(mode, waits): fcntl.flock(file('flock'), getattr(fcntl, 'LOCK_' + mode) | fcntl.LOCK_NB * (not waits))",
        "def part(kind, mode, waits): fcntl.fcntl(file(kind), commands[kind][waits], record(mode))",
        "lock = lambda kind, mode, waits=False: whole(mode, waits) if kind == 'flock' else part(kind, mode, waits)",
        "want = lambda kind, mode: threading.Thread(target=lambda: (lock(kind, mode, True), got.append(kind))).start()",
    ] {
        assert_eq!(agent.ask(line), "done", "{line}");
    }
}

/// A program on n1 that holds a shared lock of each kind on a shared file system, and another program on a node.
fn holder_and_other(lab: &Lab, workshop: &Workshop, node: &str) -> (Agent, Agent) {
    // A short file could stay open on n1, and its lock would not be handed over.
    for name in KINDS.into_iter().chain(["log"]) {
        workshop.file(name, &"content".repeat(100));
    }
    let mut holder = Agent::start_detached(lab, workshop, "holder");
    let spec = crate::support::agent::agent_spec(workshop, "other");
    let mut other = Agent::attach(workshop, "other", lab.node(node).run_detached_as(spec));
    teach(&mut holder);
    teach(&mut other);
    for kind in KINDS {
        assert_eq!(holder.ask(&format!("lock('{kind}', 'SH')")), "None");
    }
    (holder, other)
}

/// Has an agent wait for a lock, and returns when the kernel lists it as a waiter.
fn wait_for(lab: &Lab, workshop: &Workshop, agent: &mut Agent, kind: &str, mode: &str) {
    agent.ask(&format!("want('{kind}', '{mode}')"));
    let inode = format!(":{} ", workshop.path(kind).metadata().unwrap().ino());
    lab.until("it waits for the lock", |_| {
        let listed = std::fs::read_to_string("/proc/locks").unwrap();
        listed.lines().any(|line| line.contains("->") && line.contains(&inode))
    });
}

/// Checks that the holder runs, and still keeps both writers and readers out.
#[track_caller]
pub fn still_holds(holder: &mut Agent, other: &mut Agent, when: &str) {
    assert_eq!(holder.ask("1"), "1");
    assert_eq!(other.ask("got"), "[]", "{when}");
    for kind in KINDS {
        let read = other.ask(&format!("lock('{kind}', 'SH')"));
        assert!(read.starts_with("BlockingIOError"), "{kind}, {when}: {read}");
    }
}

/// Checks that the holder runs, and that no waiting writer has got a lock.
#[track_caller]
fn keeps_writers_out(holder: &mut Agent, writer: &mut Agent, when: &str) {
    assert_eq!(holder.ask("1"), "1");
    assert_eq!(writer.ask("got"), "[]", "{when}");
}

#[track_caller]
fn is_refused(lab: &Lab, pid: Pid, words: &str) {
    let Err(NotMoved::Refused(obstacles)) = lab.move_as(request(pid, "n2")) else {
        panic!("it was not refused with {words:?}")
    };
    for found in [obstacles, lab.can_move(pid, Some("n2"))] {
        assert!(found.iter().any(|one| one.why.contains(words)), "{found:?}");
    }
}

#[test]
fn writers_wait_on_while_the_holder_moves() {
    let (lab, workshop) = (Lab::up("locks-kept", &Options::default()), Workshop::new("locks-kept"));
    let (mut holder, mut other) = holder_and_other(&lab, &workshop, "n1");
    holder.ask("os.ftruncate(file('flock'), 4096); view = mmap.mmap(file('flock'), 4096)");
    for kind in KINDS {
        wait_for(&lab, &workshop, &mut other, kind, "EX");
    }
    for node in ["n2", "n3", "n1"].into_iter().cycle().take(10) {
        lab.move_process(holder.pid, node);
        keeps_writers_out(&mut holder, &mut other, node);
    }
    holder.ask("[lock(kind, 'UN') for kind in files]");
    lab.until("the writers have the locks", |_| other.ask("len(got)") == "3");
}

/// Each node has files of its own, so a round has moves to, between and from file views.
#[test]
fn the_old_copy_keeps_no_lock_from_becoming_exclusive() {
    let workshop = Workshop::new("locks-alone");
    let binary = workshop.compile("lock_upgrades.c");
    let options = Options {
        files: Files::Own(Vec::new()),
        ..Options::default()
    };
    let lab = Lab::up("locks-alone", &options);
    let spec = spec_in(&workshop.path(""), &[binary.to_str().unwrap()]);
    let run = lab.node("n1").run_as(spec);
    run.until_says("ready");
    let mut nodes = ["n2", "n3", "n1"].into_iter().cycle().take(60);
    let moved = nodes.try_for_each(|node| lab.move_as(request(run.pid, node)).map(drop));
    if lab.process(run.pid).is_some() {
        lab.kill(run.pid, 15);
    }
    let ended = run.wait();
    assert_eq!(ended.status, ExitStatus::Code(0), "{ended:?}");
    moved.unwrap();
}

#[test]
fn a_lock_that_another_process_would_get_is_refused() {
    let (lab, workshop) = (Lab::up("locks-stay", &Options::default()), Workshop::new("locks-stay"));
    let (mut holder, mut other) = holder_and_other(&lab, &workshop, "n1");
    // This description has no offset that the two could share.
    holder.ask("log = open('log', 'a'); fcntl.flock(log, fcntl.LOCK_SH)");
    let mut child = holder.fork("child");
    is_refused(&lab, child.pid, "a lock together with a process that stays");
    child.send("os._exit(0)");
    holder.ask("os.wait()");
    holder.ask("log.close()");
    for kind in KINDS {
        assert_eq!(holder.ask(&format!("lock('{kind}', 'EX')")), "None");
        is_refused(&lab, holder.pid, "an exclusive lock on a shared file system");
        let read = other.ask(&format!("lock('{kind}', 'SH')"));
        assert!(read.starts_with("BlockingIOError"), "{kind}: {read}");
        assert_eq!(holder.ask(&format!("lock('{kind}', 'SH')")), "None");
    }
    lab.move_process(holder.pid, "n2");
}

#[test]
fn a_lock_of_a_nodes_own_file_moves_only_if_nobody_else_wants_it() {
    let workshop = Workshop::new("locks-own");
    let options = Options {
        files: Files::Own(vec![workshop.path("")]),
        ..Options::default()
    };
    let lab = Lab::up("locks-own", &options);
    let (mut holder, _holder) = Agent::start(&lab, &workshop, "holder");
    let (mut here, _here) = Agent::start(&lab, &workshop, "here");
    let (mut there, _there) = Agent::start_on(&lab, "n2", &workshop, "there");
    for agent in [&mut holder, &mut here, &mut there] {
        teach(agent);
        agent.ask("files['flock'] = os.open('/etc/passwd', os.O_RDONLY)");
    }
    for agent in [&mut holder, &mut there] {
        assert_eq!(agent.ask("lock('flock', 'EX')"), "None");
    }
    let refused = format!(
        "{:?}",
        lab.move_as(request_without_files(holder.pid, "n2")).unwrap_err()
    );
    assert!(refused.contains("holds its lock on the destination"), "{refused}");
    there.ask("lock('flock', 'UN')");
    lab.move_as(request_without_files(holder.pid, "n2")).unwrap();
    assert!(there.ask("lock('flock', 'SH')").starts_with("BlockingIOError"));
    there.ask("want('flock', 'EX')");
    lab.until("the waiter is an obstacle", |_| {
        let found = lab.can_move_without_files(holder.pid, "n1");
        found.iter().any(|one| one.why.contains("not on a shared file system"))
    });
}

/// Kills a daemon at every `stride`-th step of a move, while writers wait.
fn killed(name: &str, of_source: bool, stride: u64) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let (mut holder, mut other) = holder_and_other(&lab, &workshop, "n3");
    for kind in KINDS {
        wait_for(&lab, &workshop, &mut other, kind, "EX");
    }
    kill_in_moves(&lab, holder.pid, of_source, stride, |when, make_move| {
        make_move();
        keeps_writers_out(&mut holder, &mut other, when);
    });
}

#[test]
fn locks_survive_the_death_of_the_sources_daemon() {
    killed("locks-source", true, 61);
}

#[test]
fn locks_survive_the_death_of_the_destinations_daemon() {
    killed("locks-dest", false, 71);
}

/// The next daemon of the source repeats the handover before it serves pages. The destination may have finished it.
#[test]
fn a_copy_that_has_its_locks_gets_its_pages_from_the_next_daemon() {
    let workshop = Workshop::new("locks-pages");
    let binary = workshop.compile("low_stack.c");
    let lab = Lab::up("locks-pages", &Options::default());
    let pid = lab
        .node("n1")
        .run_detached_as(spec_in(&workshop.path(""), &[binary.to_str().unwrap()]));
    let rounds = || lab.node("n1").logs(pid).lines().count();
    lab.until("it has its lock", |_| rounds() > 0);
    kill_in_moves(&lab, pid, true, 23, |when, make_move| {
        make_move();
        let before = rounds();
        lab.until(when, |_| rounds() > before + 1);
    });
}
