//! What a program has in the kernel outlasts a sleep and a reboot: semaphores, queues, leases, mounts and its terminal.

use super::{fails, reboot};
use crate::file_root::mapped_locks::{HELPERS, LOCKS, keeps_its_lock};
use crate::file_root::{Apart, OWN, does};
use crate::support::agent::Agent;
use crate::support::commands::{must, start};
use crate::support::{until, until_it_says};
use dunlin_lab::Options;

const CALLS: &str = r#"
import ctypes, struct
libc = ctypes.CDLL(None, use_errno=True)
SEM_UNDO, NOWAIT, GETVAL, SETVAL = 0x1000, 0o4000, 12, 16
gate, line = libc.semget(4711, 1, 0o1600), libc.msgget(4711, 0o1600)
def change(by): return libc.semop(gate, struct.pack('Hhh', 0, by, SEM_UNDO | NOWAIT), 1)
def value(): return libc.semctl(gate, 0, GETVAL)
def send(text): return libc.msgsnd(line, struct.pack('l', 1) + text, len(text), 0)
def receive():
    into = ctypes.create_string_buffer(99)
    length = libc.msgrcv(line, into, 90, 0, NOWAIT)
    return into.raw[8:8 + max(length, 0)]
"#;

/// No other node could keep its objects during a reboot.
fn alone(name: &str) -> Apart {
    Apart::with(
        name,
        Options {
            nodes: 1,
            ..Options::default()
        },
    )
}

fn with_calls(it: &Apart, name: &str) -> (Agent, String) {
    let mut agent = it.agent(name);
    does(&mut agent, &[&format!("exec({CALLS:?})")]);
    let word = agent.pid.to_string();
    (agent, word)
}

fn share_objects(it: &Apart) {
    let (lab, (mut holder, of_holder), (mut rival, of_rival)) =
        (&it.lab, with_calls(it, "holder"), with_calls(it, "rival"));
    let began = holder.ask("libc.semctl(gate, 0, SETVAL, 1), change(-1), send(b'one'), send(b'two')");
    assert_eq!(began, "(0, 0, 0, 0)");
    must(lab, &["hibernate", &of_holder]);
    assert_eq!(rival.ask("receive(), change(-1)"), "(b'one', 0)");
    must(lab, &["hibernate", &of_rival]);
    reboot(lab);

    must(lab, &["wake", &of_holder]);
    assert_eq!(holder.ask("value(), receive(), receive()"), "(0, b'two', b'')");
    std::thread::scope(|scope| {
        let waking = scope.spawn(|| must(lab, &["wake", &of_rival]));
        std::thread::sleep(std::time::Duration::from_secs(1));
        assert!(!waking.is_finished(), "both hold the semaphore");
        holder.send("os._exit(0)");
    });
    assert_eq!(
        rival.ask("value(), change(1), value(), libc.semget(4711, 1, 0) == gate"),
        "(0, 0, 1, True)"
    );
}

#[test]
fn semaphores_and_messages_outlast_the_reboot_of_a_single_node() {
    share_objects(&alone("sleep-objects"));
}

#[test]
fn semaphores_and_messages_outlast_a_reboot_while_another_node_keeps_them() {
    share_objects(&Apart::new("sleep-custody"));
}

#[test]
fn posix_queues_and_leases_outlast_a_reboot() {
    let it = alone("sleep-queues");
    let (lab, (mut agent, word)) = (&it.lab, with_calls(&it, "agent"));
    let steps = [
        "named, unnamed = (libc.mq_open(name, os.O_RDWR | os.O_CREAT, 0o600, None) for name in (b'/named', b'/unnamed'))",
        "_ = libc.mq_unlink(b'/unnamed'), libc.mq_send(named, b'a', 1, 1), libc.mq_send(unnamed, b'bb', 2, 1)",
        "take = lambda queue: libc.mq_receive(queue, ctypes.create_string_buffer(8192), 8192, None)",
        "leased = os.open('leased', os.O_RDONLY | os.O_CREAT)",
        "_ = fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_WRLCK)",
    ];
    does(&mut agent, &steps);
    let (mut other, _) = with_calls(&it, "other");
    does(&mut other, &["named = libc.mq_open(b'/named', os.O_RDWR)"]);
    fails(lab, &["hibernate", &word], 4, "has it open too");
    must(lab, &["stop", &other.pid.to_string()]);
    must(lab, &["hibernate", &word]);
    reboot(lab);

    it.at_home("touch -r leased then; touch leased");
    fails(lab, &["wake", &word], 4, "changed since the checkpoint");
    it.at_home("touch -r then leased");
    must(lab, &["wake", &word]);
    let found = agent.ask("take(libc.mq_open(b'/named', os.O_RDWR)), take(unnamed), libc.mq_open(b'/unnamed', 0)");
    assert_eq!(found, "(1, 2, -1)");
    assert_eq!(
        agent.ask("fcntl.fcntl(leased, fcntl.F_GETLEASE) == fcntl.F_WRLCK"),
        "True"
    );
}

