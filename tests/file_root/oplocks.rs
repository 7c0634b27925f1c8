//! The node of a file does not map it past its server while other nodes map it for writing.

use super::{Apart, OWN, does};
use crate::support::agent::Agent;
use crate::support::until;
use dunlin_lab::harness::request;
use std::time::Duration;

/// Long enough for a command that need not wait.
const A_WHILE: Duration = Duration::from_millis(500);
const MAPS: &str = "file = open('pages', 'r+b'); pages = mmap.mmap(file.fileno(), 0); pages[0] += 1";
const UNMAPS: &str = "pages.close(), file.close()";

/// A file of 1 MiB, and an agent on each of these nodes.
fn with_agents<const N: usize>(name: &str, nodes: [&str; N]) -> (Apart, [Agent; N]) {
    let it = Apart::new(name);
    it.at_home("truncate -s 1M pages");
    let agents = nodes.map(|node| {
        let agent = it.agent(node);
        if node != "n1" {
            it.lab.move_process(agent.pid, node);
        }
        agent
    });
    (it, agents)
}

#[track_caller]
fn waits(agent: &mut Agent) {
    agent.send(MAPS);
    assert_eq!(agent.answer_within(A_WHILE), None);
}

#[test]
fn a_program_at_home_takes_turns_with_those_that_have_mapped_its_file_first() {
    let (it, [mut home, mut away, mut third]) = with_agents("root-oplocks", ["n1", "n2", "n3"]);
    does(&mut home, &[MAPS]);
    waits(&mut away);
    // A reader and a plain writer are not held up.
    assert_eq!(it.at_home(": >>pages; wc -c <pages"), "1048576\n");
    does(&mut home, &["pages[0] += 1", UNMAPS]);
    assert!(!away.answer().contains("Error"));

    does(&mut home, &[MAPS]);
    does(&mut third, &[MAPS]);
    for _ in 0..3 {
        [&mut home, &mut away, &mut third]
            .into_iter()
            .for_each(|it| does(it, &["pages[0] += 1"]));
    }
    assert_eq!(home.ask("pages[0], os.get_inheritable(file.fileno())"), "(14, False)");
    let refused = it.lab.dunlin(&["move", &home.pid.to_string(), "n2"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("while another node had it mapped"), "{said}");
    does(&mut home, &[UNMAPS]);
    it.lab.move_process(home.pid, "n2");
}

#[test]
fn a_mapping_reaches_what_another_node_has_added() {
    let (it, [mut mapper, mut writer]) = with_agents("root-oplocks-size", ["n2", "n3"]);
    does(&mut mapper, &[MAPS]);
    does(&mut writer, &["fd = os.open('pages', os.O_WRONLY)"]);
    for grow in [
        "os.ftruncate(fd, 1 << 20)",
        "os.posix_fallocate(fd, 0, 1 << 20)",
        "os.pwrite(fd, b'\\0', (1 << 20) - 1)",
    ] {
        does(&mut mapper, &["os.ftruncate(file.fileno(), 1)"]);
        does(&mut writer, &[grow]);
        does(&mut mapper, &["pages[-1] += ord('x'); pages.flush()"]);
        assert_eq!(it.at_home("tail -c 1 pages"), "x", "{grow}");
    }
}

#[test]
fn a_mapping_and_the_calls_of_the_files_node_see_each_other() {
    let (it, [mut home, mut away, mut reader]) = with_agents("root-oplocks-native", ["n1", "n2", "n3"]);
    does(&mut away, &[MAPS, "pages[:2] = b'ab'"]);
    assert_eq!(it.at_home("head -c 2 pages"), "ab");
    // The stored page does not come back over the write.
    does(&mut away, &["pages[:2] = b'cd'"]);
    does(&mut home, &["fd = os.open('pages', os.O_WRONLY); os.write(fd, b'e')"]);
    until("the mapping has the write", || away.ask("pages[:2]") == "b'ed'");

    // No open(2) tells of these writes, and the mapping's node calls no fstat(2).
    let maps = "pages = mmap.mmap(os.open('pages', 0), 0, prot=mmap.PROT_READ)";
    does(&mut away, &[UNMAPS]);
    does(&mut reader, &[maps, "pages[0]"]);
    for byte in ["b'1'", "b'2'"] {
        does(&mut home, &[&format!("os.pwrite(fd, {byte}, 0)")]);
        until("the mapping has the write", || reader.ask("pages[:1]") == byte);
    }
    // A call gets EFAULT in place of SIGBUS.
    let reaches = "ctypes.CDLL(None).write(os.pipe()[1], ctypes.c_void_p(start + (2 << 20) - 1), 1)";
    does(
        &mut reader,
        &[
            "libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p",
            "start = libc.mmap(None, 2 << 20, mmap.PROT_READ, mmap.MAP_SHARED, os.open('pages', 0), None)",
            "pages[0]",
        ],
    );
    assert_eq!(reader.ask(reaches), "-1");
    does(&mut home, &["os.ftruncate(fd, 2 << 20)"]);
    until("the mapping has the new part", || reader.ask(reaches) == "1");
}

#[test]
fn a_node_keeps_its_pages_over_its_own_writes() {
    let (_it, [mut away]) = with_agents("root-oplocks-own", ["n2"]);
    // cachestat(2).
    let cached = "ctypes.CDLL(None).syscall(451, file.fileno(), bytes(16), out := (ctypes.c_long * 5)(), 0), out[0]";
    does(&mut away, &[MAPS, "len(pages[:])"]);
    for _ in 0..20 {
        does(&mut away, &["pages[0] += 1; pages.flush()"]);
        assert_eq!(away.ask(cached), "(0, 256)");
    }
}

#[test]
fn a_process_that_could_map_a_file_does_not_return_while_another_maps_it() {
    let (it, [mut opener]) = with_agents("root-oplocks-return", ["n2"]);
    let mut mapper = opener.fork("mapper");
    does(&mut opener, &["file = open('pages', 'r+b')"]);
    does(&mut mapper, &[MAPS]);
    for node in ["n3", "n2"] {
        let refused = format!("{:?}", it.lab.move_as(request(opener.pid, "n1")));
        assert!(refused.contains("uses the mapped file too"), "{refused}");
        it.lab.move_process(opener.pid, node);
    }
    // A mapping of its own that has ended is no obstacle.
    does(&mut mapper, &[UNMAPS]);
    does(&mut opener, &[MAPS, "pages.close()"]);
    it.lab.move_process(opener.pid, "n1");
    does(&mut opener, &[MAPS]);
    assert_eq!(opener.ask("pages[0]"), "3");
}

#[test]
fn sendfile_follows_the_writes_of_other_nodes() {
    let (_it, [mut home, mut away]) = with_agents("root-sendfile", ["n1", "n2"]);
    does(&mut home, &["fd = os.open('pages', os.O_WRONLY)"]);
    does(&mut away, &["fd = os.open('pages', 0); pipe = os.pipe()"]);
    for byte in ["b'1'", "b'2'", "b'3'"] {
        does(&mut home, &[&format!("os.pwrite(fd, {byte}, 0)")]);
        until("it sends the new byte", || {
            away.ask("os.read(pipe[0], os.sendfile(pipe[1], fd, 0, 1))") == byte
        });
    }
}

#[test]
fn a_wait_ends_with_its_process_and_an_oplock_with_its_node() {
    const SIGKILL: i32 = 9;
    let (it, [mut home, mut first, mut second]) = with_agents("root-oplocks-end", ["n1", "n2", "n3"]);
    does(&mut home, &[MAPS]);
    waits(&mut second);
    it.lab.kill(second.pid, SIGKILL);
    it.lab
        .until("it has ended", |rows| rows.iter().all(|row| row.pid != second.pid));
    does(&mut home, &[UNMAPS]);
    does(&mut first, &[MAPS, "pages.flush()"]);
    assert!(it.lab.dunlin(&["lab", "off", "n2"]).status.success());
    home.send(MAPS);
    assert!(!home.answer().contains("Error"));
    assert_eq!(home.ask("pages[0]"), "3");
}

#[test]
fn a_file_that_is_only_read_ahead_or_mapped_privately_needs_no_oplock() {
    let (_it, [mut home, mut away]) = with_agents("root-oplocks-none", ["n1", "n2"]);
    does(&mut home, &[MAPS]);
    does(
        &mut away,
        &["fd = os.open('pages', os.O_RDWR); os.posix_fadvise(fd, 0, 4096, os.POSIX_FADV_WILLNEED)"],
    );
    assert_eq!(away.ask("mmap.mmap(fd, 0, mmap.MAP_PRIVATE)[0]"), "1");
    does(&mut home, &[UNMAPS, MAPS]);
}

#[test]
fn a_lock_table_is_not_locked_by_a_node_that_cannot_map_it() {
    const LOCKS: &str = "fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)";
    let (_it, [mut home, mut away]) = with_agents("root-oplocks-lock", ["n1", "n2"]);
    for (name, is_table) in [("base-shm", true), ("lock.mdb", true), ("base", false)] {
        let opens = format!("import fcntl; file = open('{name}', 'w+b')");
        does(&mut home, &[&opens]);
        does(&mut away, &[&opens]);
        away.send(LOCKS);
        if is_table {
            assert_eq!(away.answer_within(A_WHILE), None, "{name}");
            does(&mut home, &[LOCKS, "file.close()"]);
        }
        assert!(!away.answer().contains("Error"), "{name}");
        does(&mut away, &["file.close()"]);
    }
}

#[test]
fn sqlite_in_wal_mode_loses_no_commit_of_three_nodes() {
    const COUNTS: &str = "import sqlite3, time
for _ in range(40):
    base = sqlite3.connect('base', timeout=60, isolation_level=None)
    base.execute('update counter set n = n + 1')
    time.sleep(0.005)
    base.close()
    time.sleep(0.02)";
    let it = Apart::new("root-oplocks-wal");
    it.at_home("sqlite3 base 'pragma journal_mode=wal; create table counter as select 0 as n'");
    let count = |node| {
        let words = [
            "--node", "n1", "run", "--on", node, "--cwd", OWN, "--", "python3", "-c", COUNTS,
        ];
        let output = it.lab.dunlin(&words);
        assert!(output.status.success(), "{node}: {output:?}");
    };
    std::thread::scope(|scope| {
        for node in ["n1", "n2", "n3"] {
            scope.spawn(move || count(node));
        }
    });
    assert_eq!(
        it.at_home("sqlite3 base 'pragma integrity_check; select n from counter'"),
        "ok\n120\n"
    );
}

/// The agent at home opens the file after the other has left, and both keep it. A socket connects them.
fn beside_a_mapping(name: &str, flags: &str) -> (Apart, Agent, Agent) {
    let (it, [mut home]) = with_agents(name, ["n1"]);
    does(&mut home, &["a, b = socket.socketpair()"]);
    let mut away = home.fork("away");
    it.lab.move_process(away.pid, "n2");
    does(&mut home, &[&format!("fd = os.open('pages', os.{flags})")]);
    does(&mut away, &[MAPS]);
    (it, home, away)
}

#[test]
fn the_writeback_of_a_mapping_keeps_the_writes_of_the_files_node() {
    let (it, mut home, mut away) = beside_a_mapping("root-twins", "O_WRONLY");
    for (stored, written, both) in [("a", "b", "ab"), ("c", "d", "cd")] {
        does(&mut away, &[&format!("pages[0] = ord('{stored}')")]);
        does(&mut home, &[&format!("os.pwrite(fd, b'{written}', 1)")]);
        until("the mapping has both", || {
            away.ask("pages[:2].decode()") == format!("'{both}'")
        });
        assert_eq!(it.at_home("head -c 2 pages"), both);
    }
}

#[test]
fn a_reader_on_the_files_node_sees_the_stores_that_it_is_told_of() {
    let (_it, mut home, mut away) = beside_a_mapping("root-stores-told", "O_RDONLY");
    does(&mut home, &["pages = mmap.mmap(fd, 0, prot=mmap.PROT_READ)"]);
    for byte in ["7", "8"] {
        does(&mut away, &[&format!("pages[0] = {byte}; b.send(b'.')")]);
        assert_eq!(home.ask("a.recv(1) and pages[0]"), byte);
    }
}

#[test]
fn a_read_on_the_files_node_brings_the_stores_back() {
    let (_it, mut home, mut away) = beside_a_mapping("root-stores-read", "O_RDONLY");
    // The kernel's own writeback would bring far fewer.
    let mut stores = 1;
    until("it has seen many stores", || {
        if home.ask("os.pread(fd, 1, 0)[0]") == stores.to_string() {
            does(&mut away, &["pages[0] += 1"]);
            stores += 1;
        }
        stores > 20
    });
}

#[test]
fn a_descriptor_that_is_passed_to_the_files_node_takes_turns() {
    let (it, [mut home]) = with_agents("root-oplocks-passed", ["n1"]);
    does(&mut home, &["a, b = socket.socketpair()"]);
    let mut away = home.fork("away");
    it.lab.move_process(away.pid, "n2");
    does(&mut away, &[MAPS, "socket.send_fds(b, [b'.'], [file.fileno()])"]);
    does(
        &mut home,
        &["fd, = socket.recv_fds(a, 1, 1)[1]; pages = mmap.mmap(fd, 0)"],
    );
    for _ in 0..3 {
        does(&mut home, &["pages[0] += 1"]);
        does(&mut away, &["pages[0] += 1"]);
    }
    assert_eq!([home.ask("pages[0]"), away.ask("pages[0]")], ["7", "7"]);
}

#[test]
fn a_mapping_waits_for_a_descriptor_in_flight_to_the_files_node() {
    let (it, [mut home]) = with_agents("root-oplocks-flight", ["n1"]);
    does(&mut home, &["import select; a, b = socket.socketpair()"]);
    let mut away = home.fork("away");
    it.lab.move_process(away.pid, "n2");
    does(
        &mut away,
        &["sent = open('pages', 'r+b'); socket.send_fds(b, [b'.'], [sent.fileno()])"],
    );
    does(&mut home, &["select.select([a], [], [])"]);
    waits(&mut away);
    does(&mut home, &["os.close(socket.recv_fds(a, 1, 1)[1][0])"]);
    assert!(!away.answer().contains("Error"));
}

#[test]
fn each_read_on_the_files_node_has_the_last_store_if_the_file_was_opened_after_the_mapping() {
    let (_it, [mut home, mut away]) = with_agents("root-stores-held", ["n1", "n2"]);
    does(&mut away, &[MAPS]);
    does(&mut home, &["fd = os.open('pages', 0)"]);
    for byte in 2..20 {
        does(&mut away, &["pages[0] += 1"]);
        assert_eq!(home.ask("os.pread(fd, 1, 0)[0]"), byte.to_string());
    }
}
