//! Every PID that the nest gives out belongs to the node's slot, whatever the programs do.

use super::Test;
use super::fixture::{Fixture, MODULUS, Running, SLOT, assert_ours, exe, read_all};
use dunlin_nest::store::Store;
use dunlin_nest::{NestEvent, SteerGuard};
use dunlin_proto::ids::Pid;
use std::io::Read;
use std::process::ExitCode;
use std::time::{Duration, Instant};

pub const TESTS: &[Test] = &[
    (
        "fork_bombs_wrap_around_and_respect_reservations",
        fork_bombs_wrap_around_and_respect_reservations,
    ),
    ("threads_and_vforks_are_steered", threads_and_vforks_are_steered),
    (
        "signals_hardly_ever_interrupt_a_fork",
        signals_hardly_ever_interrupt_a_fork,
    ),
    ("a_first_fork_waits_for_its_escort", a_first_fork_waits_for_its_escort),
    ("a_full_ring_is_eagain_and_recovers", a_full_ring_is_eagain_and_recovers),
    (
        "ids_of_dead_leaders_are_not_given_out",
        ids_of_dead_leaders_are_not_given_out,
    ),
    ("refused_forks_hold_nobody_up", refused_forks_hold_nobody_up),
    (
        "a_caller_that_spins_after_a_refusal_is_nudged",
        a_caller_that_spins_after_a_refusal_is_nudged,
    ),
    (
        "killed_and_stopped_callers_hold_nobody_up",
        killed_and_stopped_callers_hold_nobody_up,
    ),
    (
        "a_fork_of_a_large_memory_comes_through",
        a_fork_of_a_large_memory_comes_through,
    ),
    (
        "init_answers_while_a_fork_waits_for_the_daemon",
        init_answers_while_a_fork_waits_for_the_daemon,
    ),
    ("nested_namespaces_are_steered", nested_namespaces_are_steered),
    ("traced_callers_hold_nobody_up", traced_callers_hold_nobody_up),
    (
        "a_traced_caller_that_spins_holds_nobody_up",
        a_traced_caller_that_spins_holds_nobody_up,
    ),
    (
        "what_would_make_unsteered_threads_is_refused",
        what_would_make_unsteered_threads_is_refused,
    ),
];

/// Forks `count` children, of which at most `keep` live at a time. Parent and children print their PIDs.
const BOMB: &str = "\
import os, sys
count, keep = int(sys.argv[1]), int(sys.argv[2])
os.write(1, b'%d\\n' % os.getpid())
alive = 0
for i in range(count):
    if alive == keep: os.wait(); alive -= 1
    if os.fork() == 0:
        os.write(1, b'%d\\n' % os.getpid()); os._exit(0)
    alive += 1
while alive: os.wait(); alive -= 1
";

fn limit(candidates: i32) -> i32 {
    // The first candidate is 131 = 2 * 64 + 3.
    131 + (candidates - 1) * MODULUS + 1
}

fn fork_bombs_wrap_around_and_respect_reservations() {
    let f = Fixture::with(|c| c.pid_limit = Some(limit(60)));
    let mut f = f;
    let reserved: Vec<Pid> = (0..60).step_by(7).map(|i| Pid(131 + i * MODULUS)).collect();
    f.nest().reserve(&reserved).unwrap();
    let bombs: Vec<_> = (0..6).map(|_| f.start(&["python3", "-c", BOMB, "400", "3"])).collect();
    let mut given = 0;
    for bomb in bombs {
        let pids = assert_ours(&read_all(bomb.output));
        assert!(
            reserved.iter().all(|r| !pids.contains_key(&r.0)),
            "a reserved PID was given out"
        );
        given += pids.values().sum::<u32>();
        assert_eq!(f.ended(bomb.pid), 0);
    }
    assert_eq!(given, 6 * 401);
    // After their release, the PIDs are given out again.
    f.nest().release(&reserved).unwrap();
    let (output, _) = f.run(&["python3", "-c", BOMB, "130", "1"]);
    let pids = assert_ours(&output);
    assert!(reserved.iter().all(|r| pids.contains_key(&r.0)), "{pids:?}");
}

