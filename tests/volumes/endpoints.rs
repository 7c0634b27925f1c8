//! Listeners, named pipes and inotify instances in a volume move with it, and nobody notices.

use super::plain::{KINDS, assert_plain};
use super::{DATA, agent, move_with_volume, shell};
use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::disks::Disks;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

fn resident(lab: &Lab, workshop: &Workshop) -> Agent {
    let mut it = agent(lab, "n1", workshop, &[DATA]);
    does(&mut it, &KINDS);
    does(
        &mut it,
        &[&format!(
            "import select, struct, threading; os.chdir('{DATA}'); log = open('log', 'wb', 0)"
        )],
    );
    it
}

#[test]
fn a_busy_server_moves_and_loses_no_caller() {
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
    for (round, (node, callers)) in [("n2", "n2"), ("n3", "n3"), ("n2", "n1")].into_iter().enumerate() {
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
        move_with_volume(&lab, server.pid, node);
        assert_plain(&mut server);
        let alive = client.ask("[it.is_alive() for it in callers] == [True] * 6");
        does(&mut client, &["goes_on = False; [it.join() for it in callers]"]);
        assert_eq!(alive, "True", "{node}");
        assert_eq!(
            client.ask("{it if type(it) is int else it[1] for it in answers}"),
            "{b'PING'}",
            "{node}, from {callers}"
        );
        if callers == node {
            assert_eq!(client.ask("call()"), format!("(4, b'PING', {})", server.pid));
        }
        assert_eq!(server.ask("state()"), state, "{node}");
    }
}

#[test]
fn watches_keep_their_numbers_and_report_nothing_else() {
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
        assert_plain(&mut it);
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
fn named_pipes_keep_the_state_of_each_end() {
    let (lab, workshop) = (
        Lab::up("plain-pipes", &Options::default()),
        Workshop::new("plain-pipes"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = resident(&lab, &workshop);
    does(
        &mut it,
        &[
            "import fcntl; end = lambda name, how: os.open(name, how | os.O_NONBLOCK); [os.mkfifo(it) for it in 'abcd']",
            "read, write = end('a', os.O_RDONLY), os.open('a', os.O_WRONLY); fcntl.fcntl(read, fcntl.F_SETPIPE_SZ, 4096)",
            "ended = end('b', os.O_RDONLY); os.close(end('b', os.O_WRONLY))",
            "both = os.open('c', os.O_RDWR); gone = end('d', os.O_RDONLY); broken = end('d', os.O_WRONLY); os.close(gone)",
            "ends = [read, write, ended, both, broken]; events = select.epoll(); [events.register(it) for it in ends]",
            "look = lambda it: (fcntl.fcntl(it, fcntl.F_GETFL), fcntl.fcntl(it, fcntl.F_GETPIPE_SZ), os.fstat(it)[:3], os.readlink(f'/proc/self/fd/{it}'))",
            "state = lambda: (sorted(events.poll(0)), [look(it) for it in ends])",
        ],
    );
    let state = it.ask("state()");
    does(&mut it, &["os.write(both, b'waits')"]);
    move_with_volume(&lab, it.pid, "n2");
    assert_eq!(it.ask("os.read(both, 9)"), "b'waits'");
    assert_plain(&mut it);
    assert_eq!(it.ask("state()"), state);
    does(&mut it, &["os.close(broken); os.close(ended)"]);
    for node in ["n2", "n3"] {
        if node != "n2" {
            move_with_volume(&lab, it.pid, node);
            assert_plain(&mut it);
        }
        shell(&lab, node, &format!("printf outer >{DATA}/a"));
        assert_eq!(
            it.ask("os.write(write, b' own'), os.read(read, 99)"),
            "(4, b'outer own')"
        );
    }
}
