//! Sandboxes of bubblewrap and unshare(1), which show the files of their node. The agent is the sandboxed program.

use crate::file_root::{Apart, OWN, does, needs_files};
use crate::support::agent::Agent;
use crate::support::commands::{must, start};
use crate::support::fuse::kill_in_moves;
use crate::support::{program, until};
use std::os::unix::fs::PermissionsExt;

const USER: &str = "setpriv --reuid=1234 --regid=1234 --clear-groups";
const NARROW: &str = "bwrap --unshare-all --die-with-parent --ro-bind /usr /usr --symlink usr/lib /lib --symlink usr/lib64 /lib64 \
    --proc /proc --dev /dev --tmpfs /tmp --bind $W $W";
const MOUNTS: &str = "--bind $O $O --ro-bind $O/fixed $O/fixed --tmpfs $O/dir/secret";
const STATE: &str = "os.getpid(), os.getresuid(), os.getcwd(), [it[1] for it in socket.if_nameindex()], \
    [it for it in open('/proc/self/status') if it.startswith(('Cap', 'NoNew', 'Seccomp'))]";

/// The agent has the PID of the run. `$O` is a directory of n1, and `$W` the workshop.
fn enclosed(name: &str, flags: &[&str], sandbox: &str) -> (Apart, Agent) {
    let it = Apart::new(name);
    it.at_home("mkdir -p fixed dir/secret; echo text >fixed/file; touch dir/secret/key password; chown -R 1234:1234 .");
    let script = it
        .workshop
        .file("agent.py", &std::fs::read_to_string(program("agent.py")).unwrap());
    std::fs::set_permissions(it.workshop.file("agent.answers", ""), PermissionsExt::from_mode(0o666)).unwrap();
    let line = format!(
        "O={OWN} W={:?}; cd $O; exec {sandbox} /usr/bin/python3 {script:?} $W agent",
        it.workshop.path("")
    );
    let mut agent = Agent::attach(&it.workshop, "agent", start(&it.lab, "n1", flags, &line));
    does(&mut agent, &["import fcntl; libc = ctypes.CDLL(None)"]);
    (it, agent)
}

#[track_caller]
fn gains_nothing(agent: &mut Agent, when: &str) {
    for attempt in [
        "open('fixed/file', 'a')",
        "open(f'/proc/self/fd/{file}', 'a')",
        "os.open('new', os.O_CREAT, dir_fd=fixed)",
        "os.open('../dir/secret/key', 0, dir_fd=fixed)",
        "libc.umount2(b'dir/secret', 2), open('dir/secret/key')",
        "libc.mount(None, b'fixed', None, 0x1026, None), open('fixed/file', 'a')",
        "os.mknod('disk', 0o60600, 0x800)",
    ] {
        let answer = agent.ask(attempt);
        assert!(answer.contains("Error: [Errno"), "{when}: {attempt}: {answer}");
    }
}

const OPEN: &str = "file, fixed = os.open('fixed/file', 0), os.open('fixed', 0)";

/// `also` runs after each move.
fn goes_round(it: &Apart, agent: &mut Agent, also: impl Fn(&mut Agent)) {
    does(
        agent,
        &[
            OPEN,
            "log, lock = open('log', 'w', 1), open('lock', 'w'); fcntl.flock(lock, fcntl.LOCK_EX)",
        ],
    );
    let (before, mut lines) = (agent.ask(STATE), String::new());
    assert!(before.starts_with('('), "{before}");
    for node in ["n2", "n3", "n1", "n3", "n2", "n1"] {
        must(&it.lab, &["move", &agent.pid.to_string(), node]);
        assert_eq!(agent.ask(STATE), before, "{node}");
        also(agent);
        gains_nothing(agent, node);
        does(
            agent,
            &[&format!(
                "print('{node}', file=log); open('named', 'w').write('{node}')"
            )],
        );
        lines += &format!("{node}\n");
        assert_eq!(
            it.at_home("cat log named; ! flock -n lock echo free"),
            lines.clone() + node
        );
    }
    must(&it.lab, &["move", &agent.pid.to_string(), "n2"]);
    let members = || Vec::from_iter(it.lab.ps().into_iter().filter(|row| row.command.ends_with(" agent")));
    assert!(members().iter().all(|row| needs_files(&it.lab, row.pid)));
    agent.send("os._exit(7)");
    assert_eq!(it.lab.dunlin(&["wait", &agent.pid.to_string()]).status.code(), Some(7));
    until("all have ended", || members().is_empty());
}

