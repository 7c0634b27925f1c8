//! Nodes with one network device, and the network that `dunlin cluster init` gives them: docs/reference/network.md.

mod addresses;
mod encryption;
mod ordinary;
mod rules;
mod same_ports;
mod world;

use crate::dependencies::until_depends;
use crate::support::commands::must;
use crate::support::until;
use dunlin_lab::{Lab, Options};
use world::{BARE_LINK, Host, PYTHON, SOCKETS, Talk, dial, dial_from_nest, lab, paths, serve, sh};

/// The IPv4 and the IPv6 address of a node, each with that of the outside host in the same network.
fn ends(lab: &Lab, slot: u16) -> [(String, String); 2] {
    let layout = lab.layout();
    [
        (layout.address(slot).to_string(), layout.client_on_link().to_string()),
        (layout.on_outside(slot).1.to_string(), layout.client().1.to_string()),
    ]
}

fn said(output: &std::process::Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[test]
fn clients_reach_a_server_at_the_address_of_any_node() {
    let lab = lab("any-node", 2, "");
    let _server = serve(&lab, "n2", "8001");
    for (node, slot) in [("n1", 1), ("n2", 2)] {
        for (address, client) in ends(&lab, slot) {
            for proto in ["tcp", "udp"] {
                let from_client = dial(&lab, "client", &address, "8001", proto);
                assert_eq!(from_client, Ok(format!("nest {client}")), "{address} {proto}");
            }
            // The machine itself, and its programs, are clients like others.
            let own = Ok(format!("nest {address}"));
            assert_eq!(dial(&lab, node, &address, "8001", "tcp"), own);
            assert_eq!(dial_from_nest(&lab, node, &address, "8001", "tcp"), own);
        }
    }
}

#[test]
fn programs_reach_what_their_machine_reaches() {
    let lab = lab("reaches", 1, "");
    let _world = Host::ready(&lab, "client", &[SOCKETS, "serve", "9000", "::", "world"]);
    let _machine = Host::ready(&lab, "n1", &[SOCKETS, "serve", "9001", "::", "machine"]);
    for (own, client) in ends(&lab, 1) {
        for proto in ["tcp", "udp"] {
            assert_eq!(
                dial_from_nest(&lab, "n1", &client, "9000", proto),
                Ok(format!("world {own}"))
            );
            assert_eq!(
                dial_from_nest(&lab, "n1", &own, "9001", proto),
                Ok(format!("machine {own}"))
            );
        }
        let ping = lab.node("n1").run(&[PYTHON, SOCKETS, "ping", &client]).wait();
        assert_eq!(ping.stdout, "answered\n", "{ping:?}");
        let closed = dial_from_nest(&lab, "n1", &client, "9002", "udp").unwrap_err();
        assert!(closed.contains("refused"), "{closed}");
    }
    for nowhere in ["198.51.100.7", "2001:db8::7"] {
        let error = dial_from_nest(&lab, "n1", nowhere, "9000", "tcp").unwrap_err();
        assert!(error.contains("Network is unreachable"), "{error}");
    }
    // Routes that the machine gets later count, too.
    for ((own, router), far) in ends(&lab, 1).into_iter().zip(["198.51.100.7", "2001:db8::7"]) {
        sh(&lab, "client", &format!("ip address add {far} dev lo"));
        sh(&lab, "n1", &format!("ip route add default via {router}"));
        until("the route is taken", || {
            dial_from_nest(&lab, "n1", far, "9000", "tcp") == Ok(format!("world {own}"))
        });
    }
}

#[test]
fn connections_at_the_addresses_of_nodes_survive_moves_and_daemons() {
    let lab = lab("survive", 3, "");
    let [(four, client), (six, _)] = ends(&lab, 1);
    let (dialled, seen, port) = Talk::dialled(&lab, "n2", &client, "9000");
    assert_eq!(seen, lab.layout().address(2).to_string());
    assert!(port > 60999, "the machine gives out port {port} itself");
    let mut talks = [
        dialled,
        Talk::called(&lab, "n2", &four, "8001"),
        Talk::called(&lab, "n2", &six, "8002"),
    ];
    for to in ["n3", "n1", "n2"] {
        for talk in &mut talks {
            lab.move_process(talk.program.pid, to);
            talk.goes_on();
        }
    }
    for called in &talks[1..] {
        until_depends(&lab, called.program.pid, &serde_json::json!({"n1": ["connections"]}));
    }
    let _server = serve(&lab, "n2", "8003");
    lab.signal_daemon("n1", 9);
    talks.iter_mut().for_each(Talk::goes_on);
    assert_eq!(dial(&lab, "client", &four, "8003", "tcp"), Ok(format!("nest {client}")));
    lab.start_daemon("n1");
    talks.iter_mut().for_each(Talk::goes_on);
}

#[test]
fn the_firewall_of_the_machine_decides_who_comes_in() {
    let lab = lab("firewall", 1, "n1");
    let _server = serve(&lab, "n1", "8001");
    let [(four, client), (six, client6)] = ends(&lab, 1);
    let (outside, from_outside) = (
        lab.layout().outside().0.to_string(),
        lab.layout().client().0.to_string(),
    );
    let rules = |rule: &str| {
        let table = format!(
            "flush ruleset; table inet filter {{ chain forward {{ type filter hook forward priority 0; policy drop; }}; \
             chain input {{ type filter hook input priority 0; ct state invalid drop; ct state established,related accept; \
             iif lo accept; meta l4proto ipv6-icmp accept; {rule} reject; }}; }}"
        );
        sh(&lab, "n1", &format!("nft '{table}'"));
    };
    let ways = [(&four, &client), (&six, &client6), (&outside, &from_outside)];
    rules("");
    for ((address, _), proto) in ways.iter().flat_map(|way| [(way, "tcp"), (way, "udp")]) {
        // The kernel limits how many refusals it sends in a second.
        let error = dial(&lab, "client", address, "8001", proto).unwrap_err();
        assert!(error.contains("refused") || error.contains("timed out"), "{error}");
    }
    rules("th dport 8001 ct state new accept;");
    for ((address, client), proto) in ways.iter().flat_map(|way| [(way, "tcp"), (way, "udp")]) {
        assert_eq!(
            dial(&lab, "client", address, "8001", proto),
            Ok(format!("nest {client}"))
        );
    }
}

#[test]
fn the_machine_keeps_its_packets_and_its_ports() {
    let lab = lab("keeps", 2, "n1");
    let [(address, client), _] = ends(&lab, 1);
    let outside = lab.layout().outside().0.to_string();
    // The gateway answers at its own address, and steers between nests and for the world on the same device.
    assert_eq!(
        sh(&lab, "client", &format!("{PYTHON} {SOCKETS} ping {address}")),
        "answered\n"
    );
    let mut talk = Talk::called(&lab, "n2", &outside, "8003");
    talk.goes_on();
    let _servers = [serve(&lab, "n2", "8001"), serve(&lab, "n2", "8002")];
    let reach = |port, proto| dial(&lab, "client", &address, port, proto);
    assert_eq!(reach("8001", "tcp"), Ok(format!("nest {client}")));
    // A service of the machine can start at any time, and comes first. So does a port that the machine redirects.
    let machine = Host::ready(&lab, "n1", &[SOCKETS, "serve", "8001", "::", "machine"]);
    let redirect =
        "table ip nat { chain in { type nat hook prerouting priority -100; tcp dport 8002 redirect to 8001; }; }";
    sh(&lab, "n1", &format!("nft '{redirect}'"));
    for (port, proto) in [("8001", "tcp"), ("8001", "udp"), ("8002", "tcp")] {
        assert_eq!(reach(port, proto), Ok(format!("machine {client}")), "{port} {proto}");
    }
    let beside = lab.layout().client().0;
    assert_eq!(
        dial(&lab, "client", &outside, "8001", "tcp"),
        Ok(format!("machine {beside}"))
    );
    drop(machine);
    assert_eq!(
        dial(&lab, "client", &outside, "8001", "tcp"),
        Ok(format!("nest {beside}"))
    );
    assert_eq!(reach("8001", "tcp"), Ok(format!("nest {client}")));
    assert!(reach("8004", "tcp").unwrap_err().contains("refused"));
}

#[test]
fn one_command_gives_an_outside_address_that_moves_between_gateways() {
    let lab = lab("outside", 3, "");
    let outside = lab.layout().outside().0.to_string();
    let client = lab.layout().client().0.to_string();
    let (mut before, ..) = Talk::dialled(&lab, "n3", &client, "9000");
    let taken = lab.dunlin(&["gateway", "set", &lab.layout().on_outside(3).0.to_string()]);
    assert!(
        !taken.status.success() && said(&taken).contains("is an address of node n3"),
        "{taken:?}"
    );
    let set = lab.dunlin(&["gateway", "set", &outside, "--nodes", "n2,n1"]);
    assert!(
        set.status.success() && said(&set).contains("the gateway is n2"),
        "{set:?}"
    );
    before.goes_on();
    assert_eq!(Talk::dialled(&lab, "n3", &client, "9001").1, outside);
    let _server = serve(&lab, "n3", "8001");
    let reached = Ok(format!("nest {client}"));
    assert_eq!(dial(&lab, "client", &outside, "8001", "tcp"), reached);
    let has_it = |node| sh(&lab, node, "ip -brief address").contains(&format!("{outside}/"));
    assert!(lab.dunlin(&["lab", "cut", "n2"]).status.success());
    until("the address moves", || has_it("n1") && !has_it("n2"));
    assert_eq!(dial(&lab, "client", &outside, "8001", "tcp"), reached);
    // A node that was away learns what has changed.
    assert!(lab.dunlin(&["gateway", "unset"]).status.success());
    assert!(!has_it("n1"));
    assert!(lab.dunlin(&["lab", "join", "n2"]).status.success());
    until("n2 has heard of it", || {
        said(&lab.dunlin(&["--node", "n2", "gateway"])).contains("no outside address")
    });
    assert!(!has_it("n2"));
}

#[test]
fn a_gateway_that_has_rebooted_knows_all_ports_before_it_takes_the_address() {
    let lab = lab("gateway-ports", 3, "n1,n2");
    let (outside, client) = (lab.layout().outside().0.to_string(), lab.layout().client().0);
    let _server = serve(&lab, "n3", "8001");
    let has_it = |node| sh(&lab, node, "ip -brief address").contains(&format!("{outside}/"));
    must(&lab, &["drain", "n1"]);
    must(&lab, &["lab", "off", "n1"]);
    // The news that n3 sends of its own accord comes late.
    let rule = format!(
        "ip daddr {} tcp dport 7117 reject with tcp reset",
        lab.layout().address(1)
    );
    let table = format!("table inet late {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}");
    sh(&lab, "n3", &format!("nft '{table}'"));
    must(&lab, &["lab", "on", "n1"]);
    must(&lab, &["drain", "n1", "--undo"]);
    until("n1 has the address again", || has_it("n1") && !has_it("n2"));
    assert_eq!(
        dial(&lab, "client", &outside, "8001", "tcp"),
        Ok(format!("nest {client}"))
    );
}

#[test]
fn the_tunnel_is_chosen_where_frames_do_not_pass_and_a_blocked_port_is_named() {
    let lab = lab("tunnel", 2, "");
    assert!(paths(&lab).iter().all(|path| !path.is_tunnel && path.failure.is_none()));
    assert!(
        !sh(&lab, "n1", "ss -Hlnu").contains(":7117"),
        "a port is open without need"
    );
    // As in a cloud, the switch passes only packets from the addresses of the machines.
    let inside = lab.layout().inside().0;
    let switch = format!(
        "table bridge cloud {{ chain pass {{ type filter hook forward priority 0; \
         ip saddr {{ {inside}, 169.254.0.0/16 }} drop; ip daddr {{ {inside}, 169.254.0.0/16 }} drop; }}; }}"
    );
    sh(&lab, "link", &format!("nft '{switch}'"));
    let closed = "table inet filter { chain in { type filter hook input priority 0; udp dport 7117 drop; }; }";
    sh(&lab, "n2", &format!("nft '{closed}'"));
    let restart = |node| {
        lab.signal_daemon(node, 9);
        lab.start_daemon(node);
    };
    ["n1", "n2"].into_iter().for_each(restart);
    let blocked = "programs on n1 do not reach those on n2: UDP port 7117 of the tunnel is blocked";
    until("`nodes` names the port", || {
        said(&lab.dunlin(&["nodes"])).contains(blocked)
    });
    let doctor = lab.dunlin(&["doctor", "--config", lab.layout().config("n1").to_str().unwrap()]);
    assert!(
        !doctor.status.success() && said(&doctor).contains(blocked),
        "{doctor:?}"
    );
    sh(&lab, "n2", "nft flush ruleset");
    until("both paths take the tunnel", || {
        paths(&lab)
            .iter()
            .filter(|p| p.is_tunnel && p.failure.is_none())
            .count()
            == 2
    });
    let [(address, client), _] = ends(&lab, 1);
    let _server = serve(&lab, "n2", "8002");
    assert_eq!(
        dial(&lab, "client", &address, "8002", "tcp"),
        Ok(format!("nest {client}"))
    );
    let mut talk = Talk::called(&lab, "n1", &address, "8001");
    lab.move_process(talk.program.pid, "n2");
    talk.goes_on();
}

#[test]
fn a_device_that_is_made_anew_carries_the_old_connections() {
    let lab = lab("anew", 2, "");
    let [(address, client), _] = ends(&lab, 1);
    let _server = serve(&lab, "n2", "8002");
    let mut talk = Talk::called(&lab, "n2", &address, "8001");
    talk.goes_on();
    let netns = lab.layout().netns("n1");
    let cable =
        format!("ip link del n1; ip link add n1 type veth peer name eth0 netns {netns}; ip link set n1 master br0 up");
    sh(&lab, "link", &cable);
    sh(
        &lab,
        "n1",
        &format!("ip address add {address}/24 dev eth0; ip link set eth0 up"),
    );
    sh(&lab, "client", "ip neighbour flush all");
    sh(&lab, "n2", "ip neighbour flush all");
    until("clients come in", || {
        dial(&lab, "client", &address, "8002", "tcp") == Ok(format!("nest {client}"))
    });
    talk.goes_on();
}

#[test]
fn a_device_without_ethernet_headers_serves_like_another() {
    let lab = lab("bare", 2, "");
    let [(node, client), _] = ends(&lab, 1);
    let _link = [("n1", &node, &client, 1), ("client", &client, &node, 2)].map(|(host, own, peer, number)| {
        let end = Host::ready(&lab, host, &[BARE_LINK, "bare0", own, peer]);
        sh(
            &lab,
            host,
            &format!("ip address add 198.51.100.{number}/24 dev bare0; ip link set bare0 up"),
        );
        end
    });
    let _server = serve(&lab, "n2", "8002");
    until("clients come in", || {
        dial(&lab, "client", "198.51.100.1", "8002", "tcp") == Ok("nest 198.51.100.2".into())
    });
    let (mut talk, seen, _) = Talk::dialled(&lab, "n1", "198.51.100.2", "9000");
    assert_eq!(seen, "198.51.100.1");
    lab.move_process(talk.program.pid, "n2");
    talk.goes_on();
}

#[test]
fn a_cluster_without_a_way_out_refuses_a_connection_at_once() {
    let lab = lab("no-way", 1, "");
    let file = lab.layout().config("n1");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, text.replace("node_addresses = true", "")).unwrap();
    lab.signal_daemon("n1", 9);
    lab.start_daemon("n1");
    for (_, client) in ends(&lab, 1) {
        let error = dial_from_nest(&lab, "n1", &client, "9000", "tcp").unwrap_err();
        assert!(error.contains("Network is unreachable"), "{error}");
    }
}

