//! Servers in containers go round the nodes under load from outside.

use super::{Dock, has};
use crate::databases::postgres_client;
use crate::support::commands::must;
use crate::support::fuse::kill_in_moves;
use crate::support::outside::{Outside, addresses, no_connection_was_broken};
use crate::support::{postgres, until, until_it_says};

/// Ends with n1 switched off.
fn tour(it: &Dock, mut serves: impl FnMut()) {
    for node in ["n2", "n3", "n1"] {
        must(&it.lab, &["move", "box", node]);
        serves();
    }
    must(&it.lab, &["drain", "n1"]);
    must(&it.lab, &["lab", "off", "n1"]);
    serves();
}

fn page(it: &Dock) -> String {
    let output = it
        .lab
        .node("client")
        .exec(&["curl", "-sm", "60", "--noproxy", "*", &addresses(&it.lab)[0]]);
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn redis_outlives_its_first_node() {
    let it = Dock::new("box-redis", "redis");
    until_it_says(&it.lab, it.start(&["-p", "6379:6379"]), "Ready to accept");
    let mut client = Outside::start(
        &it.lab,
        &[
            "redis-cli",
            "-h",
            &addresses(&it.lab)[0],
            "-r",
            "-1",
            "-i",
            "0.01",
            "incr",
            "count",
        ],
    );
    let mut count = 0;
    tour(&it, || {
        let logged: u32 = it
            .exec("cat appendonlydir/*.aof | grep -c count")
            .trim()
            .parse()
            .unwrap();
        assert!(logged >= count, "{logged} of {count}");
        while count < logged + 5 {
            count += 1;
            assert_eq!(client.line(), count.to_string());
        }
    });
}

#[test]
fn nginx_outlives_its_first_node() {
    let it = Dock::new("box-nginx", "nginx");
    it.start(&["--network", "host"]);
    until("it serves", || page(&it) == "hello\n");
    let script = format!(
        "echo $(wrk -t 1 -c 2 -d 1h --timeout 60s http://{}/ & read _; kill -INT $!; wait)",
        addresses(&it.lab)[0]
    );
    let mut load = Outside::start(&it.lab, &["sh", "-c", &script]);
    tour(&it, || assert_eq!(page(&it), "hello\n"));
    let report = load.last_words();
    assert!(!report.contains("errors") && !report.contains("Non-2xx"), "{report}");
    has(report, "requests in");
}

mod soak {
    use super::*;
    use crate::sleep::kill_daemons_in;
    use dunlin_lab::Options;

    /// Returns its address when it has the tables of pgbench.
    fn start_postgresql(it: &Dock) -> String {
        it.lab
            .node("n1")
            .run(&["install", "-d", "-o", "999", "/srv/base"])
            .wait();
        it.start(&["--volume", "/srv/base:/data", "-p", "5432:5432"]);
        let [outside, _] = addresses(&it.lab);
        must(
            &it.lab,
            &[
                "lab",
                "exec",
                "client",
                "--",
                "timeout",
                "120",
                "sh",
                "-c",
                &format!("until pg_isready -h {outside}; do sleep .2; done"),
            ],
        );
        postgres_client(&it.lab, "/usr/bin/pgbench", &["-i", "-q", "postgres"]);
        outside
    }

    #[test]
    fn postgresql_commits_a_transaction_from_before_the_reboot_of_the_only_node() {
        let options = Options {
            nodes: 1,
            ..Options::default()
        };
        let it = Dock::with("box-alone", "postgres", &options);
        let outside = start_postgresql(&it);
        let mut session = Outside::start(&it.lab, &["psql", "-qtAh", &outside, "-U", "postgres"]);
        session.say("begin; create table kept as select 7 as number; select 'begun';");
        assert_eq!(session.line(), "begun");
        let mut load = Outside::start(&it.lab, &["sh", "-c", &postgres::load(&outside, 20)]);
        for _ in 0..3 {
            must(&it.lab, &["reboot", "n1"]);
        }
        session.say("commit; select number from kept;");
        assert_eq!(session.line(), "7");
        postgres::saw_no_error(&load.last_words());
        let ask = |query| postgres_client(&it.lab, "/usr/bin/psql", &["-tAc", query]);
        assert_eq!([ask(postgres::SUMS), ask("table kept")], ["t\n", "7\n"]);
    }

    #[test]
    fn postgresql_outlives_its_first_node() {
        let it = Dock::new("box-postgres", "postgres");
        let outside = start_postgresql(&it);
        let bench = |words: &[&str]| postgres_client(&it.lab, "/usr/bin/pgbench", words);
        let mut load = Outside::start(&it.lab, &["sh", "-c", &postgres::load(&outside, 20)]);
        tour(&it, || has(bench(&["-n", "-t", "5", "postgres"]), "processed: 5/5"));
        postgres::saw_no_error(&load.last_words());
        assert_eq!(
            postgres_client(&it.lab, "/usr/bin/psql", &["-tAc", postgres::SUMS]).trim(),
            "t"
        );
        let checker = postgres::programs().join("pg_amcheck").display().to_string();
        assert_eq!(
            postgres_client(&it.lab, &checker, &["--install-missing", "postgres"]),
            ""
        );
    }

    fn with_kills(name: &str, of_source: bool) {
        let it = Dock::new(name, "nginx");
        let pid = it.start(&["--network", "host"]);
        until("it serves", || page(&it) == "hello\n");
        it.lab.until("it has its workers", |rows| rows.len() == 3);
        let pids = Vec::from_iter(it.lab.ps().iter().map(|row| row.pid));
        kill_in_moves(&it.lab, pid, of_source, 23, |when, moves| {
            moves();
            assert_eq!(page(&it), "hello\n", "{when}");
            it.lab.until(when, |rows| {
                rows.iter().map(|row| row.pid).eq(pids.clone()) && rows.iter().all(|row| row.node == rows[0].node)
            });
        });
        no_connection_was_broken(&it.lab);
    }

    fn sleep_with_kills(name: &str, command: &str) {
        let it = Dock::new(name, "nginx");
        it.start(&["-p", "80:80"]);
        until("it serves", || page(&it) == "hello\n");
        it.lab.until("it has its workers", |rows| rows.len() == 3);
        let pids = Vec::from_iter(it.lab.ps().iter().map(|row| row.pid));
        kill_daemons_in(&it.lab, [command, "box"], 23, |when| {
            assert_eq!(page(&it), "hello\n", "{when}");
            it.lab
                .until(when, |rows| rows.iter().map(|row| row.pid).eq(pids.clone()));
        });
    }

    #[test]
    fn a_container_outlives_daemons_that_are_killed_while_it_falls_asleep() {
        sleep_with_kills("box-sleeps", "hibernate");
    }

    #[test]
    fn a_container_outlives_daemons_that_are_killed_while_it_wakes() {
        sleep_with_kills("box-wakes", "wake");
    }

    #[test]
    fn a_container_outlives_the_daemon_of_its_source() {
        with_kills("box-source", true);
    }

    #[test]
    fn a_container_outlives_the_daemon_of_its_destination() {
        with_kills("box-target", false);
    }
}
