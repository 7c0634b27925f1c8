use super::*;
use crate::members::{Membership, first_table, member};
use dunlin_proto::members::Members;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::net::TcpListener;
use std::sync::Arc;
use std::thread;

fn config(slot: u16, listen: SocketAddr) -> NodeConfig {
    NodeConfig {
        name: format!("n{slot}"),
        slot,
        ..NodeConfig::founding("test", 64, listen)
    }
}

/// Members that know each other, with slots 1, 2, …
fn members<const N: usize>(addresses: [SocketAddr; N]) -> [Peers; N] {
    let identities: [Identity; N] = std::array::from_fn(|_| Identity::temporary().unwrap());
    let slot = |at: usize| at as u16 + 1;
    let (name, key) = (|at| format!("n{}", slot(at)), |at: usize| identities[at].public());
    let nodes = (0..N).map(|at| member(&name(at), Slot(slot(at)), addresses[at], key(at)));
    let table = first_table(nodes.collect()).unwrap();
    std::array::from_fn(|at| {
        let members = Arc::new(Membership::new(Slot(slot(at)), table.clone(), None));
        let boot = 11 * u64::from(slot(at));
        Peers::new(&config(slot(at), addresses[at]), members, &identities[at], boot)
    })
}

/// Two nodes. The second one serves `connections` connections with `serve`.
fn pair(
    connections: usize,
    serve: impl Fn(Hello, Channel) + Send + 'static,
) -> (Peers, thread::JoinHandle<Vec<io::Result<()>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own: SocketAddr = "127.0.0.1:1".parse().unwrap();
    let [caller, callee] = members([own, listener.local_addr().unwrap()]);
    let server = thread::spawn(move || {
        let serve_one = |_| {
            let stream = listener.accept().unwrap().0;
            let place = callee.expect(&stream)?;
            match callee.greet(stream, &place)? {
                Visitor::Member(hello, stream) => {
                    serve(hello, stream);
                    Ok(())
                }
                Visitor::Newcomer(..) => Err(io::ErrorKind::PermissionDenied.into()),
            }
        };
        (0..connections).map(serve_one).collect()
    });
    (caller, server)
}

#[derive(Debug, Serialize, Deserialize)]
struct Double(u32);

request!(Double, "double", u32);

/// A request that the called node does not know.
#[derive(Debug, Serialize, Deserialize)]
struct Halve(u32);

request!(Halve, "halve", u32);

fn doubling(part: &Arc<()>) -> RequestHandlers {
    let mut handlers = RequestHandlers::default();
    handlers.add(part, |_, _, Double(number)| Ok(2 * number));
    handlers
}

#[test]
fn calls_share_a_connection_and_a_dead_one_is_replaced() {
    // Each connection serves two calls and is then closed. So four calls need two connections, and no call may be lost.
    let (peers, server) = pair(2, |hello, mut stream| {
        assert_eq!((hello.from, hello.boot, hello.purpose), (Slot(1), 11, Purpose::Rpc));
        let part = Arc::new(());
        let handlers = doubling(&part);
        for _ in 0..2 {
            let call = frame::read::<Call>(&mut stream).unwrap();
            frame::write(&mut stream, &handlers.answer(hello.from, &call)).unwrap();
        }
    });
    for _ in 0..2 {
        assert_eq!(peers.ask(Slot(2), &Double(4)).unwrap(), 8);
    }
    // The pool knows of the end of the first connection only after it has arrived.
    while lock(&peers.idle.channels)[&Slot(2)]
        .iter()
        .any(|(_, channel)| !channel.is_readable())
    {
        thread::yield_now();
    }
    for _ in 0..2 {
        assert_eq!(peers.ask(Slot(2), &Double(4)).unwrap(), 8);
    }
    assert!(server.join().unwrap().iter().all(Result::is_ok));
}

