//! 127.0.0.1 and unix sockets go on working when servers and their callers move.

use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::commands::{events, must};
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

/// A server answers with its PID and with what it has read. `keep_calling` counts the results of calls in `results`.
const PROGRAM: &str = r#"
import collections, threading
results = collections.Counter()
family = lambda at: socket.AF_UNIX if type(at) is str else socket.AF_INET6 if ':' in at[0] else socket.AF_INET

def serve(at):
    listener = socket.create_server(at, family=family(at), dualstack_ipv6=at[0] == '::')
    def answer(line):
        with line, line.makefile('rb') as lines:
            for text in lines: line.sendall(b'%d %b' % (os.getpid(), text))
    def accept():
        while True: answer(listener.accept()[0])
    for _ in range(3): threading.Thread(target=accept, daemon=True).start()

def talk(line, size=9):
    text = os.urandom(size).hex().encode()
    line.sendall(text + b'\n')
    pid, echo = line.makefile('rb').readline().split()
    assert echo == text
    return int(pid)

def call(at, size=9):
    with socket.socket(family(at)) as line:
        line.connect(at)
        return talk(line, size)

def keep_calling(at):
    def work():
        while not time.sleep(0.01):
            try: results[call(at)] += 1
            except Exception as error: results[repr(error)] += 1
    threading.Thread(target=work, daemon=True).start()

def outcomes():
    before = results.total()
    while results.total() < before + 10: time.sleep(0.01)
    return list(results)
"#;
const AT: &str = "('127.0.0.1', 7000)";

fn agents<const N: usize>(name: &str) -> (Lab, Workshop, [Agent; N]) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let all = std::array::from_fn(|number| {
        let mut agent = Agent::start_detached(&lab, &workshop, &format!("agent{number}"));
        does(&mut agent, &[&format!("exec({PROGRAM:?}, globals())")]);
        agent
    });
    (lab, workshop, all)
}

#[test]
fn no_call_fails_while_a_server_and_its_caller_move_apart() {
    let (lab, _workshop, [mut server, mut caller]) = agents("localhost-apart");
    does(&mut server, &[&format!("serve({AT})")]);
    does(&mut caller, &[&format!("keep_calling({AT})"), "outcomes()"]);
    let (it, other) = (server.pid, caller.pid);
    for (who, to) in [
        (it, "n2"),
        (it, "n3"),
        (it, "n1"),
        (other, "n2"),
        (other, "n3"),
        (it, "n2"),
        (other, "n2"),
    ] {
        lab.move_process(who, to);
        assert_eq!(caller.ask("outcomes()"), format!("[{it}]"), "{who} is on {to}");
    }
}

#[test]
fn forwarded_connections_outlast_daemons_and_drains() {
    let (lab, _workshop, [mut server, mut caller]) = agents("localhost-lasting");
    does(&mut server, &["serve(('::', 7000))"]);
    lab.move_process(server.pid, "n2");
    let pid = server.pid.to_string();
    for address in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
        assert_eq!(
            caller.ask(&format!("call(('{address}', 7000), 2 << 20)")),
            pid,
            "{address}"
        );
    }
    assert_eq!(
        caller.ask(&format!("talk(line := socket.create_connection({AT}))")),
        pid
    );
    for node in ["n1", "n2"] {
        lab.signal_daemon(node, 9);
        lab.start_daemon(node);
        until("calls are forwarded", || caller.ask(&format!("call({AT})")) == pid);
    }
    lab.until("its pages have come", |rows| {
        rows.iter().all(|it| it.pages_elsewhere.is_empty())
    });
    must(&lab, &["drain", "n2"]);
    must(&lab, &["lab", "off", "n2"]);
    assert_eq!(
        caller.ask(&format!("talk(line), call({AT})")),
        format!("({pid}, {pid})")
    );
}

#[test]
fn a_local_listener_comes_first_and_another_user_gets_no_calls() {
    let (lab, _workshop, [mut server, mut caller, mut rival, mut stranger]) = agents("localhost-rivals");
    let (serve, call) = (format!("serve({AT})"), format!("call({AT})"));
    does(&mut server, &[&serve]);
    lab.move_process(server.pid, "n2");
    lab.move_process(stranger.pid, "n2");
    assert_eq!(caller.ask(&call), server.pid.to_string());
    does(&mut rival, &[&serve]);
    assert_eq!(caller.ask(&call), rival.pid.to_string());
    lab.kill(rival.pid, 9);
    until("the moved server is called again", || {
        caller.ask(&call) == server.pid.to_string()
    });

    lab.kill(server.pid, 9);
    lab.wait(server.pid);
    does(&mut stranger, &[&format!("os.seteuid(1234); {serve}; os.seteuid(0)")]);
    until("calls are refused", || {
        let said = caller.ask(&call);
        assert_ne!(said, stranger.pid.to_string());
        said.starts_with("ConnectionRefusedError")
    });
}

#[test]
fn a_drain_moves_servers_with_their_recent_callers() {
    let (lab, _workshop, [mut server, mut busy, mut seldom, _unrelated]) = agents("localhost-drain");
    does(&mut server, &[&format!("serve({AT})"), "serve('/run/door')"]);
    does(
        &mut busy,
        &[
            &format!("[keep_calling(at) for at in [{AT}, {AT}, '/run/door']]"),
            "outcomes()",
        ],
    );
    does(
        &mut seldom,
        &["os.fork() or os._exit(call('/var/run/door')); os.wait()"],
    );
    for _ in 0..2 {
        must(&lab, &["drain", &lab.process(server.pid).unwrap().node]);
        assert_eq!(busy.ask("outcomes()"), format!("[{}]", server.pid));
    }
    let moves = events(&lab, "moved");
    assert_eq!(
        moves.iter().filter(|it| it.contains("with 2 more")).count(),
        2,
        "{moves:?}"
    );
}

/// A pool has such connections, until it uses them again.
#[test]
fn a_connection_that_its_server_has_closed_moves_alone() {
    let (lab, _workshop, [mut agent]) = agents("localhost-closed");
    does(
        &mut agent,
        &[
            &format!("listener = socket.create_server({AT}); line = socket.create_connection({AT})"),
            "other = listener.accept()[0]; other.send(b'bye'); other.close(); listener.close()",
        ],
    );
    must(&lab, &["drain", "n1"]);
    must(&lab, &["drain", "n1", "--undo"]);
    lab.move_verified(agent.pid, "n1");
    assert_eq!(
        agent.ask("line.recv(9), line.recv(9), line.send(b'x')"),
        "(b'bye', b'', 1)"
    );
    until("the write is answered", || {
        agent.ask("line.send(b'x')").starts_with("BrokenPipeError")
    });
}
