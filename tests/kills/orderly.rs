//! A daemon that gets SIGTERM finishes what it has begun.

use crate::support::agent::Agent;
use crate::support::{Workshop, until};
use dunlin_lab::harness::{binary_under_test, request};
use dunlin_lab::record::Record;
use dunlin_lab::{Lab, Options, links};
use dunlin_proto::control::{MovePhase, Reply, Request};
use dunlin_proto::ids::Pid;

const BLOCKING: &str = "import signal, threading; signal.pthread_sigmask(signal.SIG_BLOCK, [40])";

#[test]
fn moves_and_signals_are_finished_before_a_daemon_ends() {
    let (lab, workshop) = (Lab::up("orderly", &Options::default()), Workshop::new("orderly"));
    let (mut parent, _run) = Agent::start_on(&lab, "n1", &workshop, "parent");
    parent.ask(BLOCKING);
    let mut child = parent.fork("child");

    for (to, ending) in [("n3", "n1"), ("n2", "n2")] {
        let mut connection = lab.node("n1").connect();
        connection.send(&Request::Move(request(child.pid, to))).unwrap();
        while !matches!(connection.receive().unwrap(), Reply::Progress(it) if it.phase == MovePhase::Prepare) {}
        lab.upgrade_daemon(ending, &binary_under_test());
        lab.until("it has moved", |rows| {
            rows.iter().any(|row| row.pid == child.pid && row.node == to)
        });
    }

    begin_signals(&mut parent, child.pid, 5000);
    (0..3).for_each(|_| lab.upgrade_daemon("n1", &binary_under_test()));
    parent.ask("done.set()");
    all_signals_arrive(&lab, &mut parent, &mut child);
}

#[test]
fn signals_that_come_faster_than_the_link_takes_them_are_passed_on_before_a_daemon_ends() {
    let (lab, workshop) = (Lab::up("backlog", &Options::default()), Workshop::new("backlog"));
    let (mut parent, _run) = Agent::start_on(&lab, "n1", &workshop, "parent");
    parent.ask(BLOCKING);
    let mut child = parent.fork("child");
    lab.move_process(child.pid, "n2");
    lab.until("it has all its pages", |rows| {
        rows.iter().all(|row| row.pages_elsewhere.is_empty())
    });
    links::limit(lab.layout(), &Record::read(lab.layout()).unwrap(), 150_000).unwrap();

    begin_signals(&mut parent, child.pid, 1200);
    until("many signals wait", || parent.ask("len(sent) > 900") == "True");
    lab.upgrade_daemon("n1", &binary_under_test());
    all_signals_arrive(&lab, &mut parent, &mut child);
}

/// The parent sends a signal every 3 ms, until it has sent `most` or `done` is set.
fn begin_signals(parent: &mut Agent, child: Pid, most: u32) {
    parent.ask(&format!(
        "done, sent = threading.Event(), []; turns = zip(range({most}), iter(lambda: done.wait(0.003), True)); \
         sender = threading.Thread(target=sent.extend, args=[(os.kill({child}, 40) for _ in turns)]); sender.start()"
    ));
}

/// Real-time signals are queued, so each must arrive once.
fn all_signals_arrive(lab: &Lab, parent: &mut Agent, child: &mut Agent) {
    for node in ["n1", "n2"] {
        let log = std::fs::read_to_string(lab.layout().daemon_log(node)).unwrap();
        assert!(!log.contains("unfinished"), "{log}");
    }
    parent.ask("sender.join()");
    let (sent, mut received) = (parent.ask("len(sent)").parse::<usize>().unwrap(), 0);
    until("all signals have arrived", || {
        let more = child.ask("len(list(iter(lambda: signal.sigtimedwait([40], 0), None)))");
        received += more.parse::<usize>().unwrap();
        received >= sent
    });
    assert!(sent > 0 && received == sent, "{received} of {sent}");
}
