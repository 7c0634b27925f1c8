//! Containers with a network of their own.

use super::{Dock, directories, has, said};
use crate::support::commands::{must, rows};
use crate::support::fuse::kill_in_moves;
use crate::support::outside::{Outside, addresses};
use crate::support::{program, until};
use dunlin_lab::Options;
use dunlin_lab::harness::binary_under_test;

/// programs/caller.py.
struct Caller(Outside);

impl Caller {
    /// `run` has the options of `dunlin run`. Without any, it runs on the host outside the cluster.
    fn start(it: &Dock, run: &str, port: &str) -> Caller {
        let (binary, text) = (
            binary_under_test(),
            std::fs::read_to_string(program("caller.py")).unwrap(),
        );
        let words =
            format!("{} --lab {} --node n3 run {run} --", binary.display(), it.lab.name()).replace("IMAGE", &it.image);
        let mut words = Vec::from_iter(words.split(' ').filter(|_| !run.is_empty()));
        words.extend(["/usr/bin/python3", "-c", &text, port]);
        let mut this = Caller(Outside::start(&it.lab, &words));
        this.check("it starts");
        this
    }

    fn ask(&mut self, line: &str) -> String {
        self.0.say(line);
        self.0.line()
    }

    /// Keeps each kind of call to a server going.
    #[track_caller]
    fn keeps(&mut self, host: &str, port: u16) {
        for kind in ["stream", "downloads", "datagrams"] {
            assert_eq!(self.ask(&format!("keep {kind} {host} {port}")), "ok");
        }
    }

    #[track_caller]
    fn check(&mut self, when: &str) {
        assert_eq!(self.ask("check"), "ok", "{when}");
    }
}

/// The address of the host outside the cluster, as a server in it sees that.
fn address_of(client: &mut Caller, cluster: &str) -> String {
    client.ask(&format!("try {cluster} 8080"))
}

#[test]
fn connections_in_all_directions_outlive_moves_a_drain_and_the_gateway() {
    tour("box-private", false);
}

#[test]
fn they_do_so_beside_connections_at_the_address_of_a_node() {
    tour("box-portal", true);
}

/// No caller depends on n1, which is the first gateway.
fn tour(name: &str, single_device: bool) {
    let options = Options {
        gateway: "n1,n2,n3".into(),
        single_device,
        ..Options::default()
    };
    let it = Dock::with(name, "python", &options);
    let ([outside, _], inside) = (addresses(&it.lab), it.lab.layout().inside().0.to_string());
    let mut client = Caller::start(&it, "", "7000");
    let mut plain = Caller::start(&it, "--name plain --on n2 --leave-files --cwd /", "7001");
    let mut other = Caller::start(&it, "--name other --image IMAGE", "80");
    let mut own = Caller::start(&it, "--name box -p 8080:80 -p 8080:80/udp --image IMAGE", "80");
    let address = it.inspect()["container"]["address"].as_str().unwrap().to_owned();
    let world = address_of(&mut client, &outside);
    until("an earlier container has its name", || {
        must(&it.lab, &["exec", "other", "cat", "/etc/hosts"]).contains(&format!("{address} box"))
    });
    assert_eq!(
        (own.ask("try other 80"), own.ask(&format!("try {inside} 7001"))),
        (address.clone(), address)
    );
    assert_eq!(
        (own.ask(&format!("try {world} 7000")), plain.ask("try box 80")),
        (outside.clone(), inside.clone())
    );
    assert_eq!(
        [own.ask("try 127.0.0.1 7001"), plain.ask("try 127.0.0.1 80")],
        ["ECONNREFUSED"; 2]
    );
    has(
        "ECONNREFUSED TimeoutError".into(),
        &client.ask(&format!("try {outside} 80")),
    );

    client.keeps(&outside, 8080);
    if single_device {
        let node = it.lab.layout().address(3).to_string();
        client.keeps(&node, 8080);
        own.keeps(&node, 7001);
    }
    plain.keeps("box", 80);
    plain.keeps(inside.as_str(), 8080);
    other.keeps("box", 80);
    other.keeps(&outside, 8080);
    for (host, port) in [
        ("other", 80),
        (inside.as_str(), 7001),
        (inside.as_str(), 8080),
        (&world, 7000),
    ] {
        own.keeps(host, port);
    }
    let mut all = [client, plain, other, own];
    let steps = [
        "move box n2",
        "move box n3 --mode precopy --verify",
        "move plain n1",
        "move other n1",
        "move box n1",
        "move plain n2",
        "move other n3",
        "drain n1",
        "lab off n1",
    ];
    for step in steps {
        until(step, || {
            let done = it.lab.dunlin(&Vec::from_iter(step.split(' ')));
            // A half-open connection keeps its listener for some seconds, see docs/reference/network.md.
            let waits = String::from_utf8_lossy(&done.stderr).contains("is being opened");
            assert!(done.status.success() || waits, "{step}: {done:?}");
            done.status.success()
        });
        all.iter_mut().for_each(|caller| caller.check(step));
    }
}

