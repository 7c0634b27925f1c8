//! Databases that map and lock their files move while they write.

use super::{Apart, OWN, does};
use crate::support::agent::Agent;
use crate::support::{JOURNEY, until};
use dunlin_lab::harness::request;
use dunlin_proto::control::{MoveMode, MoveRequest};

const CONNECT: &str = "import sqlite3; \
    connect = lambda name, wait=0: sqlite3.connect(name, wait, isolation_level=None, check_same_thread=False)";

/// Has two threads call `commit` all the time, while the agent goes round. Returns how often they have.
fn commits_on_a_journey(it: &Apart, agent: &mut Agent, check: impl Fn()) -> String {
    does(
        agent,
        &[
            "from concurrent.futures import ThreadPoolExecutor; done, goes_on, pool = [], True, ThreadPoolExecutor()",
            "work = lambda: [done.append(commit()) for _ in iter(lambda: goes_on, False)]",
            "workers = [pool.submit(work) for _ in range(2)]",
        ],
    );
    for node in JOURNEY {
        it.lab.move_process(agent.pid, node);
        check();
        does(agent, &["before = len(done)"]);
        until("more commits", || {
            assert_eq!(
                agent.ask("[it.exception() for it in workers if it.done()]"),
                "[]",
                "on {node}"
            );
            agent.ask("len(done) > before + 4") == "True"
        });
    }
    does(agent, &["goes_on = False", "[len(it.result()) for it in workers]"]);
    agent.ask("len(done)")
}

#[test]
fn sqlite_in_wal_mode_loses_no_commit_of_old_and_new_connections() {
    let it = Apart::new("root-wal");
    it.at_home("sqlite3 base 'pragma journal_mode=wal; create table counter as select 0 as n'");
    let mut agent = it.agent("agent");
    does(
        &mut agent,
        &[
            CONNECT,
            "first, count = connect('base', 60), 'update counter set n = n + 1'; first.execute('select * from counter').fetchall()",
            "exec('def commit():\\n  new = connect(\"base\", 60); new.execute(count); new.close(); first.executescript(count)')",
        ],
    );
    let commits = commits_on_a_journey(&it, &mut agent, || {
        let locks =
            "python3 -c 'import fcntl; fcntl.lockf(open(\"base\", \"a\"), fcntl.LOCK_EX | fcntl.LOCK_NB)' 2>&1 || :";
        assert!(it.at_home(locks).contains("BlockingIOError"));
    });
    does(&mut agent, &["first.close()"]);
    let found = it.at_home("sqlite3 base 'pragma integrity_check; select n / 2, n % 2 from counter'");
    assert_eq!(found, format!("ok\n{commits}|0\n"));
}

#[test]
fn a_transaction_excludes_a_connection_that_is_made_after_a_move() {
    let it = Apart::new("root-connections");
    let mut agent = it.agent("agent");
    does(&mut agent, &[CONNECT, "bases = {}"]);
    let mut names = Vec::new();
    for (node, mode) in [
        ("n2", MoveMode::Precopy),
        ("n3", MoveMode::Demand),
        ("n1", MoveMode::Precopy),
    ] {
        for journal in ["wal", "delete"] {
            let name = format!("{journal}.{node}");
            let script = format!("pragma journal_mode={journal}; create table t (n); begin; insert into t values (7)");
            does(
                &mut agent,
                &[&format!(
                    "bases['{name}'] = connect('{name}').executescript('{script}').connection"
                )],
            );
            names.push(name);
        }
        it.lab
            .move_as(MoveRequest {
                mode,
                verify: true,
                ..request(agent.pid, node)
            })
            .unwrap();
        for name in &names {
            let answer = agent.ask(&format!("connect('{name}').execute('begin immediate')"));
            assert!(answer.contains("database is locked"), "{name} on {node}: {answer}");
        }
        assert!(agent.ask("os.stat('missing')").contains("FileNotFoundError"));
    }
    does(&mut agent, &["[base.execute('commit') for base in bases.values()]"]);
    for name in names {
        assert_eq!(it.at_home(&format!("sqlite3 {name} 'select n from t'")), "7\n");
    }
}

