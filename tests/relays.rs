//! Processes that leave others which share their pipes and sockets.

mod loopback;
mod messages;
mod terminals;

use crate::support::Workshop;
use crate::support::agent::{Agent, STICK};
use crate::support::commands::{must, rows, shut_down};
use dunlin_lab::{Lab, Options};
use dunlin_sys::procfs::ProcDir;
use std::time::{Duration, Instant};

const SIGKILL: i32 = 9;

/// A program that has run `setup`, and its child.
fn pair(name: &str, setup: &str) -> (Lab, Workshop, Agent, Agent) {
    pair_in(&Options::default(), name, setup)
}

fn pair_in(options: &Options, name: &str, setup: &str) -> (Lab, Workshop, Agent, Agent) {
    let (lab, workshop) = (Lab::up(name, options), Workshop::new(name));
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    let imports = "sys.dont_write_bytecode = True; import select, traffic as t";
    assert_eq!(parent.ask(&format!("{imports}; {setup}")), "done");
    // The streams of the run would have relays, too.
    parent.ask("[os.dup2(os.open(os.devnull, os.O_RDWR), fd) for fd in (0, 1, 2)]");
    let child = parent.fork("child");
    (lab, workshop, parent, child)
}

#[track_caller]
fn advances(agent: &mut Agent) {
    assert_eq!(agent.ask("t.advances()"), "True");
}

/// Checks that each side has read all that the other one has written.
#[track_caller]
fn agree(one: &mut Agent, other: &mut Agent, streams: usize) {
    one.send("sorted(t.finish(), key=str)");
    let totals = other.ask("sorted(t.finish(), key=str)");
    assert_eq!(one.answer(), totals);
    let numbers = totals.trim_matches(['[', ']']).split(", ").flat_map(str::parse::<u64>);
    assert_eq!(numbers.count(), streams, "{totals}");
}

/// Waits until the daemons have no buffers of relays.
fn until_no_relay(lab: &Lab) {
    let has_one = |node: &&str| {
        let fds = std::fs::read_dir(format!("/proc/{}/fd", lab.daemon(node).unwrap().pid)).unwrap();
        let mut links = fds.flatten().flat_map(|fd| std::fs::read_link(fd.path()));
        links.any(|link| link.to_string_lossy().contains("memfd:dunlin-relay"))
    };
    lab.until("the end of all relays", |_| !["n1", "n2", "n3"].iter().any(has_one));
}

/// Moves each of two processes away, onwards and back.
fn travel(lab: &Lab, agents: [&mut Agent; 2]) {
    for (who, to) in [
        (1, "n2"),
        (1, "n3"),
        (1, "n1"),
        (0, "n2"),
        (1, "n3"),
        (0, "n3"),
        (0, "n1"),
        (1, "n1"),
    ] {
        lab.move_process(agents[who].pid, to);
        advances(agents[0]);
        advances(agents[1]);
    }
    until_no_relay(lab);
    lab.move_verified(agents[1].pid, "n2");
}

/// Has an agent send and receive through the socket `own`. It closes `other`.
fn converse(agent: &mut Agent, own: &str, other: &str) {
    let produce = format!("t.start(t.produce, {own}.fileno(), lambda _: {own}.shutdown(socket.SHUT_WR))");
    let command = format!("{other}.close(); {produce}; t.start(t.consume, {own}.fileno())");
    assert_eq!(agent.ask(&command), "done");
}

#[test]
fn a_pipe_keeps_its_bytes_wherever_its_ends_move() {
    let (lab, _workshop, mut parent, mut child) = pair("relay-pipe", "r, w = os.pipe()");
    parent.ask("os.close(r); t.start(t.produce, w)");
    child.ask("os.close(w); t.start(t.consume, r)");
    let verdict = lab.dunlin(&["can-move", &child.pid.to_string(), "n2"]);
    let verdict = String::from_utf8_lossy(&verdict.stdout);
    assert!(verdict.contains("pipes are relayed"), "{verdict}");
    travel(&lab, [&mut parent, &mut child]);
    agree(&mut parent, &mut child, 1);
    until_no_relay(&lab);
}

#[test]
fn a_socket_pair_keeps_its_bytes_wherever_its_ends_move() {
    let (lab, _workshop, mut parent, mut child) = pair("relay-pair", "a, b = socket.socketpair()");
    converse(&mut parent, "a", "b");
    converse(&mut child, "b", "a");
    travel(&lab, [&mut parent, &mut child]);
    agree(&mut parent, &mut child, 2);
    until_no_relay(&lab);
}