#[test]
fn a_service_keeps_its_address_and_its_port_when_it_starts_elsewhere() {
    let options = Options {
        single_device: true,
        ..Options::default()
    };
    let it = Dock::with("box-published", "nginx", &options);
    let get = |host: &str, url: &str| {
        let output = it.lab.node(host).exec(&["curl", "-sm", "5", "--noproxy", "*", url]);
        String::from_utf8(output.stdout).unwrap()
    };
    let nodes = [2, 3].map(|node| it.lab.layout().address(node).to_string());
    let only = format!("{}:8081:80", nodes[1]);
    let service = ["--restart", "always", "--ephemeral"];
    it.start(&[&service[..], &["-p", "8080:80"]].concat());
    said(&it.run(&["-d", "--on", "n2", "--name", "narrow", "-p", &only]), 0);
    said(
        &it.run(&["-d", "--on", "n3", "--name", "local", "-p", "127.0.0.1:8082:80"]),
        0,
    );
    until("all serve", || {
        (8080..=8082).all(|port| get("n3", &format!("localhost:{port}")) == "hello\n")
    });
    let reached =
        |node: &String| [80, 8080, 8081, 8082].map(|port| get("client", &format!("{node}:{port}")) == "hello\n");
    assert_eq!(
        nodes.each_ref().map(reached),
        [[false, true, false, false], [false, true, true, false]]
    );
    has(must(&it.lab, &["ps", "--programs"]), "8081");

    let address = it.inspect()["container"]["address"].as_str().unwrap().to_owned();
    assert_eq!(it.exec("hostname; hostname -i"), format!("box\n{address}\n"));
    must(&it.lab, &["lab", "off", "n1"]);
    until("it serves again", || {
        get("client", &format!("{}:8080", nodes[1])) == "hello\n"
    });
    let from_narrow = format!("--node n2 exec narrow wget -qO- {address} box");
    assert_eq!(must(&it.lab, &Vec::from_iter(from_narrow.split(' '))), "hello\nhello\n");

    must(&it.lab, &["lab", "on", "n1"]);
    until("a node that has returned finds the containers of the others", || {
        let curl = it.lab.node("n1").run(&["curl", "-sm", "1", "--noproxy", "*", "narrow"]);
        curl.wait().stdout == "hello\n"
    });
}

