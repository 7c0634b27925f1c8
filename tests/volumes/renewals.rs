//! Listeners, named pipes and inotify instances are made anew when their volume returns to the plain directory, and nobody notices.

use super::plain::{KINDS, until_plain};
use super::{DATA, agent, move_with_volume, shell};
use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::disks::Disks;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

/// Teaches an agent `pin()`, after which its volume stays on the view until `unpin()`.
const PIN: [&str; 2] = [
    "def pin(): global listing; listing = os.open('.', os.O_RDONLY); libc.getdents64(listing, room, 24)",
    "unpin = lambda: os.close(listing)",
];

fn resident(lab: &Lab, workshop: &Workshop) -> Agent {
    let mut it = agent(lab, "n1", workshop, &[DATA]);
    does(&mut it, &KINDS);
    does(&mut it, &PIN);
    does(
        &mut it,
        &[&format!(
            "import select, struct, threading; os.chdir('{DATA}'); log = open('log', 'wb', 0)"
        )],
    );
    it
}

/// Waits until n2 has logged this reason against a return.
fn until_put_off(lab: &Lab, why: &str) {
    let log = || std::fs::read_to_string(lab.layout().daemon_log("n2")).unwrap();
    until("the return is put off", || log().contains(why));
}

#[test]
fn a_busy_server_returns_and_loses_no_caller() {
    let (lab, workshop) = (
        Lab::up("plain-serve", &Options::default()),
        Workshop::new("plain-serve"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut server = resident(&lab, &workshop);
    does(
        &mut server,
        &[
            "os.mkdir('run'); s = socket.socket(socket.AF_UNIX); s.bind('run/socket'); s.listen(77); s.setblocking(False)",
            "os.chmod('run/socket', 0o662); os.chown('run/socket', 12, 34)",
            "events = select.epoll(); events.register(s, select.EPOLLIN)",
            "def serve(): events.poll(); it = s.accept()[0]; it.sendall(it.recv(9).upper()); it.close(); return True",
            "threading.Thread(target=lambda: list(iter(serve, False)), daemon=True).start()",
            "state = lambda: (s.getsockname(), os.get_blocking(s.fileno()), os.listdir('run'), [os.stat('run/socket')[it] for it in (0, 4, 5)])",
        ],
    );
    let state = server.ask("state()");
    for (round, (node, callers)) in [("n2", "n2"), ("n3", "n3"), ("n2", "n1"), ("n3", "n2")]
        .into_iter()
        .enumerate()
    {
        does(&mut server, &["pin()"]);
        move_with_volume(&lab, server.pid, node);
        let (mut client, _run) = Agent::start_on(&lab, callers, &workshop, &format!("callers-{round}"));
        does(
            &mut client,
            &[
                "import struct, threading; answers = []; goes_on = True",
                &format!(
                    "def call(): it = socket.socket(socket.AF_UNIX); return it.connect_ex('{DATA}/run/socket') or (it.send(b'ping'), it.recv(9), struct.unpack('3i', it.getsockopt(1, socket.SO_PEERCRED, 12))[0])"
                ),
                "callers = [threading.Thread(target=lambda: [answers.append(call()) for _ in iter(lambda: goes_on, False)]) for _ in range(6)]",
                "[it.start() for it in callers]",
            ],
        );
        until("the server is busy", || client.ask("len(answers) > 100") == "True");
        does(&mut server, &["unpin()"]);
        until_plain(&mut server);
        let alive = client.ask("[it.is_alive() for it in callers] == [True] * 6");
        does(&mut client, &["goes_on = False; [it.join() for it in callers]"]);
        assert_eq!(alive, "True", "{node}");
        assert_eq!(
            client.ask("{it if type(it) is int else it[1] for it in answers}"),
            "{b'PING'}"
        );
        if callers == node {
            assert_eq!(client.ask("call()"), format!("(4, b'PING', {})", server.pid));
        }
        assert_eq!(server.ask("state()"), state, "{node}");
    }
}

#[test]
fn watches_return_with_their_numbers_and_report_nothing_else() {
    let (lab, workshop) = (
        Lab::up("plain-watch", &Options::default()),
        Workshop::new("plain-watch"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = resident(&lab, &workshop);
    does(
        &mut it,
        &[
            "os.mkdir('below'); fd = libc.inotify_init1(os.O_NONBLOCK); watch = lambda path: libc.inotify_add_watch(fd, path, 0xfc6)",
            "libc.inotify_rm_watch(fd, watch(b'log')); os.read(fd, 99); libc.inotify_add_watch(fd, b'.', 0xc0); watch(b'below')",
            "events = select.epoll(); events.register(fd, select.EPOLLIN)",
            "def take(): it = os.read(fd, 999); return struct.unpack_from('iI', it), it[16:].strip(b'\\0')",
        ],
    );
    for (round, node) in ["n2", "n3", "n1"].into_iter().enumerate() {
        move_with_volume(&lab, it.pid, node);
        until_plain(&mut it);
        assert_eq!(it.ask("events.poll(0) and take()"), "[]", "{node}");
        for author in ["n1", "n2"] {
            shell(&lab, author, &format!("mkdir {DATA}/below/{node}{author}"));
            let made = format!("((3, {}), b'{node}{author}')", 0x4000_0100);
            assert_eq!(it.ask("events.poll(20) and take()"), made);
        }
        assert_eq!(it.ask("watch(b'below'), os.get_blocking(fd)"), "(3, False)");
        assert_eq!(it.ask("watch(b'log')"), (4 + round).to_string());
        does(&mut it, &["libc.inotify_rm_watch(fd, watch(b'log')); take()"]);
    }
}

#[test]
fn a_return_waits_until_a_watched_file_is_closed() {
    let (lab, workshop) = (
        Lab::up("plain-close", &Options::default()),
        Workshop::new("plain-close"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = resident(&lab, &workshop);
    does(
        &mut it,
        &["fd = libc.inotify_init1(0); libc.inotify_add_watch(fd, b'.', 8)"],
    );
    move_with_volume(&lab, it.pid, "n2");
    until_put_off(&lab, "a file that is being written");
    assert_eq!(it.ask("select.select([fd], [], [], 0)[0]"), "[]");
    does(&mut it, &["log = open('log'); os.read(fd, 99)"]);
    until_plain(&mut it);
}

#[test]
fn a_return_waits_until_a_listener_in_flight_has_arrived() {
    let (lab, workshop) = (
        Lab::up("plain-flight", &Options::default()),
        Workshop::new("plain-flight"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = resident(&lab, &workshop);
    does(&mut it, &["pin()"]);
    move_with_volume(&lab, it.pid, "n2");
    does(
        &mut it,
        &[
            "s = socket.socket(socket.AF_UNIX); s.bind('socket'); s.listen()",
            "a, b = socket.socketpair(); socket.send_fds(a, [b'x'], [s.fileno()]); unpin()",
        ],
    );
    until_put_off(&lab, "is in flight");
    does(
        &mut it,
        &["passed = socket.socket(fileno=socket.recv_fds(b, 1, 1)[1][0])"],
    );
    until_plain(&mut it);
    does(
        &mut it,
        &["c = socket.socket(socket.AF_UNIX); c.connect('socket'); c.send(b'ping'); passed.settimeout(20)"],
    );
    assert_eq!(it.ask("passed.accept()[0].recv(9)"), "b'ping'");
}

#[test]
fn named_pipes_return_with_the_state_of_each_end() {
    let (lab, workshop) = (
        Lab::up("plain-pipes", &Options::default()),
        Workshop::new("plain-pipes"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = resident(&lab, &workshop);
    does(&mut it, &["pin()"]);
    move_with_volume(&lab, it.pid, "n2");
    does(
        &mut it,
        &[
            "import fcntl; end = lambda name, how: os.open(name, how | os.O_NONBLOCK); [os.mkfifo(it) for it in 'abcd']",
            "read, write = end('a', os.O_RDONLY), os.open('a', os.O_WRONLY); fcntl.fcntl(read, fcntl.F_SETPIPE_SZ, 4096)",
            "ended = end('b', os.O_RDONLY); os.close(end('b', os.O_WRONLY)); fresh = end('b', os.O_RDONLY)",
            "both = os.open('c', os.O_RDWR); gone = end('d', os.O_RDONLY); broken = end('d', os.O_WRONLY); os.close(gone)",
            "ends = [read, write, ended, fresh, both, broken]; events = select.epoll(); [events.register(it) for it in ends]",
            "look = lambda it: (fcntl.fcntl(it, fcntl.F_GETFL), fcntl.fcntl(it, fcntl.F_GETPIPE_SZ), os.fstat(it)[:3], os.readlink(f'/proc/self/fd/{it}'))",
            "state = lambda: (sorted(events.poll(0)), [look(it) for it in ends])",
        ],
    );
    let state = it.ask("state()");
    does(&mut it, &["os.write(both, b'waits'); unpin()"]);
    until_put_off(
        &lab,
        "has a named pipe there that cannot change: its queue is not empty",
    );
    assert_eq!(it.ask("os.read(both, 9)"), "b'waits'");
    until_plain(&mut it);
    assert_eq!(it.ask("state()"), state);
    does(&mut it, &["os.close(broken); os.close(ended); os.close(fresh)"]);
    for node in ["n2", "n3"] {
        if node != "n2" {
            move_with_volume(&lab, it.pid, node);
            until_plain(&mut it);
        }
        shell(&lab, node, &format!("printf outer >{DATA}/a"));
        assert_eq!(
            it.ask("os.write(write, b' own'), os.read(read, 99)"),
            "(4, b'outer own')"
        );
    }
}

#[test]
fn nobody_goes_on_waiting_at_a_named_pipe_of_the_view() {
    let (lab, workshop) = (
        Lab::up("plain-opener", &Options::default()),
        Workshop::new("plain-opener"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = resident(&lab, &workshop);
    does(&mut it, &["os.mkfifo('own'); os.mkfifo('other'); pin()"]);
    move_with_volume(&lab, it.pid, "n2");
    let (mut other, _run) = Agent::start_on(&lab, "n2", &workshop, "other");
    for (reader, name) in [(&mut it, "own"), (&mut other, "other")] {
        let read =
            format!("got = []; reads = threading.Thread(target=lambda: got.append(open('{DATA}/{name}').read()))");
        does(reader, &["import threading", &read, "reads.start()"]);
        until("it waits", || {
            reader.ask("open(f'/proc/self/task/{reads.native_id}/wchan').read() in ('wait_for_partner', 'fifo_open')")
                == "True"
        });
    }
    does(&mut it, &["unpin()"]);
    let why = format!("process {} uses the view, and has a named pipe open", other.pid);
    until_put_off(&lab, &why);
    shell(&lab, "n2", &format!("printf first >{DATA}/other"));
    assert_eq!(other.ask("reads.join() or got"), "['first']");
    until_plain(&mut it);
    shell(&lab, "n2", &format!("printf second >{DATA}/own"));
    assert_eq!(it.ask("reads.join() or got"), "['second']");
}
