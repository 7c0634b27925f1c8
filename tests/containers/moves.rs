//! What a container has and lacks after a move, and what keeps it from moving.

use super::{Confined, Dock, has, said};
use crate::support::commands::{must, start};
use crate::support::outside::Outside;
use crate::support::{until, until_it_says};
use dunlin_lab::harness::binary_under_test;

/// What the program tries, and what it gets.
const ATTEMPTS: [(&str, &str); 11] = [
    ("os.getpid(), os.getppid()", "(1, 0)"),
    ("open('/proc/sys/kernel/hostname', 'a')", "EROFS"),
    ("os.mkdir('/sys/firmware/new')", "EROFS"),
    ("read('/proc/timer_list'), os.listdir('/sys/firmware')", "('', [])"),
    ("open('/zero')", "EACCES"),
    ("os.mknod('/dev/new', 0o20600, 0x105)", "EPERM"),
    ("call(166, b'/proc/sys', 0)", "EPERM"),
    // The filter forbids most personalities.
    ("call(135, 0x40000)", "ENOSYS"),
    ("os.listdir('../../../../var/lib/dpkg')", "ENOENT"),
    ("os.stat('../../zero', dir_fd=directory).st_rdev", "261"),
    (
        "os.readlink('/proc/1/exe'), os.getcwd()",
        "('/usr/bin/python3', '/data')",
    ),
];

#[test]
fn a_container_is_the_same_and_gains_nothing_on_any_node() {
    let it = Dock::new("box-same", "python");
    it.sh("mknod zero c 1 5; tar cf layer zero; umoci raw add-layer --image layout:python layer");
    let mut program = Confined::start(&it.lab, &["--image", &it.image, "--volume", "/srv/kept:/data", "--"]);
    program.does(
        "zombie = family(); directory = os.open('/data', 0); own = open('/proc/self/stat'); write('/dev/note', 'a')",
    );
    program.does("gone = open('gone', 'w+'); os.unlink('gone')");
    let before = program.ask("tasks(), mounts(), read('/proc/self/limits')");
    for node in ["n2", "n3", "n1"] {
        must(&it.lab, &["move", "box", node]);
        assert_eq!(
            program.ask("tasks(), mounts(), read('/proc/self/limits')"),
            before,
            "on {node}"
        );
        for (attempt, result) in ATTEMPTS {
            assert_eq!(program.ask(attempt), result, "{attempt} on {node}");
        }
        program.does("[write(it, 'b') for it in ('/dev/note', '/dev/shm/note', '/note', 'note')]; print(end='b', file=gone, flush=True)");
    }
    assert_eq!(
        program.ask("[read(it) for it in ('/dev/note', '/dev/shm/note', '/note', 'note')]"),
        "['abbb', 'bbb', 'bbb', 'bbb']"
    );
    assert_eq!(
        program.ask("os.pread(gone.fileno(), 9, 0), own.read(2)"),
        "(b'bbb', '1 ')"
    );
    assert_eq!(
        program.ask("os.waitpid(zombie, 0)[1] >> 8, signal.sigpending() == {signal.SIGUSR1}"),
        "(7, True)"
    );

    // Its home is another node than that of PID 1.
    must(&it.lab, &["move", "box", "n2"]);
    program.does("late = fork()");
    for node in ["n1", "n2"] {
        must(&it.lab, &["move", "box", node]);
    }
    assert_eq!(
        program.ask("os.waitpid(late, os.WNOHANG), os.kill(late, 15), os.waitpid(late, 0)[1]"),
        "((0, 0), None, 15)"
    );

    program.0.say("os._exit(5)");
    said(&it.lab.dunlin(&["wait", "box"]), 5);
    for node in ["n1", "n2", "n3"] {
        until("only init and ps are left", || {
            it.lab
                .node(node)
                .run(&["ps", "-eo", "pid="])
                .wait()
                .stdout
                .lines()
                .count()
                == 2
        });
    }
}

#[test]
fn a_stopped_child_stays_stopped_on_a_node_that_it_has_just_left() {
    let it = Dock::new("box-stopped", "shell");
    it.start(&["--", "sh", "-c", "sleep 1000 & kill -STOP $!; exec sleep 1000"]);
    it.lab
        .until("it is stopped", |rows| rows.iter().any(|row| row.state == 'T'));
    for node in ["n2", "n1", "n2"] {
        must(&it.lab, &["move", "box", node]);
    }
    has(it.exec("cat /proc/2/status"), "T (stopped)");
}

#[test]
fn system_v_memory_of_a_container_is_not_that_of_the_nest() {
    let it = Dock::new("box-memory", "python");
    let attach = "libc.shmat.restype = ctypes.c_void_p; word = ctypes.c_int.from_address(libc.shmat(libc.shmget(7, 9, 0o1600), None, 0))";
    let script = format!(
        "echo 0 >/proc/sys/kernel/shm_next_id; exec python3 -uc 'import ctypes; libc = ctypes.CDLL(None); {attach}; print(1); libc.pause()'"
    );
    until_it_says(&it.lab, start(&it.lab, "n1", &[], &script), "1");
    let list = || it.lab.node("n1").run(&["ipcs", "-m"]).wait().stdout;
    let (before, mut program) = (list(), Confined::start(&it.lab, &["--image", &it.image, "--"]));
    program.does(&format!("{attach}; word.value = 42; fork()"));
    for node in ["n2", "n1"] {
        must(&it.lab, &["move", "box", node]);
        assert_eq!(program.ask("word.value, libc.shmget(7, 0, 0)"), "(42, 0)");
        assert_eq!(list(), before);
    }
}

