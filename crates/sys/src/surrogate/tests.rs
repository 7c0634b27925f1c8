use super::*;
use crate::foothold::syscall_instruction;
use crate::ptrace::{Options, Registers, Running};
use crate::{cookie, spawn};
use std::ffi::CString;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

fn next(socket: &OwnedFd) -> (i32, Report) {
    let end = Instant::now() + Duration::from_secs(10);
    loop {
        if let Some(report) = receive(socket).unwrap() {
            return report;
        }
        assert!(Instant::now() < end, "no report");
        let mut fds = [rustix::event::PollFd::new(socket, rustix::event::PollFlags::IN)];
        let _ = rustix::event::poll(&mut fds, Some(&rustix::time::Timespec { tv_sec: 1, tv_nsec: 0 }));
    }
}

fn number(info: &SigInfo, at: usize) -> i32 {
    i32::from_ne_bytes(info[at..at + 4].try_into().unwrap())
}

fn number_of(info: &SigInfo) -> i32 {
    number(info, 0)
}

/// Kills and reaps the surrogate when the test ends, even by a panic.
struct KillOnDrop(i32);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = cookie::kill(self.0, libc::SIGKILL, 0);
        let pid = rustix::process::Pid::from_raw(self.0);
        let _ = rustix::process::waitpid(pid, rustix::process::WaitOptions::empty());
    }
}

fn set_up(test: &str) -> (OwnedFd, OwnedFd) {
    let name = format!("dunlin-test-{test}-{}", std::process::id());
    (reports(name.as_bytes()).unwrap(), program(name.as_bytes()).unwrap())
}

fn start(program: &OwnedFd) -> (i32, KillOnDrop) {
    let argv = [CString::new("one-with-a-long-name").unwrap()];
    let child = spawn::Child {
        program: spawn::Program::File(program.as_fd()),
        argv: &argv,
        env: &[],
        mounts: None,
        control_groups: &[],
        cwd: None,
        umask: None,
        owner: None,
        stdio: None,
        session: true,
        controlling_tty: false,
        group: None,
        signals_blocked: true,
        oom_score_adj: None,
        bounds: Default::default(),
    };
    let started = spawn::start(&child, 0).unwrap();
    let pid = started.pid;
    let ended = KillOnDrop(pid);
    started.executed().unwrap();
    (pid, ended)
}

#[test]
fn signals_arrive_with_their_payload_and_other_messages_are_no_reports() {
    let (socket, program) = set_up("signals");
    let (pid, _ended) = start(&program);
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGTSTP, libc::SIGSEGV, 32, 64] {
        cookie::kill(pid, signal, 0).unwrap();
        let (from, report) = next(&socket);
        let Report::Signal(info) = report else {
            panic!("{report:?}")
        };
        assert_eq!((from, number(&info, 0)), (pid, signal));
        assert_eq!(number(&info, 16), std::process::id() as i32, "the sender");
    }
    // SAFETY: sends a value, no memory.
    unsafe {
        let value = libc::sigval {
            sival_ptr: 0x1234_5678_9abc as *mut libc::c_void,
        };
        assert_eq!(libc::sigqueue(pid, 40, value), 0);
    }
    let (_, Report::Signal(info)) = next(&socket) else {
        panic!()
    };
    assert_eq!(&info[24..32], &0x1234_5678_9abcu64.to_ne_bytes());
    let comm = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap();
    assert_eq!(comm, "one-with-a-long\n");
    let name = rustix::net::getsockname(&socket).unwrap();
    rustix::net::sendto(
        rustix::net::socket(AddressFamily::UNIX, SocketType::DGRAM, None).unwrap(),
        b"not a report",
        rustix::net::SendFlags::empty(),
        &name,
    )
    .unwrap();
    assert!(matches!(receive(&socket).unwrap(), Some((_, Report::Nothing))));
    assert_eq!(receive(&socket).unwrap(), None);
}

