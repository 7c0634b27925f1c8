//! Connections move from one network namespace to another with the same address. Their peers do not notice.

use crate::networks::{INSIDE, Networks, address};
use dunlin_sys::socket::options::{self, SocketOption};
use dunlin_sys::socket::tcp::{self, Connection, Finish, State};
use dunlin_sys::socket::{self, What};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};

/// A connection between a program on the first node and the client.
struct Pair {
    networks: Networks,
    server: TcpStream,
    client: TcpStream,
}

fn pair(ip: &str) -> Pair {
    pair_in(Networks::new(), ip)
}

fn pair_in(networks: Networks, ip: &str) -> Pair {
    let listener = networks.nodes[0].within(|| TcpListener::bind(address(ip, 7000)).unwrap());
    let client = networks
        .client
        .within(|| TcpStream::connect(address(ip, 7000)).unwrap());
    let (server, _) = listener.accept().unwrap();
    Pair {
        networks,
        server,
        client,
    }
}

/// Everything that travels. The source socket stays in repair mode.
struct Captured {
    what: What,
    options: Vec<SocketOption>,
    connection: Connection,
    finish: Finish,
    ends: (SocketAddr, SocketAddr),
}

fn capture(networks: &Networks, server: &TcpStream) -> Captured {
    networks.hold();
    let fd = server.as_fd();
    let what = socket::what(fd).unwrap();
    let options = options::read(fd, what, true);
    let ends = (server.local_addr().unwrap(), server.peer_addr().unwrap());
    let buffers = tcp::buffers(fd).unwrap();
    tcp::enter_repair(fd).unwrap();
    Captured {
        what,
        connection: tcp::capture(fd).unwrap(),
        finish: Finish {
            buffers,
            options: options.clone(),
        },
        options,
        ends,
    }
}

fn rebuild(networks: &Networks, captured: &Captured) -> OwnedFd {
    let (local, remote) = captured.ends;
    networks.nodes[1].within(|| {
        let fd = socket::make(captured.what).unwrap();
        options::set_early(fd.as_fd(), &captured.options).unwrap();
        tcp::prepare(fd.as_fd(), local).unwrap();
        tcp::rebuild(fd.as_fd(), local, remote, &captured.connection, &|packet| {
            networks.deliver(1, packet)
        })
        .unwrap();
        fd
    })
}

/// Moves a connection to the second node. The old socket is closed without telling the peer.
fn move_connection(networks: &Networks, server: TcpStream) -> TcpStream {
    let captured = capture(networks, &server);
    let copy = rebuild(networks, &captured);
    drop(server);
    networks.steer(1);
    tcp::finish(copy.as_fd(), &captured.finish).unwrap();
    TcpStream::from(copy)
}

fn transfer(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
    from.write_all(bytes).unwrap();
    expect_bytes(to, bytes);
}

fn expect_bytes(to: &mut TcpStream, bytes: &[u8]) {
    let mut got = vec![0; bytes.len()];
    to.read_exact(&mut got).unwrap();
    assert!(got == bytes, "other bytes came than were sent");
}

fn expect_end(to: &mut TcpStream) {
    assert_eq!(to.read(&mut [0]).unwrap(), 0, "more came");
}

fn state(of: &TcpStream) -> State {
    tcp::info(of.as_fd()).unwrap().state
}

/// Waits until a socket reaches a state. The packet that brings it there may still be on its way.
fn await_state(of: &TcpStream, wanted: State) {
    let began = std::time::Instant::now();
    while state(of) != wanted {
        assert!(began.elapsed().as_secs() < 10, "{:?} and not {wanted:?}", state(of));
        std::thread::yield_now();
    }
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|i| (i % 251) as u8 ^ (i / 251) as u8).collect()
}

#[test]
fn a_moved_connection_keeps_its_queues() {
    for ip in INSIDE {
        let mut networks = Networks::new();
        networks.wait_long();
        let Pair {
            networks,
            mut server,
            mut client,
        } = pair_in(networks, ip);
        transfer(&mut client, &mut server, b"hello");
        transfer(&mut server, &mut client, b"welcome");
        client.write_all(b"unread").unwrap();
        server.peek(&mut [0; 6]).unwrap();
        let mut server = move_connection(&networks, server);
        expect_bytes(&mut server, b"unread");
        transfer(&mut server, &mut client, b"from elsewhere");
        transfer(&mut client, &mut server, b"to elsewhere");
        drop(client);
        expect_end(&mut server);
        for count in ["TCPTimeouts", "EstabResets", "TCPAbortOnData", "PAWSEstab"] {
            assert_eq!(networks.counted(count), 0, "{count} over {ip}");
        }
    }
}

