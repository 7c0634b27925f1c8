//! On its owner, a program is always on the plain directory of a volume, and it keeps all that it holds there in a move.

use super::refusals::is_refused;
use super::{DATA, agent, listed, move_with_volume, shell, sleeper, until_on};
use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::commands::{must, start};
use crate::support::disks::Disks;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

/// Teaches an agent `kinds()`: what serves its working directory, its files and new names. The stat shim hides that from statfs(2).
pub(super) const KINDS: [&str; 4] = [
    "import fcntl, sqlite3; libc = ctypes.CDLL(None); room = ctypes.create_string_buffer(200)",
    "def mount(path): fd = os.open(path, os.O_PATH); it = open(f'/proc/self/fdinfo/{fd}').read(); os.close(fd); return it.split()[5]",
    "kind = lambda path: 'view' if any(it.startswith(mount(path) + ' ') and 'fuse' in it for it in open('/proc/self/mountinfo')) else 'plain'",
    "kinds = lambda: {kind(it) for it in ['.', '/disk/data', f'/proc/self/fd/{log.fileno()}']}",
];

/// An agent with a database in a transaction, and with all that a program can hold.
pub(super) fn holder(lab: &Lab, workshop: &Workshop) -> Agent {
    let mut it = agent(lab, "n1", workshop, &[DATA]);
    does(&mut it, &KINDS);
    does(
        &mut it,
        &[
            &format!(
                "os.chdir('{DATA}'); log = open('log', 'wb', 0); log.write(b'one '); fcntl.flock(log, fcntl.LOCK_EX)"
            ),
            "twin = os.dup(log.fileno()); handle = os.open('log', os.O_PATH)",
            "gone = open('gone', 'w+b', 0); gone.write(b'deleted'); os.unlink('gone'); kept = mmap.mmap(gone.fileno(), 0)",
            "db = sqlite3.connect('db', isolation_level=None); db.executescript('pragma journal_mode=wal; create table t(n)')",
            "db.execute('begin immediate'); db.execute('insert into t values (1)')",
            "numbers = lambda: [os.stat(it)[1:3] for it in ('.', 'log', 'db', twin, handle, gone.fileno())]",
        ],
    );
    it
}

#[track_caller]
pub(super) fn assert_plain(it: &mut Agent) {
    assert_eq!(it.ask("kinds()"), "{'plain'}");
}

/// Whether a program of this node finds the locks of the [`holder`].
#[track_caller]
fn assert_locked(lab: &Lab, node: &str) {
    let script = format!(
        "cd {DATA}; flock -n log true || echo locked
         /usr/bin/python3 -c 'import sqlite3; sqlite3.connect(\"db\", timeout=0).execute(\"begin immediate\")' 2>&1 | tail -1"
    );
    let expected = "locked\nsqlite3.OperationalError: database is locked\n";
    assert_eq!(shell(lab, node, &script), expected, "{node}");
}

#[track_caller]
pub(super) fn assert_goes_on(it: &mut Agent) {
    does(
        it,
        &["log.write(b'two '); os.write(twin, b'three'); kept[0] = ord('D'); db.execute('commit')"],
    );
    assert_eq!(
        it.ask("open('log').read(), os.pread(gone.fileno(), 9, 0), db.execute('select * from t').fetchall()"),
        "('one two three', b'Deleted', [(1,)])"
    );
}

#[test]
fn a_program_takes_all_that_it_holds_from_node_to_node() {
    let (lab, workshop) = (Lab::up("plain-move", &Options::default()), Workshop::new("plain-move"));
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = holder(&lab, &workshop);
    does(
        &mut it,
        &[
            "open('text', 'wb', 0).write(b'a' * 8192); os.mkdir('below'); os.symlink('text', 'below/link')",
            "private = mmap.mmap(os.open('text', os.O_RDONLY), 0, flags=mmap.MAP_PRIVATE); private[0] = ord('b')",
            "listed = os.open('below', os.O_RDONLY); names = lambda: libc.getdents64(listed, room, 200); names()",
            "times = lambda: [(os.lstat(it)[1:3], os.lstat(it).st_ctime_ns) for it in ['text', 'below', 'below/link', *made]]",
            "made = []; agree = lambda: all(it.inode() == it.stat().st_ino for it in os.scandir())",
            "distinct = lambda: len({it.stat()[1:3] for it in os.scandir()} | {os.stat('.')[1:3]}) - len(os.listdir())",
            "outer = os.stat('/etc/passwd')[1:3]; unnamed = os.open('.', os.O_TMPFILE | os.O_RDWR)",
        ],
    );
    let numbers = it.ask("numbers()");
    for node in ["n2", "n3", "n1", "n2"] {
        does(
            &mut it,
            &["made.append(f'file{len(made)}'); open(made[-1], 'w').close()"],
        );
        let times = it.ask("times(), os.stat('.').st_ctime_ns");
        move_with_volume(&lab, it.pid, node);
        assert_plain(&mut it);
        assert_eq!(it.ask("numbers()"), numbers, "{node}");
        assert_eq!(it.ask("times(), os.stat('.').st_ctime_ns"), times, "{node}");
        let rest = "agree(), distinct(), names(), private[:2], outer == os.stat('/etc/passwd')[1:3]";
        assert_eq!(it.ask(rest), "(True, 1, 0, b'ba', True)", "{node}");
        assert_locked(&lab, node);
    }
    let changes =
        "(before := os.stat('text').st_ctime_ns, os.chmod('text', 0o600), os.stat('text').st_ctime_ns > before)[2]";
    assert_eq!(it.ask(changes), "True");
    let links = "libc.linkat(-100, f'/proc/self/fd/{unnamed}'.encode(), -100, b'named', 0x400)";
    assert_eq!(it.ask(links), "0");
    assert_goes_on(&mut it);
}