/// The new setting needs other programs, which replace the old ones as those of an upgrade do.
#[test]
fn a_cluster_without_node_addresses_is_closed_until_it_gets_them() {
    let options = Options {
        nodes: 2,
        ..Options::default()
    };
    let lab = Lab::up("closed", &options);
    let (address, outside) = (
        lab.layout().address(1).to_string(),
        lab.layout().outside().0.to_string(),
    );
    sh(&lab, "client", &format!("ip route add {address} via {outside}"));
    let server = lab
        .node("n2")
        .run_detached(&[PYTHON, SOCKETS, "serve", "8001", "::", "nest"]);
    until("it listens", || lab.node("n2").logs(server).contains("ready"));
    let relay = format!(
        "import socket, sys\ns = socket.create_connection(('{outside}', 8001)); s.recv(99); print('ready', flush=True)\n\
         for line in sys.stdin: s.sendall(line.encode()); print(s.recv(99).decode().strip(), flush=True)"
    );
    let mut old = Host::ready(&lab, "client", &["-c", &relay]);
    let reach = || dial(&lab, "client", &address, "8001", "tcp");
    assert!(reach().unwrap_err().contains("refused"));
    for node in ["n1", "n2"] {
        let file = lab.layout().config(node);
        let text = std::fs::read_to_string(&file).unwrap();
        let opened = text.replace("[network]", "[network]\nnode_addresses = true\ntunnel = 'auto'");
        std::fs::write(file, opened).unwrap();
        lab.signal_daemon(node, 9);
        lab.start_daemon(node);
        old.say(node);
        assert_eq!(old.line(), node);
    }
    assert_eq!(reach(), Ok(format!("nest {}", lab.layout().client().0)));
}
