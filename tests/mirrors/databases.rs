//! Databases on mirrors meet power cuts and partitions, also during moves and while a copy is filled.

use super::{assert_sound, lab, shell};
use crate::support::chance::{number, seed};
use crate::support::commands::{must, rows, start};
use crate::support::{Workshop, until};
use dunlin_lab::Lab;
use std::collections::BTreeSet;
use std::time::Duration;

/// Each function of a script works in the mirror. `serve` starts the server, `ask` passes its input to it, and `check` is the
/// database's own test.
const DATABASES: [(&str, &str); 3] = [
    (
        "sqlite",
        "serve() { sqlite3 base 'pragma journal_mode=wal' >/dev/null; }
        ask() { stdbuf -oL sqlite3 -bail -cmd '.timeout 60000' base; }
        check() { [ $(echo 'pragma integrity_check;' | ask) = ok ]; }",
    ),
    (
        "postgresql",
        "PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH; export PGHOST=$PWD PGUSER=postgres
        as='setpriv --reuid postgres --regid postgres --clear-groups'
        serve() {
            chown postgres .; [ -e db ] || { $as initdb -D db --no-locale >/dev/null; }
            rm -f db/postmaster.pid .s.*; $as postgres -D db -h '' -k $PWD -c max_wal_size=48MB -c min_wal_size=32MB &
            until pg_isready -q; do sleep 0.1; done
        }
        ask() { psql -qtA -v ON_ERROR_STOP=1; }
        check() { pg_amcheck --install-missing --heapallindexed postgres; }",
    ),
    (
        "mariadb",
        "serve() {
            set -- --no-defaults --user=root --datadir=$PWD/db --innodb-flush-method=O_DIRECT --innodb-log-file-size=16M
            [ -e db ] || mariadb-install-db \"$@\" >/dev/null
            mariadbd \"$@\" --skip-networking --socket=$PWD/socket &
            until mariadb -S socket -e 'create database if not exists d' 2>/dev/null; do sleep 0.1; done
        }
        ask() { mariadb -S socket -Nn d; }
        check() { echo 'check table t extended' | ask | grep -q OK; }",
    ),
];
/// Prints each key when its commit is confirmed. A line that a power cut has torn has no dot.
const WRITE: &str = "serve; n=$(date +%s)000000
    { echo 'create table if not exists t (n bigint primary key);'
      while [ ! -e $0.pause ] && n=$((n + 1)); do echo \"insert into t values ($n); select '$n.';\"; sleep 0.02; done; } | ask >>$0
    [ -e $0.pause ]; echo idle >$0.pause; exec sleep 86400";

/// The owner and the standby of each mirror, when all have two copies.
fn until_all_paired(lab: &Lab) -> Vec<[String; 2]> {
    until("all is well", || {
        ["n1", "n2", "n3"]
            .iter()
            .all(|node| lab.dunlin(&["--node", node, "status"]).status.success())
    });
    let all = rows(lab, &["volumes"]).into_iter();
    Vec::from_iter(all.map(|row| ["node", "standby"].map(|key| row[key].as_str().unwrap_or_default().to_owned())))
}

fn survive(cuts: u64) {
    let (lab, workshop) = (lab("mirror-databases"), Workshop::new("mirror-databases"));
    for (name, functions) in DATABASES {
        let (path, keys) = (format!("/srv/{name}"), workshop.path(name).display().to_string());
        let flags = ["--name", name, "--restart", "always", "--cwd", &path];
        let flags = [
            &flags[..],
            &["--volume", &path, "--copies", "2", "--volume-size", "256M"],
        ]
        .concat();
        start(
            &lab,
            "n1",
            &flags,
            &format!("set -e; {functions}\n{}", WRITE.replace("$0", &keys)),
        );
    }
    let confirmed = |name: &str| std::fs::read_to_string(workshop.path(name)).unwrap_or_default();
    let until_all_write = || {
        let before = DATABASES.map(|(name, _)| confirmed(name).len());
        until("all commit", || {
            DATABASES
                .iter()
                .zip(before)
                .all(|((name, _), before)| confirmed(name).len() > before + 50)
        });
    };

    let mut state = seed();
    let mut draw = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        ((state >> 33) % below) as usize
    };
    for round in 0..cuts {
        until_all_write();
        let (pairs, chosen) = (until_all_paired(&lab), draw(3));
        // The rows are in the order of their paths.
        let (name, [owner, standby]) = (["mariadb", "postgresql", "sqlite"][chosen], &pairs[chosen]);
        let (victim, [fault, repair]) = ([owner, standby][draw(2)], [["off", "on"], ["cut", "join"]][draw(2)]);
        let (during, after) = (
            ["work", "move", "fill"][draw(3)],
            Duration::from_millis(draw(1500) as u64),
        );
        println!("{round}: {fault} {victim}, {after:?} into the {during} of {name} on {owner} and {standby}");
        std::thread::scope(|scope| {
            match during {
                "move" => drop(scope.spawn(|| lab.dunlin(&["move", "--tree", "--leave-files", name, standby]))),
                "fill" => {
                    lab.signal_daemon(standby, 9);
                    lab.start_daemon(standby);
                }
                _ => {}
            }
            std::thread::sleep(if during == "fill" { after / 5 } else { after });
            must(&lab, &["lab", fault, victim]);
            // Only a mirror that has had two copies can do without a node.
            match during {
                "work" => until_all_write(),
                _ => std::thread::sleep(Duration::from_secs(draw(8) as u64)),
            }
            must(&lab, &["lab", repair, victim]);
        });
    }

    until_all_write();
    until_all_paired(&lab);
    for (name, functions) in DATABASES {
        let pause = workshop.file(&format!("{name}.pause"), "");
        until("it rests", || std::fs::read(&pause).unwrap() == b"idle\n");
        let script = format!("cd /srv/{name}; {functions}\ncheck >&2; echo 'select n from t;' | ask");
        let (stored, confirmed) = (shell(&lab, "n1", &script), confirmed(name));
        let stored = BTreeSet::from_iter(stored.lines());
        let keys = confirmed.lines().filter_map(|line| line.strip_suffix('.'));
        let lost = Vec::from_iter(keys.filter(|key| !stored.contains(key)));
        assert_eq!(lost, [""; 0], "{name}");
        println!("{name} has {} rows", stored.len());
        must(&lab, &["stop", name]);
    }
    for (nodes, name) in until_all_paired(&lab).iter().zip(["mariadb", "postgresql", "sqlite"]) {
        assert_sound(&lab, &format!("/srv/{name}"), nodes);
    }
}

mod soak {
    #[test]
    fn no_confirmed_write_is_lost() {
        super::survive(super::number("DUNLIN_CUTS").unwrap_or(200));
    }
}
