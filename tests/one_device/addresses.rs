//! Each row of the table of addresses in docs/reference/network.md, and who reaches a machine's 127.0.0.1.

use super::ends;
use super::world::{Host, SOCKETS, from_container, from_machine, from_nest, lab, serve, sh, two_devices};
use dunlin_lab::Lab;

/// Calls at each address by TCP and by UDP, and what they give if this server answers all.
fn both(addresses: &[String], port: &str, server: &str) -> (String, String) {
    let calls = addresses.iter().map(|to| format!("tcp,{to},{port} udp,{to},{port}"));
    (
        Vec::from_iter(calls).join(" "),
        vec![server; 2 * addresses.len()].join(" "),
    )
}

/// A server is on n1, the gateway, and another on n2. So each caller has one near and one far.
fn each_row(lab: &Lab, of_nodes: &[String]) {
    let _servers = [serve(lab, "n1", "8001"), serve(lab, "n2", "8002")];
    let services = [("n1", "9001"), ("n2", "9002")];
    let _services = services.map(|(node, port)| Host::ready(lab, node, &[SOCKETS, "serve", port, "::", node]));
    let layout = lab.layout();
    let outside = [layout.outside().0.to_string(), layout.outside().1.to_string()];
    let inside = [
        layout.inside().0.to_string(),
        layout.inside().1.to_string(),
        lab.name().to_owned(),
    ];
    // A program's call to another address of a node would come from the outside address, which nodes take for forged.
    let listening = Vec::from_iter(of_nodes.iter().filter(|address| !address.contains(':')).cloned());
    for port in ["8001", "8002"] {
        let (calls, answers) = both(&[of_nodes, &outside].concat(), port, "nest");
        assert_eq!(from_machine(lab, "client", &calls), answers, "{calls}");
        for node in ["n1", "n2"] {
            let (calls, answers) = both(&[&listening[..], &outside, &inside].concat(), port, "nest");
            assert_eq!(from_nest(lab, node, &calls), answers, "{node}: {calls}");
            let calls = format!("tcp,localhost,{port} tcp,::ffff:127.0.0.1,{port}");
            assert_eq!(from_machine(lab, node, &calls), "nest nest", "{node}: {calls}");
        }
    }
    for (machine, port) in services {
        let (calls, answers) = both(&[format!("{machine}.dunlin.internal")], port, machine);
        for node in ["n1", "n2"] {
            assert_eq!(from_nest(lab, node, &calls), answers, "{node}: {calls}");
        }
    }
}

#[test]
fn each_address_leads_to_a_server_near_and_far() {
    let lab = lab("each-row", 2, "n1");
    let of_nodes = [ends(&lab, 1), ends(&lab, 2)].concat();
    each_row(&lab, &Vec::from_iter(of_nodes.into_iter().map(|(own, _)| own)));
}

#[test]
fn they_do_so_without_node_addresses() {
    each_row(&two_devices("each-row-2"), &[]);
}

#[test]
fn a_machines_localhost_is_open_to_its_own_programs_and_at_listed_ports() {
    let lab = lab("loopback", 2, "");
    let listen = |port| Host::ready(&lab, "n1", &[SOCKETS, "serve", port, "127.0.0.1", "machine"]);
    let _services = ["5432", "5433"].map(listen);
    let calls = "tcp,n1.dunlin.internal,5432 tcp,n1.dunlin.internal,5433";
    assert_eq!(from_nest(&lab, "n1", calls), "machine machine");
    assert_eq!(from_nest(&lab, "n2", calls), "ECONNREFUSED ECONNREFUSED");

    let file = lab.layout().config("n1");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, text.replace("[network]", "[network]\nlocalhost_ports = [5433]")).unwrap();
    lab.signal_daemon("n1", 9);
    lab.start_daemon("n1");
    assert_eq!(from_nest(&lab, "n2", calls), "ECONNREFUSED machine");
    let machine = dunlin_sys::steer::machine(1).to_string();
    let said = from_container(&lab, "n1", &[(&machine, 5432), (&machine, 5433)]);
    let lines = Vec::from_iter(said.lines());
    assert!(
        matches!(lines[..], [closed, open] if closed.contains("refused") && open.starts_with("machine")),
        "{said}"
    );

    let rule = "table inet filter { chain out { type filter hook output priority 0; \
                meta skuid 1234 ip daddr 127.0.0.1 tcp dport 5432 reject with tcp reset; }; }";
    sh(&lab, "n1", &format!("nft '{rule}'"));
    assert_eq!(
        from_nest(&lab, "n1", &format!("as,1234,1 {calls}")),
        "ECONNREFUSED machine"
    );
}
