//! A unix socket of the file root connects processes on any nodes.

use super::{Apart, OWN, does};
use crate::support::agent::Agent;
use crate::support::commands::must;
use crate::support::outside::{Outside, PYTHON, hears_more};
use crate::support::{program, until};
use dunlin_lab::harness::request_without_files;

pub const DOOR: &str = "/var/tmp/own/door";
const LISTEN: &str = "s = socket.create_server(door, family=socket.AF_UNIX, backlog=9)";
const TRY: &str = "errno.errorcode.get(socket.socket(socket.AF_UNIX).connect_ex(door))";

pub fn agent(it: &Apart, name: &str) -> Agent {
    let mut agent = it.agent(name);
    does(
        &mut agent,
        &[
            &format!("door = '{DOOR}'; os.umask(0)"),
            "def call(): c = socket.socket(socket.AF_UNIX); c.connect(door); return c",
            "def become(id): os.setgroups([id + 2]); os.setgid(id + 1); os.setuid(id)",
            "option = lambda s, name: memoryview(s.getsockopt(socket.SOL_SOCKET, name, 12)).cast('i').tolist()",
            "peer = lambda s: option(s, socket.SO_PEERCRED)[1:]",
            "groups = lambda s: option(s, 59)",
        ],
    );
    agent
}

/// Makes the connection between the client's `c` and the server's `a`.
#[track_caller]
fn connect(client: &mut Agent, server: &mut Agent) {
    does(client, &["c = call()"]);
    does(server, &["a = s.accept()[0]"]);
    talk(client, server);
}

#[track_caller]
fn talk(client: &mut Agent, server: &mut Agent) {
    does(client, &["c.send(b'there')"]);
    assert_eq!(
        server.ask("a.recv(9), a.send(b'back'), a.getsockname() == door"),
        "(b'there', 4, True)"
    );
    assert_eq!(client.ask("c.recv(9), c.getpeername() == door"), "(b'back', True)");
}

/// No relay carries an eventfd.
#[track_caller]
fn is_direct(client: &mut Agent, server: &mut Agent) {
    does(
        client,
        &["e = os.eventfd(7); socket.send_fds(c, [b'x'], [e]); os.close(e)"],
    );
    assert_eq!(
        server.ask("[(os.eventfd_read(fd), os.close(fd)) for fd in socket.recv_fds(a, 1, 1)[1]]"),
        "[(7, None)]"
    );
}

#[test]
fn a_client_reaches_its_server_wherever_each_of_them_runs() {
    let it = Apart::new("door-anywhere");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &["become(1000)", LISTEN]);
    does(&mut client, &["become(2000)"]);
    let file = it.at_home("ls -Ai");
    connect(&mut client, &mut server);
    let mut nodes = ["n1", "n1"];
    for (who, node) in [
        (0, "n2"),
        (1, "n3"),
        (0, "n3"),
        (0, "n1"),
        (1, "n2"),
        (0, "n2"),
        (1, "n1"),
        (0, "n1"),
    ] {
        nodes[who] = node;
        does(&mut client, &["c.send(b'unread')"]);
        it.lab.move_process([server.pid, client.pid][who], node);
        assert_eq!(
            server.ask("a.recv(9), peer(a)"),
            "(b'unread', [2000, 2001])",
            "{nodes:?}"
        );
        assert_eq!(client.ask("peer(c)"), "[1000, 1001]", "{nodes:?}");
        talk(&mut client, &mut server);
        does(&mut client, &["c.close()"]);
        assert_eq!(server.ask("a.recv(9)"), "b''", "{nodes:?}");

        connect(&mut client, &mut server);
        assert_eq!(server.ask("peer(a), groups(a)"), "([2000, 2001], [2002])", "{nodes:?}");
        assert_eq!(client.ask("peer(c), groups(c)"), "([1000, 1001], [1002])", "{nodes:?}");
        if nodes[0] == nodes[1] {
            is_direct(&mut client, &mut server);
        }
    }
    assert_eq!(it.at_home("ls -Ai"), file);
}

