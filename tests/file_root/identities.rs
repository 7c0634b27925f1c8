//! A program knows its files again after a move, by their device and inode numbers.

use super::{Apart, OWN, does};
use crate::support::agent::agent_spec;
use crate::support::commands::{must, rows, start};
use crate::support::{agent::Agent, program, until_it_says};
use dunlin_lab::harness::request;
use dunlin_proto::control::{MoveMode, MoveRequest, RunSpec};
use std::process::Command;

const CONNECT: &str = "import sqlite3; connect = lambda name: sqlite3.connect(name, timeout=0, isolation_level=None)";
/// The numbers of a file by stat(2) and by statx(2).
pub(super) const NUMBERS: &str = "out = (ctypes.c_uint32 * 64)(); numbers = lambda name: (ctypes.CDLL(None).statx(-100, name.encode(), 0, \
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
fn programs_of_each_c_library_and_of_go_are_moved_within_their_calls() {
    let it = Apart::new("root-numbers");
    let mut programs = Vec::from(["file_numbers.c", "same_file.go"].map(|source| it.workshop.compile(source)));
    for (compiler, linking) in [("gcc", "-static"), ("musl-gcc", "-static"), ("musl-gcc", "-pie")] {
        let binary = it.workshop.path(&format!("{compiler}{linking}"));
        let made = Command::new(compiler)
            .args([linking, "-pthread", "-o"])
            .args([&binary, &program("file_numbers.c")])
            .status();
        assert!(made.expect("scripts/prepare installs it").success());
        programs.push(binary);
    }
    for binary in programs {
        let end = binary.with_extension("end");
        let pid = start(
            &it.lab,
            "n1",
            &["--cwd", OWN],
            &format!("exec {} {} 2>&1", binary.display(), end.display()),
        );
        until_it_says(&it.lab, pid, "ready");
        for to in ["n2", "n1", "n3"] {
            it.lab.move_process(pid, to);
        }
        std::fs::write(end, "").unwrap();
        until_it_says(&it.lab, pid, "the same");
    }
}

/// The destination makes the shim before it fetches any memory.
#[test]
fn a_shim_from_before_the_freeze_gives_way_to_what_the_program_does_meanwhile() {
    const HELPERS: [&str; 4] = [
        "libc, word = ctypes.CDLL(None), ctypes.c_ulong; ballast = os.urandom(32 << 20)",
        "ranges = [[int(it, 16) for it in line.split()[0].split('-')] for line in open('/proc/self/maps') if '[' not in line]",
        "call = ctypes.cast(libc.fstatat, ctypes.c_void_p).value; page = word(call & ~4095)",
        "byte = ctypes.string_at(page.value, 1)",
    ];
    let it = Apart::new("root-early-shim");
    for (name, change) in [
        (
            "place",
            "[libc.mmap(word(end), word(4096), 0, 0x100022, -1, word(0)) for _, end in ranges[-20:]]",
        ),
        ("mapping", "assert libc.mprotect(page, word(4096), 7) == 0"),
        (
            "page",
            "libc.mprotect(page, word(4096), 7); ctypes.memmove(page.value, byte, 1); libc.mprotect(page, word(4096), 5)",
        ),
    ] {
        let mut agent = it.agent(name);
        does(&mut agent, &HELPERS);
        does(&mut agent, &[NUMBERS]);
        let (before, received) = (agent.ask("numbers('.')"), it.lab.received_bytes("n2"));
        let asked = MoveRequest {
            mode: MoveMode::Precopy,
            ..request(agent.pid, "n2")
        };
        std::thread::scope(|scope| {
            scope.spawn(|| it.lab.move_as(asked).unwrap());
            it.lab.until_received("n2", received + (6 << 20));
            does(&mut agent, &[change]);
        });
        assert_eq!(agent.ask("numbers('.')"), before, "{name}");
    }
}

#[test]
fn closed_files_keep_their_numbers_on_each_mount_and_in_a_volume() {
    let it = Apart::new("root-mounts");
    it.at_home("for top in one two; do mkdir $top; mount -t tmpfs none $top; done; mkdir data; touch file one/file two/file data/file");
    it.at_home("mkdir again; mount --bind two again");
    let pid = it.lab.node("n1").run_detached_as(RunSpec {
        volumes: vec![format!("{OWN}/data")],
        ..agent_spec(&it.workshop, "agent")
    });
    let mut agent = Agent::attach(&it.workshop, "agent", pid);
    let names = "names = '/ . file one one/file two two/file again again/file data data/file'.split()";
    let look = "[(name, numbers(name), name == '/' or os.stat(name).st_ctime_ns) for name in names]";
    does(&mut agent, &[&format!("os.chdir('{OWN}')"), NUMBERS, names, look]);
    let before = agent.ask(look);
    for to in ["n2", "n3", "n1", "n2"] {
        it.lab.move_verified(pid, to);
        it.lab.until("the volume follows", |_| {
            rows(&it.lab, &["volumes"])
                .iter()
                .all(|row| row["node"] == to && row["state"] == "ready")
        });
        assert_eq!(agent.ask(look), before, "on {to}");
    }
    assert_eq!(agent.fork("child").ask(look), before);
    does(
        &mut agent,
        &["old = os.stat('data/file'); os.chmod('data/file', 0o600)"],
    );
    assert_eq!(agent.ask("os.stat('data/file').st_ctime_ns > old.st_ctime_ns"), "True");
}

#[test]
fn a_program_without_the_shim_keeps_its_code_and_stays_with_a_database() {
    let it = Apart::new("root-no-shim");
    let script = format!(
        "exec /usr/bin/python3 {} {} agent",
        program("agent.py").display(),
        it.workshop.path("").display()
    );
    let pid = start(&it.lab, "n1", &["--cwd", OWN, "--no-stat-shim"], &script);
    let mut agent = Agent::attach(&it.workshop, "agent", pid);
    let code = "ctypes.string_at(ctypes.CDLL(None).fstatat, 64).hex()";
    does(&mut agent, &[CONNECT, code]);
    let before = agent.ask(code);
    it.lab.move_process(pid, "n2");
    assert_eq!(agent.ask(code), before);
    does(&mut agent, &["base = connect('base')"]);
    let refused = format!("{:?}", it.lab.move_as(request(pid, "n3")).unwrap_err());
    assert!(
        refused.contains("own/base") && refused.contains("--no-stat-shim"),
        "{refused}"
    );
    assert_eq!(agent.ask(code), before);
}
