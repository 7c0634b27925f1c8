//! The nest outlives its daemon, and the next daemon continues with it.

use super::Test;
use super::fixture::{Fixture, assert_ours, read_all};
use dunlin_nest::store::{Kept, Store};
use dunlin_nest::{NestEvent, Response, errno};
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Running, Stopped, TraceError};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

pub const TESTS: &[Test] = &[
    ("programs_fork_on_without_a_daemon", programs_fork_on_without_a_daemon),
    (
        "calls_on_foreign_pids_are_the_daemons",
        calls_on_foreign_pids_are_the_daemons,
    ),
    (
        "unanswered_calls_come_to_the_next_daemon",
        unanswered_calls_come_to_the_next_daemon,
    ),
    (
        "a_chosen_number_is_given_to_a_chosen_clone",
        a_chosen_number_is_given_to_a_chosen_clone,
    ),
    (
        "steering_keeps_others_waiting_until_it_ends",
        steering_keeps_others_waiting_until_it_ends,
    ),
    (
        "descriptors_are_kept_for_the_next_daemon",
        descriptors_are_kept_for_the_next_daemon,
    ),
    (
        "records_without_a_message_outlive_the_daemon_in_their_order",
        records_without_a_message_outlive_the_daemon_in_their_order,
    ),
    (
        "an_end_is_told_until_it_is_confirmed",
        an_end_is_told_until_it_is_confirmed,
    ),
    ("the_end_of_init_is_told", the_end_of_init_is_told),
];

/// A PID that belongs to slot 4.
const FOREIGN: i32 = 64 * 20 + 4;

fn programs_fork_on_without_a_daemon() {
    let mut f = Fixture::new();
    let init = f.nest().init_pid();
    let running = f.start(&[
        "sh",
        "-c",
        "for i in 1 2 3 4 5 6 7 8 9; do sh -c 'echo $$'; done; exit 5",
    ]);
    f.nest = None;
    assert!(f.events.iter().all(|e| e != NestEvent::InitGone), "init lives");
    let output = read_all(running.output);
    assert_eq!(assert_ours(&output).len(), 9);
    f.reopen();
    assert_eq!(f.nest().init_pid(), init);
    assert_eq!(f.ended(running.pid), 5 << 8, "the end was kept for the next daemon");
    f.sh("true");
}

fn an_end_is_told_until_it_is_confirmed() {
    let mut f = Fixture::new();
    let [confirmed, other] = [3, 4].map(|code| {
        let pid = f.start(&["sh", "-c", &format!("exit {code}")]).pid;
        assert_eq!(f.ended(pid), code << 8);
        pid
    });
    f.nest().confirm_end_soon(confirmed).unwrap();
    for _ in 0..2 {
        f.reopen();
        let first = f.wait_for(|e| matches!(e, NestEvent::Reaped { .. }));
        assert_eq!(
            first,
            NestEvent::Reaped {
                pid: other,
                status: 4 << 8
            }
        );
    }
}

fn calls_on_foreign_pids_are_the_daemons() {
    let mut f = Fixture::new();
    let script = format!(
        "import os, signal\n\
         try: os.kill({FOREIGN}, 10)\n\
         except ProcessLookupError: print('none')\n\
         print(os.kill({FOREIGN}, 12))\n\
         try: os.pidfd_open({FOREIGN})\n\
         except OSError as e: print(e.errno)\n\
         try: os.kill(64 * 20 + 3, 0)\n\
         except ProcessLookupError: print('ours')\n\
         try: os.kill(99, 0)\n\
         except ProcessLookupError: print('own')"
    );
    let running = f.start(&["python3", "-c", &script]);
    for (nr, arg1, response) in [
        (62, 10, Response::Continue),
        (62, 12, Response::Value(0)),
        (434, 0, Response::Errno(38)),
    ] {
        let call = f.wait_for(|e| matches!(e, NestEvent::Notification { .. }));
        let NestEvent::Notification { id, pid, nr: got, args } = call else {
            unreachable!()
        };
        assert_eq!((pid, got, args[0], args[1]), (running.pid, nr, FOREIGN as u64, arg1));
        assert!(f.nest().respond(id, response).unwrap());
        assert!(!f.nest().respond(id, response).unwrap(), "answered already");
    }
    assert_eq!(read_all(running.output), "none\nNone\n38\nours\nown\n");
    assert_eq!(f.ended(running.pid), 0);
    // In an inner PID namespace, the number means no process of another node. Nobody answers here.
    let inner = format!("unshare -p -f sh -c 'kill -0 {FOREIGN} 2>/dev/null; echo $?'");
    assert_eq!(f.sh(&inner), "1\n");
    f.assert_quiet();
}