#[test]
fn an_abstract_name_leads_to_its_moved_server() {
    let it = Apart::new("door-abstract");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &["door = b'\\0do\\0or'; become(1000)", LISTEN]);
    does(&mut client, &["door = b'\\0do\\0or'; become(2000)"]);
    connect(&mut client, &mut server);
    for node in ["n2", "n3", "n1", "n2"] {
        it.lab.move_process(server.pid, node);
        talk(&mut client, &mut server);
        connect(&mut client, &mut server);
        assert_eq!(server.ask("peer(a)"), "[2000, 2001]", "on {node}");
        assert_eq!(client.ask("peer(c)"), "[1000, 1001]", "on {node}");
    }
    for node in ["n1", "n2"] {
        it.lab.signal_daemon(node, 9);
        it.lab.start_daemon(node);
        connect(&mut client, &mut server);
    }
    does(&mut server, &["a.close(); os.chdir('/')"]);
    it.lab.move_as(request_without_files(server.pid, "n1")).unwrap();
    connect(&mut client, &mut server);
    is_direct(&mut client, &mut server);
    it.lab.move_process(server.pid, "n3");
    does(&mut server, &["s.close()"]);
    until("the name is free", || client.ask(LISTEN) == "done");
}

#[test]
fn an_abstract_name_leads_to_its_moved_server_from_a_third_node() {
    let it = Apart::new("door-forward");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &["door = b'\\0door'; become(1000)", LISTEN]);
    does(&mut client, &["door = b'\\0door'; become(2000)"]);
    it.lab.move_process(client.pid, "n3");
    for node in ["n2", "n3", "n1", "n2"] {
        it.lab.move_process(server.pid, node);
        until("the name is there", || client.ask("c = call()") == "done");
        does(&mut server, &["a = s.accept()[0]"]);
        talk(&mut client, &mut server);
        assert_eq!(
            [server.ask("peer(a)"), client.ask("peer(c)")],
            ["[2000, 2001]", "[1000, 1001]"],
            "on {node}"
        );
    }
    for node in ["n1", "n3"] {
        it.lab.move_process(client.pid, node);
        talk(&mut client, &mut server);
    }
    does(&mut server, &["s.close()"]);
    until("the name is free", || client.ask(LISTEN) == "done");

    does(&mut client, &["door = b'\\0next'"]);
    let mut parent = agent(&it, "parent");
    let mut child = parent.fork("child");
    does(&mut child, &["door = b'\\0next'", LISTEN]);
    it.lab.move_process(child.pid, "n2");
    until("the name is there", || client.ask("c = call()") == "done");
    child.send("s.accept(), os._exit(0)");
    does(&mut parent, &["os.wait()"]);
    assert_eq!(client.ask(TRY), "'ECONNREFUSED'");
}

#[test]
fn both_ends_of_a_connection_with_abstract_names_move_and_part() {
    let it = Apart::new("door-abstract-ends");
    let mut server = agent(&it, "server");
    does(&mut server, &["door = b'\\0door'"]);
    let mut client = server.fork("client");
    does(&mut server, &[LISTEN]);
    does(
        &mut client,
        &["named = socket.socket(socket.AF_UNIX); named.bind(''); named.connect(door)"],
    );
    does(&mut server, &["other = s.accept()[0]"]);
    connect(&mut client, &mut server);
    let seen =
        |end: &str| format!("[(it.getsockname(), it.getpeername(), option(it, socket.SO_PEERCRED)) for it in {end}]");
    let before = (client.ask(&seen("(c, named)")), server.ask(&seen("(a, other)")));
    for node in ["n2", "n3", "n1"] {
        does(&mut client, &["c.send(b'unread')"]);
        it.lab.move_tree(server.pid, node);
        assert_eq!(server.ask("a.recv(9)"), "b'unread'");
        assert_eq!(
            (client.ask(&seen("(c, named)")), server.ask(&seen("(a, other)"))),
            before
        );
        is_direct(&mut client, &mut server);
    }
    for node in ["n2", "n1"] {
        it.lab.move_process(client.pid, node);
        talk(&mut client, &mut server);
    }
}

