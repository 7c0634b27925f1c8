//! Trees that are tied by a connection, a pipe or memory leave together.

use crate::file_root::does;
use crate::support::Workshop;
use crate::support::agent::{Agent, agent_spec};
use crate::support::commands::{must, start};
use dunlin_lab::{Lab, Options};

const LISTEN: &str = "s = socket.create_server(('127.0.0.1', 7000))";
const CALL: &str = "c = socket.create_connection(('127.0.0.1', 7000))";

#[track_caller]
fn connect(client: &mut Agent, call: &str, server: &mut Agent) {
    does(client, &[call]);
    does(server, &["a = s.accept()[0]"]);
    talk(client, server);
}

#[track_caller]
fn talk(client: &mut Agent, server: &mut Agent) {
    does(client, &["c.send(b'x')"]);
    assert_eq!(server.ask("a.recv(9)"), "b'x'");
}

#[test]
fn a_drain_takes_a_chain_of_runs_to_one_node() {
    let (lab, workshop) = (Lab::up("chain", &Options::default()), Workshop::new("chain"));
    let [mut front, mut application, mut database, mut monitor] =
        ["front", "application", "database", "monitor"].map(|name| Agent::start_detached(&lab, &workshop, name));
    let by_name = "c = socket.socket(socket.AF_UNIX); c.connect('/var/tmp/door')";
    does(&mut database, &[LISTEN]);
    does(
        &mut application,
        &["s = socket.create_server('/var/tmp/door', family=socket.AF_UNIX)"],
    );
    connect(&mut application, CALL, &mut database);
    connect(&mut front, by_name, &mut application);
    for agent in [&mut database, &mut monitor] {
        let attach = "memory = libc.shmat(libc.shmget(5, 4096, 0o1600), None, 0)";
        does(
            agent,
            &[
                "libc = ctypes.CDLL(None); libc.shmat.restype = ctypes.POINTER(ctypes.c_int)",
                attach,
            ],
        );
    }

    must(&lab, &["drain", "n1"]);
    must(&lab, &["lab", "off", "n1"]);

    talk(&mut front, &mut application);
    talk(&mut application, &mut database);
    connect(&mut application, CALL, &mut database);
    connect(&mut front, by_name, &mut application);
    does(&mut database, &["memory[0] = 7"]);
    assert_eq!(monitor.ask("memory[0]"), "7");
}

#[test]
fn a_drain_keeps_a_local_server_with_the_programs_that_may_call_it() {
    let (lab, workshop) = (
        Lab::up("unconnected", &Options::default()),
        Workshop::new("unconnected"),
    );
    let [mut server, mut client] = ["server", "client"].map(|name| Agent::start_detached(&lab, &workshop, name));
    does(&mut server, &[LISTEN]);
    // The first of them to leave makes its new node the most loaded one.
    for agent in [&mut server, &mut client] {
        does(
            agent,
            &["import _thread; _thread.start_new_thread(exec, ('while True: pass', {}))"],
        );
    }
    let drained = lab.dunlin(&["drain", "n1"]);
    let words = format!("{} may have clients", server.pid);
    assert!(
        drained.status.success() && String::from_utf8_lossy(&drained.stderr).contains(&words),
        "{drained:?}"
    );
    connect(&mut client, CALL, &mut server);
}

