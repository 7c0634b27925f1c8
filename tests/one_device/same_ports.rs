//! Clients whose SYN has the ports of another connection.

use super::ends;
use super::world::{Host, lab};
use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::{Workshop, program, until};

const SERVER: [&str; 4] = [
    "import threading; door = socket.create_server(('::', 8000), family=socket.AF_INET6, dualstack_ipv6=True)",
    "door.setsockopt(socket.IPPROTO_TCP, socket.TCP_SYNCNT, 1)",
    "echo = lambda it: ([it.send(word) for word in iter(lambda: it.recv(9), b'')], it.close())",
    "serve = lambda it, peer: threading.Thread(target=echo, args=[it]).start() or peer[1]",
];

#[track_caller]
fn all_go_on_after(client: &mut Host, command: &str) {
    client.say(&format!("{command}, echo(), echo()"));
    assert_eq!(client.line(), "(None, True, True)", "{command}");
}

/// Returns the port that the server sees.
#[track_caller]
fn dial(client: &mut Host, port: u16, address: &str, server: &mut Agent) -> u16 {
    server.send("serve(*door.accept())");
    all_go_on_after(client, &format!("dial({port}, '{address}')"));
    server.answer().parse().unwrap()
}

#[test]
fn a_syn_with_the_ports_of_an_open_connection_does_not_harm_it() {
    let (lab, workshop) = (lab("same-ports", 3, "n1"), Workshop::new("same-ports"));
    let mut server = Agent::start_detached(&lab, &workshop, "server");
    does(&mut server, &SERVER);
    let client = &mut Host::start(&lab, "client", &[program("same_ports.py").to_str().unwrap()]);
    let (four, six) = (
        |slot| ends(&lab, slot)[0].0.clone(),
        |slot| ends(&lab, slot)[1].0.clone(),
    );
    let outside = lab.layout().outside().0.to_string();
    for (port, address, name) in [(40_000, outside.clone(), "first"), (40_001, four(2), "second")] {
        // A child takes the connection away from the listener.
        client.say(&format!("dial({port}, '{address}')"));
        assert_eq!(client.line(), "None");
        does(&mut server, &["line = door.accept()"]);
        let mut child = server.fork(name);
        does(&mut server, &["line[0].close()"]);
        does(&mut child, &["door.close(); serve(*line)"]);
        lab.move_process(child.pid, "n3");
        all_go_on_after(client, "repeat_syn()");
        until("the listener has given that SYN up", || {
            server.ask("' 03 ' in open('/proc/net/tcp6').read()") == "False"
        });
        if name == "first" {
            // A true successor gets through, although the entries still name the child's node.
            all_go_on_after(
                client,
                "lines[-1].setsockopt(1, socket.SO_LINGER, struct.pack('ii', 1, 0)) or lines.pop().close()",
            );
            assert_eq!(dial(client, port, &address, &mut server), port);
            all_go_on_after(client, "lines.pop().close()");
            until("the server has closed it", || {
                server.ask("threading.active_count()") == "1"
            });
        }
    }
    assert_ne!(dial(client, 40_001, &four(3), &mut server), 40_001);
    for (port, first, second) in [
        (40_002, four(1), four(2)),
        (40_003, six(2), six(3)),
        (40_004, four(3), four(1)),
        (40_005, outside, lab.layout().on_outside(2).0.to_string()),
    ] {
        assert_eq!(dial(client, port, &first, &mut server), port);
        assert_ne!(dial(client, port, &second, &mut server), port);
    }
    lab.move_process(server.pid, "n2");
    all_go_on_after(client, "None");
}