#[test]
fn a_drain_keeps_the_ends_of_an_abstract_name_together() {
    let it = Apart::new("door-abstract-drain");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &["door = b'\\0door'; os.chdir('/')", LISTEN]);
    does(&mut client, &["door = b'\\0door'; os.chdir('/')"]);
    connect(&mut client, &mut server);
    must(&it.lab, &["drain", "n3"]);
    must(&it.lab, &["drain", "n1"]);
    must(&it.lab, &["drain", "n3", "--undo"]);
    must(&it.lab, &["drain", "n2"]);
    is_direct(&mut client, &mut server);
    connect(&mut client, &mut server);
}

#[test]
fn callers_wait_in_order_while_their_server_moves_and_daemons_die() {
    let it = Apart::new("door-queue");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &[LISTEN]);
    does(&mut client, &["for n in b'123': call().send(bytes([n]))"]);
    it.lab.move_process(server.pid, "n2");
    assert_eq!(
        server.ask("[s.accept()[0].recv(9) for _ in range(3)]"),
        "[b'1', b'2', b'3']"
    );
    it.lab.move_process(client.pid, "n3");
    connect(&mut client, &mut server);
    for node in ["n1", "n2", "n3"] {
        it.lab.signal_daemon(node, 9);
        client.send("call().send(b'meanwhile')");
        it.lab.start_daemon(node);
        assert_eq!(client.answer(), "9");
        assert_eq!(server.ask("s.accept()[0].recv(9)"), "b'meanwhile'", "{node}");
        talk(&mut client, &mut server);
    }
    for pid in [server.pid, client.pid] {
        it.lab.move_process(pid, "n1");
    }
    is_direct(&mut client, &mut server);
}

#[test]
fn a_moved_client_gets_the_errors_that_it_would_get_at_home() {
    let it = Apart::new("door-errors");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut client, &["become(2000)"]);
    it.lab.move_process(client.pid, "n2");
    assert_eq!(client.ask(TRY), "'ENOENT'");
    for (change, error) in [
        (
            "s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.bind(door)",
            "'EPROTOTYPE'",
        ),
        ("s.close()", "'ECONNREFUSED'"),
        (
            &format!("os.unlink(door); {LISTEN}; s.listen(0); os.chmod(door, 0o660)"),
            "'EACCES'",
        ),
        ("os.chown(door, 0, 2002)", "None"),
    ] {
        does(&mut server, &[change]);
        assert_eq!(client.ask(TRY), error, "{change}");
    }
    // That caller has filled the queue.
    assert_eq!(
        client.ask(&TRY.replace("AF_UNIX", "AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK")),
        "'EAGAIN'"
    );
    client.send("call().send(b'second')");
    assert_eq!(
        server.ask("[s.accept()[0].recv(9) for _ in range(2)]"),
        "[b'', b'second']"
    );
}

#[test]
fn a_server_that_has_begun_on_another_node_is_reached_until_it_closes() {
    let it = Apart::new("door-abroad");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &["become(1000)", "os.umask(0o027)"]);
    it.lab.move_process(server.pid, "n2");
    does(&mut server, &[LISTEN]);
    assert_eq!(
        it.at_home("ls -A; stat -c '%A %u %g' door"),
        "door\nsrwxr-x--- 1000 1001\n"
    );
    for (path, error) in [(DOOR, "[Errno 98]"), ("/etc/door", "[Errno 13]")] {
        let said = server.ask(&format!("socket.socket(socket.AF_UNIX).bind('{path}')"));
        assert!(said.contains(error), "{said}");
    }
    for node in ["n3", "n1", "n2"] {
        connect(&mut client, &mut server);
        it.lab.move_process(server.pid, node);
    }
    does(&mut server, &["s.close()"]);
    until("nobody listens", || client.ask(TRY) == "'ECONNREFUSED'");
    talk(&mut client, &mut server);
}

