//! Real programs write to a volume while it moves, on each kind of file system. Each move compares both copies whole.

use super::{DATA, shell, until_on};
use crate::support::commands::{must, start};
use crate::support::until;
use dunlin_lab::{Lab, Options};

/// Each script works in the volume for ever, and prints a line for each turn.
const FSX: &str = "while :; do fsx -N 3000 file >/dev/null; echo turn; done";
const SQLITE: &str = "(echo 'pragma journal_mode=wal; create table t (n primary key, b);'
    yes \"replace into t values (abs(random()) % 9999, randomblob(3000)); select 'turn' where random() % 99 = 0;\") | sqlite3 base";
const GIT: &str = "git init -q; git config user.name n; git config user.email n@example.org
    while :; do seq $((n += 1)) 9999 >$((n % 9)); git add .; git commit -qm $n; git repack -adq; echo turn; sleep 0.3; done";
const POSTGRESQL: &str =
    "install -d -o postgres base; cd base; PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH
    exec setpriv --reuid postgres --regid postgres --clear-groups sh -ec '
        initdb -D db --no-sync >/dev/null; postgres -D db -h \"\" -k $PWD 2>log &
        export PGHOST=$PWD; until pg_isready -q; do sleep 0.1; done
        pgbench -iq 2>/dev/null; pgbench -c 4 -R 200 -T 9999 -P 1 2>&1 | sed -u s/^progress.*/turn/'";
const MARIADB: &str =
    "set -- --no-defaults --user=root --datadir=$PWD/db --innodb-flush-method=O_DIRECT --innodb-log-file-size=16M
    mariadb-install-db \"$@\" >/dev/null; mariadbd \"$@\" --skip-networking --socket=$PWD/socket 2>log &
    until mariadb-admin -S socket ping >/dev/null 2>&1; do sleep 0.1; done
    (echo 'create database d; use d; create table t (n int primary key, b blob);'
     yes \"replace into t values (rand() * 9999, repeat(rand(), 200)); select 'turn' from dual where rand() < 0.01;\") |
        mariadb -S socket -Nn";

fn moves_while_it_works(name: &str, script: &str) {
    for kind in ["ext4", "xfs", "btrfs"] {
        let lab = Lab::up(&format!("verified-{name}-{kind}"), &Options::default());
        for node in ["n1", "n2", "n3"] {
            let image = lab.layout().disk_dir().join(format!("{node}-{kind}.img"));
            let steps = "truncate -s 1G $0; mkfs.$1 $0 >/dev/null 2>&1; mkdir -p /disk; mount $0 /disk";
            shell(&lab, node, &format!("sh -ec '{steps}' {} {kind}", image.display()));
        }
        let pid = start(
            &lab,
            "n1",
            &["--volume", DATA, "--cwd", DATA],
            &format!("set -e; {script}"),
        );
        let until_it_works = || {
            let turns = || lab.node("n1").logs(pid).matches("turn").count();
            let before = turns();
            until(&format!("it works on {kind}"), || turns() > before + 1);
        };
        for node in ["n2", "n3", "n1"] {
            until_it_works();
            must(&lab, &["move", "--verify", "--tree", &pid.to_string(), node]);
            until_on(&lab, node);
        }
        until_it_works();
    }
}

mod soak {
    use super::*;

    #[test]
    fn fsx_leaves_equal_copies() {
        moves_while_it_works("fsx", FSX);
    }

    #[test]
    fn sqlite_leaves_equal_copies() {
        moves_while_it_works("sqlite", SQLITE);
    }

    #[test]
    fn git_leaves_equal_copies() {
        moves_while_it_works("git", GIT);
    }

    #[test]
    fn postgresql_leaves_equal_copies() {
        moves_while_it_works("postgresql", POSTGRESQL);
    }

    #[test]
    fn mariadb_leaves_equal_copies() {
        moves_while_it_works("mariadb", MARIADB);
    }
}