/// The role of a program in the nest: its threads start processes by vfork(2), and all print their ids.
pub fn threads_role() -> ExitCode {
    let worker = || {
        for _ in 0..20 {
            let tid = rustix::thread::gettid().as_raw_nonzero();
            println!("{tid}");
            std::thread::spawn(|| println!("{}", rustix::thread::gettid().as_raw_nonzero()))
                .join()
                .unwrap();
            let child = std::process::Command::new("/bin/sh")
                .args(["-c", "echo $$"])
                .status()
                .unwrap();
            assert!(child.success());
        }
    };
    let workers: Vec<_> = (0..8).map(|_| std::thread::spawn(worker)).collect();
    workers.into_iter().for_each(|w| w.join().unwrap());
    ExitCode::SUCCESS
}

fn threads_and_vforks_are_steered() {
    let mut f = Fixture::new();
    let exe = exe();
    let (output, status) = f.run(&[exe.to_str().unwrap(), "threads"]);
    assert_eq!(status, 0, "{output}");
    assert_eq!(assert_ours(&output).values().sum::<u32>(), 8 * 20 * 3);
}

/// Natively, fork(2) never fails with EINTR. In a nest without a daemon, and so without escorts, it does if a signal
/// arrives in the microseconds before init receives the call. This test sends signals all the time, to a handler without SA_RESTART, on a busy machine. Each
/// fork lasts for several signals, so all would fail if a signal could interrupt them later, too. On two cores, up to
/// 4 of 600 fail, and up to 22 if init may not have real-time priority, as in some containers.
fn signals_hardly_ever_interrupt_a_fork() {
    // Eight processes compute all the time. They would delay a thread of normal priority.
    let script = "\
import os, signal
busy = []
for _ in range(8):
    pid = os.fork()
    while pid == 0: pass
    busy.append(pid)
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, .002, .002)
interrupted = 0
for i in range(600):
    try: pid = os.fork()
    except InterruptedError: interrupted += 1; continue
    if pid == 0: os._exit(0)
    os.waitpid(pid, 0)
signal.setitimer(signal.ITIMER_REAL, 0)
print(interrupted)
for pid in busy: os.kill(pid, 9)
";
    let (output, status) = Fixture::new().run(&["python3", "-c", script]);
    let interrupted: u32 = output.trim().parse().unwrap();
    assert!(
        interrupted <= 100 && status == 0,
        "{interrupted} of 600, status {status}"
    );
}

/// Init waits only for a moment, which this test can miss on a busy machine.
fn a_first_fork_waits_for_its_escort() {
    let (mut f, mut held) = (Fixture::new(), 0);
    let shell = |f: &Fixture| f.start(&["dash", "-c", "(echo child); echo parent"]);
    for _ in 0..20 {
        let Running { pid, output } = shell(&f);
        f.wait_for(|event| matches!(event, NestEvent::Exposed(tid) if *tid == pid));
        std::thread::sleep(Duration::from_millis(10));
        held += u32::from(rustix::io::ioctl_fionread(&output) == Ok(0));
        f.nest().escorted_soon(pid).unwrap();
        assert_eq!(read_all(output), "child\nparent\n");
    }
    assert!(held > 10, "{held} of 20 forks have waited");
    assert_eq!(read_all(shell(&f).output), "child\nparent\n", "without an answer");
}

fn a_full_ring_is_eagain_and_recovers() {
    let mut f = Fixture::with(|c| c.pid_limit = Some(limit(10)));
    let script = "\
import os, signal
children = []
try:
    while True:
        pid = os.fork()
        if pid == 0: signal.pause()
        children.append(pid)
except BlockingIOError: pass
print(*children, flush=True)
for pid in children: os.kill(pid, 9); os.waitpid(pid, 0)
for i in range(25):
    pid = os.fork()
    if pid == 0: os._exit(0)
    os.waitpid(pid, 0); print(pid)
";
    let (output, status) = f.run(&["python3", "-c", script]);
    assert_eq!(status, 0, "{output}");
    let (first, rest) = output.split_once('\n').unwrap();
    // The nest has ten PIDs, and the program itself uses one.
    assert_eq!(assert_ours(first).len(), 9, "{first}");
    assert_eq!(assert_ours(rest).len(), 9);
    assert!(f.try_start(&["true"], |_| {}).is_ok());
}