#[test]
fn a_sandbox_keeps_the_plain_directory_and_gathers_no_mounts() {
    let (lab, workshop) = (Lab::up("plain-box", &Options::default()), Workshop::new("plain-box"));
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = agent(&lab, "n1", &workshop, &[DATA]);
    does(&mut it, &KINDS);
    does(
        &mut it,
        &[
            &format!("os.chdir('{DATA}'); os.mkdir('part'); open('part/file', 'w').close(); libc.unshare(0x20000)"),
            "os.system('mount --make-rprivate / && mount -o bind,ro part /mnt')",
            "log = open('/mnt/file'); fcntl.flock(log, fcntl.LOCK_EX)",
            "gone = open('gone', 'w+b', 0); gone.write(b'gone'); os.unlink('gone'); kept = mmap.mmap(gone.fileno(), 0)",
            "deleted = lambda: (os.fstat(gone.fileno())[1:4], os.pread(gone.fileno(), 9, 0), kept[:])",
            "state = lambda: (deleted(), os.stat('/mnt/file')[1:3], os.fstat(log.fileno())[1:3], os.access('/mnt/file', os.W_OK))",
            "mounts = lambda: open('/proc/self/mountinfo').read().count(' /mnt ')",
        ],
    );
    let state = it.ask("state()");
    for node in ["n2", "n3", "n2"] {
        move_with_volume(&lab, it.pid, node);
        assert_plain(&mut it);
        // This lookup in the view finds another number than before.
        assert_eq!(shell(&lab, "n1", &format!("ls {DATA}/part")), "file\n");
        assert_eq!(
            (it.ask("state()"), it.ask("mounts()")),
            (state.clone(), "1".into()),
            "{node}"
        );
        assert_eq!(
            shell(&lab, node, &format!("flock -n {DATA}/part/file true || echo locked")),
            "locked\n"
        );
    }
}

#[test]
fn a_program_of_the_volume_moves_with_its_executable() {
    let lab = Lab::up("plain-exe", &Options::default());
    let _disks = Disks::new(&lab, [32; 3]);
    shell(&lab, "n1", &format!("mkdir {DATA}; cp /bin/sleep {DATA}"));
    let all = ["", "setpriv --reuid 1234 --regid 1234 --clear-groups"].map(|user| format!("{user} ./sleep 1000 &"));
    let pid = start(&lab, "n1", &["--volume", DATA, "--cwd", DATA], &(all.concat() + "wait"));
    let script = format!(
        "for it in $(cat /proc/{pid}/task/{pid}/children); do
           echo $(readlink /proc/$it/exe) $(stat -Lfc %T /proc/$it/exe) $(cat /proc/$it/task/$it/children)
         done; (: >>{DATA}/sleep) 2>&1 | grep -o 'Text file busy' || true"
    );
    let expected = format!("{DATA}/sleep ext2/ext3\n").repeat(2) + "Text file busy\n";
    for node in ["n1", "n2", "n3", "n1"] {
        if listed(&lab)["node"] != node {
            must(&lab, &["move", "--tree", &pid.to_string(), node]);
            until_on(&lab, node);
        }
        until("both execute the plain file", || shell(&lab, node, &script) == expected);
    }
}

#[test]
fn a_killed_file_service_does_not_harm_the_plain_directory() {
    let (lab, workshop) = (Lab::up("plain-kill", &Options::default()), Workshop::new("plain-kill"));
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = holder(&lab, &workshop);
    let service = crate::file_root::named(&lab, "dunlin-files\n", "n1");
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(service).unwrap(),
        rustix::process::Signal::KILL,
    )
    .unwrap();
    assert_locked(&lab, "n1");
    until("another node sees the volume again", || {
        lab.node("n2").run(&["cat", &format!("{DATA}/log")]).wait().stdout == "one "
    });
    assert_eq!(it.ask("kinds()"), "{'plain'}");
    move_with_volume(&lab, it.pid, "n2");
    assert_goes_on(&mut it);
}

