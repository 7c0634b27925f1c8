//! Locks on files of the file root exclude the processes of all nodes, and a move keeps them.

use super::{Apart, OWN, does};
use crate::locks::{KINDS, still_holds, teach};
use crate::support::commands::must;
use crate::support::{JOURNEY, until};
use dunlin_lab::harness::request;

#[test]
fn writers_at_home_and_elsewhere_wait_while_the_holder_moves() {
    let it = Apart::new("root-locks");
    let [mut holder, mut near, mut far] = ["holder", "near", "far"].map(|name| it.agent(name));
    it.lab.move_process(far.pid, "n3");
    [&mut holder, &mut near, &mut far].into_iter().for_each(teach);
    for kind in KINDS {
        assert_eq!(holder.ask(&format!("lock('{kind}', 'EX')")), "None");
        near.ask(&format!("want('{kind}', 'EX')"));
    }
    for node in JOURNEY {
        it.lab.move_process(holder.pid, node);
        still_holds(&mut holder, &mut far, node);
        assert_eq!(near.ask("got"), "[]", "on {node}");
    }
    holder.ask("[os.close(fd) for fd in files.values()]");
    until("the writer at home has the locks", || near.ask("len(got)") == "3");

    KINDS
        .iter()
        .for_each(|kind| drop(far.ask(&format!("want('{kind}', 'EX')"))));
    it.lab.move_process(near.pid, "n2");
    still_holds(&mut near, &mut far, "after the second move");
    it.lab.kill(near.pid, 9);
    until("the writer elsewhere has the locks", || far.ask("len(got)") == "3");
}

#[test]
fn the_holder_of_a_record_lock_is_named() {
    let it = Apart::new("root-holder");
    let [mut holder, mut near, mut far] = ["holder", "near", "far"].map(|name| it.agent(name));
    it.at_home("mkdir data; truncate -s 10 pid data/pid");
    must(
        &it.lab,
        &["volumes", "add", &near.pid.to_string(), &format!("{OWN}/data")],
    );
    it.lab.move_process(far.pid, "n2");
    let ask = "import struct; ask = lambda *lock, how=fcntl.F_GETLK: \
               {struct.unpack('hhqqi4x', fcntl.fcntl(f, how, struct.pack('hhqq8x', *lock))) for f in files}";
    for agent in [&mut holder, &mut near, &mut far] {
        does(agent, &["files = [open(name) for name in ('pid', 'data/pid')]", ask]);
    }
    does(&mut holder, &["[fcntl.lockf(f, fcntl.LOCK_SH, 2, 4) for f in files]"]);
    let held = format!("{{(0, 0, 4, 2, {})}}", holder.pid);
    for node in ["n3", "n2", "n1"] {
        it.lab.move_process(holder.pid, node);
        for asker in [&mut near, &mut far] {
            assert_eq!(asker.ask("ask(fcntl.F_WRLCK, 0, 0, 0)"), held, "{node}");
            assert_eq!(
                asker.ask("ask(fcntl.F_WRLCK, 0, 0, 0, how=fcntl.F_OFD_GETLK)"),
                held,
                "{node}"
            );
            assert_eq!(asker.ask("ask(fcntl.F_WRLCK, os.SEEK_END, 0, -5)"), held, "{node}");
            assert_eq!(asker.ask("ask(fcntl.F_WRLCK, 0, 6, 0)"), "{(2, 0, 6, 0, 0)}", "{node}");
            assert_eq!(asker.ask("ask(fcntl.F_RDLCK, 0, 0, 0)"), "{(2, 0, 0, 0, 0)}", "{node}");
        }
        assert_eq!(holder.ask("ask(fcntl.F_WRLCK, 0, 0, 0)"), "{(2, 0, 0, 0, 0)}", "{node}");
    }
    // The call does not wait for a daemon that is away.
    it.lab.signal_daemon("n2", 9);
    until("the daemon has ended", || {
        !it.lab.dunlin(&["--node", "n2", "ps"]).status.success()
    });
    assert_eq!(
        far.ask("{it[:4] for it in ask(fcntl.F_WRLCK, 0, 0, 0)}"),
        "{(0, 0, 4, 2)}"
    );
    it.lab.start_daemon("n2");
}

#[derive(PartialEq)]
enum Rival {
    AtHome,
    OnN3,
}

