//! SQLite knows its databases again after a move, by their device and inode numbers.

use super::{Apart, OWN, does};
use crate::support::agent::agent_spec;
use crate::support::commands::{must, start};
use crate::support::{agent::Agent, until_it_says};
use dunlin_lab::harness::request;
use dunlin_proto::control::RunSpec;

const CONNECT: &str = "import sqlite3; connect = lambda name: sqlite3.connect(name, timeout=0, isolation_level=None)";
/// The numbers of a file by stat(2) and by statx(2).
const NUMBERS: &str = "out = (ctypes.c_uint32 * 64)(); numbers = lambda name: (ctypes.CDLL(None).statx(-100, name.encode(), 0, \
                       0x7ff, out), [os.stat(name)[1:3], (out[8] | out[9] << 32, os.makedev(out[34], out[35]))])[1]";

#[test]
fn a_new_connection_meets_the_lock_of_one_from_before_the_move() {
    let it = Apart::new("root-identities");
    for mode in ["wal", "delete"] {
        let mut agent = it.agent(mode);
        does(&mut agent, &[CONNECT, NUMBERS, "bases = {}"]);
        for (step, to) in ["n2", "n3", "n1", "n2"].into_iter().enumerate() {
            let opens = format!(
                "name = '{mode}{step}'; base = connect(name); bases[name] = base, numbers(name); \
                 base.executescript('pragma journal_mode={mode}; create table t (n); begin; insert into t values (7)')"
            );
            does(&mut agent, &[&opens]);
            match step % 2 {
                0 => it.lab.move_verified(agent.pid, to),
                _ => it.lab.move_process(agent.pid, to),
            };
            assert_eq!(
                agent.ask("[name for name, (_, old) in bases.items() if numbers(name) != old]"),
                "[]"
            );
            for earlier in 0..=step {
                let second = agent.ask(&format!(
                    "connect('{mode}{earlier}').execute('insert into t values (8)')"
                ));
                assert_eq!(second, "OperationalError: database is locked", "{mode} on {to}");
            }
        }
        assert_eq!(
            agent.ask("os.path.exists('missing'), os.path.ismount('.')"),
            "(False, False)"
        );
        does(&mut agent, &["[base.execute('commit') for base, _ in bases.values()]"]);
        it.lab.kill(agent.pid, 9);
        it.lab.wait(agent.pid);
        let reads = format!("for name in {mode}?; do sqlite3 -cmd '.timeout 30000' $name 'select n from t'; done");
        assert_eq!(it.at_home(&reads), "7\n".repeat(4));
    }
}

#[test]
fn a_database_in_wal_mode_is_drained_within_a_transaction_and_its_node_switched_off() {
    let it = Apart::new("root-wal-drain");
    let pid = it.lab.node("n1").run_detached_as(RunSpec {
        volumes: vec![OWN.into()],
        ..agent_spec(&it.workshop, "agent")
    });
    let mut agent = Agent::attach(&it.workshop, "agent", pid);
    let begins = "base.executescript('pragma journal_mode=wal; create table t as select 1 as n; begin; insert into t values (2)')";
    does(
        &mut agent,
        &[CONNECT, &format!("os.chdir('{OWN}'); base = connect('base')"), begins],
    );
    must(&it.lab, &["drain", "n1"]);
    must(&it.lab, &["lab", "off", "n1"]);
    let reads = "connect('base').execute('select n from t').fetchall()";
    assert_eq!(agent.ask(reads), "[(1,)]");
    does(&mut agent, &["base.execute('commit')"]);
    assert_eq!(agent.ask(reads), "[(1,), (2,)]");
}

#[test]
fn wal_mode_is_refused_without_the_c_library() {
    let it = Apart::new("root-wal-go");
    let program = it.workshop.compile("wal_index.go");
    let pid = start(&it.lab, "n1", &["--cwd", OWN], &format!("exec {}", program.display()));
    until_it_says(&it.lab, pid, "mapped <nil>");
    let refused = format!("{:?}", it.lab.move_as(request(pid, "n2")).unwrap_err());
    assert!(
        refused.contains("base-shm") && refused.contains("this Go program"),
        "{refused}"
    );
    assert!(it.lab.process(pid).is_some());
}