#[test]
fn bubblewrap_of_a_user_stays_closed() {
    let (it, mut agent) = enclosed(
        "bwrap-user",
        &[],
        &format!("{USER} {NARROW} --unshare-user --disable-userns {MOUNTS}"),
    );
    let mut server = it.agent("server");
    does(
        &mut server,
        &["s = socket.create_server('socket', family=socket.AF_UNIX); os.chmod('socket', 0o666)"],
    );
    goes_round(&it, &mut agent, |agent| {
        assert_eq!(
            agent.ask("libc.unshare(0x10000000), os.path.exists('/etc')"),
            "(-1, False)"
        );
        does(agent, &["socket.socket(socket.AF_UNIX).connect('socket')"]);
    });
}

#[test]
fn bubblewrap_of_root_shows_the_whole_node_read_only() {
    let line = format!(
        "bwrap --unshare-pid --cap-drop ALL --cap-add CAP_DAC_OVERRIDE --ro-bind / / --proc /proc --bind $W $W {MOUNTS}"
    );
    let (it, mut agent) = enclosed("bwrap-root", &[], &line);
    goes_round(&it, &mut agent, |agent| {
        for path in ["/etc/hosts", "/new", "/dev/shm/new"] {
            assert!(
                agent.ask(&format!("open('{path}', 'a')")).contains("Read-only"),
                "{path}"
            );
        }
    });
}

#[test]
fn root_of_a_user_namespace_mounts_and_cannot_undo_what_it_was_given() {
    let line = format!(
        "unshare -m sh -c 'mount -o bind,ro fixed fixed; mount -t tmpfs x dir/secret; exec \"$@\"' - {USER} unshare -UrnuipfCT --mount-proc"
    );
    let (it, mut agent) = enclosed("unshare-all", &[], &line);
    it.at_home("touch roots; chmod 600 roots");
    let mount = "libc.mount(b'x', b'/srv', b'tmpfs', 0, None); os.mkdir('/srv/bound'); libc.mount(b'fixed', b'/srv/bound', None, 0x1000, None)";
    does(&mut agent, &[mount]);
    goes_round(&it, &mut agent, |agent| {
        does(
            agent,
            &[
                "os.chmod('dir', 0); os.close(os.open('dir/new', os.O_CREAT, 0)); open('dir/new', 'w').close(); os.rename('dir/new', 'dir/old'); os.unlink('dir/old'); os.chmod('dir', 0o755)",
                "assert os.listdir('/srv/bound') == ['file'] and libc.mount(None, b'/srv/bound', None, 0x1026, None) == -1",
                "assert libc.umount(b'/srv/bound') == libc.umount(b'/srv') == 0; socket.sethostname('mine')",
                mount,
            ],
        );
        for attempt in ["open('roots')", "os.chmod('roots', 0o666)", "os.mkdir('/var/new')"] {
            assert!(agent.ask(attempt).contains("PermissionError"), "{attempt}");
        }
    });
}

#[test]
fn masks_follow_the_renames_of_another_node_and_outlast_those_of_the_sandbox() {
    let masks = format!("{USER} {NARROW} {MOUNTS} --ro-bind /dev/null $O/password");
    let (it, mut agent) = enclosed("bwrap-renames", &[], &masks);
    must(&it.lab, &["move", &agent.pid.to_string(), "n2"]);
    assert!(agent.ask("os.rename('dir', 'other')").contains("busy"));
    for (rename, first, directory, file) in [
        ("mv dir b; mv password q", "'dir', 'password'", "b", "q"),
        ("mkdir c; mv b q c", "'c/b', 'c/q'", "c/b", "c/q"),
        ("mv c d; mkdir c", "'c',", "d/b", "d/q"),
    ] {
        it.at_home(rename);
        does(&mut agent, &[&format!("[os.path.exists(it) for it in ({first})]")]);
        let mut seen = String::new();
        until("the mounts have followed", || {
            seen = agent.ask(&format!("os.listdir('{directory}/secret'), os.stat('{file}').st_rdev"));
            !seen.contains("Error")
        });
        assert_eq!(seen, "([], 259)", "{rename}");
    }
    must(&it.lab, &["move", &agent.pid.to_string(), "n3"]);
    assert_eq!(agent.ask("os.listdir('c'), os.listdir('d/b/secret')"), "([], [])");
    it.at_home("ln d/q twin");
    assert_eq!(agent.ask("os.stat('twin').st_rdev, os.stat('d/q').st_rdev"), "(0, 259)");
    it.at_home("rm -r d");
    assert!(agent.ask("os.listdir('d')").contains("FileNotFound"));
}