/// Two threads keep asking for record locks, of which the holder has one through a descriptor that cannot read.
fn nobody_gets_in(it: &Apart, rival: Rival, first: &str, journey: &[&str]) {
    let [mut holder, mut eager] = ["holder", "eager"].map(|name| it.agent(name));
    it.lab.move_process(holder.pid, first);
    if rival == Rival::OnN3 {
        it.lab.move_process(eager.pid, "n3");
    }
    does(
        &mut holder,
        &["files = [open('both', 'w+'), open('only', 'w')]; [fcntl.lockf(it, fcntl.LOCK_EX) for it in files]"],
    );
    does(
        &mut eager,
        &[
            "import struct; got, libc = [], ctypes.CDLL(None)",
            "asks = lambda file, kind: libc.fcntl(file.fileno(), fcntl.F_SETLK, struct.pack('hhqqq', kind, 0, 0, 0, 0))",
            "def insist(file, kind): all(iter(lambda: asks(file, kind), 0)); got.append(file.name)",
            "threading.Thread(target=insist, args=(open('both'), fcntl.F_RDLCK)).start()",
            "threading.Thread(target=insist, args=(open('only', 'a'), fcntl.F_WRLCK)).start()",
        ],
    );
    for node in journey.repeat(3) {
        it.lab.move_process(holder.pid, node);
        assert_eq!(
            (holder.ask("1"), eager.ask("got")),
            ("1".into(), "[]".into()),
            "on {node}"
        );
    }
    does(&mut holder, &["files.clear()"]);
    until("a close has released both", || {
        eager.ask("sorted(got)") == "['both', 'only']"
    });
}

#[test]
fn a_record_lock_stays_exclusive_between_two_other_nodes() {
    nobody_gets_in(&Apart::new("root-eager"), Rival::AtHome, "n2", &["n3", "n2"]);
}

#[test]
fn a_record_lock_stays_exclusive_in_a_volume() {
    let it = Apart::new("volume-eager");
    must(&it.lab, &["--node", "n1", "run", "--cwd", "/", "--volume", OWN, "true"]);
    nobody_gets_in(&it, Rival::AtHome, "n2", &["n3", "n2"]);
}

#[test]
fn a_holder_does_not_return_to_a_waiting_reader() {
    let it = Apart::new("root-reader");
    let [mut holder, mut reader] = ["holder", "reader"].map(|name| it.agent(name));
    [&mut holder, &mut reader].into_iter().for_each(teach);
    it.lab.move_process(holder.pid, "n2");
    does(&mut holder, &["lock('process', 'EX')"]);
    does(&mut reader, &["want('process', 'SH')"]);
    let waits = "any('->' in it and f' {os.getpid()} ' in it for it in open('/proc/locks'))";
    until("the reader waits", || reader.ask(waits) == "True");
    let moved = it.lab.move_as(request(holder.pid, "n1"));
    assert!(format!("{moved:?}").contains("waits for its lock"), "{moved:?}");
    assert_eq!(reader.ask("got"), "[]");
    does(&mut holder, &["lock('process', 'UN')"]);
    it.lab.move_process(holder.pid, "n1");
    until("the reader has the lock", || reader.ask("got") == "['process']");
}

#[test]
fn another_node_gets_no_record_lock_of_a_process_that_leaves_or_returns() {
    nobody_gets_in(&Apart::new("root-guard"), Rival::OnN3, "n2", &["n1", "n2", "n1", "n3"]);
}

#[test]
fn a_process_at_home_that_keeps_opening_the_file_gets_no_record_lock() {
    let it = Apart::new("root-opener");
    let [mut holder, mut eager] = ["holder", "eager"].map(|name| it.agent(name));
    does(
        &mut holder,
        &["file = open('only', 'w'); fcntl.lockf(file, fcntl.LOCK_EX)"],
    );
    does(&mut eager, &["kept = open('only')"]);
    let moved = it.lab.move_as(request(holder.pid, "n2"));
    assert!(format!("{moved:?}").contains("could get its lock"), "{moved:?}");
    does(
        &mut eager,
        &[
            "import struct; kept.close(); got, libc = [], ctypes.CDLL(None)",
            "asks = lambda file: libc.fcntl(file.fileno(), fcntl.F_SETLK, struct.pack('hhqqq', fcntl.F_WRLCK, 0, 0, 0, 0))",
            "def insist(): all(iter(lambda: time.sleep(.0002) or asks(open('only', 'a')), 0)); got.append(1)",
            "threading.Thread(target=insist).start()",
        ],
    );
    for node in ["n2", "n1"].repeat(6) {
        it.lab.move_process(holder.pid, node);
        assert_eq!(holder.ask("1"), "1");
        assert_eq!(eager.ask("got"), "[]", "on {node}");
    }
    does(&mut holder, &["file.close()"]);
    until("the close has released it", || eager.ask("got") == "[1]");
}

