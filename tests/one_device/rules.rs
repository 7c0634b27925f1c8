//! The machine's firewall and IPsec policies bind programs: "The firewall" in docs/reference/network.md.

use super::ends;
use super::world::{
    Host, PYTHON, REACH, SOCKETS, Talk, from_container, from_machine, from_nest, lab, serve, sh, two_devices,
};
use crate::support::{Workshop, until};
use dunlin_lab::Lab;

/// Gives a machine an output chain with these rules, which lets the cluster's own packets pass.
fn output_rules(lab: &Lab, node: &str, rules: &str) {
    let table = format!(
        "flush ruleset; table inet filter {{ chain out {{ type filter hook output priority 0; \
         ct state established,related accept; {rules}; }}; }}"
    );
    sh(lab, node, &format!("nft '{table}'"));
}

/// Servers on the outside host, at the ports from 9000 on.
fn world<const N: usize>(lab: &Lab) -> [Host; N] {
    std::array::from_fn(|nth| {
        Host::ready(
            lab,
            "client",
            &[SOCKETS, "serve", &(9000 + nth).to_string(), "::", "world"],
        )
    })
}

#[test]
fn a_program_fails_as_its_user_does_on_the_machine() {
    let lab = lab("output", 1, "");
    let _world = world::<2>(&lab);
    output_rules(
        &lab,
        "n1",
        "meta skuid 1234 th dport 9000 reject; meta skgid 4321 tcp dport 9000 reject with tcp reset; \
         meta skuid 1235 tcp dport 9000 reject with icmpx admin-prohibited; meta skuid 1236 tcp dport 9000 drop",
    );
    for ((_, client), prohibited) in ends(&lab, 1).into_iter().zip(["EHOSTUNREACH", "EACCES"]) {
        let calls = format!(
            "tcp,{client},9000 as,1234,1 tcp,{client},9000 tcp,{client},9001 as,1,4321 tcp,{client},9000 \
             as,1235,1 tcp,{client},9000 as,1236,1 within,1 tcp,{client},9000"
        );
        let expected = format!("world ECONNREFUSED world ECONNREFUSED {prohibited} silent");
        assert_eq!(from_machine(&lab, "n1", &calls), expected);
        assert_eq!(from_nest(&lab, "n1", &calls), expected);
        let datagrams = format!(
            "burst,{client},9000 big,{client},9000 as,1234,1 udp,{client},9000 big,{client},9000 udp,{client},9001"
        );
        assert_eq!(
            from_nest(&lab, "n1", &datagrams),
            "ordered world ECONNREFUSED ECONNREFUSED world"
        );
    }
}

#[test]
fn nothing_of_a_blocked_program_reaches_the_network() {
    let lab = lab("blocked", 1, "");
    let _world = world::<1>(&lab);
    let [(_, four), (_, six)] = ends(&lab, 1);
    let neighbours = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept";
    let blocked = format!("{neighbours}; ip daddr {four} {{action}}; ip6 daddr {six} {{action}}");
    let counting = format!(
        "table inet count {{ chain in {{ type filter hook prerouting priority -500; {}; }}; }}",
        blocked.replace("{action}", "counter")
    );
    sh(&lab, "client", &format!("nft '{counting}'"));
    output_rules(&lab, "n1", &blocked.replace("{action}", "reject"));
    let calls = |to: &str| format!("tcp,{to},9000 udp,{to},9000 big,{to},9000 ping,{to}");
    for address in [&four, &six] {
        assert_eq!(from_nest(&lab, "n1", &calls(address)), ["ECONNREFUSED"; 4].join(" "));
    }
    assert!(from_container(&lab, "n1", &[(&four, 9000)]).contains("refused"));
    let counted = sh(&lab, "client", "nft list ruleset");
    assert_eq!(counted.matches("packets 0 ").count(), 2, "{counted}");
    sh(&lab, "n1", "nft flush ruleset");
    for address in [&four, &six] {
        assert_eq!(from_nest(&lab, "n1", &calls(address)), "world world world answered");
    }
}

/// The program's machine has no route to the world.
#[test]
fn the_rules_of_the_programs_machine_and_of_the_gateway_both_count() {
    let lab = two_devices("both-rules");
    let _world = world::<3>(&lab);
    let (four, six) = lab.layout().client();
    output_rules(&lab, "n1", "meta skuid 1234 th dport 9001 reject");
    output_rules(&lab, "n2", "meta skuid 1234 th dport 9002 reject");
    // A link that has just come up has only a tentative address.
    sh(
        &lab,
        "n2",
        "sysctl -q net.ipv6.conf.eth0.dad_transmits=1000; ip -6 addr flush dev eth0; ip addr add fe80::2/64 dev eth0",
    );
    // The answer of a rule does not always find a socket without a route.
    for (client, proto, by_own_rule) in [
        (four.to_string(), "tcp", "ECONNREFUSED"),
        (four.to_string(), "udp", "EHOSTUNREACH"),
        (six.to_string(), "tcp", "ENETUNREACH"),
        (six.to_string(), "udp", "EACCES"),
    ] {
        let each = format!("{proto},{client},9000 {proto},{client},9001 {proto},{client},9002");
        let calls = format!("{each} as,1234,1 {each}");
        let by_gateway = "world world world world ECONNREFUSED";
        assert_eq!(from_nest(&lab, "n1", &calls), format!("{by_gateway} world"));
        assert_eq!(from_nest(&lab, "n2", &calls), format!("{by_gateway} {by_own_rule}"));
    }
}