#[test]
fn a_surrogate_begins_anew_if_its_tracer_dies_in_an_injected_call() {
    let (socket, program) = set_up("anew");
    let (pid, _ended) = start(&program);
    // Its first report shows that the program is past its start.
    cookie::kill(pid, libc::SIGTERM, 0).unwrap();
    next(&socket);
    for number in [libc::SYS_getpid, libc::SYS_close_range] {
        std::thread::spawn(move || {
            let soon = Instant::now() + Duration::from_secs(10);
            let running = Running::seize(pid, Options::default()).unwrap();
            let (thread, _) = running.stop(soon).unwrap();
            let at = syscall_instruction(&ProcDir::process(pid)).unwrap();
            let before = secure(&thread, pid).unwrap().unwrap();
            let answer = thread.inject(at, libc::SYS_getpid, [0; 6]).unwrap();
            assert_eq!(answer, i64::from(pid));
            // Leave the thread as a tracer would that died right after the call.
            let secured = thread.registers().unwrap();
            let call = Registers {
                rip: at,
                rax: number as u64,
                orig_rax: u64::MAX,
                rdi: 0,
                rsi: u64::from(u32::MAX),
                rdx: 0,
                ..secured
            };
            thread.set_registers(&call).unwrap();
            assert_ne!(before.rsp, secured.rsp);
        })
        .join()
        .unwrap();
        cookie::kill(pid, libc::SIGUSR1, 0).unwrap();
        let (from, Report::Signal(info)) = next(&socket) else {
            panic!()
        };
        assert_eq!((from, number_of(&info)), (pid, libc::SIGUSR1));
    }
}

#[test]
fn a_clone_whose_tracer_dies_waits_and_is_not_reported() {
    let (socket, program) = set_up("unborn");
    let (pid, _ended) = start(&program);
    cookie::kill(pid, libc::SIGTERM, 0).unwrap();
    next(&socket);
    // Leave the thread as a tracer would that died right after the clone.
    std::thread::spawn(move || {
        let soon = Instant::now() + Duration::from_secs(10);
        let running = Running::seize(pid, Options::default()).unwrap();
        let (thread, _) = running.stop(soon).unwrap();
        let at = syscall_instruction(&ProcDir::process(pid)).unwrap();
        secure(&thread, pid).unwrap().unwrap();
        secure_for_clone(&thread).unwrap();
        let secured = thread.registers().unwrap();
        let call = Registers {
            rip: at,
            rax: libc::SYS_clone as u64,
            orig_rax: u64::MAX,
            rdi: (libc::CLONE_VM | libc::SIGCHLD) as u64,
            rsi: 0,
            rdx: 0,
            r10: 0,
            r8: 0,
            ..secured
        };
        thread.set_registers(&call).unwrap();
    })
    .join()
    .unwrap();
    cookie::kill(pid, libc::SIGUSR1, 0).unwrap();
    let Report::Signal(info) = next(&socket).1 else {
        panic!("its child is told of")
    };
    assert_eq!(number_of(&info), libc::SIGUSR1);
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    let child: i32 = children.trim().parse().unwrap();
    let deadline = Instant::now() + Duration::from_secs(10);
    let waits = || ProcDir::process(child).text("syscall").unwrap().starts_with("34 ");
    while !waits() {
        assert!(Instant::now() < deadline, "it does not wait");
    }
    cookie::kill(child, libc::SIGKILL, 0).unwrap();
    let is_end = |report: Report| match report {
        Report::Child(info) => (number(&info, 8), number(&info, 24)) == (libc::CLD_KILLED, libc::SIGKILL),
        Report::Signal(_) | Report::Nothing => false,
    };
    while !is_end(next(&socket).1) {}
}

#[test]
fn children_are_reaped_and_reported() {
    let (socket, program) = set_up("children");
    let path = format!("/proc/{}/fd/{}", std::process::id(), program.as_raw_fd());
    // The first child ends before its parent becomes the surrogate, the second one after that.
    let script = format!(
        "import os, signal\n\
         if os.fork() == 0: os._exit(3)\n\
         os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)\n\
         if os.fork() == 0: os.read(0, 1); os._exit(1)\n\
         signal.signal(signal.SIGCHLD, signal.SIG_IGN)\n\
         signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())\n\
         os.execv('{path}', ['parent'])"
    );
    #[allow(clippy::zombie_processes)] // `KillOnDrop` waits for it.
    let mut child = std::process::Command::new("python3")
        .args(["-c", &script])
        .stdin(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let _ended = KillOnDrop(child.id() as i32);
    let (pid, Report::Child(info)) = next(&socket) else {
        panic!()
    };
    assert_eq!(pid, child.id() as i32);
    assert_eq!(
        (number(&info, 0), number(&info, 8), number(&info, 24)),
        (libc::SIGCHLD, libc::CLD_EXITED, 3)
    );
    drop(child.stdin.take());
    // Either may come first: the surrogate may find the child before it takes the signal.
    let (mut signal, mut ended) = (None, None);
    for _ in 0..2 {
        match next(&socket).1 {
            Report::Signal(info) => signal = Some(number(&info, 0)),
            Report::Child(info) => ended = Some((number(&info, 8), number(&info, 24))),
            Report::Nothing => panic!("what a surrogate sends is a report"),
        }
    }
    assert_eq!((signal, ended), (Some(libc::SIGCHLD), Some((libc::CLD_EXITED, 1))));
}
