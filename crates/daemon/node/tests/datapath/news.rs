//! News of a port must not contradict a move of its socket, whenever it is made and however late it comes.

use super::{INSIDE, Machine, Rig, by, port, take_numbers, udp, until};
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_proto::peer::SocketNews;

/// The epoch of a machine's entry for an endpoint.
fn epoch(machine: &Machine, endpoint: Endpoint) -> u64 {
    let entries = machine.datapath.entries().unwrap();
    entries.iter().find(|entry| entry.endpoint == endpoint).unwrap().epoch
}

#[test]
fn a_port_is_not_announced_while_it_is_held() {
    let rig = Rig::new();
    let [_, two] = &rig.machines;
    let endpoint = port(Proto::Udp, 5000);
    let socket = udp(&two.nest, "0.0.0.0:5000");
    let hold = two.datapath.hold(by(1), &[endpoint]).unwrap();
    assert_eq!(two.datapath.scan().unwrap(), []);
    two.datapath.open_now(&[endpoint]).unwrap();
    two.datapath.release(&hold).unwrap();
    let news = two.datapath.scan().unwrap();
    let (node, epoch) = (two.slot, epoch(two, endpoint));
    assert_eq!(news, [SocketNews::At { endpoint, node, epoch }]);
    drop(socket);
    assert_eq!(two.datapath.scan().unwrap(), [SocketNews::Closed { endpoint }]);
}

#[test]
fn a_destination_does_not_announce_a_port_before_the_commit() {
    let rig = Rig::new();
    let [one, _] = &rig.machines;
    one.datapath.expect(&[port(Proto::Udp, 5000)]);
    let _rebuilt = udp(&one.nest, "0.0.0.0:5000");
    assert_eq!(one.datapath.scan().unwrap(), []);
}

#[test]
fn news_from_before_a_move_does_not_turn_its_packets_back() {
    let rig = Rig::new();
    let [one, two] = &rig.machines;
    let endpoint = port(Proto::Udp, 5000);
    let _old = udp(&two.nest, "0.0.0.0:5000");
    let [SocketNews::At { node, epoch, .. }] = two.datapath.scan().unwrap()[..] else {
        panic!("the port is announced");
    };
    let hold = two.datapath.hold(by(1), &[endpoint]).unwrap();
    let sender = udp(&two.nest, "0.0.0.0:0");
    sender.send_to(&0u32.to_ne_bytes(), (INSIDE, 5000)).unwrap();
    until("it is held", || two.datapath.counters().unwrap().held == 1);
    let new = udp(&one.nest, "0.0.0.0:5000");
    one.datapath.arrive(&[endpoint]).unwrap();
    assert!(!one.datapath.assign(endpoint, node, epoch).unwrap());
    two.datapath.hand_over(&hold, one.slot).unwrap();
    take_numbers(&new, 0..1);
}

#[test]
fn a_late_hand_over_is_older_than_the_next_move() {
    let rig = Rig::new();
    let [one, two] = &rig.machines;
    let endpoint = port(Proto::Udp, 5000);
    let first = two.datapath.hold(by(1), &[endpoint]).unwrap();
    one.datapath.arrive(&[endpoint]).unwrap();
    let second = one.datapath.hold(by(2), &[endpoint]).unwrap();
    one.datapath.hand_over(&second, dunlin_proto::ids::Slot(3)).unwrap();
    two.datapath.hand_over(&first, one.slot).unwrap();
    assert!(epoch(two, endpoint) < epoch(one, endpoint));
}

#[test]
fn a_late_hand_over_leaves_a_socket_that_has_returned_where_it_is() {
    let rig = Rig::new();
    let [one, two] = &rig.machines;
    let endpoint = port(Proto::Udp, 5000);
    let hold = two.datapath.hold(by(1), &[endpoint]).unwrap();
    let sender = udp(&two.nest, "0.0.0.0:0");
    sender.send_to(&0u32.to_ne_bytes(), (INSIDE, 5000)).unwrap();
    until("it is held", || two.datapath.counters().unwrap().held == 1);
    let returned = udp(&two.nest, "0.0.0.0:5000");
    two.datapath.arrive(&[endpoint]).unwrap();
    two.datapath.hand_over(&hold, one.slot).unwrap();
    assert_eq!(two.datapath.node_of(&endpoint).unwrap(), Some(two.slot));
    take_numbers(&returned, 0..1);
}

#[test]
fn a_scan_from_before_the_return_of_a_socket_does_not_close_its_port() {
    let rig = Rig::new();
    let [one, two] = &rig.machines;
    let endpoint = port(Proto::Udp, 5000);
    let socket = udp(&two.nest, "0.0.0.0:5000");
    assert_eq!(two.datapath.scan().unwrap().len(), 1);
    let hold = two.datapath.hold(by(1), &[endpoint]).unwrap();
    drop(socket);
    two.datapath.hand_over(&hold, one.slot).unwrap();
    // The nest has no socket, as in a list that was read just before the return.
    two.datapath.arrive(&[endpoint]).unwrap();
    assert_eq!(two.datapath.scan().unwrap(), []);
    assert_eq!(two.datapath.node_of(&endpoint).unwrap(), Some(two.slot));
}
