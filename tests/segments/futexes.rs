//! Raw futexes and robust mutexes between nodes.

use super::{is_served, run, set_up, sharer};
use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::Lab;

pub const EBUSY: &str = "16";
pub const EOWNERDEAD: &str = "130";

/// A process on n1 with the memory `m`, which begins with a robust mutex.
fn parent(lab: &Lab, workshop: &Workshop) -> Agent {
    let mut parent = sharer(lab, "n1", workshop, "parent");
    run(&mut parent, "m = mmap.mmap(-1, 8192); robust_mutex(at(m))");
    parent
}

/// Has a child of a process on n1 make a call, and waits until it sleeps in it.
pub fn sleeper(lab: &Lab, parent: &mut Agent, name: &str, call: &str) -> Agent {
    let mut child = parent.fork(name);
    child.send(call);
    lab.until("a sleeper", |_| parent.ask(&format!("sleeps({})", child.pid)) == "True");
    child
}

/// A child that holds the mutex on another node.
pub fn holder(lab: &Lab, parent: &mut Agent, name: &str, node: &str) -> Agent {
    let mut holder = parent.fork(name);
    lab.move_process(holder.pid, node);
    assert_eq!(holder.ask("libc.pthread_mutex_lock(at(m))"), "0");
    holder
}

#[test]
fn a_wake_arrives_although_the_word_is_the_same() {
    let (lab, workshop) = set_up("futex-raw");
    let mut parent = parent(&lab, &workshop);
    // This wait has a timeout, so the kernel continues it by another call after the stop that makes the segment.
    let sleeper = sleeper(&lab, &mut parent, "sleeper", "futex(at(m, 4096), 0, 0, seconds=1000)");
    let mut waker = parent.fork("waker");
    lab.move_process(waker.pid, "n2");
    assert_eq!(sleeper.answered(), None);
    waker.ask("futex(at(m, 4096), 1, 1)");
    assert_eq!(sleeper.answer(), "0");
}

#[test]
fn a_holder_that_dies_gives_eownerdead() {
    let (lab, workshop) = set_up("futex-robust");
    holders_die(&lab, &workshop, parent(&lab, &workshop));
}

/// Lets holders of the parent's mutex die in three ways.
pub fn holders_die(lab: &Lab, workshop: &Workshop, mut parent: Agent) {
    let recover = "libc.pthread_mutex_consistent(at(m)); libc.pthread_mutex_unlock(at(m))";

    // A holder that moves is not dead. The waiter has the page when the holder is killed.
    let mut first = holder(lab, &mut parent, "first", "n2");
    let mut waiter = sleeper(lab, &mut parent, "waiter", "libc.pthread_mutex_lock(at(m))");
    for node in ["n3", "n1", "n2", "n3"] {
        lab.move_process(first.pid, node);
    }
    assert_eq!(parent.ask("libc.pthread_mutex_trylock(at(m))"), EBUSY);
    assert_eq!(waiter.answered(), None);
    first.send("os.kill(os.getpid(), 9)");
    assert_eq!(waiter.answer(), EOWNERDEAD);
    run(&mut waiter, recover);

    // Nobody waits, and the memory is ordinary again before the next one takes the mutex.
    let mut second = holder(lab, &mut parent, "second", "n2");
    run(&mut parent, "m[100] = 1");
    second.send("os._exit(0)");
    lab.until("an end", |_| !is_served(workshop));
    assert_eq!(parent.ask("libc.pthread_mutex_trylock(at(m))"), EOWNERDEAD);
    run(&mut parent, recover);

    // The holder dies with its node.
    holder(lab, &mut parent, "third", "n3");
    let waiter = sleeper(lab, &mut parent, "last", "libc.pthread_mutex_lock(at(m))");
    assert!(lab.dunlin(&["lab", "off", "n3"]).status.success());
    assert_eq!(waiter.answer(), EOWNERDEAD);
}