#[test]
fn no_byte_is_lost_or_doubled_when_daemons_are_killed() {
    let setup = "a, b = socket.socketpair(); r, w = os.pipe(); back, forth = os.pipe()";
    let (lab, _workshop, mut parent, mut child) = pair("relay-kills", setup);
    converse(&mut parent, "a", "b");
    converse(&mut child, "b", "a");
    // The parent keeps `r`, so the child reads that pipe on demand.
    parent.ask("os.close(forth); t.start(t.produce, w); t.start(t.consume, back)");
    child.ask("os.close(w); t.start(t.produce, forth); t.start(t.consume, r)");
    lab.move_process(child.pid, "n2");
    // Wrong bytes from the move must not be blamed on a kill.
    advances(&mut child);
    advances(&mut parent);
    for (round, node) in (0..10).zip(["n1", "n2"].into_iter().cycle()) {
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon_with_fuse(node, 300 + 7 * round);
        lab.daemon(node).inspect(|daemon| daemon.until_ended());
        lab.start_daemon(node);
        advances(&mut child);
    }
    agree(&mut parent, &mut child, 4);
}

/// A parent, and its child on n2. They send as fast as they can, through two pipes and a socket pair.
fn fast_pair(options: &Options, name: &str) -> (Lab, Workshop, Agent, Agent) {
    let setup = "a, b = socket.socketpair(); r, w = os.pipe(); back, forth = os.pipe(); import fcntl; \
                 t.PAUSE = 0; t.WRITES = t.READS = [100, 65536, 65536, 100000]";
    let (lab, workshop, mut parent, mut child) = pair_in(options, name, setup);
    lab.move_process(child.pid, "n2");
    converse(&mut parent, "a", "b");
    converse(&mut child, "b", "a");
    parent.ask("os.close(r); os.close(forth); t.start(t.produce, w); t.start(t.consume, back)");
    child.ask("os.close(w); os.close(back); t.start(t.produce, forth); t.start(t.consume, r)");
    (lab, workshop, parent, child)
}

#[test]
fn fast_relays_get_larger_pipes_and_keep_their_bytes() {
    let (lab, _workshop, mut parent, mut child) = fast_pair(&Options::default(), "relay-fast");
    for (killed, to) in [("n1", "n3"), ("n3", "n1")] {
        child.ask("while any(fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ) == 65536 for fd in (r, forth)): time.sleep(0.01)");
        lab.signal_daemon(killed, SIGKILL);
        lab.start_daemon(killed);
        assert_eq!(child.ask("t.advances(200)"), "True");
        lab.move_process(child.pid, to);
    }
    agree(&mut parent, &mut child, 4);
}

#[test]
fn the_threads_of_idle_relays_sleep() {
    let (lab, _workshop, mut parent, mut child) = pair("relay-idle", "r, w = os.pipe()");
    lab.move_process(child.pid, "n2");
    let sleeps = |node: &str, name: &str| -> u64 {
        let pid = lab.daemon(node).unwrap().pid;
        let threads = ProcDir::process(pid)
            .threads()
            .unwrap()
            .into_iter()
            .map(|tid| ProcDir::thread(pid, tid));
        let named = threads.filter(|thread| thread.text("comm").is_ok_and(|comm| comm.trim() == name));
        named.map(|thread| thread.status().unwrap().switches[0]).sum()
    };
    let relays = || [sleeps("n1", "export"), sleeps("n2", "proxy")];
    // A census is due once a second.
    let (mut last, mut since) = (relays(), Instant::now());
    crate::support::until("two censuses wake no relay", || {
        let now = relays();
        if now != last {
            (last, since) = (now, Instant::now());
        }
        !now.contains(&0) && since.elapsed() > Duration::from_secs(2)
    });
    child.ask("os.write(w, b'x')");
    assert_eq!(parent.ask("os.read(r, 1)"), "b'x'");
}

#[test]
fn a_lock_in_shared_memory_orders_readers_and_writers_on_all_nodes() {
    let (lab, _workshop, mut parent, child) = pair("relay-order", "q = t.Queue()");
    let mut readers = [child, parent.fork("reader")];
    let mut writers = [parent.fork("one"), parent.fork("two"), parent];
    readers.iter_mut().for_each(|agent| drop(agent.ask("q.start_reader()")));
    writers.iter_mut().for_each(|agent| drop(agent.ask("q.start_writer()")));
    let (reader, one, two) = (readers[0].pid, writers[0].pid, writers[1].pid);
    for (pid, to) in [(one, "n2"), (reader, "n3"), (two, "n2"), (one, "n3"), (reader, "n2")] {
        lab.move_process(pid, to);
        readers.iter_mut().chain(&mut writers).for_each(advances);
    }
    for writer in &mut writers {
        assert_eq!(writer.ask("t.finish()"), "['closed']");
    }
    for reader in &mut readers {
        assert_eq!(reader.ask("t.finish()"), "['exact']");
    }
}

