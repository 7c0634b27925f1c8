//! Priority-inheriting mutexes between nodes.

use super::futexes::{EBUSY, EOWNERDEAD, holder, holders_die, sleeper};
use super::{SIGKILL, are_exact, counter, printed, run, set_up, sharer};
use crate::support::agent::Agent;
use crate::support::{Workshop, program, spec_in};
use dunlin_lab::Lab;
use dunlin_proto::ids::Pid;
use std::process::Command;

const EINVAL: &str = "22";
const ETIMEDOUT: &str = "110";
const ENOTRECOVERABLE: &str = "131";
const LOCK: &str = "libc.pthread_mutex_lock(at(m))";
const TRYLOCK: &str = "libc.pthread_mutex_trylock(at(m))";
const UNLOCK: &str = "libc.pthread_mutex_unlock(at(m))";
const INIT: &str = "robust_mutex(at(m), inherits=True)";

/// A process on n1 with the memory `m`, which begins with a robust, priority-inheriting mutex.
fn parent(lab: &Lab, workshop: &Workshop) -> Agent {
    let mut parent = sharer(lab, "n1", workshop, "parent");
    run(&mut parent, &format!("m = mmap.mmap(-1, 8192); {INIT}"));
    parent
}

fn start(lab: &Lab, workshop: &Workshop, argv: &[&str]) -> Pid {
    let first = lab.node("n1").run_detached_as(spec_in(&workshop.path(""), argv));
    await_rounds(lab, first);
    first
}

fn await_rounds(lab: &Lab, first: Pid) {
    let rounds = || lab.node("n1").logs(first).matches("round ").count();
    let before = rounds();
    lab.until("more rounds", |_| rounds() > before + 1);
}

#[test]
fn all_kinds_count_exactly_through_signals_moves_and_kills() {
    let (lab, workshop) = set_up("pi-count");
    let first = start(&lab, &workshop, &[workshop.compile("inheriting.c").to_str().unwrap()]);
    for (number, node) in [(1, "n2"), (2, "n3"), (0, "n2"), (1, "n1"), (0, "n3"), (2, "n2")] {
        lab.move_process(counter(&lab, first, number), node);
        await_rounds(&lab, first);
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon(node);
    }
    are_exact(&lab, &workshop, first);
}

#[test]
fn a_static_program_counts_exactly() {
    let (lab, workshop) = set_up("pi-static");
    let (mut gcc, binary) = (Command::new("gcc"), workshop.path("static"));
    gcc.args(["-static", "-pthread", "-o"]).arg(&binary);
    assert!(gcc.arg(program("inheriting.c")).status().unwrap().success());
    let first = start(&lab, &workshop, &[binary.to_str().unwrap()]);
    lab.move_process(counter(&lab, first, 1), "n2");
    await_rounds(&lab, first);
    are_exact(&lab, &workshop, first);
}

#[test]
fn holders_and_waiters_move_and_the_kernel_takes_over_again() {
    let (lab, workshop) = set_up("pi-moves");
    let mut parent = parent(&lab, &workshop);
    let (mut holder, mut waiter) = (parent.fork("holder"), parent.fork("waiter"));
    // The second time, the processes have a shim that is off.
    for _ in 0..2 {
        assert_eq!(holder.ask(LOCK), "0");
        lab.until("priority inheritance", |_| waiter.ask("inherits(at(m))") == "True");
        waiter.send(&format!("in_thread(lambda: ({LOCK}, m[100], {UNLOCK}))"));
        lab.until("a waiter", |_| {
            parent.ask(&format!("is_in_lock_pi({})", waiter.pid)) == "True"
        });
        for node in ["n2", "n3"] {
            lab.move_process(holder.pid, node);
        }
        assert_eq!(waiter.answered(), None);
        run(&mut holder, &format!("m[100] = 7; {UNLOCK}"));
        assert_eq!(waiter.answer(), "(0, 7, 0)");

        assert_eq!(holder.ask(LOCK), "0");
        waiter.send(&format!("({LOCK}, m[100], {UNLOCK})"));
        lab.until("a waiter", |_| parent.ask(&format!("sleeps({})", waiter.pid)) == "True");
        for (pid, node) in [(waiter.pid, "n2"), (holder.pid, "n1"), (waiter.pid, "n1")] {
            lab.move_process(pid, node);
        }
        run(&mut holder, &format!("m[100] = 8; {UNLOCK}"));
        assert_eq!(waiter.answer(), "(0, 8, 0)");
    }
}

