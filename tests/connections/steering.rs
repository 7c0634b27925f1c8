//! Connections between programs, on nodes whose tables lack them or have an earlier one.

use crate::file_root::does;
use crate::support::Workshop;
use crate::support::agent::Agent;
use crate::support::commands::must;
use dunlin_lab::{Lab, Options};

fn pair(name: &str) -> (Lab, Workshop, Agent, Agent) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let [mut server, mut client] = ["server", "client"].map(|name| Agent::start_detached(&lab, &workshop, name));
    does(
        &mut server,
        &["socket.setdefaulttimeout(20); door = socket.create_server(('', 8000))"],
    );
    does(&mut client, &[&format!("server = '{}', 8000", lab.layout().inside().0)]);
    (lab, workshop, server, client)
}

#[track_caller]
fn connect(server: &mut Agent, client: &mut Agent, port: u16) {
    does(
        client,
        &[&format!("line = socket.create_connection(server, 20, ('', {port}))")],
    );
    does(server, &["line = door.accept()[0]"]);
    talk(server, client);
}

#[track_caller]
fn talk(first: &mut Agent, second: &mut Agent) {
    assert_eq!(first.ask("line.send(b'?')"), "1");
    assert_eq!(second.ask("line.recv(1), line.send(b'!')"), "(b'?', 1)");
    assert_eq!(first.ask("line.recv(1)"), "b'!'");
}

#[test]
fn ports_are_used_again_and_ended_connections_leave_no_entry() {
    let (lab, _workshop, mut server, mut client) = pair("conn-again");
    let close = |server: &mut Agent, client: &mut Agent| {
        does(server, &["line.close()"]);
        assert_eq!(client.ask("line.recv(1), line.close()"), "(b'', None)");
    };
    connect(&mut server, &mut client, 9000);
    lab.move_process(server.pid, "n2");
    lab.move_process(client.pid, "n3");
    close(&mut server, &mut client);
    lab.move_process(server.pid, "n1");
    lab.move_process(client.pid, "n2");
    connect(&mut server, &mut client, 9000);
    // No port leads to the server any more.
    does(&mut server, &["door.close()"]);
    lab.move_process(client.pid, "n3");
    talk(&mut client, &mut server);
    // The first connection is in TIME_WAIT there.
    lab.move_process(server.pid, "n2");
    talk(&mut server, &mut client);
    close(&mut server, &mut client);
    lab.until("the entries are gone", |_| {
        let table: serde_json::Value = serde_json::from_slice(&lab.dunlin(&["gateway", "--json"]).stdout).unwrap();
        table["entries"].as_array().unwrap().is_empty()
    });
}

#[test]
fn a_server_returns_to_a_rebooted_node_before_its_client() {
    let (lab, _workshop, mut server, mut client) = pair("conn-reboot");
    connect(&mut server, &mut client, 0);
    must(&lab, &["drain", "n1"]);
    must(&lab, &["lab", "off", "n1"]);
    must(&lab, &["lab", "on", "n1"]);
    must(&lab, &["drain", "n1", "--undo"]);
    lab.move_process(server.pid, "n1");
    talk(&mut server, &mut client);
    let port = client.ask("str(line.getsockname()[1])");
    lab.until("n1 does not give the client's port out", |_| {
        server.ask("open('/proc/sys/net/ipv4/ip_local_reserved_ports').read().strip()") == port
    });
}

#[test]
fn a_rebooted_node_learns_the_old_ports_of_a_node_that_always_has_news() {
    let (lab, _workshop, mut server, mut client) = pair("conn-news");
    does(
        &mut server,
        &[
            "import threading; opens = lambda port: socket.create_server(('', port)).close() or time.sleep(0.1)",
            "_ = threading.Thread(target=lambda: any(map(opens, range(10000, 20000))), daemon=True).start()",
        ],
    );
    must(&lab, &["drain", "n2"]);
    must(&lab, &["lab", "off", "n2"]);
    must(&lab, &["lab", "on", "n2"]);
    must(&lab, &["drain", "n2", "--undo"]);
    lab.move_process(client.pid, "n2");
    connect(&mut server, &mut client, 0);
}

#[test]
fn late_news_of_an_ended_connection_does_not_mislead_the_next() {
    let (lab, _workshop, mut server, mut client) = pair("conn-late");
    lab.move_process(client.pid, "n3");
    does(
        &mut client,
        &[
            "line, later = socket.socket(), socket.socket()",
            "for it in line, later: it.setsockopt(1, socket.SO_REUSEADDR, 1); it.bind(('', 9000)); it.settimeout(20)",
            "_ = line.connect(server)",
        ],
    );
    does(&mut server, &["line = door.accept()[0]"]);
    lab.signal_daemon("n3", 9);
    lab.move_process(server.pid, "n2");
    // A socket in TIME_WAIT would not answer with a reset.
    does(
        &mut server,
        &["line.setsockopt(1, socket.SO_LINGER, bytes([1]) + bytes(7)); line.close()"],
    );
    assert!(client.ask("line.recv(1)").starts_with("ConnectionResetError"));
    // The new connection stays on n1, where the news of the old one does not lead.
    lab.move_process(server.pid, "n1");
    does(&mut client, &["line = later; line.connect(server)"]);
    does(&mut server, &["line = door.accept()[0]; door.close()"]);
    lab.start_daemon("n3");
    // News arrives in order, and that of the second port comes in a later message.
    for port in [8001, 8002] {
        does(&mut server, &[&format!("other = socket.create_server(('', {port}))")]);
        crate::support::until("n3 has the news", || {
            client.ask(&format!("socket.socket().connect_ex((server[0], {port}))")) == "0"
        });
    }
    talk(&mut client, &mut server);
}

#[test]
fn a_connection_outlives_the_node_that_has_forwarded_its_syn() {
    let (lab, _workshop, mut server, mut client) = pair("conn-detour");
    lab.move_process(server.pid, "n2");
    lab.move_process(client.pid, "n3");
    // n3 does not hear of the next move, and makes no survey.
    lab.signal_daemon("n3", 9);
    lab.move_process(server.pid, "n1");
    does(&mut client, &["line = socket.socket(); line.connect(server)"]);
    does(&mut server, &["line = door.accept()[0]; line.settimeout(None)"]);
    must(&lab, &["lab", "off", "n2"]);
    lab.start_daemon("n3");
    talk(&mut client, &mut server);
}
