use super::*;
use crate::ptrace::{Options, Running, as_tracer};
use rustix::process::{Pid, Signal, kill_process};
use std::io::Read;
use std::process::{Child, Command, Stdio};

/// Longer than any test.
const LONG: Duration = Duration::from_secs(3600);

/// An escort that sees a signal stalls while this is locked.
static GATE: Mutex<()> = Mutex::new(());
static IS_STALLED: AtomicBool = AtomicBool::new(false);

fn stall(thread: Stopped, signal: Option<i32>) -> Result<(), TraceError> {
    IS_STALLED.store(true, SeqCst);
    drop(lock(&GATE));
    thread.resume(signal.unwrap_or(0)).map(drop)
}

fn until(what: &str, is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_so() {
        assert!(Instant::now() < deadline, "it never happened that {what}");
        thread::sleep(RETRY_EVERY);
    }
}

/// A shell that handles SIGUSR2 and has an escort.
struct Escorted(Child);

impl Escorted {
    fn start() -> Escorted {
        let mut command = Command::new("sh");
        command.args(["-c", "trap : USR2; echo; read line; read line"]);
        let mut shell = Escorted(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        shell.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        shell.order();
        shell
    }

    fn order(&self) {
        let (tid, (tell, told)) = (self.tid(), std::sync::mpsc::channel());
        order(tid, tid, 0, LONG, stall, Box::new(move || tell.send(()).unwrap()));
        told.recv().unwrap();
        assert!(self.has_escort());
    }

    fn tid(&self) -> i32 {
        self.0.id() as i32
    }

    fn has_escort(&self) -> bool {
        is_escort(ProcDir::process(self.tid()).status().unwrap().tracer)
    }
}

impl Drop for Escorted {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn can_seize(tid: i32, patience: Duration) -> bool {
    let seize = || Running::seize_within(tid, Options::default(), patience).is_ok();
    as_tracer("tracer", seize).unwrap()
}

#[test]
fn an_order_is_settled_with_an_escort_also_after_a_cancelled_one() {
    let shell = Escorted::start();
    shell.order();
    for _ in 0..20 {
        cancel(shell.tid());
        shell.order();
    }
    let tid = shell.tid();
    drop(shell);
    until("its place is free", || !lock(&TABLE).orders.contains_key(&tid));
}

#[test]
fn a_stalled_escort_holds_up_only_a_tracer_of_its_thread() {
    let stalled = Escorted::start();
    let (tid, gate) = (stalled.tid(), lock(&GATE));
    kill_process(Pid::from_child(&stalled.0), Signal::USR2).unwrap();
    until("the escort stalls", || IS_STALLED.load(SeqCst));
    let tracer = thread::spawn(move || can_seize(tid, LONG));
    until("the tracer waits", || lock(&TABLE).attaching.contains(&tid));

    lock(&TABLE).keep_off(tid, KEEP_OFF_FOR);
    assert!(!can_seize(tid, Duration::ZERO));
    let other = Escorted::start();
    assert!(can_seize(other.tid(), LONG));
    until("the other has an escort again", || other.has_escort());
    lock(&TABLE).keep_off(other.tid(), KEEP_OFF_FOR);
    let escort = || {
        lock(&TABLE).orders[&other.tid()]
            .escort
            .as_ref()
            .map(|escort| escort.leaving.is_some())
    };
    until("the other's escort has left", || escort() != Some(true));
    assert!(!tracer.is_finished());

    drop(gate);
    assert!(tracer.join().unwrap());
    until("it has an escort again", || stalled.has_escort());
}