#[test]
fn a_taken_port_or_a_bad_option_is_named_and_leaves_nothing() {
    let it = Dock::new("box-taken", "shell");
    let run = |words: &str| it.run(&Vec::from_iter(words.split(' ').chain(["--", "true"])));
    let _plain =
        [("n1", "7001"), ("n2", "7002")].map(|(node, port)| Caller::start(&it, &format!("--on {node} --cwd /"), port));
    for (words, code, part) in [
        ("-p 7001:80", 125, "tcp port 7001 is taken by a program on n1"),
        (
            "-p 7000:79 -p 7002:80/udp",
            125,
            "udp port 7002 is taken by a program on n2",
        ),
        ("-p 1:80 -p 2:80", 125, "only once on either side"),
        ("-p 192.0.2.77:80:80", 125, "does not have the address 192.0.2.77"),
        ("-p 80:80 --network host", 125, "leave one of them out"),
        ("-p 80", 2, "80:80"),
    ] {
        has(said(&run(words), code), part);
    }
    assert_eq!(
        (directories(&it), rows(&it.lab, &["volumes"])),
        (String::new(), Vec::new())
    );

    it.start(&["-p", "7000:80", "--", "sleep", "1000"]);
    let binds = |node| {
        let script = "import socket; socket.create_server(('', 7000))";
        it.lab.dunlin(&[
            "--node",
            node,
            "run",
            "--cwd",
            "/",
            "--",
            "/usr/bin/python3",
            "-c",
            script,
        ])
    };
    for node in ["n1", "n2", "n3"] {
        has(said(&binds(node), 1), "Address already in use");
        has(
            said(&run(&format!("--on {node} -p 7000:81")), 125),
            "is taken by a program on n1",
        );
    }
    must(&it.lab, &["move", "box", "n3"]);
    has(said(&binds("n1"), 1), "Address already in use");
    must(&it.lab, &["kill", "-s", "KILL", "box"]);
    until("the port is free", || binds("n1").status.success());
    said(&run("-d --name box --replace --network host"), 0);
    until("the name is gone", || {
        !must(&it.lab, &["run", "--cwd", "/", "cat", "/etc/hosts"]).contains("box #")
    });
}

#[test]
fn only_network_host_opens_a_container_and_status_names_it() {
    let dock = Dock::new("box-default-net", "nginx");
    let [outside, _] = addresses(&dock.lab);
    let client = || {
        dock.lab
            .node("client")
            .exec(&["curl", "-sm", "2", "--noproxy", "*", &outside])
            .stdout
    };
    let program = |host| {
        dock.lab
            .node("n1")
            .run(&["curl", "-sm", "2", "--noproxy", "*", host])
            .wait()
            .stdout
    };
    dock.start(&["--restart", "always"]);
    until("it serves under its name", || program("box") == "hello\n");
    assert_eq!((client(), program("127.0.0.1")), (Vec::new(), String::new()));
    must(&dock.lab, &["stop", "box"]);
    must(&dock.lab, &["restart", "box"]);

    said(
        &dock.run(&["-d", "--name", "open", "--restart", "always", "--network", "host"]),
        0,
    );
    until("the other one serves a client", || client() == b"hello\n");
    has(must(&dock.lab, &["status"]), "so all their ports are open: open\n");
}

mod soak {
    use super::*;

    fn with_kills(name: &str, of_source: bool) {
        let it = Dock::new(name, "python");
        let text = std::fs::read_to_string(program("caller.py")).unwrap();
        let script = "sleep 9999 | python3 -c \"$0\" 80";
        let pid = it.start(&["-p", "8080:80", "-p", "8080:80/udp", "--", "sh", "-c", script, &text]);
        let ([outside, _], inside) = (addresses(&it.lab), it.lab.layout().inside().0.to_string());
        let mut all = [Caller::start(&it, "", "7000"), Caller::start(&it, "--cwd /", "7001")];
        until("it serves", || all[1].ask("try box 80") == inside);
        all[0].keeps(&outside, 8080);
        all[1].keeps("box", 80);
        kill_in_moves(&it.lab, pid, of_source, 41, |when, moves| {
            moves();
            all.iter_mut().for_each(|caller| caller.check(when));
        });
    }

    #[test]
    fn a_private_network_outlives_the_daemon_of_its_source() {
        with_kills("box-net-source", true);
    }

    #[test]
    fn a_private_network_outlives_the_daemon_of_its_destination() {
        with_kills("box-net-target", false);
    }
}