#[test]
fn a_full_send_queue_arrives_whole() {
    for ip in INSIDE {
        let Pair {
            networks,
            mut server,
            mut client,
        } = pair(ip);
        // The client does not read. First its window fills up, then the send queue.
        server.set_nonblocking(true).unwrap();
        let bytes = pattern(64 << 20);
        let mut written = 0;
        while let Ok(more) = server.write(&bytes[written..]) {
            written += more;
        }
        let captured = capture(&networks, &server);
        assert!(captured.connection.unsent > 0, "nothing waits for the window");
        let copy = rebuild(&networks, &captured);
        drop(server);
        networks.steer(1);
        tcp::finish(copy.as_fd(), &captured.finish).unwrap();
        let mut server = TcpStream::from(copy);
        server.set_nonblocking(false).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                server.write_all(&bytes[written..]).unwrap();
                server.shutdown(Shutdown::Write).unwrap();
            });
            expect_bytes(&mut client, &bytes);
            expect_end(&mut client);
        });
    }
}

#[test]
fn lost_data_is_sent_again_after_a_move() {
    let Pair {
        networks,
        mut server,
        mut client,
    } = pair(INSIDE[0]);
    transfer(&mut server, &mut client, b"before");
    // From here on nothing reaches the client.
    networks.nodes[0].ip("link set eth0 arp off address 02:00:00:00:00:02");
    networks.client.ip("link set c0 down");
    let bytes = pattern(9000);
    server.write_all(&bytes).unwrap();
    let mut server = move_connection(&networks, server);
    expect_bytes(&mut client, &bytes);
    transfer(&mut client, &mut server, b"after");
}

#[test]
fn half_closed_connections_keep_their_state() {
    for ip in INSIDE {
        // The server has closed its side, and the client has acknowledged that.
        let Pair {
            networks,
            server,
            mut client,
        } = pair(ip);
        server.shutdown(Shutdown::Write).unwrap();
        expect_end(&mut client);
        await_state(&server, State::FinWait2);
        let mut server = move_connection(&networks, server);
        assert_eq!(state(&server), State::FinWait2);
        transfer(&mut client, &mut server, b"one way");
        drop(client);
        expect_end(&mut server);
        await_state(&server, State::Closed);

        // The client has closed its side.
        let Pair {
            networks,
            server,
            mut client,
        } = pair(ip);
        client.write_all(b"last words").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        await_state(&server, State::CloseWait);
        let mut server = move_connection(&networks, server);
        assert_eq!(state(&server), State::CloseWait);
        expect_bytes(&mut server, b"last words");
        expect_end(&mut server);
        transfer(&mut server, &mut client, b"the other way");
        drop(server);
        expect_end(&mut client);
        assert_eq!(networks.counted("EstabResets"), 0);
    }
}

#[test]
fn a_lost_fin_is_sent_again_after_a_move() {
    for ip in INSIDE {
        for client_first in [false, true] {
            let Pair {
                networks,
                mut server,
                mut client,
            } = pair(ip);
            if client_first {
                client.shutdown(Shutdown::Write).unwrap();
                await_state(&server, State::CloseWait);
            }
            networks.nodes[0].ip("link set eth0 address 02:00:00:00:00:02");
            networks.client.ip("link set c0 down");
            server.write_all(b"unheard").unwrap();
            server.shutdown(Shutdown::Write).unwrap();
            let was = if client_first { State::LastAck } else { State::FinWait1 };
            assert_eq!(state(&server), was);
            let server = move_connection(&networks, server);
            expect_bytes(&mut client, b"unheard");
            expect_end(&mut client);
            if client_first {
                await_state(&server, State::Closed);
            } else {
                await_state(&server, State::FinWait2);
            }
        }
    }
}

#[test]
fn an_unsent_fin_follows_the_queued_data() {
    let Pair {
        networks,
        mut server,
        mut client,
    } = pair(INSIDE[0]);
    server.set_nonblocking(true).unwrap();
    let bytes = pattern(64 << 20);
    let mut written = 0;
    while let Ok(more) = server.write(&bytes[written..]) {
        written += more;
    }
    server.shutdown(Shutdown::Write).unwrap();
    let captured = capture(&networks, &server);
    assert!(captured.connection.fin_unsent);
    let copy = rebuild(&networks, &captured);
    drop(server);
    networks.steer(1);
    tcp::finish(copy.as_fd(), &captured.finish).unwrap();
    expect_bytes(&mut client, &bytes[..written]);
    expect_end(&mut client);
}