#[test]
fn open_connections_and_answers_need_neither_a_rule_nor_a_daemon() {
    let lab = two_devices("open-ones");
    let client = lab.layout().client().0.to_string();
    let outside = lab.layout().outside().0.to_string();
    let (dialled, ..) = Talk::dialled(&lab, "n2", &client, "9000");
    for node in ["n1", "n2"] {
        output_rules(&lab, node, &format!("ip daddr {client} reject"));
    }
    let mut talks = [dialled, Talk::called(&lab, "n2", &outside, "8001")];
    for talk in &mut talks {
        talk.goes_on();
        for to in ["n1", "n2"] {
            lab.move_process(talk.program.pid, to);
            talk.goes_on();
        }
    }
    let call = format!("tcp,{client},9000");
    assert_eq!(from_nest(&lab, "n2", &call), "ECONNREFUSED");
    lab.signal_daemon("n1", 9);
    talks.iter_mut().for_each(Talk::goes_on);
    lab.start_daemon("n1");
    assert_eq!(from_nest(&lab, "n1", &call), "ECONNREFUSED");
}

#[test]
fn a_new_connection_needs_the_daemon_only_if_the_machine_has_rules() {
    let lab = lab("unruled", 1, "");
    let _world = world::<1>(&lab);
    let [(_, client), _] = ends(&lab, 1);
    let calls = format!("udp,{client},9000 big,{client},9000 tcp,{client},9000");
    // The program reads and writes a plain file and a named pipe, which need no daemon.
    let workshop = Workshop::new("unruled");
    let (bell, results) = (workshop.path("bell"), workshop.path("results"));
    let (bell, results) = (bell.to_str().unwrap(), results.to_str().unwrap());
    sh(&lab, "n1", &format!("mkfifo {bell}"));
    let script = format!("while read -r first <{bell}; do {PYTHON} {REACH} $first {calls} >>{results}; done");
    lab.node("n1").run_detached(&["sh", "-c", &script]);
    let ring = |first: &str, expected: &str| {
        std::fs::write(bell, format!("{first}\n")).unwrap();
        let read = || std::fs::read_to_string(results).unwrap_or_default();
        until("it has called", || read().lines().count() == 3);
        assert_eq!(read().replace('\n', " "), format!("{expected} ").repeat(3));
        std::fs::remove_file(results).unwrap();
    };
    lab.signal_daemon("n1", 9);
    ring("within,30", "world");
    output_rules(&lab, "n1", "accept");
    ring("within,1", "silent");
    lab.start_daemon("n1");
    ring("within,30", "world");
}

#[test]
fn what_nat_or_ipsec_would_divert_does_not_pass() {
    let lab = lab("diverted", 1, "");
    let _world = world::<3>(&lab);
    let _servers = [serve(&lab, "n1", "8001"), serve(&lab, "n1", "8002")];
    let nat = "table inet nat { chain out { type nat hook output priority -100; tcp dport 9001 redirect to 9040; }; \
               chain post { type nat hook postrouting priority 100; oifname eth0 masquerade; }; }";
    sh(&lab, "n1", &format!("nft '{nat}'"));
    for ((own, client), prohibited) in ends(&lab, 1).into_iter().zip(["EHOSTUNREACH", "EACCES"]) {
        // No key is there, so the machine sends nothing that these policies cover.
        for ports in ["dport 9002", "sport 8002"] {
            let policy = format!("src {own} dst {client} proto tcp {ports} dir out tmpl proto esp mode transport");
            sh(&lab, "n1", &format!("ip xfrm policy add {policy}"));
        }
        let calls = format!("tcp,{client},9000 tcp,{client},9001 within,1 tcp,{client},9002");
        assert_eq!(from_nest(&lab, "n1", &calls), format!("world {prohibited} silent"));
        let calls = format!("tcp,{own},8001 within,2 tcp,{own},8002");
        until("the client is kept out", || {
            from_machine(&lab, "client", &calls) == "nest silent"
        });
        sh(&lab, "n1", "ip xfrm policy flush");
        assert_eq!(from_machine(&lab, "client", &format!("tcp,{own},8002")), "nest");
    }
}

#[test]
fn input_rules_apply_at_the_outside_address_without_node_addresses() {
    let lab = two_devices("input");
    let _servers = [serve(&lab, "n2", "8001"), serve(&lab, "n2", "8002")];
    let table = "table inet filter { chain in { type filter hook input priority 0; \
                 tcp dport 8002 reject with tcp reset; udp dport 8002 drop; }; }";
    sh(&lab, "n1", &format!("nft '{table}'"));
    let (four, six) = lab.layout().outside();
    for outside in [four.to_string(), six.to_string()] {
        let calls = format!(
            "tcp,{outside},8001 big,{outside},8001 tcp,{outside},8002 within,1 udp,{outside},8002 big,{outside},8002"
        );
        assert_eq!(
            from_machine(&lab, "client", &calls),
            "nest nest ECONNREFUSED silent silent"
        );
    }
}