#[test]
fn a_peer_that_does_not_answer_in_time_is_lost_and_one_that_is_not_there_unreachable() {
    let (peers, server) = pair(1, |hello, mut stream| {
        let part = Arc::new(());
        let call = frame::read::<Call>(&mut stream).unwrap();
        frame::write(&mut stream, &doubling(&part).answer(hello.from, &call)).unwrap();
        frame::read::<Call>(&mut stream).unwrap();
        // Wait until the caller gives up.
        assert!(frame::read::<Call>(&mut stream).is_err());
    });
    // The first call makes the connection, however long that takes. So the time of the second one ends in the wait for
    // its answer.
    assert_eq!(peers.ask(Slot(2), &Double(4)).unwrap(), 8);
    let slow = peers.ask_within(Slot(2), &Double(1), Duration::from_millis(50));
    assert!(matches!(slow, Err(PeerError::Lost { .. })), "{slow:?}");
    assert!(slow.unwrap_err().to_string().contains("`double`: no answer in time"));
    server.join().unwrap();
    let gone = peers.ask(Slot(2), &Double(1));
    assert!(matches!(gone, Err(PeerError::Unreachable { .. })), "{gone:?}");
    assert!(matches!(
        peers.ask(Slot(3), &Double(1)),
        Err(PeerError::Unknown(Slot(3)))
    ));
}

#[test]
fn a_patient_thread_waits_for_a_slow_peer_unless_it_can_do_without() {
    const WITHIN: Duration = Duration::from_millis(20);
    let (peers, server) = pair(1, |hello, mut stream| {
        let part = Arc::new(());
        let call = frame::read::<Call>(&mut stream).unwrap();
        thread::sleep(10 * WITHIN);
        frame::write(&mut stream, &doubling(&part).answer(hello.from, &call)).unwrap();
        frame::read::<Call>(&mut stream).unwrap();
        // Wait until the caller gives up.
        assert!(frame::read::<Call>(&mut stream).is_err());
    });
    let _patience = patience::Patience::lasting();
    peers.idle.put(Slot(2), peers.open(Slot(2), Purpose::Rpc).unwrap());
    assert_eq!(peers.ask_within(Slot(2), &Double(4), WITHIN).unwrap(), 8);
    let (_, optional) = peers.ask_others(&Double(1), WITHIN).remove(0);
    assert!(optional.unwrap_err().is_slow());
    server.join().unwrap();
    assert!(!peers.ask(Slot(2), &Double(1)).unwrap_err().is_slow());
}

#[test]
fn a_node_gets_no_more_overtime_once_it_has_used_that_up() {
    let (peers, _) = pair(0, |_, _| ());
    let allowance = || Allowance::new(&peers, &Manner::Lasting, Slot(2), Duration::ZERO);
    let mut first = allowance();
    assert!(first.extend(Duration::ZERO));
    first.limit -= patience::OVERTIME;
    assert!(!first.extend(Duration::ZERO));
    assert!(!allowance().extend(Duration::ZERO));
}

#[test]
fn a_connection_that_is_ready_is_used_and_a_lost_one_is_replaced() {
    let (peers, server) = pair(3, |hello, mut stream| {
        assert!(matches!(hello.purpose, Purpose::Pages(_)));
        frame::write(&mut stream, &"served").unwrap();
    });
    let peers = Arc::new(peers);
    let ready = || {
        peers.make_ready(Slot(2), 1);
        loop {
            match peers.spares.take(Slot(2)) {
                Some(channel) => break channel,
                None => thread::yield_now(),
            }
        }
    };
    let served = || {
        let image = dunlin_proto::ids::ImageId {
            holder: Slot(2),
            nonce: 1,
        };
        let mut stream = peers.open(Slot(2), Purpose::Pages(image)).unwrap();
        assert_eq!(frame::read::<String>(&mut stream).unwrap(), "served");
        stream.socket().local_addr().unwrap()
    };
    let spare = ready();
    let address = spare.socket().local_addr().unwrap();
    peers.spares.put(Slot(2), spare);
    assert_eq!(served(), address);
    let lost = ready();
    lost.socket().shutdown(std::net::Shutdown::Both).unwrap();
    peers.spares.put(Slot(2), lost);
    served();
    let results = server.join().unwrap();
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 2);
}

/// A time limit holds for the whole answer. If it held for each read, this test would never end.
#[test]
fn a_peer_that_drips_its_answer_is_lost_at_the_deadline() {
    let (peers, server) = pair(1, |_, mut stream| {
        frame::read::<Call>(&mut stream).unwrap();
        io::Write::write_all(&mut stream, &(frame::MAX_FRAME_BYTES as u32).to_le_bytes()).unwrap();
        while io::Write::write_all(&mut stream, &[0]).is_ok() {
            thread::sleep(Duration::from_millis(2));
        }
    });
    let slow = peers.ask_within(Slot(2), &Double(1), Duration::from_millis(50));
    assert!(matches!(slow, Err(PeerError::Lost { .. })), "{slow:?}");
    server.join().unwrap();
}

