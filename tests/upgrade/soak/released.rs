//! A cluster of the last release gets this build, and no program restarts: docs/reference/install.md#upgrading.

use crate::containers::Dock;
use crate::containers::compose::tally::Tally;
use crate::support::commands::{must, rows, start, sync_and_switch_off};
use crate::support::outside::{Outside, addresses};
use crate::support::{postgres, until};
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use serde_json::Value;
use std::process::Command;

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// A lab of the last release, which `scripts/build baseline` has built.
fn released_cluster(name: &str) -> Dock {
    let program = std::env::var_os("DUNLIN_RELEASED_BIN");
    let program = program.expect("DUNLIN_RELEASED_BIN is not set; hint: scripts/soak upgrade");
    let options = Options {
        gateway: NODES.join(","),
        program: program.into(),
        ..Options::default()
    };
    Dock::with(name, "python", &options)
}

/// The output of a command of this build. The lab's own commands are those of the release.
#[track_caller]
fn upgraded(lab: &Lab, words: &[&str]) -> String {
    let mut command = Command::new(binary_under_test());
    let output = command.args(["--lab", lab.name()]).args(words).output().unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The name and the PID of each named program. Health checks have no name.
fn programs(lab: &Lab) -> Vec<(String, u64)> {
    let listed: Vec<Value> = serde_json::from_str(&upgraded(lab, &["ps", "--programs", "--json"])).unwrap();
    let named = |row: &Value| Some((row["name"].as_str()?.to_owned(), row["pid"].as_u64().unwrap()));

    let mut programs = Vec::from_iter(listed.iter().filter_map(named));
    programs.sort();
    programs
}

/// The version of each node's daemon.
fn versions(lab: &Lab) -> [String; 3] {
    NODES.map(|node| {
        let log = std::fs::read_to_string(lab.layout().daemon_log(node)).unwrap();
        assert!(!log.contains("cannot be read"), "{node}: {log}");

        let (_, last_start) = log
            .rsplit_once("started version=\"")
            .expect("a daemon logs its version");
        last_start.split('"').next().unwrap().to_owned()
    })
}

/// A PostgreSQL on a mirror, and a session from outside with an open transaction.
struct Database {
    session: Outside,
    rows: u32,
}

impl Database {
    fn start(lab: &Lab) -> Database {
        let tools = postgres::programs();
        let script = format!(
            "set -e; PATH={}:$PATH; as='setpriv --reuid postgres --regid postgres --clear-groups'
             chown postgres .; $as initdb -D db --no-locale
             echo 'host all all all trust' >>db/pg_hba.conf
             exec $as postgres -D db -h '*' -k $PWD",
            tools.display()
        );
        let service = ["--name", "db", "--restart", "always", "--cwd", "/srv/db"];
        let mirror = ["--volume", "/srv/db", "--copies", "2", "--volume-size", "512M"];
        start(lab, "n1", &[service, mirror].concat(), &script);
        until("PostgreSQL serves", || {
            must(lab, &["logs", "db"]).contains("ready to accept connections")
        });

        // With ON_ERROR_STOP, psql ends when it loses its connection, and does not make another.
        let psql = tools.join("psql");
        let [address, _] = addresses(lab);
        let client = [psql.to_str().unwrap(), "-h", &address, "-U", "postgres"];
        let mut session = Outside::start(lab, &[&client[..], &["-qtA", "-v", "ON_ERROR_STOP=1"]].concat());
        session.say("create table kept (n serial); begin;");

        Database { session, rows: 0 }
    }

    /// Adds a row in the open transaction, which must still have the earlier ones.
    #[track_caller]
    fn insert(&mut self, when: &str) {
        self.rows += 1;
        self.session
            .say("insert into kept default values; select count(*) from kept;");
        assert_eq!(self.session.line(), self.rows.to_string(), "{when}");
    }

    #[track_caller]
    fn commit(mut self) {
        self.session.say("commit; select count(*) from kept;");
        assert_eq!(self.session.line(), self.rows.to_string());
    }
}

/// Starts a database and a compose project on the release. `upgrade` gets a function that uses both, and must leave all
/// nodes with this build.
fn programs_outlast(name: &str, upgrade: impl FnOnce(&Lab, &mut dyn FnMut(&str))) {
    let dock = released_cluster(name);
    let lab = &dock.lab;
    let mut database = Database::start(lab);
    let mut project = Tally::start(&dock, &["--copies", "2"]);
    let mut client = project.connect();
    let mut use_both = |when: &str| {
        database.insert(when);
        project.ask(&mut client, when);
    };

    use_both("on the release");
    let before = programs(lab);
    assert_eq!(before.len(), 3, "{before:?}");
    assert!(versions(lab).iter().all(|version| version != env!("CARGO_PKG_VERSION")));

    upgrade(lab, &mut use_both);
    assert_eq!(versions(lab), [env!("CARGO_PKG_VERSION"); 3]);
    use_both("after the upgrade");

    // What the release has started also moves, with its mirror.
    until("each mirror has two copies", || {
        rows(lab, &["volumes"])
            .iter()
            .all(|row| row["copies"] == 2 || row["wanted_copies"] != 2)
    });
    upgraded(lab, &["drain", "n1"]);
    use_both("after a drain");

    assert_eq!(programs(lab), before);
    database.commit();
}

#[test]
fn the_nodes_are_upgraded_one_after_another_under_their_programs() {
    programs_outlast("upgrade-rolling", |lab, use_both| {
        // The owner of the mirrors is upgraded between two other nodes, so it meets standbys of both releases.
        for node in ["n3", "n1", "n2"] {
            lab.upgrade_daemon(node, &binary_under_test());
            use_both(&format!("with {node} upgraded"));
        }
    });
}

#[test]
fn programs_fall_asleep_on_the_release_and_wake_on_this_build() {
    programs_outlast("upgrade-asleep", |lab, _| {
        must(lab, &["hibernate", "--cluster"]);
        for node in NODES {
            sync_and_switch_off(lab, node);
        }
        for node in NODES {
            upgraded(lab, &["lab", "on", node]);
        }
    });
}