#[test]
fn a_moved_connection_keeps_its_options_and_buffers() {
    let Pair { networks, server, .. } = pair(INSIDE[1]);
    let fd = server.as_fd();
    server.set_nodelay(true).unwrap();
    let set = |level: i32, name: i32, value: &[u8]| SocketOption {
        level,
        name,
        value: value.to_vec(),
    };
    let timeout = [3u64.to_ne_bytes(), 500u64.to_ne_bytes()].concat();
    let linger = [1u32.to_ne_bytes(), 7u32.to_ne_bytes()].concat();
    let word = |word: u32| word.to_ne_bytes();
    // SO_KEEPALIVE, SO_LINGER, SO_RCVTIMEO, TCP_KEEPIDLE, TCP_CONGESTION, TCP_USER_TIMEOUT, TCP_NOTSENT_LOWAT,
    // IPV6_TCLASS.
    let options = [
        set(1, 9, &word(1)),
        set(1, 13, &linger),
        set(1, 66, &timeout),
        set(6, 13, b"reno\0\0\0\0\0\0\0\0\0\0\0\0"),
        set(6, 4, &word(77)),
        set(6, 18, &word(12345)),
        set(6, 25, &word(16384)),
        set(41, 67, &word(0x20)),
    ];
    options::set_early(fd, &options).unwrap();
    tcp::set_buffers(
        fd,
        tcp::Buffers {
            send: 100_000,
            receive: 60_000,
            locked: 3,
        },
    )
    .unwrap();
    let what = socket::what(fd).unwrap();
    let (before, buffers) = (options::read(fd, what, true), tcp::buffers(fd).unwrap());
    let server = move_connection(&networks, server);
    assert_eq!(options::read(server.as_fd(), what, true), before);
    assert_eq!(tcp::buffers(server.as_fd()).unwrap(), buffers);
    let foreign = set(1, 26, &[0; 16]);
    assert!(
        options::set_early(server.as_fd(), &[foreign]).is_err(),
        "a filter was set"
    );
}

#[test]
fn a_captured_connection_can_go_on_where_it_is() {
    let Pair {
        networks,
        mut server,
        mut client,
    } = pair(INSIDE[0]);
    let captured = capture(&networks, &server);
    let copy = rebuild(&networks, &captured);
    assert!(tcp::in_repair(copy.as_fd()).unwrap());
    // A socket in repair mode tells its peer nothing when it is closed.
    drop(copy);
    networks.steer(0);
    tcp::leave_repair(server.as_fd(), true, Some(captured.connection.window)).unwrap();
    assert!(tcp::reuses_address(server.as_fd()).unwrap());
    transfer(&mut server, &mut client, b"still here");
    transfer(&mut client, &mut server, b"so am I");
    // After a daemon's death nobody knows the captured window.
    tcp::enter_repair(server.as_fd()).unwrap();
    tcp::capture(server.as_fd()).unwrap();
    tcp::leave_repair(server.as_fd(), true, None).unwrap();
    let bytes = pattern(200_000);
    std::thread::scope(|scope| {
        scope.spawn(|| server.write_all(&bytes).unwrap());
        expect_bytes(&mut client, &bytes);
    });
}

#[test]
fn a_connection_that_is_shut_down_for_reading_stays_so() {
    let Pair {
        networks,
        server,
        mut client,
    } = pair(INSIDE[0]);
    server.shutdown(Shutdown::Read).unwrap();
    let mut server = move_connection(&networks, server);
    expect_end(&mut server);
    transfer(&mut server, &mut client, b"it speaks");
}

#[test]
fn a_connection_attempt_goes_on_after_a_move() {
    let networks = Networks::new();
    let target = address(crate::networks::CLIENT[0], 7001);
    networks.nodes[0].ip("link set eth0 address 02:00:00:00:00:02");
    let opening = networks.nodes[0].within(|| {
        let what = What {
            family: socket::FAMILY_V4,
            kind: socket::STREAM,
            protocol: socket::TCP,
        };
        let fd = socket::make(what).unwrap();
        rustix::net::bind(&fd, &address(INSIDE[0], 7002)).unwrap();
        rustix::io::ioctl_fionbio(&fd, true).unwrap();
        assert_eq!(rustix::net::connect(&fd, &target), Err(rustix::io::Errno::INPROGRESS));
        TcpStream::from(fd)
    });
    assert_eq!(state(&opening), State::SynSent);
    let fd = opening.as_fd();
    let what = socket::what(fd).unwrap();
    let options = options::read(fd, what, true);
    let finish = Finish {
        buffers: tcp::buffers(fd).unwrap(),
        options: options.clone(),
    };
    tcp::enter_repair(fd).unwrap();
    let first = tcp::first_sequence(fd).unwrap();
    networks.steer(1);
    let listener = networks.client.within(|| TcpListener::bind(target).unwrap());
    let copy = networks.nodes[1].within(|| {
        let copy = socket::make(what).unwrap();
        tcp::prepare(copy.as_fd(), address(INSIDE[0], 7002)).unwrap();
        rustix::io::ioctl_fionbio(&copy, true).unwrap();
        tcp::connect_again(copy.as_fd(), target, first, &finish).unwrap();
        TcpStream::from(copy)
    });
    drop(opening);
    let (mut there, _) = listener.accept().unwrap();
    copy.set_nonblocking(false).unwrap();
    let mut copy = copy;
    transfer(&mut there, &mut copy, b"come in");
    transfer(&mut copy, &mut there, b"thank you");
}
