//! A process that may make no task moves without a keeper, and gets a new surrogate when it returns.

use crate::support::Workshop;
use crate::support::agent::Agent;
use crate::support::fuse::kill_in_moves;
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, MoveMode};

const STATE: &str =
    "(threading.active_count(), resource.getrlimit(resource.RLIMIT_NPROC), hashlib.sha256(data).hexdigest())";

/// A program with two threads and RLIMIT_NPROC 0, and its [`STATE`].
fn limited(name: &str) -> (Lab, Workshop, Agent, String) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let mut program = Agent::start_detached(&lab, &workshop, "program");
    program.ask("import resource, threading; data = random.randbytes(1 << 20)");
    program.ask("threading.Thread(target=time.sleep, args=[999], daemon=True).start()");
    program.ask("os.chmod('program.answers', 0o666); os.setuid(1235)");
    program.ask("resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))");
    let state = program.ask(STATE);
    assert!(state.starts_with("(2, (0, 0), "), "{state}");
    (lab, workshop, program, state)
}

#[test]
fn the_report_says_why_and_the_run_ends_with_the_programs_code() {
    let (lab, workshop, mut program, state) = limited("keeperless");
    let mut client = Agent::start_detached(&lab, &workshop, "client");
    program.ask("door = socket.create_server(('', 8000))");
    client.ask(&format!(
        "line = socket.create_connection(('{}', 8000))",
        lab.layout().inside().0
    ));
    program.ask("line = door.accept()[0]");
    client.send("while True: line.send(b'x'); time.sleep(0.005)");
    for to in ["n2", "n1", "n3", "n2", "n1", "n2"] {
        let report = lab.move_as(request(program.pid, to)).unwrap().remove(0);
        assert_eq!(report.mode, MoveMode::Precopy);
        assert!(report.mode_reason.unwrap().contains("RLIMIT_NPROC"));
        assert_eq!(program.ask(STATE), state, "on {to}");
        assert_eq!(program.ask("line.recv(1 << 20) and line.recv(1)"), "b'x'");
    }
    program.send("os._exit(7)");
    assert_eq!(lab.wait(program.pid), ExitStatus::Code(7));
}

/// A user namespace keeps the RLIMIT_NPROC of its maker, and nothing shows that. So the plan counts on a keeper.
#[test]
fn an_old_copy_whose_keeper_is_refused_serves_its_pages_and_becomes_a_surrogate() {
    let (lab, workshop) = (Lab::up("unkept", &Options::default()), Workshop::new("unkept"));
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    let mut child = parent.fork("child");
    crate::file_root::does(
        &mut child,
        &[
            "from resource import *; c = ctypes.CDLL(None); usual = getrlimit(RLIMIT_NPROC); data = b'k' * 4_000_000",
            "os.chmod('child.answers', 0o666); os.setgroups([]); os.setgid(1236); os.setuid(1236); c.prctl(4, 1, 0, 0, 0)",
            "setrlimit(RLIMIT_NPROC, (1, usual[1])); assert c.unshare(0x10000000) == 0; setrlimit(RLIMIT_NPROC, usual)",
            "for name, text in ('setgroups', 'deny'), ('uid_map', '0 1236 1'), ('gid_map', '0 1236 1'): \
         open('/proc/self/' + name, 'w').write(text)",
        ],
    );
    assert!(child.ask("fork_leaving(0)").starts_with("BlockingIOError"));
    let report = lab.move_as(request(child.pid, "n2")).unwrap().remove(0);
    assert_eq!(report.mode, MoveMode::Demand);
    assert_eq!(child.ask("data.count(b'k')"), "4000000");
    assert_eq!(parent.ask(&format!("os.kill({}, 15) or os.wait()[1]", child.pid)), "15");
}

fn killed(name: &str, of_source: bool, stride: u64) {
    let (lab, _workshop, mut program, state) = limited(name);
    kill_in_moves(&lab, program.pid, of_source, stride, |when, make_move| {
        make_move();
        assert_eq!(program.ask(STATE), state, "{when}");
    });
    program.send("os._exit(7)");
    assert_eq!(lab.wait(program.pid), ExitStatus::Code(7));
}

#[test]
fn program_and_surrogate_survive_the_death_of_the_sources_daemon() {
    killed("keeperless-source", true, 83);
}

#[test]
fn program_and_surrogate_survive_the_death_of_the_destinations_daemon() {
    killed("keeperless-dest", false, 89);
}