fn unanswered_calls_come_to_the_next_daemon() {
    let mut f = Fixture::new();
    let running = f.start(&[
        "bash",
        "-c",
        &format!("kill -0 {FOREIGN}; echo $?; kill -0 {FOREIGN}; echo $?"),
    ]);
    let is_call = |e: &NestEvent| matches!(e, NestEvent::Notification { .. });
    let first = f.wait_for(is_call);
    f.reopen();
    let again = f.wait_for(is_call);
    assert_eq!(first, again);
    let NestEvent::Notification { id, .. } = again else {
        unreachable!()
    };
    assert!(f.nest().respond(id, Response::Value(0)).unwrap());
    // A call that arrives while no daemon is connected waits for the next one.
    let second = f.wait_for(is_call);
    f.nest = None;
    f.reopen();
    assert_eq!(f.wait_for(is_call), second);
    let NestEvent::Notification { id, .. } = second else {
        unreachable!()
    };
    assert!(f.nest().respond(id, Response::Errno(1)).unwrap());
    let output = read_all(running.output);
    assert!(output.starts_with("0\n") && output.ends_with("\n1\n"), "{output}");
    f.ended(running.pid);
    f.reopen();
    f.assert_quiet();
}

/// Lets a process make a child as the daemon does: a traced thread makes it while its seccomp filters are suspended.
/// Returns the child's PID.
fn made_by(parent: i32) -> i32 {
    const SYS_CLONE: i64 = 56;
    const SYS_EXIT_GROUP: i64 = 231;
    const SIGCHLD: u64 = 17;
    let at = syscall_instruction(&ProcDir::process(parent)).unwrap();
    let (pid, child) = Stopped::find(parent)
        .unwrap()
        .inject_clone(at, SYS_CLONE, [SIGCHLD, 0, 0, 0, 0, 0])
        .unwrap();
    let ended = child.expect("a child").inject(at, SYS_EXIT_GROUP, [0; 6]);
    assert!(matches!(ended, Err(TraceError::Gone { .. })), "{ended:?}");
    pid as i32
}

fn a_chosen_number_is_given_to_a_chosen_clone() {
    let f = Fixture::new();
    let (stdin, order) = rustix::pipe::pipe().unwrap();
    let parent = f.try_start(&["cat"], |spec| spec.stdio[0] = stdin).unwrap();
    let parent = f.nest().host_pid(parent.pid).unwrap().unwrap();
    let bomb = f.start(&["sh", "-c", "while :; do /bin/true; done"]);
    let options = Options {
        follow: true,
        suspend_seccomp: true,
        ..Options::default()
    };
    let deadline = Instant::now() + Duration::from_secs(30);
    let (thread, _) = Running::seize(parent, options).unwrap().stop(deadline).unwrap();
    thread.set_signal_mask(u64::MAX).unwrap();
    for i in 0..30 {
        let pid = FOREIGN + 64 * i;
        let mut guard = f.nest().steer(Pid(pid)).unwrap();
        assert_eq!(made_by(parent), pid);
        assert!(guard.aim(Pid(pid + 1)).unwrap());
        assert_eq!(made_by(parent), pid + 1);
        assert!(guard.finish().unwrap(), "it was taken");
    }
    drop(order);
    thread.detach(0).unwrap();
    let host = f.nest().host_pid(bomb.pid).unwrap().unwrap();
    let _ = rustix::process::kill_process(
        rustix::process::Pid::from_raw(host).unwrap(),
        rustix::process::Signal::KILL,
    );
}

