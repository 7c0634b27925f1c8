//! Joining a cluster and leaving it, and what those get that are no members.

use crate::support::until;
use dunlin_lab::control::Connection;
use dunlin_lab::{Lab, Options, exec};
use dunlin_proto::control::{ProcessRow, Reply, Request};
use dunlin_proto::events::Seen;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

#[track_caller]
fn said(output: &Output) -> String {
    let complained = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{complained}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a command about the membership of a node, on its machine.
fn on(lab: &Lab, node: &str, arguments: &[&str]) -> Output {
    let layout = lab.layout();
    let mut command = Command::new(dunlin_lab::harness::binary_under_test());
    command.args(arguments).arg("--config").arg(layout.config(node));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = exec::spawn(&layout.netns_path(node), &mut command).unwrap();
    child.wait_with_output().unwrap()
}

/// The address and the token in the command that `dunlin cluster token` prints.
fn token(lab: &Lab) -> (String, String) {
    token_of(lab, "n1")
}

fn token_of(lab: &Lab, node: &str) -> (String, String) {
    let command = said(&lab.dunlin(&["--node", node, "cluster", "token"]));
    let words: Vec<&str> = command.split_whitespace().collect();
    let ["dunlin", "join", address, token] = words[..] else {
        panic!("{command:?}")
    };
    (address.into(), token.into())
}

/// The names of the nodes that a node knows and reaches.
fn nodes(lab: &Lab, asked: &str) -> Vec<String> {
    let table = said(&lab.dunlin(&["--node", asked, "nodes"]));
    let names = table.lines().skip(1).filter_map(|line| line.split_whitespace().next());
    names.map(str::to_owned).collect()
}

#[test]
fn a_node_leaves_under_running_programs_and_joins_again() {
    let lab = Lab::up("leaving", &Options::default());
    let pid = lab.node("n1").run_detached(&["sleep", "1000"]);
    lab.move_process(pid, "n3");
    let refused = on(&lab, "n3", &["leave"]);
    assert_eq!(refused.status.code(), Some(4));
    assert!(String::from_utf8_lossy(&refused.stderr).contains(&pid.to_string()));
    lab.move_process(pid, "n2");

    let config = std::fs::read(lab.layout().config("n3")).unwrap();
    said(&on(&lab, "n3", &["leave"]));
    for node in ["n1", "n2"] {
        assert_eq!(
            nodes(&lab, node),
            ["n1", "n2"],
            "{node} knows at once, and waits for nobody"
        );
    }
    let gone = lab.dunlin(&["move", &pid.to_string(), "n3"]);
    assert!(String::from_utf8_lossy(&gone.stderr).contains("there is no node n3"));

    std::fs::write(lab.layout().config("n3"), config).unwrap();
    let (address, token) = token(&lab);
    said(&on(&lab, "n3", &["join", &address, &token]));
    let again = on(&lab, "n3", &["join", &address, &token]);
    assert!(String::from_utf8_lossy(&again.stderr).contains("belongs to a cluster already"));
    said(&lab.dunlin(&["lab", "on", "n3"]));
    assert_eq!(nodes(&lab, "n2"), ["n1", "n2", "n3"], "n2 learns it from n1");
    lab.move_process(pid, "n3");
    lab.move_process(pid, "n1");
}

#[test]
fn a_token_lets_one_node_in_and_a_wrong_one_none() {
    let lab = Lab::up("token", &Options::default());
    let (address, token) = token(&lab);
    let workshop = crate::support::Workshop::new("token");
    let join = |name: &str, token: &str| {
        let dir = workshop.subdir(name);
        let config = dir.join("node.toml");
        // A machine with a configuration of its own, and a state that no lab knows.
        let text = format!(
            "cluster = \"{}\"\nname = \"{name}\"\nslot = {}\nlisten = \"10.1.2.3:7{}\"\nstate_dir = \"{dir}\"\nlog_dir = \"{dir}/log\"\n\
             disk_dir = \"{dir}/disk\"\n",
            lab.name(),
            name.len(),
            100 + name.len(),
            dir = dir.display(),
        );
        std::fs::write(&config, text).unwrap();
        let mut command = Command::new(dunlin_lab::harness::binary_under_test());
        command.args(["join", &address, token, "--config"]).arg(config);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = exec::spawn(&lab.layout().netns_path("n2"), &mut command).unwrap();
        let output = child.wait_with_output().unwrap();
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    let wrong = format!("{}{}", &token[..64], "0".repeat(32));
    let (code, why) = join("wrong", &wrong);
    assert_eq!(code, Some(4), "{why}");
    assert!(why.contains("this token cannot be used"), "{why}");
    let other_node = format!("{}{}", "1".repeat(64), &token[64..]);
    let (code, why) = join("misled", &other_node);
    assert_eq!(code, Some(5), "{why}");
    let (code, why) = join("n1", &token);
    assert_eq!(code, Some(4), "{why}");
    assert!(why.contains("there is a node n1 already"), "{why}");
    let (code, why) = join("fourth-", &token);
    assert_eq!(code, Some(0), "a refusal does not use the token up: {why}");
    let (code, why) = join("the-fifth", &token);
    assert_ne!(code, Some(0), "{why}");
    assert!(why.contains("used"), "{why}");
}

/// What a host on the network gets: alerts of TLS, and no word of dunlin.
#[test]
fn strangers_learn_nothing() {
    let lab = Lab::up("strange", &Options::default());
    let address = lab.layout().listen(1);
    let netns = lab.layout().netns_path("n2");
    let talk = |words: &'static [u8]| {
        std::thread::scope(|scope| {
            let caller = scope.spawn(|| {
                let file = std::fs::File::open(&netns).unwrap();
                rustix::thread::move_into_link_name_space(
                    std::os::fd::AsFd::as_fd(&file),
                    Some(rustix::thread::LinkNameSpaceType::Network),
                )
                .unwrap();
                let mut stream = TcpStream::connect(address).unwrap();
                stream.write_all(words).unwrap();
                let mut answer = Vec::new();
                // The daemon may reset the connection, because it has not read everything.
                let _ = stream.read_to_end(&mut answer);
                answer
            });
            caller.join().unwrap()
        })
    };
    for words in [&b"GET / HTTP/1.0\r\n\r\n"[..], &[0; 64], &[16, 0, 0, 0, 1, 2, 3]] {
        let answer = talk(words);
        // An alert is a record of kind 21 with two bytes.
        assert!(answer.is_empty() || answer[0] == 21 && answer.len() == 7, "{answer:?}");
    }
    // With TLS, but without a key that the cluster knows.
    let openssl = format!("echo hello | timeout 10 openssl s_client -connect {address} -quiet 2>&1");
    let mut command = Command::new("sh");
    command
        .args(["-c", &openssl])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let output = exec::spawn(&netns, &mut command).unwrap().wait_with_output().unwrap();
    let heard = String::from_utf8_lossy(&output.stdout);
    assert!(!heard.contains("dunlin") && !heard.contains(lab.name()), "{heard}");
}

#[test]
fn a_node_gets_a_new_key_while_programs_move() {
    let lab = Lab::up("renewed", &Options::default());
    let pid = lab.node("n2").run_detached(&["sleep", "1000"]);
    let key = lab.layout().lasting_dir("n2").join("key");
    let found = || std::fs::read(&key).unwrap();
    let old = found();
    said(&lab.dunlin(&["--node", "n2", "cluster", "renew"]));
    assert_ne!(found(), old);
    for node in ["n1", "n3", "n2"] {
        lab.move_process(pid, node);
    }
    said(&lab.dunlin(&["lab", "off", "n3"]));
    let waits = lab.dunlin(&["--node", "n2", "cluster", "renew"]);
    let why = String::from_utf8_lossy(&waits.stderr);
    assert!(
        why.contains("n3 do not know it") || why.contains("not used yet"),
        "{why}"
    );
    lab.move_process(pid, "n1");
    // The vote on its death is due about now. A node that starts during that vote is away again for a moment.
    until("n3 is dead", || said(&lab.dunlin(&["events"])).contains("n3 is dead"));
    said(&lab.dunlin(&["lab", "on", "n3"]));
    until("n3 is back", || lab.dunlin(&["status"]).status.success());
    said(&lab.dunlin(&["--node", "n2", "cluster", "renew"]));
    lab.move_process(pid, "n3");
}

#[test]
fn each_renewal_makes_one_key() {
    let lab = Lab::up("renewed-once", &Options::default());
    let (began, mut renewals) = (Instant::now(), 0);
    // The daemon looks every 3 s whether a renewal has been left unfinished.
    while began.elapsed() < Duration::from_secs(7) {
        said(&lab.dunlin(&["--node", "n2", "cluster", "renew"]));
        renewals += 1;
    }
    let log = std::fs::read_to_string(lab.layout().daemon_log("n2")).unwrap();
    assert_eq!(log.matches("this node has a new key").count(), renewals);
}

#[test]
fn a_node_that_is_off_is_removed() {
    let lab = Lab::up("bury", &Options::default());
    // A child of n2 is on n1, which dies.
    let parent = lab.node("n2").run(&["sh", "-c", "sleep 1001; echo ended by $?"]);
    let is_child = |row: &dunlin_proto::control::ProcessRow| row.command == "sleep 1001";
    lab.until("the child runs", |rows| rows.iter().any(is_child));
    let child = lab.ps().into_iter().find(is_child).unwrap().pid;
    lab.move_process(child, "n1");
    let alive = lab.dunlin(&["--node", "n2", "cluster", "remove", "n3"]);
    assert!(String::from_utf8_lossy(&alive.stderr).contains("node n3 is alive"));
    said(&lab.dunlin(&["lab", "off", "n1"]));
    said(&lab.dunlin(&["--node", "n3", "cluster", "remove", "n1"]));
    assert_eq!(
        parent.wait().stdout,
        "ended by 137\n",
        "the parent hears that its child was lost"
    );
    assert_eq!(nodes(&lab, "n3"), ["n2", "n3"]);
}

#[test]
fn without_a_majority_a_person_decides() {
    let lab = Lab::up("minority", &Options::default());
    for node in ["n1", "n2"] {
        said(&lab.dunlin(&["lab", "off", node]));
    }
    let one = lab.dunlin(&["--node", "n3", "cluster", "remove", "n1"]);
    let why = String::from_utf8_lossy(&one.stderr);
    assert!(why.contains("no majority, and n2 is silent"), "{why}");
    said(&lab.dunlin(&["--node", "n3", "cluster", "remove", "n1", "n2"]));
    assert_eq!(nodes(&lab, "n3"), ["n3"]);
    // It is a cluster of one now, which lets others in.
    token_of(&lab, "n3");
}

/// A process that is killed with the test.
struct Killed(std::process::Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[test]
fn with_a_witness_two_nodes_notice_each_others_death() {
    let lab = Lab::up("witness", &Options::default());
    let config = lab.layout().config("n3");
    let text = std::fs::read_to_string(&config).unwrap();
    said(&on(&lab, "n3", &["leave"]));
    let warning = |node| String::from_utf8(lab.dunlin(&["--node", node, "nodes"]).stderr).unwrap();
    assert!(warning("n1").contains("nobody notices when one of these nodes dies"));

    let text = text
        .replace("name = \"n3\"", "name = \"w\"")
        .replace("slot = 3", "slot = 1024");
    std::fs::write(&config, text).unwrap();
    let (address, token) = token(&lab);
    let refused = on(&lab, "n3", &["join", &address, &token]);
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    said(&on(&lab, "n3", &["witness", &address, &token]));
    // At first a firewall drops the beats of n2, for longer than a voter waits for a silent node.
    let firewall = |rules| said(&lab.node("n2").exec(&["nft", rules]));
    firewall("table ip beats { chain out { type filter hook output priority 0; udp dport 7118 drop; }; }");
    let mut daemon = Command::new(dunlin_lab::harness::binary_under_test());
    daemon.args(["node", "--config"]).arg(&config).stderr(Stdio::null());
    let witness = Killed(exec::spawn(&lab.layout().netns_path("n3"), &mut daemon).unwrap());
    lab.until("n2 is named", |_| {
        warning("n1").contains("no beats have come from n2 yet")
    });
    let until = Instant::now() + Duration::from_secs(7);
    lab.until("n2 stays named", |_| {
        assert!(warning("n1").contains("no beats have come from n2 yet"));
        Instant::now() > until
    });
    firewall("delete table ip beats");
    lab.until("the witness votes", |_| {
        warning("n2") == "dunlin: witnesses, which only vote: w\n"
    });
    assert_eq!(nodes(&lab, "n1"), ["n1", "n2", "w"]);
    let moved = lab.dunlin(&["run", "--on", "w", "--", "true"]);
    assert!(
        String::from_utf8_lossy(&moved.stderr).contains("no node w"),
        "{moved:?}"
    );

    let parent = lab.node("n1").run(&["sh", "-c", "sleep 1001; echo ended by $?"]);
    let is_child = |row: &ProcessRow| row.command == "sleep 1001";
    lab.until("the child runs", |rows| rows.iter().any(is_child));
    let child = lab.ps().into_iter().find(is_child).unwrap().pid;
    lab.move_process(child, "n2");
    said(&lab.dunlin(&["lab", "off", "n2"]));
    assert_eq!(parent.wait().stdout, "ended by 137\n");
    let mut connection = Connection::open(&lab.layout().control_socket("n1")).unwrap();
    let reply = connection.ask(&Request::Events { seen: Seen::new() }).unwrap();
    let Reply::Events { events, .. } = reply else {
        panic!("{reply:?}")
    };
    assert!(events.iter().any(|event| event.node == "w"), "{events:?}");

    said(&lab.dunlin(&["lab", "on", "n2"]));
    drop(witness);
    let pid = lab.node("n1").run_detached(&["sleep", "1002"]);
    lab.move_process(pid, "n2");
    lab.until("the witness is missed", |_| warning("n1").contains("w does not answer"));
    said(&lab.dunlin(&["cluster", "remove", "w"]));
    assert!(warning("n1").contains("nobody notices"));
}
