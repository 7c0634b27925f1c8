//! The only node that writes a file caches it, until a second writer comes.

use super::caches::{A_WHILE, signal, warm_without, with_memory};
use super::{Apart, does};
use crate::support::agent::Agent;
use crate::support::until;
use rustix::process::Signal;

const READ: &str = "[os.pread(fd, 9, 0) for _ in range(40)][0]";

fn writer_on_n2(it: &Apart, name: &str) -> Agent {
    let mut agent = it.agent("writer");
    let opens = format!("name = '{name}'; fd = os.open(name, os.O_RDWR | os.O_CREAT); os.write(fd, b'old')");
    does(&mut agent, &[&opens, "fcntl.lockf(fd, fcntl.LOCK_SH)"]);
    it.lab.move_process(agent.pid, "n2");
    agent
}

#[test]
fn a_sole_writer_reads_without_its_node_and_sees_its_own_changes() {
    let it = with_memory("sole-own");
    let mut writer = writer_on_n2(&it, "memory/file");
    until("the blocks outlast a write", || {
        warm_without(&it, "n1", &mut writer, READ);
        does(&mut writer, &["os.pwrite(fd, b'd', 2); fcntl.lockf(fd, fcntl.LOCK_SH)"]);
        signal(&it, "n1", Signal::STOP);
        writer.send(READ);
        let early = writer.answer_within(A_WHILE);
        signal(&it, "n1", Signal::CONT);
        assert_eq!(writer.answer(), "b'old'");
        early.is_some()
    });
    for (change, after) in [
        ("os.pwrite(fd, b'new', 1)", "onew"),
        (
            "log = os.open(name, os.O_WRONLY | os.O_APPEND); os.write(log, b'er')",
            "onewer",
        ),
        ("os.truncate(name, 2)", "on"),
        ("os.posix_fallocate(fd, 0, 3)", "on\0"),
        ("pages = mmap.mmap(fd, 3); pages[:] = b'map'", "map"),
    ] {
        warm_without(&it, "n1", &mut writer, READ);
        does(&mut writer, &[change]);
        assert_eq!(writer.ask(READ), format!("b'{}'", after.as_bytes().escape_ascii()));
        assert_eq!(it.at_home("cat memory/file"), after);
    }
}

#[test]
fn a_second_writer_waits_for_the_first_to_drop_its_cache() {
    let it = Apart::new("sole-second");
    let (mut writer, [mut near, mut third]) = (writer_on_n2(&it, "file"), ["near", "third"].map(|name| it.agent(name)));
    it.lab.move_process(third.pid, "n3");
    for second in [&mut third, &mut near] {
        warm_without(&it, "n1", &mut writer, READ);
        signal(&it, "n2", Signal::STOP);
        second.send("fd = os.open('file', os.O_WRONLY | os.O_NONBLOCK)");
        let early = second.answer_within(A_WHILE);
        signal(&it, "n2", Signal::CONT);
        assert_eq!((early, second.answer()), (None, "done".into()));
        does(second, &["os.write(fd, b'%03d' % (os.getpid() % 1000)); os.close(fd)"]);
        assert_eq!(writer.ask(READ), format!("b'{:03}'", second.pid.0 % 1000));
    }

    // truncate(2) opens nothing. A lock orders the nodes.
    warm_without(&it, "n1", &mut writer, READ);
    does(&mut writer, &["os.pwrite(fd, b'own', 0)"]);
    does(&mut near, &["os.truncate('file', 2)"]);
    does(&mut writer, &["fcntl.lockf(fd, fcntl.LOCK_SH)"]);
    assert_eq!(writer.ask(READ), "b'ow'");
}

#[test]
fn no_writer_caches_beside_a_mapping_at_home() {
    let it = Apart::new("sole-mapped");
    let mut writer = writer_on_n2(&it, "file");
    warm_without(&it, "n1", &mut writer, READ);
    // The description returns without an open(2), and a store causes no event.
    let mut child = writer.fork("child");
    it.lab.move_process(child.pid, "n1");
    does(&mut child, &["pages = mmap.mmap(fd, 3)"]);
    for count in 100..130 {
        does(&mut child, &[&format!("time.sleep(0.1); pages[:] = b'{count}'")]);
        assert_eq!(writer.ask(READ), format!("b'{count}'"));
    }
}