fn steering_keeps_others_waiting_until_it_ends() {
    let mut f = Fixture::new();
    let (stdin, order) = rustix::pipe::pipe().unwrap();
    let forker = f
        .try_start(&["sh", "-c", "read x; /bin/true; echo $?"], |spec| {
            spec.stdio[0] = stdin
        })
        .unwrap();
    let error = f.nest().steer(forker.pid).unwrap_err();
    assert_eq!(errno(&error), Some(17), "{error}");
    let guard = f.nest().steer(Pid(FOREIGN)).unwrap();
    rustix::io::write(&order, b"go\n").unwrap();
    let mut fds = [rustix::event::PollFd::new(&forker.output, rustix::event::PollFlags::IN)];
    let short = rustix::time::Timespec {
        tv_sec: 0,
        tv_nsec: 200_000_000,
    };
    let n = rustix::event::poll(&mut fds, Some(&short)).unwrap();
    assert_eq!(n, 0, "it forked while somebody else steered");
    assert!(!guard.finish().unwrap(), "nothing took the number");
    assert_eq!(read_all(forker.output), "0\n");
    f.ended(forker.pid);
    // Steering also ends when the guard is dropped, and when the daemon dies with a guard.
    drop(f.nest().steer(Pid(FOREIGN)).unwrap());
    f.sh("/bin/true");
    std::mem::forget(f.nest().steer(Pid(FOREIGN)).unwrap());
    f.reopen();
    f.sh("/bin/true; /bin/true");
}

fn descriptors_are_kept_for_the_next_daemon() {
    let mut f = Fixture::new();
    let (read, write) = rustix::pipe::pipe().unwrap();
    f.nest()
        .put("pipe", &[read.as_fd(), write.as_fd()], vec![7; 100_000])
        .unwrap();
    f.nest().put("none", &[], vec![1]).unwrap();
    drop((read, write));
    f.reopen();
    assert_eq!(f.nest().labels().unwrap(), ["none", "pipe"]);
    let Kept { fds, bytes, .. } = f.nest().get("pipe").unwrap().unwrap();
    assert_eq!((fds.len(), bytes), (2, vec![7; 100_000]));
    rustix::io::write(&fds[1], b"x").unwrap();
    assert_eq!(rustix::io::read(&fds[0], &mut [0u8; 8]).unwrap(), 1);
    f.nest().remove("pipe").unwrap();
    f.nest().remove("pipe").unwrap();
    assert!(f.nest().get("pipe").unwrap().is_none());
    let fd = fds.into_iter().next_back().unwrap();
    drop(fd);
}

fn records_without_a_message_outlive_the_daemon_in_their_order() {
    let mut f = Fixture::new();
    for label in ["removed", "replaced"] {
        f.nest().put_soon(label, &[], vec![1]).unwrap();
    }
    f.nest().remove_soon("removed").unwrap();
    f.nest().put("replaced", &[], vec![2]).unwrap();
    // These fill the backlog once. The last ones are only in it.
    for round in 0..=60 {
        f.nest().put_soon("last", &[], vec![round; 100_000]).unwrap();
    }
    let replaced = f.nest().clone();
    f.reopen();
    assert!(replaced.put_soon("late", &[], vec![3]).is_err());
    f.reopen();
    assert_eq!(f.nest().labels().unwrap(), ["last", "replaced"]);
    assert_eq!(
        ["last", "replaced"].map(|label| f.nest().get(label).unwrap().unwrap().bytes[0]),
        [60, 2]
    );
}

fn the_end_of_init_is_told() {
    let f = Fixture::new();
    let init = rustix::process::Pid::from_raw(f.nest().init_pid()).unwrap();
    rustix::process::kill_process(init, rustix::process::Signal::KILL).unwrap();
    assert_eq!(
        f.events.recv_timeout(Duration::from_secs(30)).unwrap(),
        NestEvent::InitGone
    );
    assert!(f.nest().host_pid(Pid(1)).is_err());
    assert!(f.events.recv().is_err(), "it is the last");
}
