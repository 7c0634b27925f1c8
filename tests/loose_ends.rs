//! TCP and UDP sockets that no process has open move with their tree: unaccepted connections over loopback, and sockets that
//! are on their way through a unix socket.

use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::fuse::kill_in_moves_with;
use crate::support::{JOURNEY, Workshop};
use dunlin_lab::{Lab, Options};

const HELPERS: &str = r#"
import struct
door = socket.create_server(('::', 0), family=socket.AF_INET6, dualstack_ipv6=True, backlog=9)
door.settimeout(20)
chute, mouth = socket.socketpair()
def call(host, said):
    caller = socket.create_connection((host, door.getsockname()[1]), timeout=20)
    caller.sendall(said)
    return caller
def loosen():
    global calls, inbox, knock
    with socket.create_server(('127.0.0.1', 0)) as gate:
        knock = socket.create_connection(gate.getsockname(), timeout=20)
        knock.sendall(b'knock')
        socket.send_fds(chute, [b'!'], [gate.fileno()])
    calls = [call('127.0.0.1', b'passed')]
    with door.accept()[0] as accepted, socket.socket(type=socket.SOCK_DGRAM) as box:
        box.bind(('127.0.0.1', 0))
        inbox = box.getsockname()
        box.sendto(b'early', inbox)
        socket.send_fds(chute, [b'!'], [accepted.fileno(), box.fileno()])
    calls += [call('127.0.0.1', b'one'), call('::1', b'x' * 50000)]
    call('127.0.0.1', b'y' * 5000).close()
    with call('127.0.0.1', b'z' * 5000) as broken:
        broken.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 0))
def hear(end):
    said, last = b'', 'closed'
    end.settimeout(20)
    try:
        while more := end.recv(99999):
            said += more
    except ConnectionResetError:
        last = 'reset'
    return said[:6] + said[-1:], len(said), last
def gather():
    with socket.socket(fileno=socket.recv_fds(mouth, 1, 1)[1][0]) as gate, gate.accept()[0] as guest, knock:
        assert guest.recv(9) == b'knock'
    for caller in calls:
        caller.sendall(b'.')
        caller.shutdown(socket.SHUT_WR)
    passed, box = (socket.socket(fileno=fd) for fd in socket.recv_fds(mouth, 1, 2)[1])
    ends = [passed] + [door.accept()[0] for _ in range(4)]
    heard = [hear(end) for end in ends]
    for end in ends[:3]:
        end.sendall(b'yes')
    box.sendto(b'late', inbox)
    answers = [caller.recv(9) for caller in calls] + [box.recv(9), box.recv(9)]
    for end in ends + calls + [box]:
        end.close()
    return heard, answers
"#;

const GATHERED: &str = "([(b'passed.', 7, 'closed'), (b'one..', 4, 'closed'), (b'xxxxxx.', 50001, 'closed'), \
    (b'yyyyyyy', 5000, 'closed'), (b'zzzzzzz', 5000, 'reset')], [b'yes', b'yes', b'yes', b'early', b'late'])";

fn start(name: &str) -> (Lab, Workshop, Agent) {
    let lab = Lab::up(name, &Options::default());
    let workshop = Workshop::new(name);
    let mut agent = Agent::start_detached(&lab, &workshop, "server");
    agent.ask(&format!("exec({HELPERS:?})"));
    does(&mut agent, &["loosen()"]);
    assert_eq!(agent.ask("gather()"), GATHERED, "without a move");
    (lab, workshop, agent)
}

#[test]
fn they_keep_their_bytes_and_their_order_on_each_node() {
    let (lab, _workshop, mut agent) = start("loose-ends");
    for node in JOURNEY {
        does(&mut agent, &["loosen()"]);
        lab.move_tree(agent.pid, node);
        assert_eq!(agent.ask("gather()"), GATHERED, "on {node}");
    }
}

#[test]
fn they_outlast_aborted_moves() {
    let (lab, _workshop, mut agent) = start("loose-trials");
    does(&mut agent, &["loosen()"]);
    for _ in 0..2 {
        let trial = lab.dunlin(&["can-move", &agent.pid.to_string(), "n2", "--tree", "--trial"]);
        assert!(trial.status.success(), "{trial:?}");
    }
    assert_eq!(agent.ask("gather()"), GATHERED);
}

fn killed(name: &str, of_source: bool) {
    let (lab, _workshop, mut agent) = start(name);
    does(&mut agent, &["loosen()"]);
    kill_in_moves_with(&lab, (agent.pid, &["--tree"]), of_source, 41, |when, make_move| {
        make_move();
        assert_eq!(agent.ask("gather()"), GATHERED, "{when}");
        // The next round begins with a daemon that may be dead.
        does(&mut agent, &["loosen()"]);
    });
}

#[test]
fn they_survive_the_death_of_the_sources_daemon() {
    killed("loose-source", true);
}

#[test]
fn they_survive_the_death_of_the_destinations_daemon() {
    killed("loose-dest", false);
}