#[test]
fn what_cannot_be_kept_is_refused_by_name() {
    let it = Dock::new("box-refused", "python");
    let mut program = Confined::start(&it.lab, &["--image", &it.image, "--"]);
    let refusal = |process: &str| said(&it.lab.dunlin(&["move", process, "n2"]), 4);
    let landlock = "libc.prctl(38, 1, 0, 0, 0); rules = call(444, bytes([1]) + bytes(7), 8, 0); assert call(446, rules, 0) == 0; os.close(rules)";
    program.does(&format!("def confine(): {landlock}"));
    for (make, why, undo) in [
        (
            "write('/dev/large', 'x' * (33 << 20))",
            "more than 32 MiB are in a tmpfs",
            "os.unlink('/dev/large')",
        ),
        (
            "write('/dev/one', ''); os.link('/dev/one', '/dev/two')",
            "it has several names",
            "os.unlink('/dev/two')",
        ),
        ("ends = os.openpty()", "terminal", "[os.close(it) for it in ends]"),
        (
            "id = libc.semget(0, 5000, 0o600)",
            "4,096 semaphores",
            "libc.semctl(id, 0, 0)",
        ),
        ("child = fork(confine)", "Landlock", "os.kill(child, 9); os.wait()"),
    ] {
        program.does(make);
        has(refusal("box"), why);
        program.does(undo);
    }
    program.does("fork()");
    let child = it.lab.ps().into_iter().find(|row| row.ppid.0 > 1).unwrap();
    has(refusal(&child.pid.to_string()), "it moves only as a whole");
    let binary = binary_under_test();
    let mut guest = Outside::start(
        &it.lab,
        &[
            binary.to_str().unwrap(),
            "--lab",
            it.lab.name(),
            "exec",
            "box",
            "sh",
            "-c",
            "echo in; read _; echo out",
        ],
    );
    assert_eq!(guest.line(), "in");
    has(refusal("box"), "which stays here, is in it too");
    assert_eq!(guest.last_words(), "out");
    it.lab.until("it has left", |rows| rows.len() == 2);
    must(&it.lab, &["move", "box", "n2"]);
    program.0.say("ctypes.string_at(0)");
    let status = it.lab.dunlin(&["wait", "box"]).status;
    assert_eq!(
        std::os::unix::process::ExitStatusExt::signal(&status)
            .map(|it| 128 + it)
            .or(status.code()),
        Some(139)
    );
}

#[test]
fn a_shell_that_keeps_forking_moves_with_its_terminal() {
    let it = Dock::new("box-shell", "shell");
    let binary = binary_under_test();
    let line = format!(
        "{} --lab {} --node n1 run -it --name box --image {}",
        binary.display(),
        it.lab.name(),
        it.image
    );
    let mut terminal = Outside::start(&it.lab, &["script", "-qec", &line, "/dev/null"]);
    let mut types = |keys: &str, answer: &str| {
        terminal.say(keys);
        while !terminal.line().contains(answer) {}
    };
    it.lab
        .until("it runs", |rows| rows.iter().any(|row| row.command == "sh"));
    types("echo $$-$((6 * 7)) </dev/tty", "1-42");
    for node in ["n2", "n3", "n1"] {
        types(
            "sh -c 'echo $((3 * 5))-in; while [ $(sleep .01; echo a | cat) = a ]; do :; done'",
            "15-in",
        );
        must(&it.lab, &["move", "box", node]);
        types("\x03", "^C");
        it.lab.until("the job has ended", |rows| {
            rows.iter().all(|row| !row.command.contains("while"))
        });
        types("echo status-$?", "status-130");
    }
}

#[test]
fn a_container_can_rename_a_directory_above_its_mount_point() {
    let it = Dock::new("box-rename", "shell");
    it.start(&["--volume", "/srv/data:/first/data", "--", "sleep", "1000"]);
    it.exec("touch /first/data/file; mv /first /above");
    must(&it.lab, &["move", "box", "n2"]);
    it.exec("mv /above /other");
    must(&it.lab, &["move", "box", "n3"]);
    assert_eq!(it.exec("ls /proc/1/root/other/data"), "file\n");
}

#[test]
fn a_shm_with_a_size_is_a_tmpfs_that_moves_with_its_used_and_unused_files() {
    let it = Dock::new("box-shm", "python");
    let mut program = Confined::start(&it.lab, &["--image", &it.image, "--shm-size", "96M", "--"]);
    program.does("import mmap; os.chdir('/dev/shm'); os.mkdir('below'); write('below/unused', 'u' * (3 << 20))");
    program
        .does("write('mapped', 'm' * (40 << 20)); file = open('mapped', 'r+b'); pages = mmap.mmap(file.fileno(), 0)");
    for (step, node) in ["n2", "n3", "n1"].into_iter().enumerate() {
        must(&it.lab, &["move", "box", node]);
        program.does(&format!("pages[{step}] = ord('x'); write('below/unused', 'x')"));
        let state =
            "read('mapped').count('x'), read('mapped').count('m'), len(read('below/unused')), sorted(os.listdir())";
        let (stores, unused) = (step + 1, (3 << 20) + step + 1);
        assert_eq!(
            program.ask(state),
            format!("({stores}, {}, {unused}, ['below', 'mapped'])", (40 << 20) - stores)
        );
        assert_eq!(program.ask("os.statvfs('.').f_blocks >> 8"), "96");
    }
    assert_eq!(program.ask("os.posix_fallocate(file.fileno(), 0, 97 << 20)"), "ENOSPC");
    program.does("pages.close(); file.close()");
    has(
        said(&it.lab.dunlin(&["move", "box", "n2"]), 4),
        "more than 32 MiB are in a tmpfs",
    );
    program.does("os.unlink('mapped')");
    must(&it.lab, &["move", "box", "n2"]);
}
