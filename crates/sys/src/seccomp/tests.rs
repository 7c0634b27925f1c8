//! Runs the filter program on sample calls, as the kernel would.

use super::assembler::{JUMP, LOAD, RETURN};
use super::*;
use crate::nr;

const FILTER: Filter = Filter {
    cookie: 0x1122_3344_5566_7788,
    last_own_pid: 100,
    modulus: 64,
    residue: 3,
    ports: true,
    shm_names: true,
};

/// Interprets the program as the kernel does. The `bool` tells whether it read anything but the call's number and
/// architecture.
fn run(arch: u32, nr: u32, args: [u64; 6]) -> (u32, bool) {
    run_of(FILTER, arch, nr, args)
}

fn run_of(filter: Filter, arch: u32, nr: u32, args: [u64; 6]) -> (u32, bool) {
    let program = filter.program();
    let mut data = [0u32; 16];
    data[0] = nr;
    data[1] = arch;
    for (i, arg) in args.iter().enumerate() {
        data[4 + 2 * i] = *arg as u32;
        data[5 + 2 * i] = (*arg >> 32) as u32;
    }
    let (mut a, mut x, mut pc, mut looked) = (0u32, 0u32, 0usize, false);
    loop {
        let i = program[pc];
        pc += 1;
        let branch = |yes: bool| if yes { i.jt as usize } else { i.jf as usize };
        match i.code {
            LOAD => {
                looked |= i.k > ARCH;
                a = data[i.k as usize / 4];
            }
            JUMP => pc += i.k as usize,
            JUMP_EQ => pc += branch(a == i.k),
            JUMP_GT => pc += branch(a > i.k),
            JUMP_GE => pc += branch(a >= i.k),
            SUB_X => a = a.wrapping_sub(x),
            MUL => a = a.wrapping_mul(i.k),
            DIV => a /= i.k,
            TAX => x = a,
            RETURN => return (i.k, looked),
            code => panic!("unknown instruction {code:#x}"),
        }
    }
}

fn wide(nr: i64, arg0: u64, arg5: u64) -> u32 {
    run(ARCH_X86_64, nr as u32, [arg0, 0, 0, 0, 0, arg5]).0
}

#[test]
fn clones_are_notified_unless_they_carry_the_cookie() {
    for (nr, narrow) in [(56, 120), (435, 435), (57, 2), (58, 190)] {
        assert_eq!(wide(nr, 0, 0), RET_NOTIFY);
        assert_eq!(wide(nr, 0, FILTER.cookie), RET_ALLOW);
        assert_eq!(wide(nr, 0, FILTER.cookie ^ 1), RET_NOTIFY);
        assert_eq!(wide(nr, 0, FILTER.cookie ^ (1 << 40)), RET_NOTIFY);
        assert_eq!(run(ARCH_I386, narrow, [0; 6]).0, RET_NOTIFY);
    }
}

#[test]
fn a_cookie_that_the_clone_has_left_in_its_register_hides_no_new_session_or_group() {
    for nr in [libc::SYS_setsid, libc::SYS_setpgid] {
        assert_eq!(wide(nr, 0, FILTER.cookie), RET_NOTIFY);
    }
}

#[test]
fn port_calls_are_notified_if_ports_belong_to_the_cluster() {
    let own = Filter { ports: false, ..FILTER };
    for nr in [libc::SYS_bind, libc::SYS_listen] {
        assert_eq!(wide(nr, 3, 0), RET_NOTIFY);
        assert_eq!(wide(nr, 3, FILTER.cookie), RET_ALLOW);
        assert_eq!(run_of(own, ARCH_X86_64, nr as u32, [0; 6]), (RET_ALLOW, false));
    }
}

#[test]
fn only_calls_for_groups_and_for_pids_of_other_nodes_are_notified() {
    for (nr, narrow) in [(62, 37), (200, 238), (234, 270), (129, 178), (297, 335), (434, 434)] {
        for (pid, action) in [
            (0i32, RET_ALLOW),
            (1, RET_ALLOW),
            (100, RET_ALLOW),
            (101, RET_NOTIFY),
            (131, RET_ALLOW),
            (132, RET_NOTIFY),
            (64 * 5000 + 3, RET_ALLOW),
            (64 * 5000 + 2, RET_NOTIFY),
            (i32::MAX, RET_NOTIFY),
            (-1, RET_ALLOW),
            (-132, RET_ALLOW),
            (i32::MIN, RET_ALLOW),
        ] {
            // The kernel reads only the low half of a PID argument, and so does the filter.
            for arg in [pid as u32 as u64, pid as i64 as u64, pid as u32 as u64 | 7 << 32] {
                let action = if nr == libc::SYS_kill && pid <= 0 {
                    RET_NOTIFY
                } else {
                    action
                };
                assert_eq!(wide(nr, arg, 0), action, "call {nr} pid {pid}");
                assert_eq!(wide(nr, arg, FILTER.cookie), RET_ALLOW);
                assert_eq!(run(ARCH_I386, narrow, [arg, 0, 0, 0, 0, 0]).0, action);
            }
        }
    }
}

#[test]
fn only_calls_for_objects_of_other_nodes_are_notified() {
    let id = |slot| ipc::cluster_id(ipc::ObjectKind::Queue, (64, slot), 777) as u64;
    for nr in [
        libc::SYS_semop,
        libc::SYS_semtimedop,
        libc::SYS_msgsnd,
        libc::SYS_msgrcv,
    ] {
        assert_eq!(wide(nr, id(2), 0), RET_NOTIFY);
        for own in [id(3), 0, 32769, u64::MAX] {
            assert_eq!(wide(nr, own, 0), RET_ALLOW);
        }
    }
    assert_eq!(wide(libc::SYS_shmctl, id(3), 0), RET_NOTIFY);
}