#[test]
fn a_mutex_that_is_made_later_is_busy_on_other_nodes() {
    let (lab, workshop) = set_up("pi-later");
    let mut first = sharer(&lab, "n1", &workshop, "first");
    let mut second = sharer(&lab, "n2", &workshop, "second");
    run(&mut first, "m = shm_create('/pi', 4096)");
    run(&mut second, "m = mapped(shm_open('/pi'))");
    run(&mut first, &format!("{INIT}; {LOCK}"));
    assert_eq!(second.ask(TRYLOCK), EBUSY);
    for clock in ["time.CLOCK_REALTIME", "time.CLOCK_MONOTONIC"] {
        assert_eq!(second.ask(&format!("timed_lock(at(m), {clock})")), ETIMEDOUT);
    }
    assert_eq!(
        second.ask("libc.pthread_mutex_timedlock(at(m), (c_long * 2)(1 << 40, -1))"),
        EINVAL
    );
    second.send(LOCK);
    assert_eq!(first.ask(UNLOCK), "0");
    assert_eq!(second.answer(), "0");
    assert_eq!(first.ask(TRYLOCK), EBUSY);
}

#[test]
fn processes_with_and_without_a_shim_share_a_mutex() {
    let (lab, workshop) = set_up("pi-mixed");
    let mut parent = parent(&lab, &workshop);
    let mut shimmed = parent.fork("shimmed");
    let mut remote = sharer(&lab, "n2", &workshop, "remote");
    run(&mut remote, "other = shm_create('/other', 4096)");
    run(&mut shimmed, "other = mapped(shm_open('/other'))");
    assert_eq!(shimmed.ask(LOCK), "0");
    let waiter = sleeper(&lab, &mut shimmed, "waiter", &format!("({LOCK}, {UNLOCK})"));
    parent.send(LOCK);
    lab.until("a waiter", |_| {
        shimmed.ask(&format!("is_in_lock_pi({})", parent.pid)) == "True"
    });
    assert_eq!(shimmed.ask(UNLOCK), "0");
    assert_eq!((parent.answer().as_str(), waiter.answered()), ("0", None));
    assert_eq!(parent.ask(UNLOCK), "0");
    assert_eq!(waiter.answer(), "(0, 0)");
}

#[test]
fn a_holder_that_dies_gives_eownerdead() {
    let (lab, workshop) = set_up("pi-robust");
    let mut parent = parent(&lab, &workshop);
    // A mutex that is not made consistent is lost for all nodes.
    let mut witness = parent.fork("witness");
    lab.move_process(witness.pid, "n3");
    holder(&lab, &mut parent, "careless", "n2").send("os._exit(0)");
    lab.until("the holder's end", |_| parent.ask(TRYLOCK) == EOWNERDEAD);
    assert_eq!(parent.ask(UNLOCK), "0");
    assert_eq!(witness.ask(LOCK), ENOTRECOVERABLE);
    witness.send("os._exit(0)");
    run(&mut parent, INIT);
    holders_die(&lab, &workshop, parent);
}

#[test]
fn an_unknown_c_library_is_an_obstacle() {
    let (lab, workshop) = set_up("pi-unknown");
    // In this copy of glibc, each futex call clears edx after it has loaded eax, and by another instruction.
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    let path = maps.split_whitespace().find(|word| word.ends_with("/libc.so.6"));
    let mut library = std::fs::read(path.unwrap()).unwrap();
    for at in 0..library.len() {
        if library[at..].starts_with(b"\x31\xd2\xb8\xca\0\0\0\x0f\x05") {
            library[at..at + 7].copy_from_slice(b"\xb8\xca\0\0\0\x29\xd2");
        }
    }
    std::fs::write(workshop.path("libc.so.6"), library).unwrap();
    let binary = workshop.compile("inheriting.c");
    let first = start(
        &lab,
        &workshop,
        &["/usr/bin/env", "LD_LIBRARY_PATH=.", binary.to_str().unwrap()],
    );
    let refusal = printed(&lab, &["move", &counter(&lab, first, 1).to_string(), "n2"]);
    assert!(refusal.contains("mutexes with priority inheritance"), "{refusal}");
    lab.move_tree(first, "n2");
    are_exact(&lab, &workshop, first);
}
