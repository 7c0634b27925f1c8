//! Unix connections that a server has not accepted yet move with the tree that has made them.

use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::fuse::kill_in_moves_with;
use crate::support::{JOURNEY, Workshop};
use dunlin_lab::{Lab, Options};

const HELPERS: &str = r#"
import struct
calls = []
def call(name, said):
    caller = socket.socket(socket.AF_UNIX)
    caller.connect(name)
    caller.sendall(said)
    caller.settimeout(20)
    calls.append(caller)
def peer(end):
    return struct.unpack('3i', end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
def answer(length):
    with door.accept()[0] as end:
        end.settimeout(20)
        said = b''
        while len(said) < length and (more := end.recv(length - len(said))):
            said += more
        try:
            end.send(b'yes')
        except BrokenPipeError:
            pass
        return said[:20], len(said), peer(end)
"#;

/// A server and its child. The socket is in the file root, so the first listener stays on n1.
struct Family {
    server: Agent,
    client: Agent,
    path: String,
    /// The user and the group of the client.
    user: u32,
}

impl Family {
    fn start(lab: &Lab, workshop: &Workshop, user: u32) -> Family {
        let path = format!("'/run/{}.socket'", lab.name());
        let mut server = Agent::start_detached(lab, workshop, "server");
        server.ask(&format!("exec({HELPERS:?})"));
        let mut client = server.fork("client");
        let listen = format!("door = socket.create_server({path}, family=socket.AF_UNIX, backlog=9)");
        let open_to_all = format!("os.chmod({path}, 0o666)");
        does(&mut server, &[&listen, &open_to_all, "door.settimeout(20)"]);
        let answers = format!("os.chmod({:?}, 0o666)", workshop.path("client.answers"));
        does(
            &mut client,
            &[&answers, &format!("os.setgid({user}); os.setuid({user})")],
        );
        Family {
            server,
            client,
            path,
            user,
        }
    }

    /// The second call is long, and the third is closed at once.
    fn call_three_times(&mut self) {
        for said in ["b'one'", "b'x' * 50000", "b'three'"] {
            does(&mut self.client, &[&format!("call({}, {said})", self.path)]);
        }
        does(&mut self.client, &["calls.pop().close()"]);
    }

    /// Checks that each call comes once, in its order and from the client. A further call shows that no copy is left.
    #[track_caller]
    fn answer_them(&mut self, when: &str) {
        let Family { server, client, .. } = self;
        does(client, &[&format!("call({}, b'last')", self.path)]);
        let peer = format!("({}, {user}, {user})", client.pid, user = self.user);
        let long = "x".repeat(20);
        for (said, length) in [("one", 3), (long.as_str(), 50000), ("three", 5), ("last", 4)] {
            let expected = format!("(b'{said}', {length}, {peer})");
            assert_eq!(server.ask(&format!("answer({length})")), expected, "{when}");
        }
        let heard = client.ask("[caller.recv(9) for caller in calls]");
        assert_eq!(heard, "[b'yes', b'yes', b'yes']", "{when}");
        assert_eq!(
            client.ask("peer(calls[0])"),
            format!("({}, 0, 0)", server.pid),
            "{when}"
        );
        does(client, &["calls.clear()"]);
    }

    /// Another program on n1 is the next whom the server hears.
    #[track_caller]
    fn hears_only_a_stranger(&mut self, lab: &Lab, when: &str) {
        self.let_stranger_call(lab);
        assert_eq!(self.server.ask("answer(8)[0]"), "b'stranger'", "{when}");
    }

    fn let_stranger_call(&self, lab: &Lab) {
        let call = format!(
            "import socket; s = socket.socket(socket.AF_UNIX); s.connect({}); s.send(b'stranger')",
            self.path
        );
        let called = lab.node("n1").run(&["/usr/bin/python3", "-c", &call]).wait();
        assert_eq!(called.stderr, "");
    }
}

#[test]
fn calls_within_a_tree_wait_on_each_node_once() {
    let lab = Lab::up("unix-callers", &Options::default());
    let workshop = Workshop::new("unix-callers");
    let mut family = Family::start(&lab, &workshop, 1234);
    for node in JOURNEY {
        family.call_three_times();
        lab.move_tree(family.server.pid, node);
        family.answer_them(node);
        family.hears_only_a_stranger(&lab, node);
    }
    family.call_three_times();
    for node in ["n1", "n2", "n3", "n1"] {
        lab.move_tree(family.server.pid, node);
    }
    family.answer_them("after four moves");
    family.hears_only_a_stranger(&lab, "after four moves");
}

#[test]
fn a_stranger_behind_the_calls_of_a_tree_is_served_after_them() {
    let lab = Lab::up("unix-behind", &Options::default());
    let workshop = Workshop::new("unix-behind");
    let mut family = Family::start(&lab, &workshop, 0);
    family.call_three_times();
    family.let_stranger_call(&lab);
    lab.move_tree(family.server.pid, "n2");
    let heard = family.server.ask("[answer(length)[0] for length in (3, 5, 5, 8)]");
    assert_eq!(heard, "[b'one', b'xxxxx', b'three', b'stranger']");
}

#[test]
fn an_aborted_move_neither_loses_nor_doubles_a_call() {
    let lab = Lab::up("unix-trials", &Options::default());
    let workshop = Workshop::new("unix-trials");
    let mut family = Family::start(&lab, &workshop, 0);
    let pid = family.server.pid.to_string();
    // To the node of the file, from there, and between two others.
    for (here, tried) in [("n1", "n2"), ("n2", "n1"), ("n2", "n3")] {
        if lab.process(family.server.pid).unwrap().node != here {
            lab.move_tree(family.server.pid, here);
        }
        family.call_three_times();
        for _ in 0..2 {
            let trial = lab.dunlin(&["can-move", &pid, tried, "--tree", "--trial"]);
            assert!(trial.status.success(), "{trial:?}");
        }
        let when = format!("after trials from {here} to {tried}");
        family.answer_them(&when);
        family.hears_only_a_stranger(&lab, &when);
    }
}

/// Kills a daemon at one step of each move between the node of the socket file and another.
fn killed(name: &str, of_source: bool, stride: u64) {
    let lab = Lab::up(name, &Options::default());
    let workshop = Workshop::new(name);
    let mut family = Family::start(&lab, &workshop, 0);
    let tree = (family.server.pid, &["--tree"][..]);
    kill_in_moves_with(&lab, tree, of_source, stride, |when, make_move| {
        family.call_three_times();
        make_move();
        family.answer_them(when);
        family.hears_only_a_stranger(&lab, when);
    });
}

#[test]
fn calls_survive_the_death_of_the_sources_daemon() {
    killed("unix-source", true, 61);
}

#[test]
fn calls_survive_the_death_of_the_destinations_daemon() {
    killed("unix-dest", false, 61);
}
