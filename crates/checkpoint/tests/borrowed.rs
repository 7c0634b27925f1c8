//! A borrowed thread gets its state back, however the borrowing ends.

use dunlin_checkpoint::capture::abandoned::{fetch_from_refuge, is_abandoned_clone};
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_process::tracee::pause::Pause;
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Registers, Running, Stopped};
use dunlin_sys::refuge::{Others, Refuge};
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const SYS_GETPID: i64 = 39;
const SYS_CLONE: u64 = 56;
const CLONE_VM: u64 = 0x100;
const SIGCHLD: u64 = 17;
/// Below the red zone of the stack, where a refuge has its frame.
const FRAME_BYTES: usize = 640;

/// A `cat` that waits in read(2).
struct Cat(Child);

impl Cat {
    fn start() -> Cat {
        let child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let cat = Cat(child.unwrap());
        while !cat.reads() {
            std::thread::yield_now();
        }
        cat
    }

    fn pid(&self) -> i32 {
        self.0.id() as i32
    }

    fn dir(&self) -> ProcDir {
        ProcDir::process(self.pid())
    }

    /// Whether it waits in read(2) and is not stopped.
    fn reads(&self) -> bool {
        let waits = self.dir().text("syscall").unwrap().starts_with("0 0x0 ");
        waits && self.dir().stat().unwrap().state == 'S'
    }

    fn stop(&self) -> Stopped {
        let deadline = Instant::now() + Duration::from_secs(10);
        let running = Running::seize(self.pid(), Options::default()).unwrap();
        running.stop(deadline).unwrap().0
    }

    /// Whether it still does what it did: its read(2) was interrupted, and must return what comes now.
    fn copies(&mut self) -> bool {
        let mut copied = [0; 4];
        self.0.stdin.as_mut().unwrap().write_all(b"word").unwrap();
        self.0.stdout.as_mut().unwrap().read_exact(&mut copied).is_ok() && copied == *b"word"
    }
}

impl Drop for Cat {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Does to a thread what a capture does, and leaves it in that state.
fn use_up(thread: &mut Borrowed) {
    let at = syscall_instruction(&ProcDir::process(thread.tid())).unwrap();
    thread.block_signals().unwrap();
    assert_eq!(thread.inject(at, SYS_GETPID, [0; 6]).unwrap(), i64::from(thread.tid()));
    let lost = Registers {
        rip: 0,
        rsp: 0,
        orig_rax: u64::MAX,
        ..thread.own().registers
    };
    thread.set_registers(&lost).unwrap();
}

#[test]
fn after_an_error_or_a_panic_the_program_runs_on_in_its_call() {
    let mut cat = Cat::start();
    let mask = cat.dir().status().unwrap().blocked;
    let with_error = |thread: Stopped| -> Result<(), std::io::Error> {
        let mut thread = Borrowed::new(thread).unwrap();
        use_up(&mut thread);
        Err(std::io::ErrorKind::Other.into())
    };
    assert!(with_error(cat.stop()).is_err());
    assert!(cat.copies());
    assert_eq!(cat.dir().status().unwrap().blocked, mask);

    let thread = cat.stop();
    let with_panic = || {
        let mut thread = Borrowed::new(thread).unwrap();
        use_up(&mut thread);
        panic!("as any test may");
    };
    assert!(catch_unwind(AssertUnwindSafe(with_panic)).is_err());
    assert!(cat.copies());
    assert_eq!(cat.dir().status().unwrap().blocked, mask);
}

#[test]
fn memory_that_a_refuge_overwrites_is_restored() {
    let mut cat = Cat::start();
    let thread = cat.stop();
    let at = syscall_instruction(&cat.dir()).unwrap();
    let refuge = Refuge::find(cat.pid(), at).unwrap().expect("a refuge in cat");
    let memory = File::options()
        .read(true)
        .write(true)
        .open(cat.dir().path("mem"))
        .unwrap();
    // Outside the main thread's stack, other data may lie below the stack pointer.
    let mut thread = Borrowed::new(thread).unwrap();
    let own = thread.own().registers;
    let heap = cat.dir().text("maps").unwrap();
    let heap = heap.lines().find(|line| line.ends_with("[heap]")).unwrap();
    let heap = u64::from_str_radix(heap.split('-').next().unwrap(), 16).unwrap();
    thread.own_mut().registers.rsp = heap + 4096;
    let read = || {
        let mut bytes = [0u8; FRAME_BYTES];
        memory
            .read_exact_at(&mut bytes, heap + 4096 - FRAME_BYTES as u64)
            .unwrap();
        bytes
    };
    let before = read();
    thread.enter_refuge(&refuge, Others::Stopped).unwrap();
    assert!(read() != before);
    thread.give_back().unwrap();
    assert!(read() == before);
    thread.enter_refuge(&refuge, Others::Stopped).unwrap();
    assert!(read() != before);
    thread.own_mut().registers = own;
    thread.release().unwrap();
    assert!(read() == before);
    assert!(cat.copies());
}

#[test]
fn a_thread_that_is_kept_stays_as_it_is() {
    let mut cat = Cat::start();
    let mut thread = Borrowed::new(cat.stop()).unwrap();
    let own = thread.own().registers;
    use_up(&mut thread);
    thread.keep();
    drop(thread);
    let thread = Stopped::find(cat.pid()).expect("a stopped thread");
    assert_eq!(thread.registers().unwrap().rip, 0);
    let mut thread = Borrowed::new(thread).unwrap();
    thread.own_mut().registers = own;
    thread.own_mut().mask = 0;
    thread.release().unwrap();
    assert!(cat.copies());
}

#[test]
fn a_clone_whose_tracer_dies_is_told_from_its_maker() {
    let mut cat = Cat::start();
    let pid = cat.pid();
    // Leave the thread as a tracer would that died right after it had begun the clone.
    let tracer = std::thread::spawn(move || {
        let mut pause = Pause::begin(pid).unwrap();
        pause.ready_for_calls().unwrap();
        assert!(pause.is_secured().unwrap());
        let stack = Refuge::stack_for_clone(&pause, pid).unwrap().expect("a stack");
        let call = Registers {
            rip: syscall_instruction(&ProcDir::process(pid)).unwrap(),
            rax: SYS_CLONE,
            orig_rax: u64::MAX,
            rdi: CLONE_VM | SIGCHLD,
            rsi: stack,
            rdx: 0,
            r10: 0,
            r8: 0,
            ..pause.registers().unwrap()
        };
        pause.set_registers(&call).unwrap();
        std::mem::forget(pause);
    });
    tracer.join().unwrap();
    let deadline = Instant::now() + Duration::from_secs(10);
    let clone = loop {
        let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
        if let Ok(clone) = children.trim().parse() {
            break clone;
        }
        assert!(Instant::now() < deadline, "there is no clone");
    };
    assert!(!is_abandoned_clone(pid).unwrap());
    assert!(is_abandoned_clone(clone).unwrap());
    assert!(!fetch_from_refuge(clone).unwrap(), "it is no program");
    let clone = rustix::process::Pid::from_raw(clone).unwrap();
    rustix::process::kill_process(clone, rustix::process::Signal::KILL).unwrap();
    assert!(fetch_from_refuge(pid).unwrap());
    assert!(cat.copies());
}