fn ids_of_dead_leaders_are_not_given_out() {
    let mut f = Fixture::with(|c| c.pid_limit = Some(limit(12)));
    // Leave a session and a process group whose leaders are dead. Then fork through the whole cycle of PIDs.
    let script = "\
import os, signal
def orphaned(lead):
    r, w = os.pipe()
    pid = os.fork()
    if pid == 0:
        lead()
        if os.fork() == 0:
            os.close(1); os.close(2); os.write(w, b'x'); signal.pause()
        os._exit(0)
    os.waitpid(pid, 0); os.read(r, 1)
    return pid
kept = [orphaned(os.setsid), orphaned(lambda: os.setpgid(0, 0))]
for i in range(40):
    pid = os.fork()
    if pid == 0: os._exit(0)
    os.waitpid(pid, 0); print(pid)
    assert pid not in kept, (pid, kept)
";
    let (output, status) = f.run(&["python3", "-c", script]);
    assert_eq!(status, 0, "{output}");
    // Five PIDs are in use: the program's, two dead leaders' and two orphans'.
    assert_eq!(assert_ours(&output).len(), 12 - 5);
}

/// Runs as another user under RLIMIT_NPROC, so that all its forks fail.
const REFUSED: &str = "\
import os, resource, sys
resource.setrlimit(resource.RLIMIT_NPROC, (1, 1))
os.setresgid(4321, 4321, 4321); os.setresuid(4321, 4321, 4321)
failed = 0
for i in range(int(sys.argv[1])):
    try:
        pid = os.fork()
        if pid == 0: os._exit(0)
        os.waitpid(pid, 0)
    except BlockingIOError: failed += 1
if len(sys.argv) > 2:
    os.write(1, b'spinning')
    os.close(1); os.close(2)
    while True: pass
print(failed, file=sys.stderr)
";

fn refused_forks_hold_nobody_up() {
    let mut f = Fixture::new();
    // One process of the user already exists, which is the limit.
    let start = Instant::now();
    let refused: Vec<_> = (0..3).map(|_| f.start(&["python3", "-c", REFUSED, "300"])).collect();
    let (output, status) = f.run(&["python3", "-c", BOMB, "300", "2"]);
    assert_eq!(status, 0);
    assert_eq!(assert_ours(&output).values().sum::<u32>(), 301);
    let failed: u32 = refused
        .into_iter()
        .map(|r| {
            let output = read_all(r.output);
            assert_eq!(f.ended(r.pid), 0);
            output.trim().parse::<u32>().unwrap_or_else(|_| panic!("{output}"))
        })
        .sum();
    assert!(
        failed >= 300,
        "only {failed} forks were refused: the test tests nothing"
    );
    println!(
        "  {failed} refused forks beside 300 good ones took {:?}",
        start.elapsed()
    );
}

fn a_caller_that_spins_after_a_refusal_is_nudged() {
    let mut f = Fixture::new();
    // There are two of them, so the forks of the second are certain to fail.
    let spinners: Vec<_> = (0..2)
        .map(|_| f.start(&["python3", "-c", REFUSED, "5", "spin"]))
        .collect();
    for spinner in &spinners {
        let mut word = [0u8; 8];
        assert_eq!(rustix::io::read(&spinner.output, &mut word).unwrap(), 8);
    }
    let (output, status) = f.run(&["python3", "-c", BOMB, "50", "2"]);
    assert_eq!(status, 0);
    assert_eq!(assert_ours(&output).values().sum::<u32>(), 51);
    for spinner in &spinners {
        let state = f.sh(&format!(
            "cut -d' ' -f3 /proc/{}/stat; grep TracerPid /proc/{0}/status",
            spinner.pid
        ));
        assert!(state.starts_with("R\nTracerPid:\t0"), "{state}");
        f.sh(&format!("kill -9 {}", spinner.pid));
        assert_eq!(f.ended(spinner.pid), 9);
    }
}

