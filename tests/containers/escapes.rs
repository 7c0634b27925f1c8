//! A sandboxed program tries to get around its mounts by a move.

use super::enclosed::{MOUNTS, NARROW, OPEN, USER, enclosed};
use super::{has, said};
use crate::file_root::{OWN, does};
use crate::support::agent::Agent;
use crate::support::commands::must;
use crate::support::until;

/// A lookup fails until the mounts have followed a rename.
fn settled(agent: &mut Agent, line: &str) -> String {
    let mut seen = String::new();
    until("the mounts have followed", || {
        seen = agent.ask(line);
        !seen.contains("Error")
    });
    seen
}

#[test]
fn masks_follow_the_renames_of_another_node_and_outlast_those_of_the_sandbox() {
    let masks = format!("{USER} {NARROW} {MOUNTS} --ro-bind /dev/null $O/password");
    let (it, mut agent) = enclosed("bwrap-renames", &[], &masks);
    must(&it.lab, &["move", &agent.pid.to_string(), "n2"]);
    assert!(agent.ask("os.rename('dir', 'other')").contains("busy"));
    for (rename, first, directory, file) in [
        ("mv dir b; mv password q", "'dir', 'password'", "b", "q"),
        ("mv b x; mv q b; mv x q", "'b',", "q", "b"),
        ("mv b x; mv q b; mv x q", "'b',", "b", "q"),
        ("mkdir c; mv b q c", "'c/b', 'c/q'", "c/b", "c/q"),
        ("mv c d; mkdir c", "'c',", "d/b", "d/q"),
    ] {
        it.at_home(rename);
        does(&mut agent, &[&format!("[os.path.exists(it) for it in ({first})]")]);
        let seen = settled(
            &mut agent,
            &format!("os.listdir('{directory}/secret'), os.stat('{file}').st_rdev"),
        );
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
fn a_mount_follows_a_rename_that_comes_at_once() {
    let (it, mut agent) = enclosed("fresh-mount", &[], "unshare -m");
    let mut home = it.agent("home");
    must(&it.lab, &["move", &agent.pid.to_string(), "n2"]);
    // The daemon's own look comes between the mount and the rename in few rounds.
    for round in 0..4 {
        let mount = "assert libc.mount(b'x', b'old/point', b'tmpfs', 0, None) == 0; os.mkdir('old/point/inside')";
        does(&mut agent, &["os.makedirs('old/point')", mount]);
        does(&mut home, &[&format!("os.rename('old', 'new{round}')")]);
        until("the old name is gone", || {
            agent.ask("os.stat('old')").starts_with("FileNotFound")
        });
        assert_eq!(
            settled(&mut agent, &format!("os.listdir('new{round}/point')")),
            "['inside']"
        );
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
        has(said(&moved, 4), "/file");
        has(said(&it.lab.dunlin(&["can-move", &agent.pid.to_string()]), 4), "/file");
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
            settled(
                &mut agent,
                "racer.join() or os.listdir('dir/secret') + os.listdir('decoy/secret')"
            ),
            "['file']"
        );
        if has_moved {
            must(&it.lab, &["move", &agent.pid.to_string(), "n1"]);
        }
    }
}

#[test]
fn no_way_to_hold_a_read_only_file_makes_it_writable() {
    let (it, mut agent) = enclosed("bwrap-holds", &[], &format!("{USER} {NARROW} {MOUNTS}"));
    it.at_home("touch fixed/empty; chown 1234 fixed/empty");
    let mut server = it.agent("server");
    does(
        &mut server,
        &[
            "s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.bind('socket'); os.chmod('socket', 0o666)",
            "threading.Thread(target=lambda: socket.recv_fds(s, 1, 1)).start()",
        ],
    );
    does(&mut agent, &["a, b = socket.socketpair()"]);
    let mut gains = Vec::new();
    for (hold, take) in [
        ("f = os.open('fixed/file', os.O_PATH)", "pass"),
        (
            "f = os.open('fixed/file', 0); socket.send_fds(a, [b'x'], [f]); os.close(f)",
            "f, = socket.recv_fds(b, 1, 1)[1]",
        ),
        (
            "f = os.open('fixed/file', 0); fcntl.fcntl(f, fcntl.F_SETLEASE, fcntl.F_RDLCK)",
            "pass",
        ),
        ("f = os.open('fixed/empty', 0); fcntl.flock(f, fcntl.LOCK_EX)", "pass"),
        (
            "f = os.open('fixed/file', 0); c = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); c.connect('socket'); socket.send_fds(c, [b'x'], [f]); c.close()",
            "pass",
        ),
    ] {
        does(&mut agent, &[hold]);
        let moved = it.lab.dunlin(&["move", &agent.pid.to_string(), "n2"]);
        assert!(
            moved.status.success() || String::from_utf8_lossy(&moved.stderr).contains("fixed/"),
            "{hold}: {moved:?}"
        );
        does(&mut agent, &[take]);
        gains.extend((!agent.ask("os.chmod(f'/proc/self/fd/{f}', 0o644)").contains("Read-only")).then_some(hold));
        does(&mut agent, &["os.close(f)"]);
        if moved.status.success() {
            must(&it.lab, &["move", &agent.pid.to_string(), "n1"]);
        }
    }
    assert_eq!(gains, [""; 0]);
}

#[test]
fn a_descriptor_that_returns_from_another_node_leads_nowhere_new() {
    let (it, mut agent) = enclosed("bwrap-echo", &[], &format!("{USER} {NARROW} {MOUNTS}"));
    let mut server = it.agent("server");
    does(
        &mut server,
        &["s = socket.create_server('socket', family=socket.AF_UNIX); os.chmod('socket', 0o666)"],
    );
    must(&it.lab, &["move", &agent.pid.to_string(), "n2"]);
    does(
        &mut agent,
        &[
            OPEN,
            "c = socket.socket(socket.AF_UNIX); c.connect('socket'); socket.send_fds(c, [b'x'], [file, fixed, os.open('password', os.O_WRONLY)])",
        ],
    );
    does(
        &mut server,
        &["a = s.accept()[0]; socket.send_fds(a, [b'x'], socket.recv_fds(a, 1, 3)[1])"],
    );
    does(
        &mut agent,
        &["file, fixed, own = socket.recv_fds(c, 1, 3)[1]; os.write(own, b'own')"],
    );
    agent.ask("os.truncate(f'/proc/self/fd/{file}', 0)");
    assert_eq!(it.at_home("cat fixed/file password"), "text\nown");
    assert!(
        agent
            .ask("os.open('../dir/secret/key', 0, dir_fd=fixed)")
            .contains("Error")
    );
}

#[test]
fn a_sandbox_that_has_never_moved_keeps_its_masks() {
    for flags in [["--on", "n2"], ["--volume", OWN]] {
        let (it, mut agent) = enclosed("bwrap-unmoved", &flags, &format!("{USER} {NARROW} {MOUNTS}"));
        // A plain directory allows that, as outside a nest.
        let renamed = agent.ask("os.rename('dir', 'other'); os.rename('other', 'dir')");
        assert_eq!(renamed.contains("busy"), flags[0] == "--on", "{renamed}");
        does(&mut agent, &["os.mkdir('free'); os.rename('free', 'renamed')"]);
        does(&mut it.agent("outsider"), &["os.rename('dir', 'other')"]);
        does(&mut agent, &["os.path.exists('dir')"]);
        assert_eq!(settled(&mut agent, "os.listdir('other/secret')"), "[]", "{flags:?}");
    }
}

#[test]
fn a_child_gets_nothing_that_its_parent_has_set_since_the_fork() {
    let (it, mut parent) = enclosed("later-filter", &[], "");
    let mut children = ["plain", "filtered"].map(|name| parent.fork(name));
    let deny = |call: u32| {
        format!(
            "import struct; code = ctypes.create_string_buffer(struct.pack('HBBI' * 4, 0x20, 0, 0, 0, 0x15, 0, 1, {call}, 6, 0, 0, 0x50001, 6, 0, 0, 0x7fff0000)); assert libc.prctl(22, 2, struct.pack('HP', 4, ctypes.addressof(code))) == 0"
        )
    };
    does(&mut parent, &[&deny(84)]);
    does(&mut children[1], &[&deny(83)]);
    must(&it.lab, &["move", &parent.pid.to_string(), "n2"]);
    for child in children {
        let pid = child.pid.to_string();
        for words in [&["move", &pid, "n2"][..], &["can-move", "--trial", &pid, "n2"]] {
            has(said(&it.lab.dunlin(words), 4), "seccomp filter of its parent");
        }
    }
    let mut parent = it.agent("jailed");
    let mut child = parent.fork("free");
    const STATE: &str = "os.path.exists('/ready'), os.sched_getaffinity(0), ctypes.CDLL(None).prctl(30)";
    let before = child.ask(STATE);
    parent.send("os.sched_setaffinity(0, [min(os.sched_getaffinity(0))]); ctypes.CDLL(None).prctl(29, 777); os.chroot('fixed'); open('/ready', 'w').close(); time.sleep(1000)");
    until("it is jailed", || it.at_home("ls fixed").contains("ready"));
    for pid in [parent.pid, child.pid] {
        must(&it.lab, &["move", &pid.to_string(), "n2"]);
    }
    assert_eq!(child.ask(STATE), before);
}

#[test]
fn what_a_path_or_a_mount_table_does_not_show_is_refused() {
    let (it, _) = enclosed("unseen", &[], "");
    let removed =
        "assert libc.mount(b'fixed', b'fixed', None, 0x1000, None) == 0; os.chdir('fixed'); libc.umount2(b'.', 2)";
    let private = "libc.unshare(0x20000); libc.mount(None, b'/', None, 0x44000, None)";
    for (turn, (line, why)) in [
        (format!("{removed}; os.chroot('.')"), "root directory is outside"),
        (format!("{private}; {removed}"), "working directory is outside"),
        (
            format!("{private}; os.system('unshare -i mount -t mqueue x /srv')"),
            "/srv: it shows another namespace",
        ),
        (
            format!("{private}; os.system('unshare -n mount -t sysfs x /srv')"),
            "/srv: it shows another namespace",
        ),
        (
            format!("{private}; os.system('unshare -pf mount -t proc x /srv')"),
            "/srv: it shows another namespace",
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let mut agent = it.agent(&format!("agent-{turn}"));
        agent.send(&format!(
            "libc = ctypes.CDLL(None); log = open('ready', 'w', 1); {line}; print({turn}, file=log); time.sleep(1000)"
        ));
        until("it is ready", || {
            it.at_home("cat ready; true").trim() == turn.to_string()
        });
        has(said(&it.lab.dunlin(&["move", &agent.pid.to_string(), "n2"]), 4), why);
    }
}

#[test]
fn a_locked_file_that_returns_does_not_become_executable() {
    let (it, mut agent) = enclosed(
        "noexec",
        &[],
        "unshare -m sh -c 'mount -o bind,noexec fixed fixed; exec \"$@\"' -",
    );
    must(&it.lab, &["move", &agent.pid.to_string(), "n2"]);
    does(
        &mut agent,
        &["f = open('fixed/file', 'r+'); fcntl.flock(f, fcntl.LOCK_EX)"],
    );
    let moved = it.lab.dunlin(&["move", &agent.pid.to_string(), "n1"]);
    has(
        agent.ask("mmap.mmap(f.fileno(), 1, mmap.MAP_PRIVATE, 5)"),
        "PermissionError",
    );
    has(said(&moved, 4), "noexec");
    let pid = agent.pid;
    let trial = |node| it.lab.dunlin(&["can-move", "--trial", &pid.to_string(), node]);
    has(said(&trial("n1"), 4), "noexec");
    has(said(&trial("n3"), 0), "yes");
    it.at_home("! flock -n fixed/file true");
    does(&mut agent, &["f.close()"]);
    has(said(&trial("n1"), 0), "yes");
    assert!(it.lab.ps().iter().any(|row| row.pid == pid && row.node == "n2"));
    must(&it.lab, &["move", &pid.to_string(), "n1"]);
    assert_eq!(agent.ask("f.closed"), "True");
}

#[test]
fn a_program_outside_a_sandbox_renames_without_its_daemon() {
    for (flags, node) in [(["--on", "n2"], "n2"), (["--volume", OWN], "n1")] {
        let (it, mut agent) = enclosed("plain-rename", &flags, "");
        it.lab.signal_daemon(node, 19);
        let renamed = agent.ask("os.rename('dir', 'other')");
        it.lab.signal_daemon(node, 18);
        assert_eq!(renamed, "None", "{flags:?}");
    }
}

#[test]
fn no_mask_lands_on_a_directory_that_another_node_exchanges_during_a_move() {
    let line = format!("{USER} {NARROW} --bind $O $O --ro-bind $O/fixed $O/dir/secret");
    let (it, mut agent) = enclosed("bwrap-far-swap", &[], &line);
    let (pid, mut outsider) = (agent.pid.to_string(), it.agent("outsider"));
    does(&mut outsider, &["os.makedirs('decoy/secret')"]);
    must(&it.lab, &["move", &pid, "n2"]);
    let footholds = |agent: &mut Agent| agent.ask("open('/proc/self/maps').read().count('ELF')");
    until("it has arrived", || footholds(&mut agent) == "0");
    // The source reads the mounts, plants its foothold, and then waits for the destination.
    it.lab.signal_daemon("n3", 19);
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| it.lab.dunlin(&["--node", "n2", "move", &pid, "n3", "--mode", "demand"]));
        until("its mounts are read", || {
            moving.is_finished() || footholds(&mut agent) != "0"
        });
        does(
            &mut outsider,
            &["assert ctypes.CDLL(None).renameat2(-100, b'dir', -100, b'decoy', 2) == 0"],
        );
        it.lab.signal_daemon("n3", 18);
    });
    assert_eq!(
        settled(&mut agent, "os.listdir('dir/secret'), os.listdir('decoy/secret')"),
        "([], ['file'])"
    );
}
