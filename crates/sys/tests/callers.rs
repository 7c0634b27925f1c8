//! Connections that no program has accepted move from the queue of one listening socket to another's. Their peers do
//! not notice.

use crate::networks::{INSIDE, Networks, address, index_of};
use dunlin_sys::socket::callers::{Caller, Porter};
use dunlin_sys::socket::tcp;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;

/// Accepts all waiting connections and captures them. They are closed without telling the peers.
fn take_out(listener: &TcpListener, count: usize) -> Vec<Caller> {
    let mut all = Vec::new();
    let mut sockets = Vec::new();
    for _ in 0..count {
        let (socket, from) = listener.accept().unwrap();
        tcp::enter_repair(socket.as_fd()).unwrap();
        all.push(Caller {
            from,
            to: socket.local_addr().unwrap(),
            connection: tcp::capture(socket.as_fd()).unwrap(),
            reset: false,
            urgent: None,
        });
        sockets.push(socket);
    }
    all
}

fn waiting(listener: &TcpListener) -> u32 {
    tcp::info(listener.as_fd()).unwrap().waiting
}

/// Puts the connections into the queue of a node's listening socket.
fn put_in(networks: &Networks, node: usize, listener: &TcpListener, callers: &[Caller]) {
    let porter = Porter::load().unwrap();
    let device = networks.nodes[node].within(|| index_of("eth0")) as u32;
    let _on_duty = networks.nodes[node].within(|| porter.watch(&[device]).unwrap());
    porter
        .let_in(listener.as_fd(), callers, &|packet| networks.deliver(node, packet))
        .unwrap();
}

/// Waits until everything that was sent has arrived and was acknowledged.
fn await_acknowledgement(client: &TcpStream) {
    // For a connected socket, this is the number of packets that wait for it.
    while tcp::info(client.as_fd()).unwrap().waiting > 0 {
        std::thread::yield_now();
    }
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|i| (i % 251) as u8 ^ (i / 251) as u8).collect()
}

#[test]
fn unaccepted_connections_move_to_another_queue() {
    for ip in INSIDE {
        let mut networks = Networks::new();
        networks.wait_long();
        let listener = networks.nodes[0].within(|| TcpListener::bind(address(ip, 7000)).unwrap());
        let call = || {
            networks
                .client
                .within(|| TcpStream::connect(address(ip, 7000)).unwrap())
        };
        let mut clients = [call(), call(), call(), call()];
        let sent = [Vec::new(), b"hello".to_vec(), pattern(50_000), b"last words".to_vec()];
        for (client, bytes) in clients.iter_mut().zip(&sent) {
            client.write_all(bytes).unwrap();
        }
        clients[3].shutdown(Shutdown::Write).unwrap();
        clients.iter().for_each(await_acknowledgement);
        let addresses = clients.each_ref().map(|client| client.local_addr().unwrap());
        // First back into their own queue, as after a failed move, then to the other node.
        let elsewhere = networks.nodes[1].within(|| TcpListener::bind(address(ip, 7000)).unwrap());
        for (from, node, to) in [(&listener, 0, &listener), (&listener, 1, &elsewhere)] {
            while waiting(from) < 4 {
                std::thread::yield_now();
            }
            networks.hold();
            let callers = take_out(from, 4);
            assert_eq!(callers.each_received(), sent);
            put_in(&networks, node, to, &callers);
            assert_eq!(waiting(to), 4);
            networks.steer(node);
        }
        for (index, client) in clients.iter_mut().enumerate() {
            let (mut server, from) = elsewhere.accept().unwrap();
            assert_eq!(from, addresses[index]);
            let mut got = vec![0; sent[index].len()];
            server.read_exact(&mut got).unwrap();
            assert!(got == sent[index], "other bytes came than were sent");
            if index < 3 {
                client.write_all(b"more").unwrap();
                let mut more = [0; 4];
                server.read_exact(&mut more).unwrap();
                assert_eq!(&more, b"more");
                client.shutdown(Shutdown::Write).unwrap();
            }
            assert_eq!(server.read(&mut [0]).unwrap(), 0);
            server.write_all(&pattern(100_000)).unwrap();
            drop(server);
            let mut answer = Vec::new();
            client.read_to_end(&mut answer).unwrap();
            assert!(answer == pattern(100_000), "another answer came than was sent");
        }
        for count in ["TCPTimeouts", "EstabResets", "TCPAbortOnData", "PAWSEstab"] {
            assert_eq!(networks.counted(count), 0, "{count} over {ip}");
        }
    }
}

#[test]
fn an_unaccepted_connection_with_a_full_window_loses_nothing() {
    for ip in INSIDE {
        let networks = Networks::new();
        let listener = networks.nodes[0].within(|| TcpListener::bind(address(ip, 7000)).unwrap());
        let elsewhere = networks.nodes[1].within(|| TcpListener::bind(address(ip, 7000)).unwrap());
        let mut client = networks
            .client
            .within(|| TcpStream::connect(address(ip, 7000)).unwrap());
        let bytes = pattern(64 << 20);
        client.set_nonblocking(true).unwrap();
        let mut written = 0;
        while let Ok(more) = client.write(&bytes[written..]) {
            written += more;
        }
        while waiting(&listener) < 1 {
            std::thread::yield_now();
        }
        networks.hold();
        let callers = take_out(&listener, 1);
        assert!(callers[0].connection.received.len() > 50_000, "its window was small");
        put_in(&networks, 1, &elsewhere, &callers);
        networks.steer(1);
        client.set_nonblocking(false).unwrap();
        let (mut server, _) = elsewhere.accept().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                client.write_all(&bytes[written..]).unwrap();
                client.shutdown(Shutdown::Write).unwrap();
            });
            let mut got = Vec::new();
            server.read_to_end(&mut got).unwrap();
            assert!(got == bytes, "other bytes came than were sent");
        });
    }
}

trait Received {
    fn each_received(&self) -> Vec<Vec<u8>>;
}

impl Received for Vec<Caller> {
    fn each_received(&self) -> Vec<Vec<u8>> {
        self.iter().map(|caller| caller.connection.received.clone()).collect()
    }
}