#[test]
fn a_server_is_drained_with_its_callers_and_can_leave_its_files() {
    let it = Apart::new("door-drain");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &[LISTEN]);
    it.lab.move_process(server.pid, "n2");
    connect(&mut client, &mut server);
    must(&it.lab, &["drain", "n2"]);
    talk(&mut client, &mut server);
    connect(&mut client, &mut server);
    must(&it.lab, &["drain", "n2", "--undo"]);
    does(&mut server, &["a.close()"]);
    it.lab.node("n3").run(&["mkdir", OWN]).wait();
    for node in ["n1", "n3"] {
        it.lab.move_process(server.pid, "n2");
        it.lab.move_as(request_without_files(server.pid, node)).unwrap();
        let script = format!("echo {node} | socat -u - UNIX:{DOOR}");
        assert_eq!(it.lab.node(node).run(&["sh", "-c", &script]).wait().stderr, "");
        assert_eq!(server.ask("s.accept()[0].recv(2)"), format!("b'{node}'"));
    }
}

#[test]
fn the_death_of_a_node_closes_its_server() {
    let it = Apart::new("door-death");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &[LISTEN]);
    it.lab.move_process(server.pid, "n2");
    connect(&mut client, &mut server);
    does(&mut server, &["a.shutdown(socket.SHUT_RD)"]);
    until("the origin knows what was read", || {
        client.ask("c.send(b'')").starts_with("BrokenPipeError")
    });
    must(&it.lab, &["lab", "off", "n2"]);
    assert_eq!(client.ask("c.recv(9)"), "b''");
    let attempt = TRY.replace("AF_UNIX", "AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK");
    until("nobody listens", || client.ask(&attempt) == "'ECONNREFUSED'");
}

/// The clients are in the network and the PID namespace of the machine.
#[test]
fn redis_moves_under_clients_outside_the_nest() {
    let it = Apart::new("door-redis");
    let server = it
        .lab
        .node("n1")
        .run_detached(&["redis-server", "--port", "0", "--save", "", "--unixsocket", DOOR]);
    let (door, clients) = (format!("/proc/{}/root{DOOR}", it.init("n1")), program("clients.py"));
    until("it listens", || std::os::unix::net::UnixStream::connect(&door).is_ok());
    let start = |kind| {
        Outside::on(
            &it.lab,
            "n1",
            &[PYTHON, clients.to_str().unwrap(), kind, &door, "0", "2"],
        )
    };
    let mut all = ["redis", "visits"].map(start);
    for node in ["n2", "n3", "n1", "n3", "n2"] {
        all.iter_mut().for_each(hears_more);
        it.lab.move_process(server, node);
    }
    for clients in &mut all {
        hears_more(clients);
        let said = clients.last_words();
        assert!(said.contains(" rounds right"), "{said}");
    }
}

#[test]
fn a_close_resets_the_peer_only_if_bytes_are_unread() {
    let it = Apart::new("door-close");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(
        &mut server,
        &[
            LISTEN,
            "def serve(): a = s.accept()[0]; a.send(b'xy'); return a.recv(1)",
        ],
    );
    it.lab.move_process(client.pid, "n2");
    server.send("{serve() for _ in range(300)}");
    assert_eq!(client.ask("{call().recv(2) for _ in range(300)}"), "{b'xy'}");
    assert_eq!(server.answer(), "{b''}");
    server.send("serve()");
    assert_eq!(client.ask("call().recv(1)"), "b'x'");
    assert!(server.answer().starts_with("ConnectionResetError"));
}

