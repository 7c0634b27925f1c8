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

/// Two threads keep asking for record locks, of which the holder has one through a descriptor that cannot read.
fn nobody_gets_in(it: &Apart, first: &str, journey: &[&str]) {
    let [mut holder, mut eager] = ["holder", "eager"].map(|name| it.agent(name));
    it.lab.move_process(holder.pid, first);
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
    nobody_gets_in(&Apart::new("root-eager"), "n2", &["n3", "n2"]);
}

#[test]
fn a_record_lock_stays_exclusive_in_a_volume() {
    let it = Apart::new("volume-eager");
    must(&it.lab, &["--node", "n1", "run", "--cwd", "/", "--volume", OWN, "true"]);
    nobody_gets_in(&it, "n2", &["n3", "n1", "n2"]);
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