#[test]
fn other_calls_are_decided_by_their_number_alone() {
    let listed = |n: u32| Notified::of(n.into()).is_some() || [IO_URING_SETUP, FCNTL.0].contains(&n);
    for nr in (0..600).filter(|n| !listed(*n)) {
        assert_eq!(run(ARCH_X86_64, nr, [132; 6]), (RET_ALLOW, false), "call {nr}");
    }
    assert_eq!(run(ARCH_X86_64, IO_URING_SETUP, [0; 6]), (RET_EPERM, false));
    assert_eq!(run(ARCH_I386, IO_URING_SETUP, [0; 6]), (RET_EPERM, false));
    assert_eq!(run(ARCH_X86_64, u32::MAX, [0; 6]), (RET_ALLOW, false));
    assert_eq!(run(ARCH_X86_64, 0x4000_0000 + 56, [0; 6]).0, RET_ENOSYS);
    assert_eq!(run(0x1234, 0, [0; 6]).0, RET_ENOSYS);
}

#[test]
fn watching_a_directory_by_signals_is_refused() {
    let notify = [3, u64::from(F_NOTIFY), 0, 0, 0, 0];
    let calls = FCNTL
        .1
        .map(|nr| (ARCH_I386, nr))
        .into_iter()
        .chain([(ARCH_X86_64, FCNTL.0)]);
    for (arch, nr) in calls {
        assert_eq!(run(arch, nr, notify).0, RET_EINVAL);
        assert_eq!(run(arch, nr, [3, 2, 0, 0, 0, 0]).0, RET_ALLOW);
        assert_eq!(run(arch, nr, [3, libc::F_SETLEASE as u64, 0, 0, 0, 0]).0, RET_NOTIFY);
        assert_eq!(Notified::at(arch, nr as i32).unwrap().number, libc::SYS_fcntl);
    }
}

#[test]
fn only_advice_that_the_pager_misses_is_notified() {
    for number in [nr::MADVISE, libc::SYS_process_madvise] {
        let advise = |advice: i32| {
            let mut arguments = [0; 6];
            arguments[place_of_advice(number)] = advice as u64;
            run(ARCH_X86_64, number as u32, arguments).0
        };
        assert_eq!(advise(MADV_GUARD_INSTALL as i32), RET_NOTIFY);
        assert_eq!(advise(libc::MADV_REMOVE), RET_NOTIFY);
        assert_eq!(advise(libc::MADV_WIPEONFORK), RET_NOTIFY);
        assert_eq!(advise(libc::MADV_DONTNEED), RET_ALLOW);
        assert_eq!(advise(libc::MADV_FREE), RET_ALLOW);
    }
}

#[test]
fn ptrace_is_notified_only_if_it_attaches() {
    for request in ATTACHING {
        assert_eq!(wide(nr::PTRACE, request.into(), 0), RET_NOTIFY);
    }
    assert_eq!(wide(nr::PTRACE, libc::PTRACE_CONT.into(), 0), RET_ALLOW);
}

#[test]
fn a_call_may_be_notified_whatever_residue_it_names() {
    for number in [libc::SYS_clone, libc::SYS_kill, libc::SYS_bind, libc::SYS_shmat] {
        assert!(
            (300..308).all(|pid| may_be_notified(number, [pid, 0, 0, 0, 0, 0])),
            "{number}"
        );
    }
    for number in [libc::SYS_read, libc::SYS_wait4, libc::SYS_openat, libc::SYS_fcntl, -1] {
        assert!(!may_be_notified(number, [300, 0, 0, 0, 0, 0]), "{number}");
    }
}

#[test]
fn call_numbers_of_both_entries_are_known() {
    let route = |arch, nr| Notified::at(arch, nr).map(|call| call.route);
    assert_eq!([route(ARCH_X86_64, 56), route(ARCH_I386, 120)], [Some(Route::Steer); 2]);
    assert_eq!(route(ARCH_I386, 56), None);
    assert_eq!(Notified::at(ARCH_I386, 37).unwrap().number, libc::SYS_kill);
}

#[test]
fn each_call_has_one_row_and_only_clones_and_notes_stay_with_init() {
    for call in NOTIFIED {
        assert_eq!(NOTIFIED.iter().filter(|other| other.number == call.number).count(), 1);
        assert_eq!(
            matches!(call.route, Route::Steer | Route::NoteRules),
            call.answerer == Answerer::Init
        );
    }
}

#[test]
fn calls_whose_arguments_need_no_translation_are_notified_at_both_entries() {
    for (narrow, number) in [
        (57, nr::SETPGID),
        (172, nr::PRCTL),
        (292, nr::INOTIFY_ADD_WATCH),
        (344, nr::SYNCFS),
        (347, libc::SYS_process_vm_readv),
    ] {
        assert_eq!(run(ARCH_I386, narrow, [1; 6]).0, RET_NOTIFY);
        assert_eq!(Notified::at(ARCH_I386, narrow as i32).unwrap().number, number);
    }
    assert_eq!(run(ARCH_I386, 172, [libc::PR_SET_NAME as u64; 6]).0, RET_ALLOW);
}