#[test]
fn a_server_of_packets_is_reached_from_each_node() {
    let it = Apart::new("door-packets");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(
        &mut server,
        &["s = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET); s.bind(door); s.listen()"],
    );
    does(
        &mut client,
        &["def call(): c = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET); c.connect(door); return c"],
    );
    connect(&mut client, &mut server);
    for (pid, node) in [(server.pid, "n2"), (client.pid, "n3"), (server.pid, "n1")] {
        does(&mut client, &["c.send(b'one'), c.send(b'two')"]);
        it.lab.move_process(pid, node);
        assert_eq!(server.ask("a.recv(9), a.recv(9)"), "(b'one', b'two')");
        assert_eq!(client.ask(TRY), "'EPROTOTYPE'");
        connect(&mut client, &mut server);
    }
}

#[test]
fn no_caller_takes_another_user_for_the_server_of_an_abstract_name() {
    let it = Apart::new("door-impostor");
    let [mut server, mut client, mut impostor] = ["server", "client", "impostor"].map(|name| agent(&it, name));
    for (agent, user) in [(&mut server, 1000), (&mut client, 2000), (&mut impostor, 3000)] {
        does(agent, &[&format!("door = b'\\0door'; become({user})")]);
    }
    does(&mut server, &[LISTEN]);
    it.lab.move_process(client.pid, "n3");
    it.lab.move_process(server.pid, "n2");
    until("the name is there", || client.ask("c = call()") == "done");
    does(&mut server, &["s.accept()"]);
    it.lab.move_process(server.pid, "n1");
    does(&mut server, &["s.close()"]);
    until("the name is free", || impostor.ask(LISTEN) == "done");
    does(
        &mut impostor,
        &["threading.Thread(target=lambda: s.accept()[0].send(b'forged')).start()"],
    );
    assert_ne!(client.ask("call().recv(9)"), "b'forged'");
}

#[test]
fn a_client_that_hears_of_a_closed_listener_is_refused() {
    let it = Apart::new("door-closed");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    let tellings = ["a.send(b'x')", "a.close()", "a.shutdown(socket.SHUT_WR)"];
    for (round, tell) in tellings.into_iter().enumerate() {
        // The first listener moves, and the others begin on n2.
        does(&mut server, &[LISTEN]);
        match round {
            0 => drop(it.lab.move_process(server.pid, "n2")),
            1 => {}
            _ => {
                it.lab.signal_daemon("n2", 9);
                it.lab.start_daemon("n2");
            }
        }
        connect(&mut client, &mut server);
        client.send(&format!("[c.recv(9), {TRY}][1]"));
        does(&mut server, &[&format!("s.close(); {tell}")]);
        assert_eq!(client.answer(), "'ECONNREFUSED'", "{tell}");
        does(&mut server, &["os.unlink(door)"]);
    }
}

#[test]
fn a_moved_server_refuses_callers_until_it_listens() {
    let it = Apart::new("door-bound");
    let [mut server, mut client] = ["server", "client"].map(|name| agent(&it, name));
    does(&mut server, &["become(1000)"]);
    it.lab.move_process(server.pid, "n2");
    let bind = "s = socket.socket(socket.AF_UNIX); s.bind(door)";
    does(&mut server, &[bind]);
    assert_eq!(client.ask(TRY), "'ECONNREFUSED'");
    does(&mut server, &["s.listen()"]);
    connect(&mut client, &mut server);
    assert_eq!(client.ask("peer(c), groups(c)"), "([1000, 1001], [1002])");

    does(&mut server, &["s.close(); os.unlink(door)", bind]);
    it.lab.signal_daemon("n2", 9);
    server.send("s.listen()");
    it.lab.start_daemon("n2");
    assert_eq!(server.answer(), "None");
    until("the next daemon passes the call on", || client.ask(TRY) == "None");
}
