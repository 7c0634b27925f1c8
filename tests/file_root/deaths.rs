//! Files when daemons die, links break, and nodes go off.

use super::{Apart, does, needs_files};
use crate::support::agent::Agent;
use crate::support::fuse::kill_in_moves;
use crate::support::until;

const SIGKILL: i32 = 9;

/// Has an agent count in a thread. Each number is appended to a file, and names a directory that is renamed.
fn count(agent: &mut Agent) {
    does(
        agent,
        &[
            "counted, goes_on, log = 0, True, os.open('log', os.O_WRONLY | os.O_CREAT | os.O_APPEND); os.mkdir('0')",
            "def step(): global counted; os.write(log, b'%d\\n' % (counted + 1)); os.rename(str(counted), str(counted + 1)); counted += 1",
            "thread = threading.Thread(target=lambda: [step() for _ in iter(lambda: time.sleep(0.001) or goes_on, False)]); thread.start()",
        ],
    );
}

fn counts_on(agent: &mut Agent) {
    let before = agent.ask("counted");
    until("it counts on", || {
        assert_eq!(agent.ask("thread.is_alive()"), "True");
        agent.ask(&format!("counted > {before} + 20")) == "True"
    });
}

fn has_counted_right(it: &Apart, agent: &mut Agent) {
    does(agent, &["goes_on = False; thread.join()"]);
    let counted = agent.ask("counted");
    assert_eq!(
        it.at_home(&format!("seq {counted} | cmp - log; ls")),
        format!("{counted}\nlog\n")
    );
}

#[test]
fn no_call_is_lost_or_doubled_when_daemons_die_and_connections_break() {
    let it = Apart::new("root-kills");
    let (lab, mut agent) = (&it.lab, it.agent("agent"));
    count(&mut agent);
    lab.move_process(agent.pid, "n2");
    counts_on(&mut agent);
    ["n1", "n2"].iter().for_each(|node| lab.signal_daemon(node, SIGKILL));
    counts_on(&mut agent);
    lab.start_daemons(&["n1", "n2"]);
    // A reset loses the reply of about every other call that is under way.
    const RESET: &str = "import ctypes, os, socket, subprocess, sys
libc = ctypes.CDLL(None)
for pid in filter(str.isdigit, os.listdir('/proc')):
    try:
        if open(f'/proc/{pid}/comm').read() != 'dunlin-files\\n' or sys.argv[1] not in open(f'/proc/{pid}/cgroup').read(): continue
    except OSError: continue
    for fd in os.listdir(f'/proc/{pid}/fd'):
        try: found = socket.socket(fileno=libc.syscall(438, os.pidfd_open(int(pid)), int(fd), 0))
        except (OSError, ValueError): continue
        if found.family == socket.AF_INET:
            try: found.shutdown(socket.SHUT_RDWR); print('reset')
            except OSError: pass";
    for _ in 0..12 {
        let mut python = std::process::Command::new("/usr/bin/python3");
        let output = python
            .args(["-c", RESET, &format!("/{}/n2", lab.name())])
            .output()
            .unwrap();
        assert!(output.stdout.starts_with(b"reset"), "{output:?}");
        counts_on(&mut agent);
    }
    lab.move_process(agent.pid, "n3");
    has_counted_right(&it, &mut agent);
}

#[test]
fn open_files_survive_the_death_of_the_daemons_of_a_move() {
    let it = Apart::new("root-fuse");
    let mut agent = it.agent("agent");
    count(&mut agent);
    does(&mut agent, &["fcntl.flock(log, fcntl.LOCK_EX)"]);
    for of_source in [true, false] {
        kill_in_moves(&it.lab, agent.pid, of_source, 47, |when, make_move| {
            make_move();
            counts_on(&mut agent);
            assert_eq!(it.at_home("flock -n log true || echo locked"), "locked\n", "{when}");
        });
    }
    has_counted_right(&it, &mut agent);
}

