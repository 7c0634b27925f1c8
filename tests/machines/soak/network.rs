//! The network on machines with Debian's kernel, a firewall and WireGuard.

use crate::site::{ALIKE, Machine, Site};
use std::io::{Read, Write};
use std::net::TcpStream;

#[test]
fn nodes_on_a_wireguard_of_their_own_obey_their_firewalls_and_shut_out_who_leaves() {
    let site = Site::installed("wireguard", ALIKE);
    let [first, second] = site.plain_wireguard();
    site.n1.must(&first);
    site.n2.must(&second);
    site.n1.must("dunlin cluster init --listen 10.98.0.1");
    site.n2.must(site.n1.until("dunlin cluster token 2>/dev/null").trim());
    site.until_both_are_up();
    site.n1
        .until("dunlin doctor | grep 'all 2 pass, encrypted by WireGuard'");
    site.n1
        .must("dunlin run -d --name redis --cwd /srv -- redis-server --port 7000 --protected-mode no");
    site.n2.until("redis-cli -h 10.98.0.1 -p 7000 ping");

    let call = |address: &str| site.host.within(|| TcpStream::connect((address, 7000)));
    let answers = |mut stream: &TcpStream| {
        stream
            .set_read_timeout(Some(std::time::Duration::from_secs(120)))
            .unwrap();
        let mut answer = [0; 7];
        stream.write_all(b"PING\r\n").unwrap();
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"+PONG\r\n");
    };
    let streams = [call("10.99.0.1").unwrap(), call("10.99.0.2").unwrap()];
    site.n1.must("dunlin move redis n2");
    streams.iter().for_each(answers);
    site.n1.must(&format!("ip link del wg0 && {first}"));
    streams.iter().for_each(answers);

    let rule = "table inet filter { chain in { type filter hook input priority 0; tcp dport 7000 reject; }; }";
    site.n2.must(&format!("nft '{rule}'"));
    assert_eq!(
        call("10.99.0.2").unwrap_err().kind(),
        std::io::ErrorKind::ConnectionRefused
    );
    answers(&call("10.99.0.1").unwrap());

    site.n1.must("dunlin gateway set 10.99.0.100");
    answers(&call("10.99.0.100").unwrap());
    // The gateway's machine still answers, and a program reaches the NFS server's port from the outside address.
    site.n2.must("dunlin run -- socat -u /dev/null tcp:10.99.0.254:2049");
    site.n2.must("redis-cli -h 10.99.0.1 -p 7000 ping");

    assert_eq!(site.n1.wireguard("peers").lines().count(), 1);
    site.n2.must("dunlin leave --kill");
    site.n1
        .until(&format!("test -z \"$({})\"", Machine::asking_wireguard("peers")));
    site.n2.until("! ss -Hlnu | grep :7117");
}
