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
