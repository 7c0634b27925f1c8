//! A daemon that gets SIGTERM finishes what it has begun.

use crate::support::agent::Agent;
use crate::support::{Workshop, until};
use dunlin_lab::harness::{binary_under_test, request};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MovePhase, Reply, Request};

#[test]
fn moves_and_signals_are_finished_before_a_daemon_ends() {
    let (lab, workshop) = (Lab::up("orderly", &Options::default()), Workshop::new("orderly"));
    let (mut parent, _run) = Agent::start_on(&lab, "n1", &workshop, "parent");
    parent.ask("import signal, threading; signal.pthread_sigmask(signal.SIG_BLOCK, [40])");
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

    // Real-time signals are queued, so each must arrive once.
    parent.ask(&format!(
        "done, sent = threading.Event(), []; turns = iter(lambda: done.wait(0.003), True); \
         sender = threading.Thread(target=sent.extend, args=[(os.kill({}, 40) for _ in turns)]); sender.start()",
        child.pid
    ));
    (0..3).for_each(|_| lab.upgrade_daemon("n1", &binary_under_test()));
    parent.ask("done.set(); sender.join()");
    let (sent, mut received) = (parent.ask("len(sent)").parse::<usize>().unwrap(), 0);
    until("all signals have arrived", || {
        let more = child.ask("len(list(iter(lambda: signal.sigtimedwait([40], 0), None)))");
        received += more.parse::<usize>().unwrap();
        received >= sent
    });
    assert!(sent > 0 && received == sent, "{received} of {sent}");
    for node in ["n1", "n2"] {
        let log = std::fs::read_to_string(lab.layout().daemon_log(node)).unwrap();
        assert!(!log.contains("unfinished"), "{log}");
    }
}
