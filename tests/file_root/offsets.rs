//! Processes on several nodes use the offset of one open file description.

use super::{Apart, OWN, does, needs_files};
use crate::support::agent::Agent;
use crate::support::{Workshop, spec_in, until};
use dunlin_lab::{Lab, Options};

/// A parent and its child tell each other by a socket that it is the other's turn.
const TURNS: [&str; 3] = [
    "a, b = socket.socketpair(); f = os.open('data', os.O_RDWR | os.O_CREAT | os.O_TRUNC)",
    "os.write(f, bytes(range(200))); os.lseek(f, 0, 0)",
    "tell = lambda: os.lseek(f, 0, os.SEEK_CUR)",
];

fn take_turns(parent: &mut Agent, child: &mut Agent) {
    let mut turn = |of_parent: bool, act: &str, result: &str| {
        let (one, other, ends) = match of_parent {
            true => (&mut *parent, &mut *child, ["a", "b"]),
            false => (&mut *child, &mut *parent, ["b", "a"]),
        };
        let [own, others] = ends;
        other.send(&format!(
            "({others}.recv(1), tell(), os.read(f, 1)[0], {others}.send(b'.'))[1:3]"
        ));
        does(one, &[&format!("{act}; {own}.send(b'.'); {own}.recv(1)")]);
        assert_eq!(other.answer(), result, "{act}");
    };
    turn(true, "os.lseek(f, 7, 0)", "(7, 7)");
    turn(false, "os.read(f, 10); os.lseek(f, -3, os.SEEK_CUR)", "(15, 15)");
    turn(true, "os.read(f, 4)", "(20, 20)");
    turn(false, "os.pread(f, 5, 100); os.pwrite(f, b'\\x64', 100)", "(21, 21)");
    // The child seeks to where it has last been.
    turn(false, "os.lseek(f, 21, 0)", "(21, 21)");
    turn(false, "os.write(f, b'\\x16\\x17')", "(24, 24)");
    turn(
        false,
        "os.sendfile(os.open('/dev/null', os.O_WRONLY), f, None, 5)",
        "(30, 30)",
    );
}

/// Each process leaves, and returns, while the other is on another node.
fn journey(lab: &Lab, mut parent: Agent) {
    does(&mut parent, &TURNS);
    let path = parent.ask("os.readlink(f'/proc/self/fd/{f}')");
    let mut child = parent.fork("child");
    let steps = [
        (child.pid, "n2"),
        (child.pid, "n3"),
        (parent.pid, "n2"),
        (child.pid, "n1"),
        (parent.pid, "n1"),
    ];
    for (pid, node) in steps {
        lab.move_process(pid, node);
        assert_eq!(needs_files(lab, pid), node != "n1");
        take_turns(&mut parent, &mut child);
        assert_eq!(child.ask("os.readlink(f'/proc/self/fd/{f}')"), path);
    }
}

#[test]
fn seeks_reads_and_writes_take_turns_on_a_file_of_the_root() {
    let apart = Apart::new("offset-root");
    journey(&apart.lab, apart.agent("parent"));
}

#[test]
fn seeks_reads_and_writes_take_turns_on_a_shared_file_system() {
    let apart = Apart::new("offset-shared");
    journey(&apart.lab, Agent::start_detached(&apart.lab, &apart.workshop, "parent"));
}

#[test]
fn writers_on_three_nodes_overwrite_nothing() {
    let (lab, workshop) = (
        Lab::up("offset-log", &Options::with_shared_files()),
        Workshop::new("offset-log"),
    );
    let mut parent = Agent::start_detached(&lab, &workshop, "a");
    does(&mut parent, &["f = os.open('log', os.O_WRONLY | os.O_CREAT)"]);
    let mut all = [parent.fork("b"), parent.fork("c"), parent];
    lab.move_process(all[0].pid, "n2");
    lab.move_process(all[1].pid, "n3");
    for (who, agent) in all.iter_mut().enumerate() {
        agent.send(&format!(
            "for i in range(1000): os.write(f, b'{who} %d\\n' % i); time.sleep(0.0002)"
        ));
    }
    lab.move_process(all[0].pid, "n3");
    assert_eq!(all.each_ref().map(Agent::answer), ["done"; 3]);
    let log = std::fs::read_to_string(workshop.path("log")).unwrap();
    for who in ["0 ", "1 ", "2 "] {
        let numbers = log.lines().filter_map(|line| line.strip_prefix(who)?.parse().ok());
        assert_eq!(Vec::<u32>::from_iter(numbers), Vec::from_iter(0..1000));
    }
}

/// head(1) reads a block, and seeks back before it ends. The shell has opened its output on another node.
#[test]
fn a_shell_goes_on_where_its_moved_child_has_stopped() {
    let apart = Apart::new("offset-shell");
    let (lab, workshop) = (&apart.lab, &apart.workshop);
    let wait = |name| format!("until [ -e {} ]; do sleep 0.02; done", workshop.path(name).display());
    let script = format!(
        "seq 5 >in; exec <in 3<&0; {}; exec >out; read a; echo $a; ({}; head -n 2; cat in) <&3 & wait; cat",
        wait("away"),
        wait("go")
    );
    let shell = lab
        .node("n1")
        .run_detached_as(spec_in(OWN.as_ref(), &["sh", "-c", &script]));
    lab.move_tree(shell, "n2");
    workshop.file("away", "");
    let mut child = None;
    lab.until("the shell has a subshell", |rows| {
        let is_parent = |pid| rows.iter().any(|row| row.ppid == pid);
        child = rows
            .iter()
            .find(|row| row.ppid == shell && is_parent(row.pid))
            .map(|row| row.pid);
        child.is_some()
    });
    lab.move_tree(child.unwrap(), "n3");
    workshop.file("go", "");
    lab.wait(shell);
    assert_eq!(apart.at_home("xargs <out"), "1 2 3 1 2 3 4 5 4 5\n");
}