#[test]
fn a_plain_directory_is_still_a_volume_after_a_power_cut() {
    let lab = Lab::up("plain-power", &Options::default());
    let mut disks = Disks::new(&lab, [32; 3]);
    sleeper(&lab, "n1");
    shell(&lab, "n1", &format!("echo kept >{DATA}/file; sync {DATA}/file {DATA}"));
    assert!(!disks.path("n1", DATA).join(".dunlin-volume").exists());
    disks.cut_power("n1");
    disks.restore_power("n1");
    until_on(&lab, "n1");
    let pid = sleeper(&lab, "n1");
    assert_eq!(
        shell(&lab, "n1", &format!("ls -A {DATA}; stat -fc %T {DATA}")),
        "file\next2/ext3\n"
    );
    move_with_volume(&lab, pid, "n2");
    assert_eq!(std::fs::read(disks.path("n2", DATA).join("file")).unwrap(), b"kept\n");
}

#[test]
fn a_unix_socket_is_found_from_every_node() {
    let (lab, workshop) = (
        Lab::up("volume-socket", &Options::default()),
        Workshop::new("volume-socket"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut server = agent(&lab, "n1", &workshop, &[DATA]);
    does(
        &mut server,
        &[
            &format!("s = socket.socket(socket.AF_UNIX); s.bind('{DATA}/socket'); s.listen(); import threading"),
            "def echo(c): c.sendall(c.recv(9).upper()); c.close()",
            "threading.Thread(target=lambda: [echo(s.accept()[0]) for _ in range(18)]).start()",
        ],
    );
    let call = format!(
        "/usr/bin/python3 -c 'import socket; c = socket.socket(socket.AF_UNIX); e = c.connect_ex(\"{DATA}/socket\")
print(e or (c.send(b\"ping\") and c.makefile().read()))'"
    );
    for place in ["n1", "n2", "n3"] {
        if place != "n1" {
            move_with_volume(&lab, server.pid, place);
        }
        for node in ["n1", "n2", "n3", "n1", "n2", "n3"] {
            assert_eq!(shell(&lab, node, &call), "PING\n", "from {node} to {place}");
        }
    }
    does(&mut server, &["s.close()"]);
    assert_eq!(shell(&lab, "n1", &call), "111\n");
}

#[test]
fn a_drain_takes_all_users_along_in_one_move() {
    let (lab, workshop) = (Lab::up("plain-all", &Options::default()), Workshop::new("plain-all"));
    let _disks = Disks::new(&lab, [32; 3]);
    let (owner, mut guest) = (sleeper(&lab, "n1"), Agent::start_detached(&lab, &workshop, "guest"));
    does(&mut guest, &KINDS);
    let opens =
        format!("os.chdir('{DATA}'); log = open('log', 'wb', 0); log.write(b'one '); fcntl.lockf(log, fcntl.LOCK_EX)");
    does(&mut guest, &[&opens]);
    must(&lab, &["drain", "n1"]);
    let node = lab.process(owner).unwrap().node;
    assert_eq!(lab.process(guest.pid).unwrap().node, node);
    assert_eq!(guest.ask("log.write(b'two'), kinds()"), "(3, {'plain'})");
    let script = format!(
        "cd {DATA}; cat log; /usr/bin/python3 -c 'import fcntl; fcntl.lockf(open(\"log\", \"a\"), 6)' 2>/dev/null || echo ' locked'"
    );
    assert_eq!(shell(&lab, &node, &script), "one two locked\n");
}

#[test]
fn a_move_waits_for_a_listing_that_has_begun() {
    let (lab, workshop) = (Lab::up("plain-list", &Options::default()), Workshop::new("plain-list"));
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = holder(&lab, &workshop);
    let many = "os.mkdir('many'); [open(f'many/{n:040}', 'w').close() for n in range(1500)]";
    does(&mut it, &[many, "rest = os.scandir('many'); first = next(rest).name"]);
    is_refused(
        &lab.dunlin(&["move", &it.pid.to_string(), "n2"]),
        "is listing this directory",
    );
    assert_eq!(it.ask("len({first, *(it.name for it in rest)})"), "1500");
    move_with_volume(&lab, it.pid, "n2");
    assert_plain(&mut it);
}

#[test]
fn a_huge_sparse_file_and_its_mapping_cost_what_their_data_costs() {
    let (lab, workshop) = (
        Lab::up("plain-sparse", &Options::default()),
        Workshop::new("plain-sparse"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = holder(&lab, &workshop);
    let maps = "huge = open('huge', 'w+b'); huge.truncate(1 << 39); wide = mmap.mmap(huge.fileno(), 0)";
    does(&mut it, &[maps, "wide[0] = 1; wide[1 << 38] = 2"]);
    for (count, node) in [(3, "n2"), (4, "n1")] {
        must(&lab, &["move", &it.pid.to_string(), node]);
        assert_eq!(it.ask("wide[0], wide[1 << 38]"), format!("(1, {})", count - 1));
        does(&mut it, &["wide[1 << 38] += 1"]);
    }
    assert!(lab.received_bytes("n2") < 32 << 20, "{}", lab.received_bytes("n2"));
}
