//! Programs and connections move between two kernels that share nothing but the network.
//!
//! Both are the kernel of Debian 13, which lacks what later ones have. Each assertion explains its part.

use crate::site::{ALIKE, Machine, Site};
use std::process::Command;

const NODES: [&str; 2] = ["n1", "n2"];

/// A program under test, known by its PID at home.
struct Traveller<'a> {
    pid: String,
    name: &'a str,
}

impl<'a> Traveller<'a> {
    #[track_caller]
    fn start(home: &Machine, name: &'a str, command: &str, ready: &str) -> Traveller<'a> {
        let pid = home
            .must(&format!("dunlin run -d --cwd /tmp -- {command}"))
            .trim()
            .to_owned();
        home.until(&format!("dunlin logs {pid} | grep {ready}"));
        Traveller { pid, name }
    }

    /// Moves the program and checks that it continues on the other node. `word` begins each line that it prints
    /// regularly.
    #[track_caller]
    fn moves(&self, home: &Machine, to: &str, how: &str, word: &str) {
        let (pid, name) = (&self.pid, self.name);
        let report = home.must(&format!(
            "dunlin move {pid} {to} {how} --json 2>/tmp/progress || {{ cat /tmp/progress; false; }}"
        ));
        assert!(
            report.contains(&format!("\"to\": \"{to}\"")),
            "{name}, to {to}: {report}"
        );
        home.must(&format!(
            "dunlin ps >/tmp/ps; grep '^ *{pid} .* {to} ' /tmp/ps || {{ cat /tmp/ps; dunlin logs {pid} | grep -v ^round; false; }}"
        ));
        let words = format!("dunlin logs {pid} | grep -c '^{word} '");
        let before: u64 = home.does(&words).said.trim().parse().unwrap_or(0);
        home.until(&format!("test $({words}) -gt {}", before + 1));
    }

    /// Waits for the program to end and checks its last line of output.
    #[track_caller]
    fn ends(self, home: &Machine, last: &str) {
        let done = home.does(&format!("dunlin wait {}", self.pid));
        let log = home.must(&format!("dunlin logs {} | grep -v '^round '", self.pid));
        assert_eq!(done.code, 0, "{}: {} {log}", self.name, done.said);
        assert!(
            log.trim_end().lines().last().is_some_and(|l| l.starts_with(last)),
            "{}: {log}",
            self.name
        );
    }
}

#[test]
fn programs_and_connections_move_between_kernels_of_their_own() {
    let site = Site::installed("kernels", ALIKE);
    for source in ["xstate.c", "threads.c", "signals.c", "numbers.c", "talk.c"] {
        site.install_program(source);
    }
    let own = Command::new("uname").arg("-r").output().expect("uname").stdout;
    site.both(|machine| {
        let theirs = machine.must("uname -r");
        assert_ne!(theirs.as_bytes(), own, "it has this machine's kernel");
        machine.must("dunlin doctor");
        // This is the outside network, a VLAN. The gateway has the address by which programs are reached.
        machine.must("ip link add outside link eth0 up type vlan id 2");
    });
    let (first, second) = (&site.n1, &site.n2);
    first.must("ip address add 192.0.2.10/24 dev outside");
    second.must("ip address add 192.0.2.20/24 dev outside");
    site.form_cluster("kernels --listen 10.99.0.1 --outside 192.0.2.10 --outside-device outside");

    // Programs check their own state. They move there and back, and there again while pages are missing.
    for name in ["xstate", "threads", "signals"] {
        let traveller = Traveller::start(first, name, &format!("{name} /tmp/stop-{name}"), "ready");
        for (to, how) in [("n2", ""), ("n1", "--wait resumed"), ("n2", "--wait resumed")] {
            traveller.moves(first, to, how, "round");
        }
        // It has the files of its first machine.
        first.must(&format!("touch /tmp/stop-{name}"));
        traveller.ends(first, "ok");
    }

    // Before Linux 6.15 a restore cannot choose the numbers of timers. It creates timers until the kernel's counter
    // reaches them. At home the counter is already past them, so the program cannot return.
    let traveller = Traveller::start(first, "numbers", "numbers /tmp/stop-numbers", "ready");
    traveller.moves(first, "n2", "", "round");
    let refused = first.does(&format!("dunlin move {} n1", traveller.pid));
    assert_eq!(refused.code, 1, "{}", refused.said);
    assert!(
        refused.said.contains("a timer's number cannot be had"),
        "{}",
        refused.said
    );
    first.must("touch /tmp/stop-numbers");
    traveller.ends(first, "ok");

    // A tree with pipes gives the same result as without a move.
    let pipeline = "seq 1 8000000 | gzip -1 | sha256sum";
    let unmoved = first.must(pipeline);
    let tree = Traveller::start(first, "a pipeline", &format!("sh -c 'echo ready; {pipeline}'"), "ready");
    first.must(&format!("dunlin move {} n2 --tree 2>&1", tree.pid));
    tree.ends(first, unmoved.trim());

    // A signal reaches a process on the other machine, and the way it ended is known at home.
    let sleeper = first.must("dunlin run -d -- sleep 1000").trim().to_owned();
    first.must(&format!(
        "dunlin move {sleeper} n2 2>&1 && dunlin kill -s TERM {sleeper}"
    ));
    assert_eq!(first.does(&format!("dunlin wait {sleeper}")).code, 128 + 15);

    // A server moves while it has a client. The first client is outside the cluster, on the other machine. The second
    // is a program of the cluster and moves too.
    for (name, address) in [("outside", "192.0.2.10"), ("inside", "10.177.0.1")] {
        let server = Traveller::start(first, "a server", "talk serve 0.0.0.0 7000", "ready");
        let ask = format!("talk ask {address} 7000 /tmp/stop-{name}");
        let client = match name {
            "outside" => {
                second.must(&format!("{ask} >/tmp/asked 2>&1 &"));
                second.until("grep answers /tmp/asked");
                None
            }
            _ => Some(Traveller::start(second, "a client", &ask, "answers")),
        };
        for to in ["n2", "n1"] {
            first.must(&format!("dunlin move {} {to} 2>&1", server.pid));
            if let Some(client) = &client {
                let other = NODES.into_iter().find(|node| *node != to).expect("there are two");
                client.moves(second, other, "", "answers");
            }
        }
        for machine in [first, second] {
            machine.must(&format!("touch /tmp/stop-{name}"));
        }
        match client {
            Some(client) => client.ends(second, "ok"),
            None => drop(second.until("grep '^ok ' /tmp/asked || { cat /tmp/asked; false; }")),
        }
        server.ends(first, "served");
    }

    // This kernel encrypts what the machines have told each other, pages included (proc.rst, tls.rst).
    for machine in [first, second] {
        machine.must("awk '/^Tls[TR]xSw/ && $2 == 0 { print; bad = 1 } END { exit bad }' /proc/net/tls_stat");
    }
}