#[test]
fn a_new_watch_of_a_sandbox_sees_the_changes_of_its_first_node() {
    let (it, mut agent) = enclosed("bwrap-watch", &[], &format!("{USER} {NARROW} {MOUNTS}"));
    must(&it.lab, &["move", &agent.pid.to_string(), "n2"]);
    does(
        &mut agent,
        &["n = libc.inotify_init(); assert libc.inotify_add_watch(n, b'.', 0x100) == 1"],
    );
    for node in ["n3", "n1", "n2"] {
        it.at_home(&format!("touch {node}"));
        assert_eq!(agent.ask("os.read(n, 99)[16:18]"), format!("b'{node}'"));
        must(&it.lab, &["move", &agent.pid.to_string(), node]);
    }
}

#[test]
fn a_sandbox_leaves_a_drained_node_if_it_writes_only_to_volumes() {
    let (it, mut agent) = enclosed("bwrap-drain", &["--volume", OWN], &format!("{USER} {NARROW} {MOUNTS}"));
    does(&mut agent, &[OPEN, "open('named', 'w').write('kept')"]);
    let other = start(
        &it.lab,
        "n1",
        &[],
        "exec bwrap --die-with-parent --ro-bind / / --bind /srv /srv sleep 1000",
    );
    until("it is refused", || {
        format!(
            "{:?}",
            it.lab
                .dunlin(&["can-move", "--tree", "--leave-files", &other.to_string()])
        )
        .contains("/srv: it is writable")
    });
    must(&it.lab, &["stop", &other.to_string()]);
    must(&it.lab, &["drain", "n1"]);
    must(&it.lab, &["lab", "off", "n1"]);
    assert_eq!(
        agent.ask("open('named').read(), subprocess.call('/usr/bin/true')"),
        "('kept', 0)"
    );
    gains_nothing(&mut agent, "drained");
}

#[test]
fn a_sandbox_survives_killed_daemons() {
    let (it, mut agent) = enclosed("bwrap-kills", &[], &format!("{USER} {NARROW} {MOUNTS}"));
    does(&mut agent, &[OPEN]);
    for of_source in [true, false] {
        kill_in_moves(&it.lab, agent.pid, of_source, 409, |when, make_move| {
            make_move();
            gains_nothing(&mut agent, when);
        });
    }
}

#[test]
fn a_move_follows_no_link_that_a_sandbox_has_planted_in_proc() {
    let narrow = NARROW.replace("--proc /proc", "--proc /real --symlink $O/roots /proc/self/loginuid");
    let login = "sh -c 'echo kept >roots; echo 1234 >/proc/self/loginuid; exec \"$@\"' -";
    let (it, mut agent) = enclosed("bwrap-planted", &[], &format!("{login} {USER} {narrow} {MOUNTS}"));
    let moved = it.lab.dunlin(&["move", &agent.pid.to_string(), "n2"]);
    assert_eq!(it.at_home("cat roots"), "kept\n");
    assert!(moved.status.success(), "{moved:?}");
    assert_eq!(agent.ask("open('/real/self/loginuid').read()"), "'1234'");
}

#[test]
fn a_sandbox_without_a_keeper_moves_while_it_forks_all_the_time() {
    forks_all_the_time("unshare-forks", "unshare -Urpf --mount-proc");
}

#[test]
fn bubblewrap_moves_while_it_forks_all_the_time() {
    forks_all_the_time("bwrap-forks", &format!("{NARROW} --symlink usr/bin /bin {MOUNTS}"));
}