#[test]
fn a_lock_that_only_a_mapping_keeps_is_refused() {
    const MAPS: &str =
        "start = libc.mmap(None, 4096, mmap.PROT_READ | mmap.PROT_EXEC, mmap.MAP_PRIVATE, file.fileno(), None)";
    let it = Apart::new("root-hidden");
    let mut holder = it.agent("holder");
    does(
        &mut holder,
        &[
            // A mapping on overlayfs keeps no lock.
            "import tempfile; named = tempfile.NamedTemporaryFile(dir=sys.argv[1]); named.truncate(1); file = open(named.name)",
            "fcntl.flock(file, fcntl.LOCK_SH); libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p",
            MAPS,
        ],
    );
    assert_eq!(it.lab.can_move(holder.pid, Some("n2")), []);
    // Another process shows an equal lock, and maps the file through a description without one.
    let mut other = holder.fork("other");
    does(
        &mut other,
        &[
            "libc.munmap(ctypes.c_void_p(start), 4096); file.close(); file = open(named.name)",
            MAPS,
            "file = open(named.name); fcntl.flock(file, fcntl.LOCK_SH)",
        ],
    );
    does(&mut holder, &["file.close()"]);
    assert_eq!(it.lab.can_move(other.pid, Some("n2")), []);
    let moved = it.lab.move_as(request(holder.pid, "n2"));
    assert!(
        format!("{moved:?}").contains("a lock whose descriptor is closed"),
        "{moved:?}"
    );
    // The kernel's help ends at 16 locks.
    does(
        &mut other,
        &["[fcntl.lockf(file, fcntl.LOCK_SH, 1, 2 * n) for n in range(20)]"],
    );
    does(&mut holder, &["libc.munmap(ctypes.c_void_p(start), 4096)"]);
    does(
        &mut holder,
        &[
            "import struct; file = open(named.name)",
            "fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack('hhqqq', fcntl.F_RDLCK, 0, 100, 1, 0))",
            MAPS,
            "file.close()",
        ],
    );
    let found = format!("{:?}", it.lab.can_move(holder.pid, Some("n2")));
    assert!(found.contains("a lock whose descriptor is closed"), "{found}");
    does(&mut holder, &["named.close()"]);

    let mut moved = it.agent("moved");
    it.at_home("truncate -s 1 data");
    it.lab.move_process(moved.pid, "n2");
    does(
        &mut moved,
        &[
            "file = open('data'); fcntl.flock(file, fcntl.LOCK_SH)",
            "libc = ctypes.CDLL(None)",
            MAPS,
        ],
    );
    assert_eq!(it.lab.can_move(moved.pid, None), []);
    does(&mut moved, &["file.close()"]);
    let refusal = format!("{:?}", it.lab.move_as(request(moved.pid, "n3")));
    assert!(refusal.contains("a lock whose descriptor is closed"), "{refusal}");
}

#[test]
fn a_mapping_keeps_the_lock_of_a_descriptor_that_is_closed_after_a_move() {
    let it = Apart::new("root-mapped-lock");
    let [mut holder, mut rival] = ["holder", "rival"].map(|name| it.agent(name));
    // A mapping on overlayfs keeps no lock.
    it.at_home("mkdir memory; mount -t tmpfs tmpfs memory; printf old >memory/file");
    does(
        &mut holder,
        &["libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p"],
    );
    let takes = "with open('memory/file') as file: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)";
    for (route, kind) in [
        (&["n2"][..], "PRIVATE"),
        (&["n3"], "SHARED"),
        (&["n2", "n1"], "PRIVATE"),
    ] {
        does(
            &mut holder,
            &[
                "file = open('memory/file', 'r+b'); fcntl.flock(file, fcntl.LOCK_EX)",
                &format!("start = ctypes.c_void_p(libc.mmap(None, 3, 3, mmap.MAP_{kind}, file.fileno(), None))"),
                &format!("ctypes.memmove(start, b'{kind}', 3)"),
            ],
        );
        route.iter().for_each(|node| _ = it.lab.move_process(holder.pid, node));
        does(&mut holder, &["file.close()"]);
        assert_eq!(holder.ask("ctypes.string_at(start, 3)"), format!("b'{}'", &kind[..3]));
        let refusal = format!("{:?}", it.lab.can_move(holder.pid, None));
        assert!(
            refusal.contains("a lock whose descriptor is closed"),
            "{route:?}: {refusal}"
        );
        assert!(rival.ask(takes).starts_with("BlockingIOError"), "{route:?}");
        does(&mut holder, &["libc.munmap(start, 3)"]);
        until("the lock has ended with the mapping", || {
            !rival.ask(takes).contains("Error")
        });
    }
}
