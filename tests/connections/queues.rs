//! What waits in sockets outlasts moves, and attempts that fail.

use crate::file_root::does;
use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};

#[test]
fn full_connections_over_loopback_keep_their_bytes_and_their_segment_size() {
    let (lab, workshop) = (Lab::up("conn-full", &Options::default()), Workshop::new("conn-full"));
    let (mut agent, _run) = Agent::start(&lab, &workshop, "both");
    does(
        &mut agent,
        &[
            "door = socket.create_server(('::', 8000), family=socket.AF_INET6, dualstack_ipv6=True)",
            "ends = [socket.create_connection((host, 8000)) for host in ['::1', '127.0.0.1']]",
            "ends += [door.accept()[0] for _ in ends][::-1]; data = random.randbytes(8 << 20)",
            "sent = [end.send(data, socket.MSG_DONTWAIT) for end in ends]; ends[0].shutdown(socket.SHUT_WR)",
        ],
    );
    for node in ["n2", "n3"] {
        lab.move_process(agent.pid, node);
    }
    assert_eq!(
        agent.ask("{end.getsockopt(6, socket.TCP_MAXSEG) > 16000 for end in ends}"),
        "{True}"
    );
    assert_eq!(
        agent.ask("{end.recv(n, socket.MSG_WAITALL) == data[:n] for end, n in zip(ends, sent[::-1])}"),
        "{True}"
    );
    assert_eq!(agent.ask("ends[-1].recv(1)"), "b''");
}

#[test]
fn a_refusal_loses_no_urgent_caller_and_no_empty_datagram() {
    let (lab, workshop) = (Lab::up("conn-odd", &Options::default()), Workshop::new("conn-odd"));
    let (mut agent, _run) = Agent::start(&lab, &workshop, "both");
    does(
        &mut agent,
        &[
            &format!(
                "here = '{}', 8000; door = socket.create_server(here)",
                lab.layout().inside().0
            ),
            "box = socket.socket(type=socket.SOCK_DGRAM); box.bind(here); box.settimeout(20)",
            "for it in b'', b'a', b'', b'b': box.sendto(it, here)",
            "one, two = socket.socketpair(type=socket.SOCK_DGRAM); one.send(b''); one.send(b'c')",
            "box.recv(9, socket.MSG_PEEK), two.recv(9, socket.MSG_PEEK)",
            "near = socket.create_connection(here); near.setsockopt(6, socket.TCP_NODELAY, 1)",
            "near.send(b'before!', socket.MSG_OOB), near.send(b'after')",
        ],
    );
    let pid = agent.pid;
    let refusal = || format!("{:?}", lab.move_as(request(pid, "n2")).unwrap_err());
    let said = refusal();
    assert!(said.contains("urgent byte"), "{said}");
    does(&mut agent, &["far = door.accept()[0]"]);
    // This attempt reads the datagrams before it fails.
    let said = refusal();
    assert!(said.contains("urgent byte"), "{said}");
    assert_eq!(
        agent.ask("far.recv(1, socket.MSG_OOB), far.recv(99), far.recv(99)"),
        "(b'!', b'before', b'after')"
    );
    lab.move_process(pid, "n2");
    assert_eq!(agent.ask("[box.recv(9) for _ in range(4)]"), "[b'', b'a', b'', b'b']");
    assert_eq!(
        agent.ask("two.recv(9), two.recv(9, socket.MSG_DONTWAIT)"),
        "(b'', b'c')"
    );
}