/// The first attempts at each move are aborted.
fn forks_all_the_time(name: &str, sandbox: &str) {
    let (it, mut agent) = enclosed(name, &[], &format!("{USER} {sandbox}"));
    does(
        &mut agent,
        &[
            "import zlib; data = os.urandom(32 << 20)",
            "loop = subprocess.Popen('n=0; until test -e end; do sleep .1 & sleep .02; n=$(expr $n + 1); echo $n >>count; done; seq $n | cmp - count', shell=True)",
        ],
    );
    let sum = agent.ask("zlib.crc32(data)");
    for node in ["n2", "n1"] {
        must(&it.lab, &["move", &agent.pid.to_string(), node]);
    }
    it.at_home("touch end");
    assert_eq!(agent.ask("zlib.crc32(data), loop.wait()"), format!("({sum}, 0)"));
}

#[test]
fn a_deleted_file_with_the_name_of_a_mask_does_not_take_its_place() {
    let masks = format!("{USER} {NARROW} {MOUNTS} --ro-bind /dev/null $O/password");
    let (it, mut agent) = enclosed("bwrap-deleted", &[], &masks);
    let mut outsider = it.agent("outsider");
    for holder in [&mut agent, &mut outsider] {
        does(
            holder,
            &[
                "os.mkdir('gone'); f = open('gone/password', 'w+'); f.write('own'); f.flush(); os.unlink('gone/password'); os.rmdir('gone')",
            ],
        );
        must(&it.lab, &["move", &holder.pid.to_string(), "n2"]);
        assert_eq!(holder.ask("os.pread(f.fileno(), 9, 0)"), "b'own'");
    }
    assert_eq!(agent.ask("os.stat('password').st_rdev"), "259");
}

#[test]
fn a_file_whose_mount_is_covered_or_removed_stays_read_only() {
    let line = format!(
        "unshare -m sh -c 'cp -a fixed sub; mv sub fixed; mount -o bind,ro fixed fixed; exec \"$@\"' - {USER} unshare -Urm"
    );
    let (it, mut agent) = enclosed("unshare-hidden", &[], &line);
    for trick in [
        "file = os.open('fixed/sub/file', 0); assert libc.mount(b'dir', b'fixed/sub', None, 0x1000, None) == 0",
        "os.close(file); libc.mount(b'fixed', b'/srv', None, 0x1000, None); file = os.open('/srv/file', 0); assert libc.umount2(b'/srv', 2) == 0",
    ] {
        does(&mut agent, &[trick]);
        let moved = it.lab.dunlin(&["move", &agent.pid.to_string(), "n2"]);
        assert!(
            agent.ask("open(f'/proc/self/fd/{file}', 'a')").contains("Read-only"),
            "{trick}"
        );
        assert!(
            !moved.status.success() && String::from_utf8_lossy(&moved.stderr).contains("/file"),
            "{moved:?}"
        );
        println!("{moved:?}");
    }
    does(&mut agent, &["os.close(file)"]);
    must(&it.lab, &["move", &agent.pid.to_string(), "n2"]);
}

#[test]
fn no_mask_lands_on_a_directory_that_is_exchanged_during_a_move() {
    let (it, mut agent) = enclosed(
        "bwrap-exchange",
        &[],
        &format!("{USER} {NARROW} --bind $O $O --ro-bind $O/fixed $O/dir/secret"),
    );
    does(
        &mut agent,
        &[
            "import threading, time; os.makedirs('decoy/secret')",
            "swap = lambda: any(libc.renameat2(-100, b'dir', -100, b'decoy', 2) or time.sleep(.002) for _ in range(1000))",
        ],
    );
    for _ in 0..4 {
        does(&mut agent, &["racer = threading.Thread(target=swap); racer.start()"]);
        let has_moved = it.lab.dunlin(&["move", &agent.pid.to_string(), "n2"]).status.success();
        assert_eq!(
            agent.ask("racer.join() or os.listdir('dir/secret') + os.listdir('decoy/secret')"),
            "['file']"
        );
        if has_moved {
            must(&it.lab, &["move", &agent.pid.to_string(), "n1"]);
        }
    }
}