#[test]
fn no_move_takes_another_run_along_against_its_users_will() {
    let (lab, workshop) = (Lab::up("tied-stay", &Options::default()), Workshop::new("tied-stay"));
    let mut spec = agent_spec(&workshop, "server");
    spec.labels.stays = true;
    let mut server = Agent::attach(&workshop, "server", lab.node("n1").run_detached_as(spec));
    let mut client = Agent::start_detached(&lab, &workshop, "client");
    does(&mut server, &[LISTEN]);
    connect(&mut client, CALL, &mut server);
    let refused = lab.dunlin(&["drain", "n1"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(
        refused.status.code() == Some(4) && said.contains("cannot leave without that process"),
        "{said}"
    );
    assert!(lab.ps().iter().all(|row| row.node == "n1"));
    lab.move_tree(client.pid, "n2");
    assert!(lab.ps().iter().all(|row| (row.node == "n1") == (row.pid == server.pid)));
    talk(&mut client, &mut server);
}

#[test]
fn a_tree_takes_its_own_daemons_along_and_no_others() {
    let (lab, workshop) = (Lab::up("daemons", &Options::default()), Workshop::new("daemons"));
    start(&lab, "n1", &[], "setsid -f sleep 601");
    let mut agent = Agent::start_detached(&lab, &workshop, "agent");
    let echo = "os.system('setsid -f socat TCP:127.0.0.1:7000 PIPE >/dev/null 2>&1')";
    does(
        &mut agent,
        &[
            "os.system('setsid -f setsid -f sleep 602 <&- >&- 2>&-')",
            LISTEN,
            echo,
            "a = s.accept()[0]",
        ],
    );
    lab.until("all run", |rows| {
        rows.len() == 4 && rows.iter().filter(|it| it.command.starts_with("sleep")).count() == 2
    });
    for node in ["n2", "n3", "n1", "n2"] {
        lab.move_tree(agent.pid, node);
        assert_eq!(agent.ask("a.send(b'x'), a.recv(9)"), "(1, b'x')");
        for row in lab.ps() {
            assert_eq!(
                row.node,
                if row.command == "sleep 601" { "n1" } else { node },
                "{row:?}"
            );
        }
    }
}

#[test]
fn a_tree_takes_along_a_daemon_that_has_only_its_terminal() {
    let (lab, workshop) = (
        Lab::up("terminal-tie", &Options::default()),
        Workshop::new("terminal-tie"),
    );
    let mut agent = Agent::start_detached(&lab, &workshop, "agent");
    does(
        &mut agent,
        &[
            "import tty; master, slave = os.openpty(); tty.setraw(slave)",
            "os.system('setsid -f cat <>%s >&0 2>&0' % os.ttyname(slave))",
        ],
    );
    lab.until("it runs", |rows| rows.iter().any(|row| row.command == "cat"));
    for node in ["n2", "n3", "n1"] {
        lab.move_tree(agent.pid, node);
        assert_eq!(agent.ask("os.write(master, b'x'), os.read(master, 9)"), "(1, b'x')");
        assert!(lab.ps().iter().all(|row| row.node == node));
    }
}

#[test]
fn an_obstacle_of_one_process_makes_none_of_its_connections_in_the_tree() {
    let (lab, workshop) = (
        Lab::up("one-obstacle", &Options::default()),
        Workshop::new("one-obstacle"),
    );
    let mut server = Agent::start_detached(&lab, &workshop, "server");
    let mut client = server.fork("client");
    does(&mut server, &[LISTEN, "own = open('/proc/self/ns/time')"]);
    connect(&mut client, CALL, &mut server);
    let moved = lab.dunlin(&["move", &server.pid.to_string(), "n2", "--tree"]);
    let said = String::from_utf8_lossy(&moved.stderr);
    assert!(said.contains("time:[") && !said.contains("loopback"), "{said}");
}

#[test]
fn a_run_that_is_just_starting_is_nobodys_daemon() {
    let lab = Lab::up("starting", &Options::default());
    let pid = lab.node("n1").run_detached(&["sleep", "600"]);
    std::thread::scope(|scope| {
        let starts =
            [(); 2].map(|()| scope.spawn(|| (0..100).for_each(|_| _ = lab.node("n1").run_detached(&["sleep", "601"]))));
        while !starts.iter().all(|it| it.is_finished()) {
            lab.move_tree(pid, "n2");
            lab.move_process(pid, "n1");
        }
    });
    let rows = lab.ps();
    assert!(rows.len() == 201 && rows.iter().all(|row| row.node == "n1"), "{rows:?}");
}