fn killed_and_stopped_callers_hold_nobody_up() {
    let mut f = Fixture::new();
    // Shells that fork all the time are stopped, continued and killed at any moment, and so are their children.
    let script = "\
for round in 1 2 3 4 5 6; do
  pids=
  for i in 1 2 3 4; do setsid sh -c 'while :; do /bin/true & wait; done' & pids=\"$pids $!\"; done
  for i in 1 2 3 4 5 6 7 8; do
    sleep 0.01; for p in $pids; do kill -STOP -$p; done; /bin/true; for p in $pids; do kill -CONT -$p; done
  done 2>/dev/null
  for p in $pids; do kill -9 -$p; done
  wait 2>/dev/null
done
echo fine";
    assert_eq!(f.sh(script).lines().last(), Some("fine"));
    let (output, _) = f.run(&["python3", "-c", BOMB, "50", "2"]);
    assert_ours(&output);
}

fn a_fork_of_a_large_memory_comes_through() {
    let mut f = Fixture::new();
    // Copying the page tables takes longer than init waits before it nudges a caller.
    let script = "\
import os, mmap
m = mmap.mmap(-1, 1 << 30, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
m.madvise(15)
for i in range(0, 1 << 30, 4096): m[i] = 1
for i in range(5):
    pid = os.fork()
    if pid == 0: os._exit(0)
    os.waitpid(pid, 0); print(pid)
";
    let large = f.start(&["python3", "-c", script]);
    let small = f.start(&["sh", "-c", "while :; do /bin/true; done"]);
    let output = read_all(large.output);
    assert_eq!(f.ended(large.pid), 0);
    assert_eq!(assert_ours(&output).values().sum::<u32>(), 5);
    let pidfd = f.nest().pidfd(small.pid).unwrap().unwrap();
    rustix::process::pidfd_send_signal(&pidfd, rustix::process::Signal::KILL).unwrap();
    f.ended(small.pid);
}

fn nested_namespaces_are_steered() {
    let mut f = Fixture::new();
    let inner = f.sh("unshare -p -f --mount-proc sh -c 'echo $$; sh -c \"echo \\$\\$; true\"'");
    assert_eq!(inner, "1\n2\n");
    let script = "unshare -p -f --kill-child sh -c 'sleep 100 & sleep 100' &
until [ $(pgrep -cx sleep) = 2 ]; do :; done; ps -eo pid= ; kill -9 $!";
    let pids = f.sh(script);
    let high: Vec<&str> = pids.split_whitespace().filter(|p| *p != "1").collect();
    assert!(high.len() >= 5, "{pids}");
    assert_ours(&high.join(" "));
    assert_eq!(SLOT, 3);
}

/// The forks of this program fail. It is traced all the while, so init cannot nudge it by ptrace.
fn traced_callers_hold_nobody_up() {
    let mut f = Fixture::new();
    let traced = f.start(&["python3", "-c", TRACED, REFUSED, "30"]);
    let (output, status) = f.run(&["python3", "-c", BOMB, "100", "2"]);
    assert_eq!(status, 0);
    assert_eq!(assert_ours(&output).values().sum::<u32>(), 101);
    let output = read_all(traced.output);
    assert_eq!(f.ended(traced.pid), 0, "{output}");
    assert_eq!(output.trim(), "30");
}

/// Makes a clone that the kernel refuses (CLONE_THREAD without CLONE_SIGHAND), and then no further system call. With an
/// argument, it blocks all signals.
const SPIN: &str = "\
import ctypes, os, signal, sys
if len(sys.argv) > 1: signal.pthread_sigmask(signal.SIG_BLOCK, range(1, 65))
libc = ctypes.CDLL(None)
os.write(1, b'spinning')
libc.syscall(56, 0x10000, 0, 0, 0, 0)
while True: pass
";

/// Nothing in /proc shows that the program has left its clone, and init cannot trace it.
fn a_traced_caller_that_spins_holds_nobody_up() {
    let mut f = Fixture::new();
    for deaf in [&[][..], &["deaf"]] {
        let traced = f.start(&[&["python3", "-c", TRACED, SPIN], deaf].concat());
        let mut word = [0u8; 8];
        assert_eq!(rustix::io::read(&traced.output, &mut word).unwrap(), 8);
        let (output, status) = f.run(&["python3", "-c", BOMB, "20", "2"]);
        assert_eq!(status, 0);
        assert_eq!(assert_ours(&output).values().sum::<u32>(), 21);
        f.sh(&format!("pkill -9 -P {}; kill -9 {0}", traced.pid));
        f.ended(traced.pid);
    }
}

/// Attaches to a child by ptrace, and continues it after every stop until it ends.
const TRACED: &str = "\
import ctypes, os, signal, sys
libc = ctypes.CDLL(None, use_errno=True)
ptrace = lambda request, pid, data=0: libc.ptrace(ctypes.c_ulong(request), pid, None, ctypes.c_void_p(data))
pid = os.fork()
if pid == 0:
    signal.raise_signal(signal.SIGSTOP)
    os.execvp('python3', ['python3', '-c', *sys.argv[1:]])
os.waitpid(pid, os.WUNTRACED)
assert ptrace(0x4206, pid) == 0
os.kill(pid, signal.SIGCONT)
while True:
    _, status = os.waitpid(pid, 0x40000000)
    if not os.WIFSTOPPED(status): break
    event, sig = status >> 16, os.WSTOPSIG(status)
    ptrace(7, pid, 0 if event else sig)
sys.exit(os.waitstatus_to_exitcode(status))
";

fn what_would_make_unsteered_threads_is_refused() {
    let mut f = Fixture::new();
    let script = "import ctypes; l = ctypes.CDLL(None, use_errno=True); p = ctypes.create_string_buffer(120)\n\
                  print(l.syscall(425, 4, p), ctypes.get_errno())";
    assert_eq!(f.run(&["python3", "-c", script]).0, "-1 1\n");
}

/// A fork that the kernel lets go on only when another process has read its event, as the pager does for a process whose
/// pages are elsewhere. See userfaultfd(2), `UFFD_FEATURE_EVENT_FORK`.
const OBSERVED_FORK: &str = "\
import ctypes, fcntl, mmap, os, struct, sys
faults = ctypes.CDLL(None, use_errno=True).syscall(323, os.O_CLOEXEC)
fcntl.ioctl(faults, 0xc018aa3f, struct.pack('3Q', 0xaa, 1 << 1, 0))
parent = os.getpid()
if os.fork() == 0:
    while open(f'/proc/{parent}/stat').read().rsplit(')')[1].split()[0] != 'D': pass
    os.write(1, b'forking')
    sys.stdin.read()
    os.read(faults, 32)
    os._exit(0)
memory = mmap.mmap(-1, 4096)
address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
fcntl.ioctl(faults, 0xc020aa00, struct.pack('4Q', address, 4096, 1, 0))
if os.fork() == 0: os._exit(0)
os.wait(); os.wait()
os.write(1, b', forked')
";

fn init_answers_while_a_fork_waits_for_the_daemon() {
    let mut f = Fixture::new();
    let (stdin, release) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).unwrap();
    let program = f.try_start(&["python3", "-c", OBSERVED_FORK], |spec| spec.stdio[0] = stdin);
    let program = program.unwrap();
    let mut said = [0; 7];
    std::fs::File::from(program.output.try_clone().unwrap())
        .read_exact(&mut said)
        .unwrap();
    let nest = f.nest().clone();
    let started = std::thread::spawn({
        let nest = nest.clone();
        move || nest.steer(Pid(SLOT + 100 * MODULUS)).and_then(SteerGuard::finish)
    });
    // The request of that thread may come after all of these, and then they show nothing.
    for n in 0..100 {
        nest.put("test/one", &[], vec![n]).unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(!started.is_finished(), "a fork had not taken its PID");
    drop(release);
    let is_taken = started.join().unwrap().expect("the turn comes when the fork is over");
    assert!(!is_taken);
    assert_eq!(read_all(program.output), ", forked");
    assert_eq!(f.ended(program.pid), 0);
    nest.remove("test/one").unwrap();
}