#[test]
fn one_of_several_readers_gets_only_what_it_waits_for() {
    let (lab, _workshop, mut parent, mut child) = pair("relay-demand", "r, w = os.pipe(); os.write(w, b'abcdefgh')");
    lab.move_process(child.pid, "n2");
    assert_eq!(child.ask("os.read(r, 2)"), "b'ab'");
    assert_eq!(parent.ask("os.read(r, 1)"), "b'c'");
    assert_eq!(child.ask("select.select([r], [], []) and os.read(r, 1)"), "b'd'");
    child.ask("p = select.poll(); p.register(r, select.POLLIN)");
    assert_eq!(child.ask("p.poll() and os.read(r, 1)"), "b'e'");
    assert_eq!(parent.ask("os.read(r, 1)"), "b'f'");
    child.ask("os.set_blocking(r, False); e = select.epoll(); e.register(r, select.EPOLLIN)");
    assert_eq!(child.ask("e.poll() and os.read(r, 9)"), "b'gh'");
}

#[test]
fn a_close_and_the_death_of_a_node_end_a_pipe() {
    const BROKEN: &str = "BrokenPipeError: [Errno 32] Broken pipe";
    let write = |fd: &str| format!("while True: os.write({fd}, bytes(4096))");
    let setup = "up, down, spare = os.pipe(), os.pipe(), os.pipe()";
    let (lab, _workshop, mut parent, mut child) = pair("relay-death", setup);
    parent.ask("[os.close(fd) for fd in (up[1], down[0], spare[1])]");
    child.ask("[os.close(fd) for fd in (up[0], down[1], spare[0])]");
    lab.move_process(child.pid, "n2");
    parent.ask("os.close(spare[0])");
    assert_eq!(child.ask(&write("spare[1]")), BROKEN);
    // The node that dies has proxies of the parent's pipes, and the originals of the grandchild's.
    child.ask("own = os.pipe()");
    let mut grandchild = child.fork("grandchild");
    let obstacles = format!("{:?}", lab.can_move(grandchild.pid, None));
    assert!(obstacles.contains("may read it too"), "{obstacles}");
    grandchild.ask("[os.close(fd) for fd in (up[1], down[0])]");
    lab.move_process(grandchild.pid, "n3");
    let output = lab.dunlin(&["lab", "off", "n2"]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(parent.ask("os.read(up[0], 1)"), "b''");
    assert_eq!(parent.ask(&write("down[1]")), BROKEN);
    assert_eq!(grandchild.ask("os.read(own[0], 1)"), "b''");
    assert_eq!(grandchild.ask(&write("own[1]")), BROKEN);
}

#[test]
fn a_drain_keeps_a_pipe_on_one_node() {
    let (lab, _workshop, mut parent, mut child) = pair("relay-drain", "r, w = os.pipe()");
    let output = lab.dunlin(&["drain", "n1"]);
    assert!(output.status.success(), "{output:?}");
    until_no_relay(&lab);
    parent.ask("os.write(w, b'x')");
    assert_eq!(child.ask("os.read(r, 1)"), "b'x'");
}

#[test]
fn a_drain_or_a_shutdown_gives_relays_another_origin() {
    for (name, parent_leaves, is_shutdown) in [
        ("relay-one-left", false, false),
        ("relay-all-left", true, false),
        ("relay-shutdown", true, true),
    ] {
        let setup = "a, b = socket.socketpair(); r, w = os.pipe()";
        let (lab, _workshop, mut parent, mut child) = pair(name, setup);
        converse(&mut parent, "a", "b");
        converse(&mut child, "b", "a");
        parent.ask("os.close(r); t.start(t.produce, w)");
        child.ask("os.close(w); t.start(t.consume, r)");
        let mut placed = vec![(child.pid, "n3")];
        placed.extend(parent_leaves.then_some((parent.pid, "n2")));
        for (pid, node) in &placed {
            lab.move_process(*pid, node);
        }
        if is_shutdown {
            shut_down(&lab, "n1");
        } else {
            must(&lab, &["drain", "n1"]);
            must(&lab, &["lab", "off", "n1"]);
        }
        let listed = rows(&lab, &["--node", "n2", "ps"]);
        for (pid, node) in placed {
            assert!(
                listed.iter().any(|row| row["pid"] == pid.0 && row["node"] == node),
                "{listed:?}"
            );
        }
        advances(&mut parent);
        advances(&mut child);
        agree(&mut parent, &mut child, 3);
    }
}

#[test]
fn a_drain_sends_a_process_back_whose_family_cannot_leave() {
    let (lab, _workshop, mut parent, mut child) = pair("relay-stuck", "r, w = os.pipe()");
    parent.ask(STICK);
    lab.move_process(child.pid, "n3");
    let drained = lab.dunlin(&["drain", "n1"]);
    let said = String::from_utf8_lossy(&drained.stderr);
    assert_eq!(drained.status.code(), Some(4), "{said}");
    assert!(said.contains("netlink") && said.contains("runs on n3 again"), "{said}");
    assert_eq!(lab.process(child.pid).unwrap().node, "n3");
    assert!(format!("{:?}", lab.can_move(child.pid, Some("n1"))).contains("it is drained"));
    parent.ask("os.write(w, b'x')");
    assert_eq!(child.ask("os.read(r, 1)"), "b'x'");
}

#[test]
fn relayed_bytes_do_not_seem_to_come_from_root() {
    let (lab, _workshop, mut parent, mut child) = pair("relay-sender", "a, b = socket.socketpair()");
    parent.ask("a.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)");
    child.ask("a.close()");
    lab.move_process(child.pid, "n2");
    child.ask("b.send(b'x')");
    let sender = parent.ask("t.struct.unpack('iii', a.recvmsg(1, 64)[1][0][2])");
    assert_eq!(sender, "(0, -2, -2)");
}

#[test]
fn what_cannot_be_relayed_is_refused_by_name() {
    let setup = "d = socket.socketpair(); d[0].setsockopt(1, 42, 0); p = os.pipe2(os.O_DIRECT); s = socket.create_server(('', 9000))";
    let (lab, _workshop, _parent, child) = pair("relay-refused", setup);
    let obstacles = format!("{:?}", lab.can_move(child.pid, None));
    for words in ["SO_PEEK_OFF", "O_DIRECT", "waits for its connections"] {
        assert!(obstacles.contains(words), "{obstacles}");
    }
}

#[test]
fn a_user_who_moves_the_pipes_of_another_does_not_use_up_the_relays_of_that() {
    let setup = "pipes = [os.pipe() for _ in range(257)]; \
        keep = lambda some: any(os.close(fd) for it in pipes for fd in it[:1 if it in some else 2])";
    let (lab, workshop, mut parent, mut guest) = pair("relay-limits", setup);
    let mut own = parent.fork("own");
    assert_eq!([guest.ask("keep(pipes[1:])"), own.ask("keep(pipes[:1])")], ["False"; 2]);
    let answers = workshop.path("child.answers");
    assert_eq!(
        guest.ask(&format!("os.chmod({answers:?}, 0o666); os.chdir('/'); os.setuid(1234)")),
        "done"
    );
    for pid in [guest.pid, own.pid] {
        lab.move_process(pid, "n2");
    }
    own.ask("os.write(pipes[0][1], b'own')");
    assert_eq!(parent.ask("os.read(pipes[0][0], 9)"), "b'own'");
}

#[test]
fn a_full_pipe_that_a_move_has_enlarged_gets_its_capacity_back() {
    let (lab, _workshop, mut parent, mut child) = pair("relay-capacity", "import fcntl, itertools; r, w = os.pipe()");
    let capacity = "fcntl.fcntl(r, fcntl.F_GETPIPE_SZ)";
    // A capacity of the program's own is not widened for speed.
    parent.ask("fcntl.fcntl(r, fcntl.F_SETPIPE_SZ, 32768); os.close(w); got = itertools.count()");
    child.ask("os.close(r)");
    child.send("for n in itertools.count(): os.write(w, b'%4095d\\n' % n)");
    let read = "all(int(os.read(r, 4096)) == next(got) for _ in range(300))";
    lab.move_process(child.pid, "n2");
    for node in ["n3", "n2", "n3"] {
        assert_eq!(parent.ask(read), "True");
        assert_eq!(parent.ask(capacity), "32768", "before the move to {node}");
        lab.move_process(child.pid, node);
        assert_ne!(parent.ask(capacity), "32768", "the move had no output to flush");
    }
}