/// Sends a greeting as the first node, after `change`, and returns the answer.
fn greeted(peers: &Peers, change: impl Fn(&mut Hello)) -> Welcome {
    let node = peers.members.node(Slot(2)).unwrap();
    let deadline = Instant::now() + GREET_WITHIN;
    let stream = connect::connect(node.address, None, deadline).unwrap();
    let mut stream = peers.endpoint().connect(stream, &[node.key], deadline).unwrap();
    let mut hello = peers.hello(Purpose::Rpc);
    change(&mut hello);
    frame::write(&mut stream, &hello).unwrap();
    frame::read(&mut stream).unwrap()
}

#[test]
fn a_member_that_does_not_fit_is_refused_with_the_reason() {
    let (peers, server) = pair(4, |_, _| panic!("it was let in"));
    let refused = |change: fn(&mut Hello)| match greeted(&peers, change) {
        Welcome::Refused { reason } => reason,
        Welcome::Accepted { .. } => panic!("it was let in"),
    };
    assert!(refused(|h| h.protocol = OLDEST_PROTOCOL - 1).contains("protocol"));
    assert!(refused(|h| h.oldest = PROTOCOL + 1).contains("protocol"));
    assert!(refused(|h| h.cluster = "other".into()).contains("cluster"));
    assert!(refused(|h| h.from = Slot(2)).contains("slot 2"));
    server.join().unwrap();
}

#[test]
fn a_newer_peer_that_speaks_this_version_is_let_in() {
    let (peers, server) = pair(1, |hello, _| assert_eq!(hello.protocol, PROTOCOL + 1));
    let welcome = greeted(&peers, |hello| {
        (hello.protocol, hello.oldest) = (PROTOCOL + 1, PROTOCOL)
    });
    assert!(matches!(welcome, Welcome::Accepted { .. }));
    assert!(server.join().unwrap()[0].is_ok());
}

#[test]
fn strangers_and_rubbish_get_nothing() {
    let (peers, server) = pair(2, |_, _| panic!("a stranger was let in"));
    let node = peers.members.node(Slot(2)).unwrap();
    let mut stream = TcpStream::connect(node.address).unwrap();
    io::Write::write_all(&mut stream, b"GET / HTTP/1.0\r\n\r\n").unwrap();
    let stranger = Endpoint::new(&Identity::temporary().unwrap(), |_| true);
    let stream = TcpStream::connect(node.address).unwrap();
    let answer = stranger
        .connect(stream, &[node.key], Instant::now() + GREET_WITHIN)
        .and_then(|mut channel| io::Read::read(&mut channel, &mut [0; 1]));
    assert!(answer.is_err(), "{answer:?}");
    assert!(server.join().unwrap().iter().all(Result::is_err));
}

/// As after `dunlin leave`, or when a machine was stolen.
#[test]
fn a_node_that_was_removed_is_a_stranger() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own: SocketAddr = "127.0.0.1:1".parse().unwrap();
    let [removed, callee] = members([own, listener.local_addr().unwrap()]);
    let alone = Members {
        number: 2,
        nodes: vec![callee.members.node(Slot(2)).unwrap()],
        ..Members::default()
    };
    assert!(callee.members.adopt(&alone).unwrap());
    let server = thread::spawn(move || {
        let stream = listener.accept().unwrap().0;
        let place = callee.expect(&stream).unwrap();
        callee.greet(stream, &place).map(drop)
    });
    let refused = removed.ask(Slot(2), &Double(1));
    assert!(matches!(refused, Err(PeerError::Unreachable { .. })), "{refused:?}");
    assert!(server.join().unwrap().is_err());
}

#[test]
fn a_call_to_oneself_stays_inside_and_ends_with_who_answers() {
    let own: SocketAddr = "127.0.0.1:1".parse().unwrap();
    let [peers] = members([own]);
    let part = Arc::new(());
    peers.serve(doubling(&part));
    assert_eq!(peers.ask(Slot(1), &Double(3)).unwrap(), 6);
    let unknown = peers.ask(Slot(1), &Halve(6));
    assert!(
        matches!(unknown, Err(PeerError::NotUnderstood { request: "halve", .. })),
        "{unknown:?}"
    );
    drop(part);
    assert!(matches!(peers.ask(Slot(1), &Double(3)), Err(PeerError::Failed(_))));
}
