//! What a host on the link sees of the packets between programs, and what it can add to them.

use crate::site::{Capture, Machine, Site, UNLIKE};
use dunlin_sys::socket::wire;
use std::net::{SocketAddr, UdpSocket};

const INSIDE: &str = "10.177.0.1";
/// What the client sends in each of its commands.
const MARKER: &str = "a-secret-of-the-program-";
/// A firewall with the ports of the guide, and one for a program.
const FIREWALL: &str = "nft 'table inet filter { chain in { type filter hook input priority 0; policy drop; \
                        iif lo accept; ct state established,related accept; \
                        tcp dport 7117 accept; udp dport { 7117, 7118, 7001 } accept; }; }'";

#[test]
fn a_host_on_the_link_neither_reads_nor_forges_the_packets_of_programs() {
    let mut site = Site::new("encryption", UNLIKE);
    site.both(|machine| machine.must(&format!("dpkg -i dunlin.deb && {FIREWALL}")));
    site.form_cluster("");
    let capture = Capture::start(&site.host);
    let n1 = &site.n1;
    n1.must("dunlin run -d --name server --cwd / -- redis-server --port 7000 --protected-mode no --save ''");
    n1.must("dunlin run -d --name sink -- socat -u udp-recv:7001 -");
    n1.until("dunlin logs server | grep 'Ready to accept'");
    // One connection lasts through all steps, because the client ends with it. A command fills several packets.
    let key = MARKER.repeat(200);
    n1.must(&format!(
        "dunlin run -d --name client -- redis-cli -h {INSIDE} -p 7000 -r -1 -i 0.5 incr {key}"
    ));
    n1.must("dunlin move server n2");
    goes_on(n1);

    site.n2
        .must("systemctl kill -s KILL --kill-whom main dunlin; systemctl stop dunlin");
    goes_on(n1);
    site.n2.must("systemctl start dunlin");
    site.until_both_are_up();

    let old = n1.wireguard("public-key");
    n1.must("dunlin cluster renew");
    site.n2.until(&format!(
        "{} | grep -vF {}",
        Machine::asking_wireguard("peers"),
        old.trim()
    ));
    assert_eq!(site.n2.wireguard("peers"), n1.wireguard("public-key"));
    goes_on(n1);

    n1.must("dunlin move server n1");
    site.n2.power_off();
    site.power_on("n2", UNLIKE[1]);
    site.until_both_are_up();
    let n1 = &site.n1;
    n1.must("dunlin move server n2");
    goes_on(n1);

    forge(&site);
    // This datagram of a client is longer than the nests' MTU, and it comes after the forged ones.
    let client = site.host.within(|| UdpSocket::bind("0.0.0.0:0")).expect("a socket");
    let datagram = format!("{:>1471}\n", "genuine");
    let is_taken = || {
        client
            .send_to(datagram.as_bytes(), (site.n2.address(), 7001))
            .expect("it is sent");
        n1.does("dunlin logs sink | grep -q genuine").code == 0
    };
    crate::support::until("the datagram has come through n2", is_taken);
    assert!(!n1.must("dunlin logs sink").contains("forged"));

    let frames = capture.frames();
    assert!(!frames.iter().any(|frame| has_marker(frame)));
    let sizes = frames.iter().filter(|frame| is_wireguard(frame)).map(Vec::len);
    assert_eq!(sizes.max(), Some(14 + 1500), "a full packet fills a frame");

    // On a trusted link, the same capture and the same forgeries succeed.
    site.both(|machine| {
        machine.must("sed -i 's/^tunnel = .*/tunnel = true\\ntrusted_link = true/' /etc/dunlin/node.toml && systemctl restart dunlin")
    });
    site.until_both_are_up();
    goes_on(n1);
    assert!(capture.frames().iter().any(|frame| has_marker(frame)));
    forge(&site);
    n1.until("dunlin logs sink | grep 'forged frame' && dunlin logs sink | grep 'forged tunnel 7117'");
}

/// Waits until the client has had two more answers. The first may have been on its way.
#[track_caller]
fn goes_on(n1: &Machine) {
    let answers = "dunlin logs client | grep -c '^[0-9]'";
    let before: u64 = n1.does(answers).said.trim().parse().expect("a count");
    n1.until(&format!("test $({answers}) -ge {}", before + 2));
}

/// Sends datagrams to the sink in the name of n2's nest: in a frame, and in VXLAN to both ports that a tunnel may have.
fn forge(site: &Site) {
    let end = |address: &str, port: u16| SocketAddr::new(address.parse().expect("an address"), port);
    let packet = |text: &str| wire::datagram(end(INSIDE, 7002), end(INSIDE, 7001), text.as_bytes()).expect("a packet");
    site.host.send_as(&site.n2, &site.n1, &packet("forged frame\n"));
    for port in [7117, 4789] {
        const VXLAN: [u8; 8] = [8, 0, 0, 0, 0, 0x1b, 0xcd, 0];
        const ETHERNET: [u8; 14] = [2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 0];
        let content = [&VXLAN[..], &ETHERNET, &packet(&format!("forged tunnel {port}\n"))].concat();
        let outer = wire::datagram(end(&site.n2.address(), 7002), end(&site.n1.address(), port), &content);
        site.host.send_as(&site.n2, &site.n1, &outer.expect("a packet"));
    }
}

fn has_marker(frame: &[u8]) -> bool {
    frame.windows(MARKER.len()).any(|bytes| bytes == MARKER.as_bytes())
}

/// Whether a frame has a whole packet of IPv4 with a data message of WireGuard for UDP port 7117.
fn is_wireguard(frame: &[u8]) -> bool {
    let has = |at: usize, bytes: &[u8]| frame.get(at..).is_some_and(|rest| rest.starts_with(bytes));
    let is_whole = has(20, &[0, 0]) || has(20, &[0x40, 0]);
    has(12, &[8, 0]) && is_whole && has(23, &[17]) && has(36, &7117u16.to_be_bytes()) && has(42, &[4, 0, 0, 0])
}