#[test]
fn a_database_in_wal_mode_is_refused_without_glibc() {
    const HOLDS: &str = r#"
        static long call(long number, long a, long b, long c, long d, long e) {
            register long r10 asm("r10") = d, r8 asm("r8") = e, r9 asm("r9") = 0;
            asm volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9) : "rcx", "r11");
            return number;
        }
        enum { WRITE = 1, OPEN = 2, MMAP = 9, PAUSE = 34, RDWR = 2, READ_WRITE = 3, SHARED = 1 };
        void _start(void) {
            call(OPEN, (long)"base", RDWR, 0, 0, 0);
            call(MMAP, 0, 4096, READ_WRITE, SHARED, call(OPEN, (long)"base-shm", RDWR, 0, 0, 0));
            call(WRITE, 1, (long)"ready", 5, 0, 0);
            for (;;) call(PAUSE, 0, 0, 0, 0, 0);
        }"#;
    let it = Apart::new("root-wal-bare");
    it.at_home(&format!(
        "truncate -s 4k base base-shm; echo '{HOLDS}' | gcc -static -nostdlib -xc -o holds -"
    ));
    let run = it.lab.node("n1").run(&["sh", "-c", &format!("cd {OWN}; exec ./holds")]);
    run.until_stdout("it has the files", |stdout| stdout == "ready");
    let refused = format!("{:?}", it.lab.move_as(request(run.pid, "n2")).unwrap_err());
    assert!(
        refused.contains("WAL mode") && refused.contains("known build of glibc"),
        "{refused}"
    );
}

#[test]
fn locks_that_a_move_would_endanger_are_refused() {
    const LOCKS_BY_MAPPING: &str = "import ctypes; fd = os.open('base', os.O_RDWR); \
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, bytes(32)); \
        ctypes.CDLL(None).mmap(None, 4096, mmap.PROT_WRITE, mmap.MAP_SHARED, fd, None); os.close(fd)";
    const LOCKS_EXCLUSIVELY: &str = "base = connect('base'); base.executescript('pragma journal_mode=wal; \
        create table t (n); pragma locking_mode=exclusive; insert into t values (7)')";
    let it = Apart::new("root-endangered");
    let mut agent = it.agent("agent");
    // On the overlayfs of n1, a mapping keeps no lock.
    it.lab.move_process(agent.pid, "n3");
    for (lines, why) in [
        ([CONNECT, LOCKS_EXCLUSIVELY], "locked it exclusively"),
        (["base.close()", LOCKS_BY_MAPPING], "only a mapping keeps"),
    ] {
        does(&mut agent, &lines);
        let refused = format!("{:?}", it.lab.move_as(request(agent.pid, "n2")).unwrap_err());
        assert!(refused.contains(why), "{refused}");
    }
}

#[test]
fn lmdb_loses_no_commit() {
    let it = Apart::new("root-lmdb");
    let mut agent = it.agent("agent");
    does(
        &mut agent,
        &[
            "import sys; sys.path.append('/usr/lib/python3/dist-packages'); import lmdb",
            "bases = [lmdb.open('written'), lmdb.open('mapped', writemap=True)]",
            "count = lambda it: (it.put(b'n', b'%d' % (int(it.get(b'n', b'0')) + 1)), it.commit())",
            "commit = lambda: [count(base.begin(write=True)) for base in bases]",
        ],
    );
    let commits = commits_on_a_journey(&it, &mut agent, || {});
    does(&mut agent, &["[base.close() for base in bases]"]);
    for name in ["written", "mapped"] {
        let reads = format!("import lmdb; print(int(lmdb.open('{name}').begin().get(b'n')))");
        assert_eq!(
            it.at_home(&format!("/usr/bin/python3 -c \"{reads}\"")).trim(),
            commits,
            "{name}"
        );
    }
}
