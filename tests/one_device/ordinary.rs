//! What ordinary machines have beside dunlin: a local resolver, Docker, and a cloud that ignores ARP.

use super::said;
use super::world::{Host, PYTHON, SOCKETS, dial_from_nest, lab, sh};
use crate::support::commands::must;
use crate::support::{Workshop, program, until};
use dunlin_lab::Lab;
use dunlin_lab::harness::binary_under_test;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Starts a name server on a host of the lab, and has the machine of a node ask it.
fn name_server(lab: &Lab, workshop: &Workshop, (node, host): (&str, &str), address: &str, answer: &str) -> Host {
    let server = Host::ready(
        lab,
        host,
        &[program("name_server.py").to_str().unwrap(), address, answer],
    );
    let file = workshop.file(node, &format!("nameserver {address}\noptions timeout:20\n"));
    // The daemons of a lab have the mounts of its machine.
    let inner = format!("mount --bind {} /etc/resolv.conf; exec \"$@\"", file.display());
    let binary = binary_under_test();
    let script = format!("#!/bin/sh\nexec unshare --mount sh -ec '{inner}' sh {binary:?} \"$@\"\n");
    let daemon = workshop.file(&format!("daemon-{node}"), &script);
    set_mode(&daemon, 0o755);
    lab.upgrade_daemon(node, &daemon);
    server
}

#[test]
fn a_program_asks_the_resolver_of_its_present_machine() {
    let (lab, workshop) = (lab("resolver", 2, "n1"), Workshop::new("resolver"));
    let elsewhere = lab.layout().client_on_link().to_string();
    let _servers = [
        name_server(&lab, &workshop, ("n2", "n2"), "127.0.0.53", "192.0.2.2"),
        name_server(&lab, &workshop, ("n1", "client"), &elsewhere, "192.0.2.1"),
    ];
    let in_nest = |script: &str| lab.node("n2").run(&["sh", "-c", script]).wait().stdout;
    until("the nest has the fixed address", || {
        in_nest("cat /etc/resolv.conf").starts_with("nameserver 169.254.67.53\noptions")
    });
    until("it is answered", || {
        in_nest("RES_OPTIONS=timeout:1 getent hosts bird.example").starts_with("192.0.2.2")
    });
    assert!(in_nest("RES_OPTIONS=use-vc getent hosts bird.example").starts_with("192.0.2.2"));

    let asks =
        "import socket, time\nwhile True: print(socket.gethostbyname('bird.example'), flush=True); time.sleep(0.05)";
    let asker = lab.node("n2").run(&[PYTHON, "-c", asks]);
    asker.until_says("192.0.2.2");
    lab.move_process(asker.pid, "n1");
    asker.until_says("192.0.2.1");

    // The machine's output rules see the question as one of its own processes would send it.
    let rule =
        "table inet filter { chain out { type filter hook output priority 0; meta skuid 1000 oif lo reject; }; }";
    sh(&lab, "n2", &format!("nft '{rule}'"));
    assert!(in_nest("getent hosts bird.example").starts_with("192.0.2.2"));
    assert_eq!(in_nest("setpriv --reuid 1000 getent hosts bird.example"), "");
}

#[test]
fn a_program_reaches_a_port_that_docker_publishes_on_its_own_machine() {
    let lab = lab("published", 2, "");
    let (own, guest) = (lab.layout().address(1).to_string(), lab.layout().netns("client"));
    let wiring = format!(
        "ip link add docker0 type veth peer name guest netns {guest}
         ip address add 172.17.0.1/16 dev docker0; ip link set docker0 up; sysctl -q net.ipv4.ip_forward=1
         nft 'table ip docker {{
           chain published {{ iifname != docker0 meta l4proto {{ tcp, udp }} th dport 8080 dnat to 172.17.0.2:80; }}
           chain pre {{ type nat hook prerouting priority -100; fib daddr type local jump published; }}
           chain out {{ type nat hook output priority -100; fib daddr type local jump published; }}
         }}'"
    );
    sh(&lab, "n1", &wiring);
    sh(
        &lab,
        "client",
        "ip address add 172.17.0.2/16 dev guest; ip link set guest up; ip route add default via 172.17.0.1",
    );
    let _container = Host::ready(&lab, "client", &[SOCKETS, "serve", "80", "::", "container"]);
    for proto in ["tcp", "udp"] {
        let answer = dial_from_nest(&lab, "n1", &own, "8080", proto);
        assert_eq!(answer, Ok(format!("container {}", lab.layout().inside().0)), "{proto}");
    }

    sh(
        &lab,
        "n1",
        "nft 'add rule ip docker published tcp dport 8081 dnat to 172.17.0.2:81'",
    );
    let talk = program("talk.py");
    let talk = talk.to_str().unwrap();
    let _talker = Host::ready(&lab, "client", &[talk, "listen", "::", "81", "guest"]);
    let caller = lab.node("n1").run(&[PYTHON, talk, "dial", &own, "8081"]);
    caller.until_says("guest\n10\n");
    for to in ["n2", "n1"] {
        lab.move_process(caller.pid, to);
        let length = caller.stdout().len();
        caller.until_stdout("more", |stdout| stdout.len() > length + 8);
    }
}

#[test]
fn a_gateway_keeps_the_address_until_the_hook_of_the_next_has_succeeded() {
    let (lab, workshop) = (lab("hook", 3, ""), Workshop::new("hook"));
    let outside = lab.layout().outside().0.to_string();
    let (routes, outage) = (workshop.path("routes"), workshop.path("outage"));
    let script = format!("#!/bin/sh -e\ntest ! -e {outage:?}\nsleep 2\necho $DUNLIN_GATEWAY $@ >>{routes:?}\n");
    let hook = workshop.file("hook", &script);
    let set = || lab.dunlin(&["gateway", "set", &outside, "--hook", hook.to_str().unwrap()]);
    set_mode(hook.parent().unwrap(), 0o755);
    set_mode(&hook, 0o775);
    assert!(said(&set()).contains("others than root can change"));
    set_mode(&hook, 0o755);
    assert!(set().status.success());
    let routed = || fs::read_to_string(&routes).unwrap_or_default();
    until("the hook has run", || routed() == format!("n1 {outside}\n"));

    let has_it = |node| sh(&lab, node, "ip -brief address").contains(&format!("{outside}/"));
    fs::write(&outage, "").unwrap();
    for command in [&["drain", "n1"][..], &["status"]] {
        let failed = lab.dunlin(command);
        assert!(
            !failed.status.success() && said(&failed).contains("fails on n2"),
            "{failed:?}"
        );
    }
    assert!(has_it("n1"));
    fs::remove_file(&outage).unwrap();
    until("the hook is repeated", || !has_it("n1"));
    assert_eq!(routed(), format!("n1 {outside}\nn2 {outside}\n"));
    must(&lab, &["drain", "n1"]);
    must(&lab, &["drain", "n1", "--undo"]);
    must(&lab, &["drain", "n2"]);
    assert!(routed().ends_with(&format!("n2 {outside}\nn1 {outside}\n")));
    assert!(has_it("n1") && !has_it("n2"));
}