#[test]
fn a_dead_node_releases_its_locks_and_its_files_give_eio() {
    let it = Apart::new("root-off");
    let (lab, mut locker, mut user, mut waiter) = (&it.lab, it.agent("locker"), it.agent("user"), it.agent("waiter"));
    let ok = |words: &[&str]| assert!(lab.dunlin(words).status.success(), "{words:?}");
    let mount = || {
        assert_eq!(
            lab.node("n1")
                .run(&["mount", "-t", "tmpfs", "none", "/media"])
                .wait()
                .stderr,
            ""
        )
    };
    mount();
    does(
        &mut locker,
        &["fd = os.open('file', os.O_RDWR | os.O_CREAT); fcntl.flock(fd, fcntl.LOCK_EX)"],
    );
    lab.move_process(locker.pid, "n3");
    for agent in [&mut user, &mut waiter] {
        does(agent, &["fd = os.open('file', os.O_RDWR)"]);
        lab.move_process(agent.pid, "n2");
    }
    user.send("fcntl.flock(fd, fcntl.LOCK_EX)");
    assert!(needs_files(lab, user.pid));
    assert_eq!(user.answered(), None);
    ok(&["lab", "off", "n3"]);
    assert_eq!(user.answer(), "None");
    ok(&["lab", "on", "n3"]);

    does(&mut user, &["[os.stat('/var/lib/dpkg/status') for _ in range(9)]"]);
    ok(&["lab", "off", "n1"]);
    waiter.send("os.read(fd, 1)");
    user.send("os.write(fd, b'x')");
    let on_n2 = |script: &str| lab.node("n2").run(&["sh", "-c", script]).wait().stdout;
    until("it waits", || {
        on_n2(&format!("cat /proc/{}/syscall", waiter.pid)).starts_with("0 ") || waiter.answered().is_some()
    });
    on_n2(&format!("kill -9 {}", waiter.pid));
    until("it has ended", || {
        lab.node("n2")
            .ps()
            .iter()
            .all(|row| row.pid != waiter.pid || row.state == 'Z')
    });
    assert!(user.answer().contains("Input/output error"), "{}", user.answer());
    assert_eq!(
        user.ask("len(os.read(os.open('/dev/zero', 0), 3)), os.path.exists('/proc/self/status')"),
        "(3, True)"
    );

    ok(&["lab", "on", "n1"]);
    mount();
    until("names lead to its files again", || {
        user.ask("os.path.exists('/etc/passwd')") == "True"
    });
    assert!(user.ask("os.write(fd, b'x')").contains("Input/output error"));
    until("its mounts are back", || {
        user.ask("os.path.ismount('/media')") == "True"
    });
    // The kernel forgets the file of before, which has the same number.
    does(
        &mut user,
        &["path = os.open('/var/lib/dpkg/status', os.O_PATH); time.sleep(0.5)"],
    );
    assert_eq!(user.ask("open(f'/proc/self/fd/{path}').read(7)"), "'Package'");
}

#[test]
fn a_program_whose_files_have_died_can_be_drained() {
    let it = Apart::new("root-off-drain");
    let (lab, mut agent) = (&it.lab, it.agent("agent"));
    does(
        &mut agent,
        &[
            "os.chdir('/var/tmp')",
            "with open('/etc/passwd') as file: pages = mmap.mmap(file.fileno(), 4, prot=mmap.PROT_READ)",
            "kept, = [fd for fd in range(99) if os.path.realpath(f'/proc/self/fd/{fd}') == '/etc/passwd']",
        ],
    );
    lab.move_process(agent.pid, "n2");
    assert!(lab.dunlin(&["lab", "off", "n1"]).status.success());
    assert!(agent.ask("open('/etc/passwd')").contains("Input/output error"));
    let drain = || lab.dunlin(&["--node", "n2", "drain", "n2"]);
    let refused = format!("{:?}", drain());
    assert!(
        refused.contains("/etc/passwd") && refused.contains("the file is lost"),
        "{refused}"
    );
    // Python keeps a descriptor beside its mapping.
    does(&mut agent, &["os.close(kept)"]);
    let drained = drain();
    assert!(drained.status.success(), "{drained:?}");
    assert_eq!(agent.ask("pages[:], open('/etc/passwd').read(4)"), "(b'root', 'root')");
}

#[test]
fn a_killed_file_service_is_replaced_and_harms_no_program_at_home() {
    const VOLUME: &str = "/var/tmp/own/volume";
    let it = Apart::new("root-service");
    let (lab, mut stayer, mut mover) = (&it.lab, it.agent("stayer"), it.agent("mover"));
    it.at_home("mkdir volume; echo kept >volume/file; head -c 4096 /dev/zero >mapped");
    crate::support::commands::start(lab, "n1", &["--volume", VOLUME, "--cwd", "/"], "exec sleep 1000");
    does(
        &mut stayer,
        &["own = open('own', 'wb', 0); fcntl.flock(own, fcntl.LOCK_EX)"],
    );
    lab.move_process(mover.pid, "n2");
    // The service holds up each open(2) for writing of that file at home.
    does(
        &mut mover,
        &["f = open('mapped', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[0] = 1; m.flush()"],
    );

    let service = rustix::process::Pid::from_raw(it.service("n1")).unwrap();
    rustix::process::kill_process(service, rustix::process::Signal::KILL).unwrap();
    assert_eq!(
        stayer.ask("own.write(b'x'), open('mapped', 'r+b').read(1)[0]"),
        "(1, 1)"
    );
    assert_eq!(it.at_home("flock -n own true || echo locked"), "locked\n");
    lab.until("the volume is back", |_| {
        stayer.ask("open('volume/file').read()") == r"'kept\n'"
    });
    lab.move_process(stayer.pid, "n3");
    assert_eq!(stayer.ask("own.write(b'y'), open('own').read()"), "(1, 'xy')");
}
