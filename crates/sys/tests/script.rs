//! Footholds, scripts and refuges in real programs.

use dunlin_sys::PAGE;
use dunlin_sys::batch::{Batch, finish_all};
use dunlin_sys::foothold::{Foothold, FootholdError};
use dunlin_sys::inspect::set_limit;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::together::{ThreadCall, interrupt_all};
use dunlin_sys::ptrace::{Options, Registers, Running, Stop, Stopped, TraceError};
use dunlin_sys::refuge::{Others, Refuge};
use dunlin_sys::script::{Held, NOTE_WORDS, Script, ScriptError};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

struct Target(Child);

impl Target {
    fn sleep() -> Target {
        Target(Command::new("sleep").arg("1000").stdin(Stdio::null()).spawn().unwrap())
    }

    fn pid(&self) -> i32 {
        self.0.id() as i32
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        let _ = self.0.kill();
        // The first thread can be reaped only after the others, and each of these by its tracer.
        for tid in ProcDir::process(self.pid()).threads().unwrap_or_default() {
            if tid != self.pid() {
                let _ = Running::announced(tid).wait();
            }
        }
        let _ = self.0.wait();
    }
}

fn in_ten_seconds() -> Instant {
    Instant::now() + Duration::from_secs(10)
}

#[test]
fn a_script_makes_its_calls_until_one_fails_that_must_succeed() {
    let target = Target::sleep();
    let dir = ProcDir::process(target.pid());
    // The name changes when the exec is over.
    while dir.text("comm").unwrap().trim() != "sleep" || dir.status().unwrap().state != 'S' {}
    let (thread, stop) = Running::seize(target.pid(), Options::default())
        .unwrap()
        .stop(in_ten_seconds())
        .unwrap();
    assert_eq!(stop, Stop::Interrupt);
    thread.set_signal_mask(!(1 << (libc::SIGTRAP - 1))).unwrap();
    let foothold = Foothold::plant(&thread, target.pid(), &[]).unwrap();

    let mut script = Script::new(&foothold.arena);
    let pid = script.call("getpid", libc::SYS_getpid, &[]);
    let buffer = script.space(512);
    let cwd = script.call("getcwd", libc::SYS_getcwd, &[buffer.address, 512]);
    let failed = script.attempt("close", libc::SYS_close, &[999]);
    let answers = script.run(&thread).unwrap();
    assert_eq!(answers.of(pid), i64::from(target.pid()));
    assert_eq!(answers.of(failed), -i64::from(libc::EBADF));
    let length = answers.of(cwd) as usize;
    let here = std::env::current_dir().unwrap();
    assert_eq!(
        &answers.bytes(buffer)[..length - 1],
        here.as_os_str().as_encoded_bytes()
    );

    let mut script = Script::new(&foothold.arena);
    script.call("close", libc::SYS_close, &[998]);
    script.call("getpid", libc::SYS_getpid, &[]);
    match script.run(&thread) {
        Err(ScriptError::Call {
            name: "close",
            index: 0,
            errno,
        }) => assert_eq!(errno.0, libc::EBADF),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_program_runs_on_as_before_without_its_foothold() {
    let target = Target::sleep();
    let dir = ProcDir::process(target.pid());
    while dir.text("comm").unwrap().trim() != "sleep" || dir.status().unwrap().state != 'S' {}
    let maps = dir.text("maps").unwrap();
    let descriptors = dir.numbers("fd").unwrap();
    let (thread, _) = Running::seize(target.pid(), Options::default())
        .unwrap()
        .stop(in_ten_seconds())
        .unwrap();
    let before = thread.registers().unwrap();
    let mask = thread.signal_mask().unwrap();
    thread.set_signal_mask(!(1 << (libc::SIGTRAP - 1))).unwrap();
    let foothold = Foothold::plant(&thread, target.pid(), &[]).unwrap();
    foothold.uproot(&thread).unwrap();
    thread.set_signal_mask(mask).unwrap();
    let after = thread.registers().unwrap();
    assert_eq!(
        (before.rip, before.rsp, before.rax, before.orig_rax),
        (after.rip, after.rsp, after.rax, after.orig_rax)
    );
    thread.detach(0).unwrap();
    while dir.status().unwrap().state != 'S' {}
    assert_eq!(dir.text("maps").unwrap(), maps);
    assert_eq!(dir.numbers("fd").unwrap(), descriptors);
}

/// The target's limit on its address space refuses the mappings of the arena.
#[test]
fn a_foothold_that_cannot_be_mapped_leaves_nothing_behind() {
    const RLIMIT_AS: u32 = 9;
    let target = Target::sleep();
    let dir = ProcDir::process(target.pid());
    while dir.text("comm").unwrap().trim() != "sleep" || dir.status().unwrap().state != 'S' {}
    let maps = dir.text("maps").unwrap();
    let descriptors = dir.numbers("fd").unwrap();
    let pages: u64 = dir.text("statm").unwrap().split(' ').next().unwrap().parse().unwrap();
    let (thread, _) = Running::seize(target.pid(), Options::default())
        .unwrap()
        .stop(in_ten_seconds())
        .unwrap();
    thread.set_signal_mask(u64::MAX).unwrap();
    // First not even the page of code fits, then nothing but that page.
    for room in [0, 1] {
        let most = (pages + room) * PAGE;
        set_limit(target.pid(), RLIMIT_AS, (most, libc::RLIM_INFINITY)).unwrap();
        match Foothold::plant(&thread, target.pid(), &[]) {
            Err(FootholdError::Forbidden { call: "mmap", errno }) => assert_eq!(errno.0, libc::ENOMEM),
            other => panic!("{other:?}"),
        }
        assert_eq!(dir.text("maps").unwrap(), maps);
        assert_eq!(dir.numbers("fd").unwrap(), descriptors);
    }
}

/// ptrace belongs to threads: a thread that ends leaves its tracees as a killed process does.
#[test]
fn a_thread_whose_tracer_dies_in_a_script_waits_and_can_be_restored() {
    let target = Target::sleep();
    let pid = target.pid();
    let dir = ProcDir::process(pid);
    while dir.text("comm").unwrap().trim() != "sleep" || dir.status().unwrap().state != 'S' {}
    assert!(Foothold::find(pid).unwrap().is_none());
    let maps = dir.text("maps").unwrap();
    let before = std::thread::spawn(move || {
        let (thread, _) = Running::seize(pid, Options::default())
            .unwrap()
            .stop(in_ten_seconds())
            .unwrap();
        let held = Held {
            tid: pid,
            mask: thread.signal_mask().unwrap(),
            registers: thread.registers().unwrap(),
        };
        thread.set_signal_mask(!(1 << (libc::SIGTRAP - 1))).unwrap();
        let foothold = Foothold::plant(&thread, pid, &[]).unwrap();
        foothold.arena.hold(0, &held);
        foothold.arena.note([7; NOTE_WORDS]);
        let mut script = Script::new(&foothold.arena);
        script.call("getpid", libc::SYS_getpid, &[]);
        script.start(&thread).unwrap();
        thread.resume(0).unwrap();
        held
    })
    .join()
    .unwrap();
    let foothold = Foothold::find(pid).unwrap().unwrap();
    assert_eq!(foothold.arena.noted(), [7; NOTE_WORDS]);
    let [held] = foothold.arena.held()[..] else { panic!() };
    assert_eq!((held.tid, held.mask), (pid, before.mask));
    assert_eq!(held.registers.rip, before.registers.rip);
    while !dir.text("syscall").unwrap().starts_with("34 ") {}
    let (thread, _) = Running::seize(pid, Options::default())
        .unwrap()
        .stop(in_ten_seconds())
        .unwrap();
    let now = thread.registers().unwrap();
    assert!(foothold.arena.has(now.rip, now.rsp));
    // The same for a thread in a call that returns to the park.
    assert!(foothold.arena.has(foothold.syscall_at, foothold.arena.landing()));
    assert!(!foothold.arena.has(foothold.syscall_at, before.registers.rsp));
    foothold.uproot(&thread).unwrap();
    thread.set_registers(&held.registers).unwrap();
    thread.set_signal_mask(held.mask).unwrap();
    thread.detach(0).unwrap();
    // restart_syscall(2) continues its sleep.
    while !dir.text("syscall").unwrap().starts_with("219 ") {}
    assert_eq!(dir.text("maps").unwrap(), maps);
}

#[test]
fn a_thread_whose_tracer_dies_in_an_injected_call_spins_and_can_be_restored() {
    // This program has an instruction that jumps to itself, as most libraries do.
    let target = Target(
        Command::new("python3")
            .args(["-c", "import time; time.sleep(1000)"])
            .spawn()
            .unwrap(),
    );
    let pid = target.pid();
    let dir = ProcDir::process(pid);
    let asleep = |number: &str| {
        let deadline = in_ten_seconds();
        while !dir.text("syscall").unwrap().starts_with(number) {
            assert!(Instant::now() < deadline, "{}", dir.text("syscall").unwrap());
        }
    };
    asleep("230 ");
    let before = std::thread::spawn(move || {
        let at = dunlin_sys::foothold::syscall_instruction(&ProcDir::process(pid)).unwrap();
        let refuge = Refuge::find(pid, at).unwrap().unwrap();
        let (thread, _) = Running::seize(pid, Options::default())
            .unwrap()
            .stop(in_ten_seconds())
            .unwrap();
        let held = Held {
            tid: pid,
            mask: thread.signal_mask().unwrap(),
            registers: thread.registers().unwrap(),
        };
        thread.set_signal_mask(!(1 << (libc::SIGTRAP - 1))).unwrap();
        refuge.enter(&thread, pid, &held, Others::Run).unwrap();
        let answer = thread.inject(at, libc::SYS_getpid, [0; 6]).unwrap();
        assert_eq!(answer, i64::from(pid));
        // Leave the thread as a tracer would that died right after the call.
        let waits = thread.registers().unwrap();
        let call = Registers {
            rip: at,
            rax: libc::SYS_getpid as u64,
            ..waits
        };
        thread.set_registers(&call).unwrap();
        held
    })
    .join()
    .unwrap();
    // The thread runs as soon as its tracer is gone. It reaches the refuge when the call is over.
    let deadline = in_ten_seconds();
    let (thread, held) = loop {
        let running = match Running::seize(pid, Options::default()) {
            // A thread can be joined a moment before the kernel has released what it traced.
            Err(TraceError::Refused { errno, .. }) if errno.0 == libc::EPERM && Instant::now() < deadline => continue,
            running => running.unwrap(),
        };
        let (thread, _) = running.stop(in_ten_seconds()).unwrap();
        if let Some(held) = Refuge::escaped(&thread, pid).unwrap() {
            break (thread, held);
        }
        assert!(Instant::now() < deadline, "it is not in its refuge");
        thread.detach(0).unwrap();
    };
    assert_eq!((held.mask, held.words()), (before.mask, before.words()));
    thread.set_registers(&held.registers).unwrap();
    thread.set_signal_mask(held.mask).unwrap();
    assert!(Refuge::escaped(&thread, pid).unwrap().is_none());
    thread.detach(0).unwrap();
    // It sleeps until a fixed time, so the kernel repeats the same call.
    asleep("230 ");
}

const THREADS: usize = 7;

/// A program with several sleeping threads. All are stopped and ready for scripts. The first thread comes first.
fn stopped_threads() -> (Target, Vec<i32>) {
    let program = format!(
        "import threading, time\nfor _ in range({THREADS} - 1): threading.Thread(target=time.sleep, args=(1000,)).start()\ntime.sleep(1000)"
    );
    let target = Target(Command::new("python3").args(["-c", &program]).spawn().unwrap());
    let dir = ProcDir::process(target.pid());
    let asleep = |tid: &i32| {
        let thread = ProcDir::thread(target.pid(), *tid);
        thread.text("syscall").unwrap_or_default().starts_with("230 ")
    };
    let tids = loop {
        let tids = dir.threads().unwrap();
        if tids.len() == THREADS && tids.iter().all(asleep) {
            break tids;
        }
    };
    for tid in &tids {
        let (thread, _) = Running::seize(*tid, Options::default())
            .unwrap()
            .stop(in_ten_seconds())
            .unwrap();
        thread.set_signal_mask(!(1 << (libc::SIGTRAP - 1))).unwrap();
    }
    (target, tids)
}

#[test]
fn threads_run_their_scripts_together_and_keep_their_registers() {
    let (target, tids) = stopped_threads();
    let foothold = Foothold::plant(&Stopped::find(tids[0]).unwrap(), target.pid(), &[]).unwrap();
    let registers = |tid: i32| Stopped::find(tid).unwrap().registers().unwrap();
    let before: Vec<Registers> = tids.iter().map(|tid| registers(*tid)).collect();
    // The second batch reuses the memory of the first.
    for wanted in [1, THREADS] {
        let mut batch = Batch::new(&foothold.arena);
        let mut asked = Vec::new();
        for tid in &tids[..wanted] {
            let script = batch.lane(*tid);
            asked.push((script.call("gettid", libc::SYS_gettid, &[]), script.space(8)));
        }
        let (answers, beside) = batch.run_beside(|| 42);
        let answers = answers.unwrap();
        let answered: Vec<i64> = asked.iter().map(|(call, _)| answers.of(*call)).collect();
        let own: Vec<i64> = tids[..wanted].iter().map(|tid| i64::from(*tid)).collect();
        assert_eq!((answered, beside), (own, 42));
    }
    for (tid, before) in tids.iter().zip(&before) {
        let now = registers(*tid);
        assert_eq!(
            (now.rip, now.rsp, now.r12, now.r14),
            (before.rip, before.rsp, before.r12, before.r14)
        );
    }
}

#[test]
fn after_one_thread_fails_all_are_stopped_with_their_registers() {
    let (target, tids) = stopped_threads();
    let foothold = Foothold::plant(&Stopped::find(tids[0]).unwrap(), target.pid(), &[]).unwrap();
    let before = Stopped::find(tids[3]).unwrap().registers().unwrap();
    let mut batch = Batch::new(&foothold.arena);
    for (index, tid) in tids.iter().enumerate() {
        let script = batch.lane(*tid);
        script.call("gettid", libc::SYS_gettid, &[]);
        if index == 3 {
            script.call("close", libc::SYS_close, &[998]);
        }
        script.call("getpid", libc::SYS_getpid, &[]);
    }
    match batch.run() {
        Err(ScriptError::Call {
            name: "close", errno, ..
        }) => assert_eq!(errno.0, libc::EBADF),
        other => panic!("{other:?}"),
    }
    let now = Stopped::find(tids[3]).unwrap().registers().unwrap();
    assert_eq!((now.rip, now.r12), (before.rip, before.r12));
    for tid in &tids {
        assert!(Stopped::find(*tid).is_ok(), "thread {tid} is not stopped");
    }
}

#[test]
fn processes_run_side_by_side_and_a_failure_stays_with_its_own() {
    let targets = [stopped_threads().0, stopped_threads().0];
    let pids = targets.each_ref().map(Target::pid);
    let footholds = pids.map(|pid| Foothold::plant(&Stopped::find(pid).unwrap(), pid, &[]).unwrap());
    let [mut failing, mut good] = footholds.each_ref().map(|it| Batch::new(&it.arena));
    failing.lane(pids[0]).call("close", libc::SYS_close, &[998]);
    let asked = good.lane(pids[1]).call("getpid", libc::SYS_getpid, &[]);
    let done = finish_all(vec![failing.start(), good.start()]);
    assert!(matches!(done[0], Err(ScriptError::Call { name: "close", .. })));
    assert_eq!(done[1].as_ref().unwrap().of(asked), i64::from(pids[1]));

    let untraced = (&footholds[0], std::process::id() as i32);
    let done = Foothold::uproot_all([untraced].into_iter().chain(footholds.iter().zip(pids)));
    assert_eq!(Vec::from_iter(done.iter().map(Result::is_ok)), [false, true, true]);
    assert!(footholds.iter().zip(pids).all(|(it, pid)| !it.is_planted(pid)));
}

#[test]
fn an_interrupted_call_leaves_its_restart_block() {
    let (target, tids) = stopped_threads();
    let instruction = dunlin_sys::foothold::syscall_instruction(&ProcDir::process(target.pid())).unwrap();
    let poll = |tid, ms| ThreadCall {
        tid,
        instruction,
        number: libc::SYS_poll,
        arguments: [0, 0, ms, 0, 0, 0],
    };
    for answer in interrupt_all(&[poll(tids[0], 3_600_000), poll(tids[1], 1)], in_ten_seconds()) {
        assert_eq!(answer.unwrap(), dunlin_sys::restart::ERESTART_RESTARTBLOCK);
    }
    // Without a restart block, the answer would be EINTR.
    let restarted = Stopped::find(tids[1])
        .unwrap()
        .inject(instruction, libc::SYS_restart_syscall, [0; 6]);
    assert_eq!(restarted.unwrap(), 0);
}