#[test]
fn the_description_and_its_lock_end_with_the_last_process() {
    let apart = Apart::new("offset-end");
    let (lab, mut parent) = (&apart.lab, apart.agent("parent"));
    does(&mut parent, &TURNS);
    does(
        &mut parent,
        &["fcntl.flock(f, fcntl.LOCK_EX); directory = os.open('.', os.O_RDONLY)"],
    );
    let mut child = parent.fork("child");
    let refused = |obstacles: Vec<dunlin_proto::control::Obstacle>| {
        assert!(
            obstacles.iter().all(|it| it.why.contains("shares its offset")),
            "{obstacles:?}"
        );
        obstacles.len()
    };
    assert_eq!(refused(lab.can_move(child.pid, None)), 1);
    does(&mut child, &["os.close(directory)"]);
    assert_eq!(refused(lab.can_move_without_files(child.pid, "n2")), 1);
    lab.move_process(child.pid, "n2");
    assert_eq!(refused(lab.can_move_without_files(parent.pid, "n3")), 1);
    does(&mut parent, &["os.close(f)"]);
    let is_free = || apart.at_home("flock -n data echo free || true") == "free\n";
    assert!(!is_free());
    does(&mut child, &["os.close(f)"]);
    until("the lock is free", is_free);
}

/// The service has a descriptor of its own file system.
#[test]
fn a_killed_service_ends() {
    let apart = Apart::new("offset-kill");
    let mut parent = apart.agent("parent");
    does(&mut parent, &TURNS);
    apart.lab.move_process(parent.fork("child").pid, "n2");
    let service = dunlin_lab::processes::Identity::of(apart.service("n2")).unwrap();
    service.kill();
    until("the service has ended", || !service.is_alive());
}

#[test]
fn a_passed_directory_or_cached_file_keeps_one_offset() {
    let it = Apart::new("offset-passed");
    let mut parent = it.agent("parent");
    it.at_home("mkdir memory; mount -t tmpfs tmpfs memory; cd memory; printf 0123456789 >file; touch a b c d e f");
    does(
        &mut parent,
        &[
            "a, b = socket.socketpair(); libc, room = ctypes.CDLL(None), ctypes.create_string_buffer(24)",
            // getdents64(2) with room for one entry.
            "entry = lambda fd: libc.syscall(217, fd, room, 24) and room.raw[19:].split(bytes(1))[0]",
        ],
    );
    let mut child = parent.fork("child");
    does(&mut child, &["a = b"]);
    it.lab.move_process(child.pid, "n2");
    let pass = |from: &mut Agent, to: &mut Agent| {
        does(from, &["socket.send_fds(a, [b'.'], [fd])"]);
        does(to, &["fd, = socket.recv_fds(a, 1, 1)[1]"]);
    };
    let in_turns = |one: &mut Agent, other: &mut Agent, step: &str| {
        let turn = |from: &mut Agent, to: &mut Agent| {
            let answer = from.ask(&format!("({step}, a.send(b'.'))[0]"));
            does(to, &["a.recv(1)"]);
            answer
        };
        [turn(one, other), turn(other, one), turn(one, other), turn(other, one)]
    };

    until("the handle is cached", || {
        does(&mut child, &["fd = os.open('memory/file', 0); os.pread(fd, 1, 0)"]);
        // cachestat(2).
        child.ask("libc.syscall(451, fd, bytes(16), out := (ctypes.c_long * 5)(), 0), out[0]") == "(0, 1)"
    });
    pass(&mut child, &mut parent);
    assert_eq!(
        in_turns(&mut child, &mut parent, "int(os.read(fd, 1))"),
        ["0", "1", "2", "3"]
    );

    does(&mut child, &["os.close(fd)"]);
    does(&mut parent, &["fd = os.open('memory', 0)"]);
    let entries = [(); 8].map(|()| parent.ask("entry(fd)"));
    does(&mut parent, &["os.lseek(fd, 0, 0)"]);
    pass(&mut parent, &mut child);
    // It rewinds the directory.
    assert_eq!(child.ask("len(os.listdir(fd))"), "7");
    assert_eq!(in_turns(&mut child, &mut parent, "entry(fd)"), entries[..4]);
    it.lab.move_process(child.pid, "n3");
    assert_eq!(in_turns(&mut child, &mut parent, "entry(fd)"), entries[4..]);

    let has_anchor = || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", it.service("n3"))).unwrap();
        let mut names = threads
            .flatten()
            .flat_map(|it| std::fs::read_to_string(it.path().join("comm")));
        names.any(|it| it.contains("anchor"))
    };
    assert!(has_anchor());
    does(&mut child, &["os.close(fd)"]);
    until("the service has let go of the directory", || !has_anchor());
}
