//! A holder that /proc does not show counts like any other. Here it is a descriptor in flight.

use super::{Apart, does};
use crate::support::agent::Agent;
use dunlin_lab::harness::request;
use std::time::Duration;

const HIDES: &str = "pair = socket.socketpair(); socket.send_fds(pair[0], [b'x'], [fd]); os.close(fd)";
const TAKES_BACK: &str = "[fd] = socket.recv_fds(pair[1], 1, 1)[1]; del pair";

#[track_caller]
fn is_refused(it: &Apart, agent: &Agent, why: &str) {
    let moved = it.lab.move_as(request(agent.pid, "n2"));
    assert!(format!("{moved:?}").contains(why), "{moved:?}");
}

#[test]
fn a_hidden_reader_of_a_pipe_gets_no_byte_twice() {
    let it = Apart::new("hidden-reader");
    let mut staying = it.agent("staying");
    does(&mut staying, &["fd, writer = os.pipe()"]);
    let mut moving = staying.fork("moving");
    does(&mut staying, &["os.close(writer)", HIDES]);
    is_refused(&it, &moving, "a holder that does not move along");

    // A writer that stays makes it a relay.
    does(
        &mut staying,
        &[
            TAKES_BACK,
            "writer = os.open(f'/proc/self/fd/{fd}', os.O_WRONLY)",
            HIDES,
        ],
    );
    it.lab.move_process(moving.pid, "n2");
    does(&mut staying, &["os.write(writer, b'abc')"]);
    assert_eq!(moving.ask("os.read(fd, 1)"), "b'a'");
    does(&mut staying, &[TAKES_BACK]);
    assert_eq!(staying.ask("os.read(fd, 1)"), "b'b'");
    assert_eq!(moving.ask("os.read(fd, 1)"), "b'c'");
}

#[test]
fn a_hidden_writer_of_a_file_gets_no_lock_and_no_page_of_another_node() {
    const OPENS: &str = "fd = os.open('memory/file', os.O_RDWR)";
    let it = Apart::new("hidden-writer");
    it.at_home("mkdir memory; mount -t tmpfs tmpfs memory; printf a >memory/file");
    let [mut staying, mut moving] = ["staying", "moving"].map(|name| it.agent(name));
    does(&mut staying, &[OPENS, HIDES]);
    does(&mut moving, &[OPENS, "fcntl.lockf(fd, fcntl.LOCK_EX)"]);
    is_refused(&it, &moving, "could get its lock");

    does(&mut moving, &["fcntl.lockf(fd, fcntl.LOCK_UN)"]);
    it.lab.move_process(moving.pid, "n2");
    moving.send("mmap.mmap(fd, 1)[:]");
    assert_eq!(moving.answer_within(Duration::from_millis(500)), None);
    does(&mut staying, &[TAKES_BACK, "mmap.mmap(fd, 1)[:] = b'b'; os.close(fd)"]);
    assert_eq!(moving.answer(), "b'b'");
}