#[test]
fn a_sandbox_outlasts_an_update_and_a_reboot() {
    let it = alone("sleep-sandbox");
    let lab = &it.lab;
    let inner = format!(
        "mkdir own; mount -t tmpfs none own; echo kept >own/note; exec 7>>log; echo begun; until [ -e {OWN}/go ]; do sleep 0.1; done
        echo written >&7; cat own/note; exec sleep 999"
    );
    let pid = start(lab, "n1", &["--cwd", OWN], &format!("unshare -m sh -c '{inner}'; exit"));
    until_it_says(lab, pid, "begun");
    it.at_home("cd /usr/lib/x86_64-linux-gnu; cp libc.so.6 /usr/lib/new; echo >>/usr/lib/new");
    must(lab, &["hibernate", "--all"]);
    it.at_home("touch go; mv /usr/lib/new /usr/lib/x86_64-linux-gnu/libc.so.6");
    reboot(lab);
    until("it goes on", || must(lab, &["logs", &pid.to_string()]).contains("kept"));
    assert_eq!(it.at_home("cat log; ls own"), "written\n");
}

#[test]
fn a_terminal_keeps_its_settings_and_its_keys_through_a_reboot() {
    let it = alone("sleep-terminal");
    let lab = &it.lab;
    let type_ahead = "import fcntl, termios; [fcntl.ioctl(0, termios.TIOCSTI, bytes([key])) for key in b'typed\\n']";
    let script = format!(
        "stty -echo rows 33 cols 77; /usr/bin/python3 -c \"{type_ahead}\"; echo begun; until [ -e go ]; do sleep 0.1; done
        read -r line; echo $line $(stty size </dev/tty) $(stty -a | grep -ow -- -echo); exec sleep 999"
    );
    let pid = start(lab, "n1", &["-t", "--cwd", OWN], &script);
    until_it_says(lab, pid, "begun");
    must(lab, &["hibernate", "--all"]);
    it.at_home("touch go");
    reboot(lab);
    until("it goes on", || {
        must(lab, &["logs", &pid.to_string()]).contains("typed 33 77 -echo")
    });
}

/// As a JVM does with its statistics.
#[test]
fn a_lock_that_only_mappings_keep_is_taken_again() {
    const SHARES: &str = "fcntl.flock(file, fcntl.LOCK_SH)";
    const ADMITS_READERS: &str =
        "libc.flock((it := open(path)).fileno(), fcntl.LOCK_SH | fcntl.LOCK_NB) == 0, it.close()";
    let it = alone("sleep-mapped-lock");
    // A mapping on overlayfs keeps no lock.
    it.at_home("mkdir memory; mount -t tmpfs tmpfs memory; printf old >memory/file");
    let (lab, [mut holder, mut rival]) = (&it.lab, ["holder", "rival"].map(|name| it.agent(name)));
    let word = holder.pid.to_string();
    for agent in [&mut holder, &mut rival] {
        does(agent, &HELPERS);
        does(agent, &["path = 'memory/file'"]);
    }
    for (locks, maps, admits) in [
        (LOCKS, "maps()", "(False, None)"),
        (SHARES, "maps(3, mmap.MAP_PRIVATE)", "(True, None)"),
    ] {
        let maps = format!("start = {maps}; _ = ctypes.memmove(start, b'{}', 3)", &admits[1..4]);
        does(&mut holder, &["file = open(path, 'r+b')", locks, &maps, "file.close()"]);
        let mut child = holder.fork(&admits[1..4]);
        must(lab, &["hibernate", &word]);
        does(&mut rival, &["file = open(path)", LOCKS]);
        fails(lab, &["wake", &word], 4, "another process holds its lock");
        does(&mut rival, &["file.close()"]);
        must(lab, &["wake", &word]);
        assert_eq!(
            child.ask("ctypes.string_at(start, 3).decode()"),
            format!("'{}'", &admits[1..4])
        );
        assert_eq!(rival.ask(ADMITS_READERS), admits);
        does(&mut holder, &["libc.munmap(start, 3)"]);
        keeps_its_lock(&mut child, locks);
    }

    does(
        &mut holder,
        &["file = open(path, 'r+b')", LOCKS, "start = maps()", "file.close()"],
    );
    does(&mut rival, &["file = open(path)"]);
    fails(lab, &["hibernate", &word], 4, "a lock whose descriptor is closed");
}
